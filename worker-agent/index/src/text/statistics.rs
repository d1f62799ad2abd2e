//! Counts the documents and the query's terms in some namespaces.

use crate::selection::Selection;
use crate::storage::{InvertedIndex, RowId, Segment, StorageError, TableIndex};
use atoll_proto::internal::index::TermStatistics;
use std::ops::Range;
use tantivy::postings::TermInfo;
use tantivy::schema::IndexRecordOption;

/// The selected rows of one segment.
pub(super) struct LiveRows<'a> {
    inverted: &'a InvertedIndex,
    ranges: &'a [Range<usize>],
    /// The deleted rows in the ranges, in ascending order.
    deleted: Vec<u32>,
}

/// Returns the statistics of the sorted `terms` in the selected namespaces, without the `skipped`
/// pairs of namespace and key. The selection's filter is ignored.
///
/// # Errors
///
/// Fails if a segment is damaged.
pub fn count_terms(
    index: &TableIndex,
    selection: &Selection<'_>,
    terms: &[String],
    skipped: &[(&str, &str)],
) -> Result<TermStatistics, StorageError> {
    let mut skipped: Vec<RowId> = skipped.iter().map(|(namespace, key)| RowId::new(namespace, key)).collect();
    skipped.sort_unstable();

    let mut totals = TermStatistics::zero(terms.len());
    for row in index.buffered_rows(selection).filter(|row| skipped.binary_search(&row.id).is_err()) {
        row.document.count(terms, &mut totals);
    }

    for segment in &index.segments {
        let ranges = segment.ranges(selection)?;
        if ranges.is_empty() {
            continue;
        }

        // The deletes affect only this clone of the segment.
        let mut segment = segment.clone();
        for id in &skipped {
            segment.delete(id)?;
        }
        totals.add(&count_segment(&segment, &ranges, terms)?);
    }

    Ok(totals)
}

fn count_segment(segment: &Segment, ranges: &[Range<usize>], terms: &[String]) -> Result<TermStatistics, StorageError> {
    let live = LiveRows::new(segment, ranges);
    let lengths = &segment.contents.lengths;
    let mut totals = TermStatistics::default();

    for lengths in ranges.iter().map(|rows| &lengths[rows.clone()]) {
        totals.documents += lengths.iter().filter(|length| **length > 0).count() as u64;
        totals.total_length += lengths.iter().copied().map(u64::from).sum::<u64>();
    }
    for length in live.deleted.iter().map(|row| lengths[*row as usize]) {
        totals.documents -= u64::from(length > 0);
        totals.total_length -= u64::from(length);
    }

    for term in terms {
        let documents = match live.inverted.text.terms().get(term)? {
            Some(term) => live.count(&term)?,
            None => 0,
        };
        totals.document_frequencies.push(u64::from(documents));
    }
    Ok(totals)
}

impl<'a> LiveRows<'a> {
    pub(super) fn new(segment: &'a Segment, ranges: &'a [Range<usize>]) -> Self {
        let deleted = ranges.iter().flat_map(|rows| segment.deleted_rows(rows.clone())).map(|row| row as u32);

        Self { inverted: &segment.contents.inverted, ranges, deleted: deleted.collect() }
    }

    /// Returns the number of rows that have a term. A range is counted through the skip list, so only
    /// deleted rows are visited.
    pub(super) fn count(&self, term: &TermInfo) -> Result<u32, StorageError> {
        let open = || self.inverted.text.read_block_postings_from_terminfo(term, IndexRecordOption::Basic);

        let mut count = 0;
        let mut postings = open()?;
        for rows in self.ranges {
            let before = postings.rank(rows.start as u32);
            count += postings.rank(rows.end as u32) - before;
        }

        let mut deleted = self.deleted.as_slice();
        if !deleted.is_empty() {
            postings = open()?;
        }
        while let Some((row, later)) = deleted.split_first() {
            let position = postings.seek(*row);
            let next = postings.doc(position);
            count -= u32::from(next == *row);
            deleted = &later[later.partition_point(|row| *row < next)..];
        }

        Ok(count)
    }
}
