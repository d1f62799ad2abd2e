//! Tests the rows of a segment for a query's phrases.

use crate::storage::{InvertedIndex, StorageError};
use atoll_text::{Occurrences, PhraseMatcher};
use tantivy::DocSet;
use tantivy::postings::{Postings, SegmentPostings};
use tantivy::schema::IndexRecordOption;

/// The postings of the phrases' terms in one segment.
pub(super) struct PhraseCursor<'a> {
    matcher: &'a PhraseMatcher<'a>,
    /// One cursor for each of the matcher's terms.
    postings: Vec<SegmentPostings>,
    /// The row that is being tested.
    row: usize,
}

impl<'a> PhraseCursor<'a> {
    pub(super) fn new(inverted: &InvertedIndex, matcher: &'a PhraseMatcher<'a>) -> Result<Self, StorageError> {
        let mut postings = Vec::new();
        for term in matcher.terms() {
            postings.push(match inverted.text.terms().get(term)? {
                Some(info) => {
                    inverted.text.read_postings_from_terminfo(&info, IndexRecordOption::WithFreqsAndPositions)?
                }
                None => SegmentPostings::empty(),
            });
        }

        Ok(Self { matcher, postings, row: 0 })
    }

    /// Returns true if a row has all phrases. Rows must ascend.
    pub(super) fn matches(&mut self, row: usize) -> bool {
        debug_assert!(row >= self.row);
        self.row = row;

        self.matcher.matches(self)
    }
}

impl Occurrences for PhraseCursor<'_> {
    fn has_term(&mut self, term: usize) -> bool {
        advance_to(&mut self.postings[term], self.row) == self.row
    }

    fn read_positions(&mut self, term: usize) -> Vec<u32> {
        let mut positions = Vec::new();
        self.postings[term].positions(&mut positions);

        positions
    }
}

/// Moves a cursor to its first row that is not before `row`, and returns that row.
#[inline]
pub(super) fn advance_to(cursor: &mut SegmentPostings, row: usize) -> usize {
    let current = cursor.doc() as usize;

    if current >= row { current } else { cursor.seek(row as u32) as usize }
}
