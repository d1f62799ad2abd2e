//! Tests the rows of a segment for a phrase.

use crate::storage::{InvertedIndex, StorageError};
use atoll_proto::internal::index::Phrase;
use atoll_text::{Occurrences, contains_phrase};
use tantivy::DocSet;
use tantivy::postings::{Postings, SegmentPostings};
use tantivy::schema::IndexRecordOption;

/// The postings of a phrase's terms in one segment.
pub(super) struct PhraseCursor<'a> {
    phrase: &'a Phrase,
    /// One cursor for each of the phrase's terms.
    postings: Vec<SegmentPostings>,
    /// The row that is being tested.
    row: usize,
}

impl<'a> PhraseCursor<'a> {
    pub(super) fn new(inverted: &InvertedIndex, phrase: &'a Phrase) -> Result<Self, StorageError> {
        let mut postings = Vec::new();
        for term in &phrase.0 {
            postings.push(match inverted.text.terms().get(&term.term)? {
                Some(info) => {
                    inverted.text.read_postings_from_terminfo(&info, IndexRecordOption::WithFreqsAndPositions)?
                }
                None => SegmentPostings::empty(),
            });
        }

        Ok(Self { phrase, postings, row: 0 })
    }

    /// Returns true if a row has the phrase. Rows must ascend.
    pub(super) fn contains(&mut self, row: usize) -> bool {
        debug_assert!(row >= self.row);
        self.row = row;

        contains_phrase(self.phrase, self)
    }
}

impl Occurrences for PhraseCursor<'_> {
    fn has_term(&mut self, term: usize) -> bool {
        advance_to(&mut self.postings[term], self.row) == self.row
    }

    fn read_positions(&mut self, term: usize, positions: &mut Vec<u32>) {
        self.postings[term].positions(positions);
    }
}

/// Moves a cursor to its first row that is not before `row`, and returns that row.
#[inline]
pub(super) fn advance_to(cursor: &mut SegmentPostings, row: usize) -> usize {
    let current = cursor.doc() as usize;

    if current >= row { current } else { cursor.seek(row as u32) as usize }
}
