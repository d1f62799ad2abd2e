//! The rows of a table that a search covers.

use atoll_proto::internal::index::Condition;
use std::ops::Range;

/// Greater than any byte of UTF-8.
const AFTER_ALL: u8 = 0xff;

/// The namespaces that a search covers.
#[derive(Debug, Clone, Copy)]
pub enum Scope<'a> {
    /// All namespaces.
    All,
    /// The namespaces that start with this text.
    Prefix(&'a str),
    /// These namespaces, in any order. Duplicates and unknown names are ignored.
    Namespaces(&'a [&'a str]),
}

/// The rows in some namespaces that pass a filter.
#[derive(Debug, Clone)]
pub struct Selection<'a> {
    /// Ascending and disjoint ranges of encoded row IDs.
    id_ranges: Vec<Range<Vec<u8>>>,
    pub(crate) filter: Option<&'a Condition>,
}

impl<'a> Selection<'a> {
    /// Selects all rows in `scope`.
    pub fn of(scope: Scope<'_>) -> Self {
        Self::new(scope, &[], None)
    }

    /// Selects the rows in `scope` that are not in an `excluded` namespace and pass `filter`.
    pub fn new(scope: Scope<'_>, excluded: &[&str], filter: Option<&'a Condition>) -> Self {
        let mut id_ranges = match scope {
            Scope::All => vec![prefix_ids("")],
            Scope::Prefix(prefix) => vec![prefix_ids(prefix)],
            Scope::Namespaces(names) => names.iter().copied().map(namespace_ids).collect(),
        };
        id_ranges.sort_unstable_by(|a, b| a.start.cmp(&b.start));
        id_ranges.dedup();

        // A namespace lies entirely inside one range, or outside all of them.
        for gap in excluded.iter().copied().map(namespace_ids) {
            let position = id_ranges.partition_point(|ids| ids.end <= gap.start);
            if let Some(ids) = id_ranges.get(position).filter(|ids| ids.start <= gap.start).cloned() {
                let rest = [ids.start..gap.start, gap.end..ids.end];
                id_ranges.splice(position..=position, rest.into_iter().filter(|ids| !ids.is_empty()));
            }
        }

        Self { id_ranges, filter }
    }

    /// Returns the non-empty ranges of row numbers in the selected namespaces. `rows_before` returns
    /// the number of rows whose encoded ID is less than its argument.
    pub(crate) fn row_ranges<E>(
        &self,
        rows_before: impl Fn(&[u8]) -> Result<usize, E>,
    ) -> Result<Vec<Range<usize>>, E> {
        let mut ranges = Vec::new();
        for ids in &self.id_ranges {
            let rows = rows_before(&ids.start)?..rows_before(&ids.end)?;
            if !rows.is_empty() {
                ranges.push(rows);
            }
        }

        Ok(ranges)
    }
}

fn prefix_ids(prefix: &str) -> Range<Vec<u8>> {
    prefix.as_bytes().to_vec()..[prefix.as_bytes(), &[AFTER_ALL]].concat()
}

fn namespace_ids(namespace: &str) -> Range<Vec<u8>> {
    [namespace.as_bytes(), &[0]].concat()..[namespace.as_bytes(), &[1]].concat()
}
