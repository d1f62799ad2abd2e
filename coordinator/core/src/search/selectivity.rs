//! The result of evaluating a filter on a [sample](super::sample). Matches are counted per
//! namespace, so one result serves searches with any namespace scope.

use std::sync::Arc;

/// With fewer evaluated rows in the scope, the estimate is smoothed toward the whole table's
/// selectivity.
const MIN_SCOPE_ROWS: u32 = 32;
/// The weight of the table's selectivity in a smoothed estimate, in pseudo-rows.
const PRIOR_WEIGHT_ROWS: f64 = 4.0;

/// The counts of sampled rows that match a filter.
#[derive(Debug, Clone)]
pub struct SelectivityEstimate {
    /// Each namespace with its number of sampled rows, including rows that were not evaluated.
    namespaces: Arc<[(String, u32)]>,
    /// The matches in each namespace, in the order of `namespaces`.
    matching: Vec<MatchCount>,
    /// The matches across all namespaces.
    table: MatchCount,
    /// The matches of the filter's GIN-indexable part. `total` is 0 if the filter has no such part.
    indexed: MatchCount,
}

/// The number of matching rows out of a total.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct MatchCount {
    matched: u32,
    total: u32,
}

impl SelectivityEstimate {
    /// Creates an estimate with no evaluated rows.
    pub(super) fn new(namespaces: Arc<[(String, u32)]>) -> Self {
        let zero = MatchCount::default();
        Self { matching: vec![zero; namespaces.len()], namespaces, table: zero, indexed: zero }
    }

    /// Records an evaluated row. `indexed` is the result of the filter's GIN-indexable part, if
    /// any.
    pub(super) fn record(&mut self, namespace_index: usize, matches: bool, indexed: Option<bool>) {
        let row = MatchCount::new(1, matches);
        self.matching[namespace_index] = self.matching[namespace_index].plus(row);
        self.table = self.table.plus(row);

        if let Some(indexed) = indexed {
            self.indexed = self.indexed.plus(MatchCount::new(1, indexed));
        }
    }

    /// Returns true if the sample has no rows.
    pub fn is_empty(&self) -> bool {
        self.namespaces.is_empty()
    }

    /// Returns the number of rows that the filter was evaluated on. If it is 0, the selectivity is
    /// unknown.
    pub fn evaluated_rows(&self) -> u32 {
        self.table.total
    }

    /// Returns the share of the table's rows that belong to the namespaces that `in_scope` accepts.
    pub fn scope_share(&self, in_scope: impl Fn(&str) -> bool) -> f64 {
        let counts = self.namespaces.iter().map(|(name, sampled)| MatchCount::new(*sampled, in_scope(name)));
        counts.fold(MatchCount::default(), MatchCount::plus).share()
    }

    /// Returns the share of rows in the scope that match the filter. If the scope has few evaluated
    /// rows, the table's selectivity serves as a prior.
    pub fn matching_share(&self, in_scope: impl Fn(&str) -> bool) -> f64 {
        let counts = self.namespaces.iter().zip(&self.matching).filter(|((name, _), _)| in_scope(name));
        let scope = counts.map(|(_, count)| *count).fold(MatchCount::default(), MatchCount::plus);
        if scope.total >= MIN_SCOPE_ROWS {
            return scope.share();
        }

        let matched = f64::from(scope.matched) + self.table.share() * PRIOR_WEIGHT_ROWS;
        let total = f64::from(scope.total) + PRIOR_WEIGHT_ROWS;
        matched / total
    }

    /// Returns the share of the table's rows that the GIN indexes would return, or `None` if they
    /// support no part of the filter.
    pub fn indexed_share(&self) -> Option<f64> {
        (self.indexed.total > 0).then(|| self.indexed.share())
    }
}

impl MatchCount {
    fn new(rows: u32, matches: bool) -> Self {
        Self { matched: if matches { rows } else { 0 }, total: rows }
    }

    fn plus(self, other: Self) -> Self {
        Self { matched: self.matched + other.matched, total: self.total + other.total }
    }

    /// Returns the smoothed share, strictly between 0 and 1. A small sample without matches does
    /// not prove that the table has none.
    fn share(self) -> f64 {
        (f64::from(self.matched) + 0.5) / (f64::from(self.total) + 1.0)
    }
}
