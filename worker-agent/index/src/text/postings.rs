//! The rows of a text index's segment: a sorted term dictionary, and each term's postings.

use crate::storage::{
    MAX_SEGMENT_ROWS, RowId, Segment, SegmentRows, SortedIds, SourceRow, Strings, live_rows_in_order,
};
use atoll_proto::internal::index::Signature;
use std::collections::HashMap;
use std::ops::Range;

/// The bits of a posting that the row number leaves free.
const FREQUENCY_BITS: u32 = u32::BITS - MAX_SEGMENT_ROWS.ilog2();
/// The largest frequency that a posting can store. PostgreSQL counts at most 256 occurrences.
pub(super) const MAX_FREQUENCY: u32 = (1 << FREQUENCY_BITS) - 1;
/// A binary search costs about as much as reading this many postings in sequence.
pub(super) const POSTINGS_PER_LOOKUP: usize = 8;

/// A segment of a text index.
pub(super) type TextSegment = Segment<InvertedRows>;

/// A row that contains a term, and the term's frequency in that row. Postings are ordered by row.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Posting(u32);

/// Rows in ID order, stored by term in flat arrays.
#[derive(Debug)]
pub(super) struct InvertedRows {
    ids: SortedIds,
    /// For each row and for the end, the total length of the preceding rows.
    length_sums: Vec<u64>,
    signatures: Vec<Signature>,
    /// The terms in ascending order.
    terms: Strings,
    /// One summary for each of `terms`.
    summaries: Vec<TermSummary>,
    /// The postings, term after term.
    postings: Vec<Posting>,
}

/// The location of a term's postings, and the extremes that bound their scores.
#[derive(Debug, Clone, Copy)]
pub(super) struct TermSummary {
    /// The position after the term's last posting.
    end: usize,
    pub(super) max_frequency: u32,
    /// The length of the shortest row that contains the term.
    pub(super) min_length: u32,
}

impl Posting {
    fn new(row: usize, frequency: u32) -> Self {
        Self(((row as u32) << FREQUENCY_BITS) | frequency)
    }

    #[inline(always)]
    pub(super) fn row(self) -> usize {
        (self.0 >> FREQUENCY_BITS) as usize
    }

    #[inline(always)]
    pub(super) fn frequency(self) -> u32 {
        self.0 & MAX_FREQUENCY
    }
}

impl InvertedRows {
    /// Inverts rows in ascending ID order. Each row has distinct terms with their frequencies.
    pub(super) fn build<'a, T>(sorted: impl Iterator<Item = (RowId<'a>, Signature, T)>) -> Self
    where
        T: Iterator<Item = (&'a str, u32)>,
    {
        let (mut rows, mut by_term) = (Self::empty(), HashMap::<&str, Vec<Posting>>::new());
        for (row, (id, signature, terms)) in sorted.enumerate() {
            let mut length = 0_u32;
            for (term, frequency) in terms {
                by_term.entry(term).or_default().push(Posting::new(row, frequency));
                length = length.saturating_add(frequency);
            }
            rows.push_row(id, length, signature);
        }
        let mut by_term: Vec<_> = by_term.into_iter().collect();
        by_term.sort_unstable_by_key(|(term, _)| *term);
        by_term.iter().for_each(|(term, postings)| rows.push_term(term, postings));
        rows.shrink_to_fit();
        rows
    }

    /// Returns a term's summary and postings, or `None` if no row contains the term.
    pub(super) fn find(&self, term: &str) -> Option<(TermSummary, &[Posting])> {
        let number = self.terms.find(0..self.terms.len(), term)?;
        Some((self.summaries[number], self.postings_of(number)))
    }

    #[inline(always)]
    pub(super) fn length(&self, row: usize) -> u32 {
        self.total_length(&(row..row + 1)) as u32
    }

    /// Returns the sum of the rows' lengths, including deleted rows.
    #[inline(always)]
    pub(super) fn total_length(&self, rows: &Range<usize>) -> u64 {
        self.length_sums[rows.end] - self.length_sums[rows.start]
    }

    pub(super) fn signature(&self, row: usize) -> &Signature {
        &self.signatures[row]
    }

    fn empty() -> Self {
        Self {
            ids: SortedIds::default(),
            length_sums: vec![0],
            signatures: Vec::new(),
            terms: Strings::default(),
            summaries: Vec::new(),
            postings: Vec::new(),
        }
    }

    fn postings_of(&self, number: usize) -> &[Posting] {
        let start = number.checked_sub(1).map_or(0, |previous| self.summaries[previous].end);
        &self.postings[start..self.summaries[number].end]
    }

    fn push_row(&mut self, id: RowId<'_>, length: u32, signature: Signature) {
        self.length_sums.push(self.length_sums[self.ids.len()] + u64::from(length));
        self.ids.push(id);
        self.signatures.push(signature);
    }

    /// Appends a term that is greater than all earlier ones. Its rows must have been pushed.
    fn push_term(&mut self, term: &str, postings: &[Posting]) {
        let Some(max_frequency) = postings.iter().map(|posting| posting.frequency()).max() else { return };
        let min_length = postings.iter().map(|posting| self.length(posting.row())).fold(u32::MAX, u32::min);
        self.terms.push(term);
        self.postings.extend_from_slice(postings);
        self.summaries.push(TermSummary { end: self.postings.len(), max_frequency, min_length });
    }

    fn shrink_to_fit(&mut self) {
        self.ids.shrink_to_fit();
        self.length_sums.shrink_to_fit();
        self.signatures.shrink_to_fit();
        self.terms.shrink_to_fit();
        self.summaries.shrink_to_fit();
        self.postings.shrink_to_fit();
    }
}

impl SegmentRows for InvertedRows {
    fn ids(&self) -> &SortedIds {
        &self.ids
    }

    fn merge(parts: &[&TextSegment]) -> Self {
        let mut merged = Self::empty();
        merged.postings.reserve_exact(parts.iter().map(|part| part.rows.postings.len()).sum());
        // For each part, the new number of each live row.
        let mut new_rows: Vec<Vec<Option<u32>>> = parts.iter().map(|part| vec![None; part.rows.ids.len()]).collect();
        for SourceRow { part, row, id } in live_rows_in_order(parts) {
            new_rows[part][row] = Some(merged.ids.len() as u32);
            merged.push_row(id, parts[part].rows.length(row), parts[part].rows.signatures[row]);
        }

        let term_at = |part: usize, number: usize| {
            let terms = &parts[part].rows.terms;
            (number < terms.len()).then(|| terms.get(number))
        };
        let (mut next_terms, mut postings) = (vec![0; parts.len()], Vec::new());
        while let Some(term) = next_terms.iter().enumerate().filter_map(|(part, next)| term_at(part, *next)).min() {
            postings.clear();
            for (part, next) in next_terms.iter_mut().enumerate() {
                if term_at(part, *next) == Some(term) {
                    postings.extend(parts[part].rows.postings_of(*next).iter().filter_map(|posting| {
                        Some(Posting::new(new_rows[part][posting.row()]? as usize, posting.frequency()))
                    }));
                    *next += 1;
                }
            }
            // The stable sort merges the parts' ascending runs in linear time.
            postings.sort();
            merged.push_term(term, &postings);
        }
        merged.shrink_to_fit();
        merged
    }

    fn memory_bytes(&self) -> usize {
        let Self { ids, length_sums, signatures, terms, summaries, postings } = self;
        let rows = ids.memory_bytes() + size_of_val(&**length_sums) + size_of_val(&**signatures);
        rows + terms.memory_bytes() + size_of_val(&**summaries) + size_of_val(&**postings)
    }
}

impl TextSegment {
    /// Counts the postings of live rows in ascending, non-empty `ranges`. It reads the postings or
    /// looks up the deleted rows, whichever is cheaper.
    pub(super) fn count_live(&self, mut postings: &[Posting], ranges: &[Range<usize>]) -> usize {
        let mut count = 0;
        for rows in ranges {
            let within = take_rows(&mut postings, rows);
            if self.deleted_rows() == 0 {
                count += within.len();
            } else if within.len() <= self.deleted_rows() * POSTINGS_PER_LOOKUP + rows.len() / u32::BITS as usize {
                count += within.iter().filter(|posting| self.is_live(posting.row())).count();
            } else {
                count += within.len();
                self.for_each_deleted(rows, |row| count -= usize::from(find_row(within, row).is_some()));
            }
        }
        count
    }
}

/// Returns the postings of `rows`, and advances `postings` past them.
#[inline]
pub(super) fn take_rows<'a>(postings: &mut &'a [Posting], rows: &Range<usize>) -> &'a [Posting] {
    let count_before = |postings: &[Posting], row: usize| match postings.first() {
        Some(first) if first.row() < row => postings.partition_point(|posting| posting.row() < row),
        Some(_) | None => 0,
    };
    let rest = &postings[count_before(postings, rows.start)..];
    let (within, after) = rest.split_at(count_before(rest, rows.end));
    *postings = after;
    within
}

/// Returns a row's posting, by binary search.
#[inline]
pub(super) fn find_row(postings: &[Posting], row: usize) -> Option<Posting> {
    postings.binary_search_by_key(&row, |posting| posting.row()).ok().map(|position| postings[position])
}
