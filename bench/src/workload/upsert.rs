//! The kinds of single-row upsert. They differ in the work of an HNSW index, which adds a copy of a
//! stored vector to its existing node, and may skip a row whose indexed columns are unchanged.

use crate::corpus::attributes::Attributes;
use crate::corpus::{Entry, Query};
use std::cell::Cell;

/// The number of rows that are written before a measurement. Each has its own namespace.
pub(crate) const SEED_ROWS: usize = 1_024;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum UpsertKind {
    /// A new key with a new vector.
    Insert,
    /// A stored key with a new vector.
    Replace,
    /// A new key with a stored vector.
    Duplicate,
    /// A stored key with its own vector.
    SameVector,
}

/// Generates the rows of one system's upserts. Every row has a new text, so no write can be skipped.
pub(crate) struct Upserts<'a> {
    kind: UpsertKind,
    namespace_prefix: &'a str,
    queries: &'a [Query],
    generated: Cell<usize>,
}

impl UpsertKind {
    pub(super) const ALL: [Self; 4] = [Self::Insert, Self::Replace, Self::Duplicate, Self::SameVector];

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Insert => "insert",
            Self::Replace => "replace",
            Self::Duplicate => "duplicate",
            Self::SameVector => "same-vector",
        }
    }
}

impl<'a> Upserts<'a> {
    pub(crate) fn new(kind: UpsertKind, namespace_prefix: &'a str, queries: &'a [Query]) -> Self {
        assert!(!queries.is_empty());

        Self { kind, namespace_prefix, queries, generated: Cell::new(0) }
    }

    /// Returns the next row. The first [`SEED_ROWS`] are inserts, whatever the kind.
    pub(crate) fn next_entry(&self) -> Entry {
        let number = self.generated.replace(self.generated.get() + 1);
        let seed_row = number % SEED_ROWS;

        let (key, vector) = match self.kind {
            UpsertKind::Insert => (number, number),
            UpsertKind::Replace => (seed_row, number),
            UpsertKind::Duplicate => (number, seed_row),
            UpsertKind::SameVector => (seed_row, seed_row),
        };

        Entry {
            namespace: format!("{}{seed_row}", self.namespace_prefix),
            key: format!("k{key}"),
            text: format!("benchmark entry {number}"),
            attributes: Attributes::generate(key, key as i32, 0),
            vector: self.vector(vector),
        }
    }

    /// Blends a pair of queries. The pairs repeat only after the square of the number of queries.
    fn vector(&self, number: usize) -> Vec<f32> {
        let count = self.queries.len();
        let first = &self.queries[number % count].vector;
        let second = &self.queries[(number + 1 + number / count) % count].vector;

        let blend = first * 0.6 + second * 0.4;
        let norm = blend.dot(&blend).sqrt();
        (blend / norm).to_vec()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ndarray::Array1;

    #[test]
    fn kinds_differ_in_what_they_repeat() {
        let query = |axis| {
            let vector = Array1::from_shape_fn(64, |dimension| f32::from(dimension == axis));
            Query { namespace: String::new(), words: Vec::new(), vector }
        };
        let queries: Vec<Query> = (0..64).map(query).collect();

        let repeats = UpsertKind::ALL.map(|kind| {
            let upserts = Upserts::new(kind, "bench:", &queries);
            let entries: Vec<Entry> = (0..=SEED_ROWS).map(|_| upserts.next_entry()).collect();
            let first = &entries[0];
            let last = &entries[SEED_ROWS];

            assert_eq!(first.namespace, last.namespace);
            assert_ne!(first.text, last.text);
            (first.key == last.key, first.vector == last.vector)
        });

        assert_eq!(repeats, [(false, false), (true, false), (false, true), (true, true)]);
    }
}
