//! Applies a filter's condition to the rows of one segment, 32 rows at a time.
//!
//! A condition on few terms becomes a bitmap, the union of their postings. A range of many terms is
//! tested row by row in the attribute column, and only on the rows that could be hits. So are the stored
//! strings. The cost thus depends on the searched namespaces, and not on their neighbours in the segment.

use crate::codes::{BLOCK_ROWS, rows_of};
use crate::storage::dictionary::{STEPS_PER_LOOKUP, find_terms, for_each_term, terms_before};
use crate::storage::{ColumnReader, InvertedIndex, OrdinalReader, SegmentFile, StorageError};
use crate::substrings::StringBatch;
use atoll_proto::internal::index::Condition;
use atoll_proto::internal::index::attribute::{Field, TermRange, stored_strings};
use memchr::memmem::Finder;
use std::ops::Range;
use tantivy::postings::TermInfo;
use tantivy::schema::IndexRecordOption;
use tantivy::termdict::TermDictionary;

/// Opening the postings of one term costs about as much as testing the likely hits among this many
/// rows in the column.
const ROWS_PER_TERM: usize = 32;

/// A condition that is prepared for the selected rows of a segment.
pub(crate) struct RowFilter<'a> {
    columns: Columns<'a>,
    root: Test,
}

/// All tests share these readers, so a block is usually read once.
struct Columns<'a> {
    ordinals: OrdinalReader<'a>,
    strings: ColumnReader<'a>,
}

enum Test {
    All(Vec<Test>),
    Any(Vec<Test>),
    Not(Box<Test>),
    /// The row is in the set.
    Rows(Bitmap),
    /// The row has a term whose ordinal is in the range, and in the set if there is one.
    Ordinals(Range<usize>, Option<Bitmap>),
    /// A stored string of the field contains the text.
    StoredSubstring(Field, Box<Finder<'static>>),
    /// A stored string of the field starts with the text.
    StoredPrefix(Field, String),
}

/// A set of the rows or the ordinals in one range.
struct Bitmap {
    span: Range<usize>,
    /// One word for each block that overlaps the span.
    words: Vec<u32>,
}

/// Turns conditions into tests.
struct TestBuilder<'a> {
    inverted: &'a InvertedIndex,
    ranges: &'a [Range<usize>],
    scope_rows: usize,
    /// The substring conditions that have not been built yet.
    pending_substrings: Vec<Substring<'a>>,
    /// The substring conditions that were built together with an earlier one.
    built_substrings: Vec<(Substring<'a>, Test)>,
}

type Substring<'a> = (&'a TermRange, &'a str);

impl<'a> RowFilter<'a> {
    /// Prepares `condition` for the rows in one or more ascending `ranges`. `None` passes every row.
    pub(crate) fn new(
        segment: &'a SegmentFile,
        condition: Option<&Condition>,
        ranges: &[Range<usize>],
    ) -> Result<Self, StorageError> {
        debug_assert!(!ranges.is_empty(), "a filter covers at least one range of rows");

        let root = match condition {
            Some(condition) => TestBuilder::new(&segment.inverted, condition, ranges).build(condition)?,
            None => Test::All(Vec::new()),
        };

        let columns = Columns { ordinals: segment.inverted.ordinal_reader(), strings: segment.string_reader() };
        Ok(Self { columns, root })
    }

    /// Returns a superset of the block's rows that pass. This reads only bitmaps.
    #[inline]
    pub(crate) fn may_pass(&self, block: usize) -> u32 {
        self.root.bound(block, u32::MAX)
    }

    /// Returns those of a block's `rows` that pass.
    #[inline]
    pub(crate) fn passing(&mut self, block: usize, rows: u32) -> Result<u32, StorageError> {
        self.root.passing(&mut self.columns, block, rows)
    }
}

impl Test {
    /// Evaluates a block as if each test of a column had the result `unknown`.
    fn bound(&self, block: usize, unknown: u32) -> u32 {
        match self {
            Self::All(parts) => parts.iter().fold(u32::MAX, |rows, part| rows & part.bound(block, unknown)),
            Self::Any(parts) => parts.iter().fold(0, |rows, part| rows | part.bound(block, unknown)),
            Self::Not(part) => !part.bound(block, !unknown),
            Self::Rows(set) => set.block(block),
            Self::Ordinals(..) | Self::StoredSubstring(..) | Self::StoredPrefix(..) => unknown,
        }
    }

    fn passing(&self, columns: &mut Columns<'_>, block: usize, rows: u32) -> Result<u32, StorageError> {
        match self {
            _ if rows == 0 => Ok(0),
            Self::All(parts) => parts.iter().try_fold(rows, |rest, part| part.passing(columns, block, rest)),
            Self::Any(parts) => {
                parts.iter().try_fold(0, |found, part| Ok(found | part.passing(columns, block, rows & !found)?))
            }
            Self::Not(part) => Ok(rows & !part.passing(columns, block, rows)?),
            Self::Rows(set) => Ok(rows & set.block(block)),
            Self::Ordinals(range, set) => {
                let is_in_set =
                    |ordinal: usize| range.contains(&ordinal) && set.as_ref().is_none_or(|set| set.contains(ordinal));

                select_rows(block, rows, |rest| Ok(columns.ordinals.first_of(rest)?.any(is_in_set)))
            }
            Self::StoredSubstring(field, finder) => select_rows(block, rows, |rest| {
                Ok(stored_strings(columns.strings.first_of(rest)?, *field).any(|string| finder.find(string).is_some()))
            }),
            Self::StoredPrefix(field, prefix) => select_rows(block, rows, |rest| {
                let mut strings = stored_strings(columns.strings.first_of(rest)?, *field);
                Ok(strings.any(|string| string.starts_with(prefix.as_bytes())))
            }),
        }
    }
}

impl<'a> TestBuilder<'a> {
    fn new(inverted: &'a InvertedIndex, condition: &'a Condition, ranges: &'a [Range<usize>]) -> Self {
        let scope_rows = ranges.iter().map(Range::len).sum();
        let pending_substrings = substrings(condition);

        Self { inverted, ranges, scope_rows, pending_substrings, built_substrings: Vec::new() }
    }

    fn build(&mut self, condition: &Condition) -> Result<Test, StorageError> {
        match condition {
            Condition::All(parts) => Ok(joined(self.build_parts(parts, |a, b| a & b)?, Test::All)),
            Condition::Any(parts) => {
                let mut tests = self.build_parts(parts, |a, b| a | b)?;
                tests.retain(|test| !matches!(test, Test::Any(parts) if parts.is_empty()));
                Ok(joined(tests, Test::Any))
            }
            Condition::Not(part) => Ok(Test::Not(Box::new(self.build(part)?))),
            Condition::Terms(terms) => self.union(&find_terms(self.dictionary(), terms)?),
            Condition::Range(range) => self.range(range),
            Condition::Substring(range, text) => self.substring(range, text),
            Condition::StoredSubstring(field, text) => {
                Ok(Test::StoredSubstring(*field, Box::new(Finder::new(text).into_owned())))
            }
            Condition::StoredPrefix(field, text) => Ok(Test::StoredPrefix(*field, text.clone())),
        }
    }

    /// Builds the parts of a conjunction or a disjunction. Their bitmaps are merged into one, which is tested first.
    fn build_parts(&mut self, parts: &[Condition], merge: fn(u32, u32) -> u32) -> Result<Vec<Test>, StorageError> {
        let mut merged: Option<Bitmap> = None;
        let mut others = Vec::new();
        for part in parts {
            match (self.build(part)?, &mut merged) {
                (Test::Rows(rows), None) => merged = Some(rows),
                (Test::Rows(rows), Some(merged)) => {
                    debug_assert_eq!(merged.span, rows.span, "all bitmaps of rows have the same span");
                    merged.words.iter_mut().zip(rows.words).for_each(|(word, other)| *word = merge(*word, other));
                }
                (other, _) => others.push(other),
            }
        }

        Ok(merged.map(Test::Rows).into_iter().chain(others).collect())
    }

    fn range(&self, range: &TermRange) -> Result<Test, StorageError> {
        let ordinals = self.ordinals(range)?;
        if ordinals.is_empty() {
            return Ok(Test::Any(Vec::new()));
        }
        if ordinals.len() * ROWS_PER_TERM > self.scope_rows {
            return Ok(Test::Ordinals(ordinals, None));
        }

        let mut found = Vec::new();
        for_each_term(self.dictionary(), &range.start[..]..&range.end[..], |_, info| found.push(info.clone()))?;

        self.union(&found)
    }

    /// Decoding a field's strings costs far more than searching them, so one pass serves all conditions
    /// on the field.
    fn substring(&mut self, range: &TermRange, text: &str) -> Result<Test, StorageError> {
        let on_field: Vec<Substring<'a>> = self.pending_substrings.extract_if(.., |other| other.0 == range).collect();
        if !on_field.is_empty() {
            let tests = self.search_strings(range, on_field.iter().map(|(_, text)| *text))?;
            self.built_substrings.extend(on_field.into_iter().zip(tests));
        }

        let position = self.built_substrings.iter().position(|(built, _)| *built == (range, text));
        let position = position.expect("the builder has listed every substring condition");
        Ok(self.built_substrings.swap_remove(position).1)
    }

    /// Searches each distinct string in the range, or only those of the selected rows if
    /// these are few. Returns one test for each text.
    fn search_strings(
        &self,
        range: &TermRange,
        texts: impl Iterator<Item = &'a str>,
    ) -> Result<Vec<Test>, StorageError> {
        let in_range = self.ordinals(range)?;
        let ordinals = self.ordinals_to_search(in_range.clone())?;
        let (Some(&first), Some(&last)) = (ordinals.first(), ordinals.last()) else {
            return Ok(texts.map(|_| Test::Any(Vec::new())).collect());
        };

        let span = first..last + 1;
        let mut searches: Vec<_> = texts.map(|text| (text, Bitmap::new(span.clone()))).collect();

        let mut batch = StringBatch::default();
        let mut remaining = &ordinals[..];
        let mut search = |term: &[u8]| {
            batch.push(term);
            if !batch.is_full() && batch.len() < remaining.len() {
                return;
            }

            for (text, passing) in &mut searches {
                batch.search(text, |number| passing.insert(remaining[number]));
            }
            remaining = &remaining[batch.len()..];
            batch.clear();
        };

        if ordinals.len() == in_range.len() {
            for_each_term(self.dictionary(), &range.start[..]..&range.end[..], |term, _| search(term))?;
        } else {
            let mut term = Vec::new();
            for ordinal in &ordinals {
                self.dictionary().ord_to_term(*ordinal as u64, &mut term)?;
                search(&term);
            }
        }

        let test_for = |passing: Bitmap| {
            if passing.is_empty() { Test::Rows(self.no_rows()) } else { Test::Ordinals(span.clone(), Some(passing)) }
        };
        Ok(searches.into_iter().map(|(_, passing)| test_for(passing)).collect())
    }

    /// Returns the sorted ordinals in a range that the selected rows have, or all of them if reading the whole
    /// range costs less.
    fn ordinals_to_search(&self, in_range: Range<usize>) -> Result<Vec<usize>, StorageError> {
        if self.scope_rows * STEPS_PER_LOOKUP >= in_range.len() {
            return Ok(in_range.collect());
        }

        let mut ordinals = Vec::new();
        let mut reader = self.inverted.ordinal_reader();
        for rows in self.ranges {
            for row in rows.clone() {
                ordinals.extend(reader.first_of(row..rows.end)?.filter(|ordinal| in_range.contains(ordinal)));
            }
        }

        ordinals.sort_unstable();
        ordinals.dedup();
        Ok(ordinals)
    }

    fn ordinals(&self, terms: &TermRange) -> Result<Range<usize>, StorageError> {
        Ok(terms_before(self.dictionary(), &terms.start)?..terms_before(self.dictionary(), &terms.end)?)
    }

    fn dictionary(&self) -> &'a TermDictionary {
        self.inverted.attributes.terms()
    }

    fn no_rows(&self) -> Bitmap {
        Bitmap::new(self.ranges[0].start..self.ranges[self.ranges.len() - 1].end)
    }

    /// Returns the test for the selected rows that have one of the terms.
    fn union(&self, terms: &[TermInfo]) -> Result<Test, StorageError> {
        let Some(first) = terms.first() else { return Ok(Test::Any(Vec::new())) };
        let index = &self.inverted.attributes;

        let mut set = self.no_rows();
        let span = set.span.start as u32..set.span.end as u32;
        let mut postings = index.read_block_postings_from_terminfo(first, IndexRecordOption::Basic)?;
        for term in terms {
            index.reset_block_postings_from_terminfo(term, &mut postings)?;
            postings.seek(span.start);

            while postings.docs().first().is_some_and(|row| *row < span.end) {
                postings.docs().iter().filter(|row| span.contains(row)).for_each(|row| set.insert(*row as usize));
                postings.advance();
            }
        }

        Ok(Test::Rows(set))
    }
}

impl Bitmap {
    /// Creates an empty set for the numbers in `span`.
    fn new(span: Range<usize>) -> Self {
        let blocks = span.end.div_ceil(BLOCK_ROWS) - span.start / BLOCK_ROWS;

        Self { span, words: vec![0; blocks] }
    }

    fn insert(&mut self, row: usize) {
        self.words[row / BLOCK_ROWS - self.span.start / BLOCK_ROWS] |= 1 << (row % BLOCK_ROWS);
    }

    fn is_empty(&self) -> bool {
        self.words.iter().all(|word| *word == 0)
    }

    fn contains(&self, number: usize) -> bool {
        self.block(number / BLOCK_ROWS) >> (number % BLOCK_ROWS) & 1 == 1
    }

    #[inline]
    fn block(&self, block: usize) -> u32 {
        self.words[block - self.span.start / BLOCK_ROWS]
    }
}

/// Lists the substring conditions, with any repetitions.
fn substrings(condition: &Condition) -> Vec<Substring<'_>> {
    match condition {
        Condition::All(parts) | Condition::Any(parts) => parts.iter().flat_map(substrings).collect(),
        Condition::Not(part) => substrings(part),
        Condition::Substring(range, text) => vec![(range, text)],
        Condition::Terms(_) | Condition::Range(_) | Condition::StoredSubstring(..) | Condition::StoredPrefix(..) => {
            Vec::new()
        }
    }
}

fn joined(mut tests: Vec<Test>, join: fn(Vec<Test>) -> Test) -> Test {
    if tests.len() == 1 { tests.remove(0) } else { join(tests) }
}

/// Returns those of a block's `rows` that pass a test. The test receives the range from its row to the last
/// of `rows`, so that it can read ahead.
#[inline]
fn select_rows(
    block: usize,
    rows: u32,
    mut passes: impl FnMut(Range<usize>) -> Result<bool, StorageError>,
) -> Result<u32, StorageError> {
    let end = end_of_rows(block, rows);

    let mut selected = 0;
    for row in rows_of(block, rows) {
        selected |= u32::from(passes(row..end)?) << (row % BLOCK_ROWS);
    }

    Ok(selected)
}

/// Returns the number after that of the last row whose bit is set in a block's `mask`.
#[inline(always)]
pub(crate) fn end_of_rows(block: usize, mask: u32) -> usize {
    (block + 1) * BLOCK_ROWS - mask.leading_zeros() as usize
}
