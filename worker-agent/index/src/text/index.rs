//! The text index of one table, its writer and its statistics.

use super::postings::{InvertedRows, MAX_FREQUENCY};
use crate::storage::{Batch, RowId, Scope, SegmentList, Strings};
use atoll_proto::internal::index::{Signature, TermStatistics};
use std::ops::Range;

/// The inverted index of one table. It contains only rows that have at least 1 term.
///
/// A clone is a snapshot that later writes do not affect. It copies no rows.
#[derive(Debug, Clone, Default)]
pub struct TextIndex {
    pub(super) segments: SegmentList<InvertedRows>,
}

/// A batch of changes. [`Self::commit`] applies the batch, and dropping the writer discards it.
///
/// If a batch changes one ID several times, the last change wins.
#[derive(Debug)]
#[must_use = "the changes are lost unless the writer is committed"]
pub struct TextWriter<'a> {
    index: &'a mut TextIndex,
    batch: Batch<NewRow>,
    /// The terms of the upserts, concatenated.
    terms: Strings,
    /// One frequency for each of `terms`.
    frequencies: Vec<u32>,
}

#[derive(Debug)]
struct NewRow {
    /// The positions of the row's terms in the writer.
    terms: Range<usize>,
    signature: Signature,
}

impl TextIndex {
    /// Starts a batch of changes.
    pub fn writer(&mut self) -> TextWriter<'_> {
        TextWriter { index: self, batch: Batch::new(), terms: Strings::default(), frequencies: Vec::new() }
    }

    /// Returns the number of rows.
    pub fn len(&self) -> usize {
        self.segments.live_rows()
    }

    /// Returns true if the index has no rows.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the number of rows in `scope`, including deleted rows that await a merge.
    pub fn rows_in(&self, scope: Scope<'_>) -> usize {
        self.segments.rows_in(scope)
    }

    /// Returns the heap bytes of the terms, postings and IDs, including deleted rows that await a
    /// merge.
    pub fn memory_bytes(&self) -> usize {
        self.segments.memory_bytes()
    }

    /// Adds the rows in `scope` to `totals`, for the terms that `totals` already lists. Skips the
    /// `excluded` namespaces, and the `skipped` pairs of namespace and key.
    ///
    /// A range of rows is counted by binary search. Only deleted and skipped rows are visited.
    pub fn count(&self, scope: Scope<'_>, excluded: &[&str], skipped: &[(&str, &str)], totals: &mut TermStatistics) {
        for mut segment in self.segments.iter().cloned() {
            let ranges = segment.ranges(scope, excluded);
            if ranges.is_empty() {
                continue;
            }
            // The deletes affect only this clone of the segment.
            skipped.iter().for_each(|&(namespace, key)| segment.delete(RowId { namespace, key }));
            for rows in &ranges {
                totals.documents += rows.len() as u64;
                totals.total_length += segment.rows.total_length(rows);
                segment.for_each_deleted(rows, |row| {
                    totals.documents -= 1;
                    totals.total_length -= u64::from(segment.rows.length(row));
                });
            }
            for (term, documents) in &mut totals.document_frequencies {
                if let Some((_, postings)) = segment.rows.find(term) {
                    *documents += segment.count_live(postings, &ranges) as u64;
                }
            }
        }
    }
}

impl TextWriter<'_> {
    /// Adds a row, or replaces the row with this ID. A row without terms is deleted.
    ///
    /// `terms` are distinct terms with their frequencies, which are clamped to 1 to 16,383. The
    /// row's length is their sum. `signature` is a Bloom filter of the row's tags and metadata.
    pub fn upsert(&mut self, namespace: &str, key: &str, terms: &[(&str, u32)], signature: Signature) {
        let start = self.frequencies.len();
        for &(term, frequency) in terms {
            self.terms.push(term);
            self.frequencies.push(frequency.clamp(1, MAX_FREQUENCY));
        }
        let row = NewRow { terms: start..self.frequencies.len(), signature };
        self.batch.record(namespace, key, (!terms.is_empty()).then_some(row));
    }

    /// Deletes the row with this ID, if there is one.
    pub fn delete(&mut self, namespace: &str, key: &str) {
        self.batch.record(namespace, key, None);
    }

    /// Applies the batch and merges segments. The amortized cost per term is logarithmic in the
    /// index's size.
    pub fn commit(self) {
        let Self { index, batch, terms, frequencies } = self;
        index.segments.apply(&batch, |rows| {
            let term = |number: usize| (terms.get(number), frequencies[number]);
            InvertedRows::build(rows.iter().map(|&(id, row)| (id, row.signature, row.terms.clone().map(term))))
        });
    }
}
