//! What a filter means for the way to the nearest rows that it lets through.
//!
//! A filter that few rows pass is answered by the indexes on metadata and tags, one that most rows pass by a walk that skips what
//! does not match, and what lies between by whichever costs less; each is compared with looking at every row asked for. Without
//! an estimate PostgreSQL chooses among exact ways. Those indexes lead to rows of all namespaces of a table: where a single one is asked
//! for, and others have many, what they find is first held against the keys of that namespace, and only what is in both is read.
//!
//! A walk goes once, with ef so large that k rows match of what it found. Those are then the nearest, as surely as without a filter;
//! and if fewer match it shows, and an exact scan follows. A walk that goes on until enough match would have to be stopped somewhere,
//! and where pgvector stops it, it hands out what it brushed past: k rows, but not the nearest (adr/0013).

use super::plan::{SCAN_COST, ShardSize, Wish, walk_cost, walk_ef};

/// What a row costs that an index on metadata or tags leads to, in microseconds: it lies somewhere in the table.
const INDEXED_ROW_COST: f64 = 1.8;
/// What such an index costs by itself.
const INDEX_COST: f64 = 60.0;
/// What a row costs that an index names, as long as it is not read.
const NAMED_ROW_COST: f64 = 0.05;
/// What trying the filter costs on a row that a walk found.
pub(super) const TRIED_ROW_COST: f64 = 1.2;
/// Deviations by which as many rows as are thought to match may fall short of it, now and then, and a few more.
const LUCK: f64 = 2.5;
const LUCK_MIN: f64 = 2.0;

/// What a filter is thought to let through. Shares are above 0 and below 1.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Matching {
    /// Share of the rows asked for.
    pub share: f64,
    /// Share of the rows of each namespace whose own graph may be walked, at least.
    pub share_of_graphs: f64,
    /// Rows of the whole table that the indexes on metadata and tags lead to; none if they don't answer any part of the filter.
    pub indexed_rows: Option<f64>,
    /// Whether the rows asked for are those of a single namespace.
    pub of_one_namespace: bool,
}

/// How an exact scan gets at its rows.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum RowPath {
    /// As PostgreSQL thinks best.
    #[default]
    Any,
    /// By the namespaces asked for: each of their rows is looked at.
    Namespaces,
    /// By the filter, through the indexes on metadata and tags.
    Filter,
    /// By the filter and a single namespace: rows that both lead to.
    Both,
}

impl RowPath {
    /// Every path.
    pub const ALL: [Self; 4] = [Self::Any, Self::Namespaces, Self::Filter, Self::Both];

    /// Its word in explanations.
    pub fn word(self) -> &'static str {
        match self {
            Self::Any => "postgres",
            Self::Namespaces => "namespaces",
            Self::Filter => "filter",
            Self::Both => "both",
        }
    }
}

/// The cheapest exact way to the rows that match: its cost in microseconds, which it is, and why.
pub(super) fn exact(wish: &Wish, size: ShardSize) -> (f64, RowPath, &'static str) {
    let rows = size.rows.unwrap_or_default() as f64;
    let scan = (rows * SCAN_COST, RowPath::Namespaces, "scanning these rows costs least");
    let Some(Matching { share, indexed_rows, of_one_namespace, .. }) = size.matching else {
        return if wish.filtered { (scan.0, RowPath::Any, "what matches is not known yet") } else { scan };
    };
    let Some(indexed) = indexed_rows else { return scan };
    let why = "few rows match, and an index leads to them";
    let by_filter = (INDEX_COST + indexed * INDEXED_ROW_COST, RowPath::Filter, why);
    // As large a share as in the table, unless more are known to match.
    let in_both = rows * (indexed / size.table_rows.max(1) as f64).max(share);
    let named = 2.0 * INDEX_COST + (indexed + rows) * NAMED_ROW_COST;
    let by_both = of_one_namespace.then_some((named + in_both * INDEXED_ROW_COST, RowPath::Both, why));
    by_both.into_iter().chain([by_filter]).fold(scan, |best, way| if way.0 < best.0 { way } else { best })
}

/// What a walk has to find besides, where only this share of what it finds matches: so that `wanted` match, and k even with bad
/// luck. What was found last is found worst, so ef grows with it.
pub(super) fn passed_over(k: u32, wanted: u32, share: f64) -> u32 {
    let k = f64::from(k);
    let matching = f64::from(wanted).max(k + LUCK * k.sqrt() + LUCK_MIN);
    (matching * (1.0 / share - 1.0)).ceil() as u32
}

/// Whether to walk the graph of a namespace of so many rows, of which this share matches. If not, its rows are looked at.
pub fn is_worth_walking(wish: &Wish, rows: u64, share: f64) -> bool {
    let cost = walk_ef(wish, None, 1, share).map(|ef| walk_cost(ef, rows, true));
    cost.is_some_and(|cost| wish.ef.is_some() || cost < rows as f64 * SCAN_COST)
}

#[cfg(test)]
#[path = "filtered_tests.rs"]
mod tests;
