//! Finds the `k` rows with the highest BM25 scores, with MaxScore pruning (Turtle and Flood, "Query
//! Evaluation: Strategies and Optimizations", 1995).
//!
//! The *threshold* is the `k`-th best score so far. The weakest terms are *optional* if together
//! they cannot reach the threshold, so a hit must contain one of the other, *essential* terms.
//!
//! Rows are scored one term at a time, in windows of consecutive rows. The cost is therefore linear
//! in the postings of the searched namespaces, however many terms the query has.

use super::phrase::{PhraseCursor, advance_to};
use super::statistics::LiveRows;
use crate::codes::BLOCK_ROWS;
use crate::filter::RowFilter;
use crate::search::ScanStats;
use crate::selection::Selection;
use crate::storage::{RowId, Segment, StorageError, TableIndex};
use atoll_proto::internal::index::{KeywordQuery, WeightedTerm};
use atoll_text::PhraseMatcher;
use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::ops::Range;
use tantivy::DocSet;
use tantivy::postings::{Postings, SegmentPostings};
use tantivy::schema::IndexRecordOption;

/// The most rows in a window. The essential terms are chosen again for each window.
const WINDOW_ROWS: usize = 2_048;
/// Bounds are compared with this fraction of the threshold, because they are rounded differently.
const ROUNDING_FACTOR: f64 = 1.0 - 1e-9;

/// A row that matches the query.
#[derive(Debug, Clone, PartialEq)]
pub struct TextHit {
    /// The number of the [`TextSearch::scan`] call that found the row, from 0.
    pub scan: usize,
    pub namespace: String,
    pub key: String,
    /// The sum of [`KeywordQuery::term_score`] over the row's terms.
    pub score: f64,
}

/// A search over one or more indexes. The indexes share one threshold, so each scan prunes the next.
#[derive(Debug)]
pub struct TextSearch<'a> {
    query: &'a KeywordQuery,
    k: usize,
    /// The best `k` rows so far, with the worst on top.
    best: BinaryHeap<RankedRow>,
    scans: usize,
    /// The work of the current scan.
    stats: ScanStats,
}

/// A scored row. A better row is less.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct RankedRow {
    /// Positive numbers have the same order as their bits.
    score_bits: Reverse<u64>,
    id: RowId,
    scan: usize,
}

/// Scores the windows of one segment, in ascending order.
struct SegmentScorer<'a> {
    query: &'a KeywordQuery,
    segment: &'a Segment,
    filter: RowFilter<'a>,
    /// The terms that the segment has, weakest first.
    terms: Vec<TermCursor>,
    phrases: PhraseCursor<'a>,
    /// The score of each row in the current window.
    scores: Vec<f64>,
    /// The rows in the current window that may reach the threshold, in ascending order.
    candidates: Vec<usize>,
}

/// A query term's position in one segment.
struct TermCursor {
    idf: f64,
    /// The highest score of a row that contains only this term and weaker ones.
    cumulative_bound: f64,
    postings: SegmentPostings,
}

impl<'a> TextSearch<'a> {
    /// Starts a search for the best `k` rows. Zero is treated as 1.
    pub fn new(query: &'a KeywordQuery, k: usize) -> Self {
        Self { query, k: k.max(1), best: BinaryHeap::new(), scans: 0, stats: ScanStats::default() }
    }

    /// Scans the selected rows of `index`, and returns the work of this call. `scanned` depends only on the
    /// rows in the scope. `refined` also depends on how the rows are divided into segments.
    ///
    /// # Errors
    ///
    /// Fails if a segment is damaged. The search must then be discarded.
    pub fn scan(&mut self, index: &TableIndex, selection: &Selection<'_>) -> Result<ScanStats, StorageError> {
        for segment in &index.segments {
            let ranges = segment.ranges(selection)?;
            if !ranges.is_empty() {
                self.scan_segment(segment, selection, &ranges)?;
            }
        }

        for row in index.buffered_rows(selection) {
            let found_terms =
                row.document.frequencies(&self.query.terms).into_iter().filter(|count| *count > 0).count();
            self.stats.scanned += found_terms;

            let is_candidate = found_terms > 0 && selection.filter.is_none_or(|filter| filter.matches(&row.attributes));
            if !is_candidate {
                continue;
            }

            if let Some(score) = row.document.score(self.query) {
                self.stats.refined += 1;
                self.offer(score, row.id.clone());
            }
        }

        self.scans += 1;
        Ok(std::mem::take(&mut self.stats))
    }

    /// Returns the best `k` rows of all scans, by descending score, then by namespace and key.
    pub fn finish(self) -> Vec<TextHit> {
        let hits = self.best.into_sorted_vec().into_iter().map(|RankedRow { score_bits, id, scan }| {
            let (namespace, key) = id.split();
            TextHit { scan, namespace, key, score: f64::from_bits(score_bits.0) }
        });

        hits.collect()
    }

    fn scan_segment(
        &mut self,
        segment: &Segment,
        selection: &Selection<'_>,
        ranges: &[Range<usize>],
    ) -> Result<(), StorageError> {
        let inverted = &segment.contents.inverted;
        let terms = self.open_cursors(segment, ranges)?;
        if terms.is_empty() {
            return Ok(());
        }

        let matcher = PhraseMatcher::new(&self.query.required);
        let mut scorer = SegmentScorer {
            query: self.query,
            segment,
            filter: RowFilter::new(&segment.contents, selection.filter, ranges)?,
            terms,
            phrases: PhraseCursor::new(inverted, &matcher)?,
            scores: Vec::new(),
            candidates: Vec::new(),
        };

        // IDs ascend within a segment, so a row cannot win with a score that has already lost.
        let mut losing_score = 0.0;
        for mut rows in ranges.iter().cloned() {
            while let Some(window) = scorer.next_window(&mut rows, self.threshold() * ROUNDING_FACTOR) {
                self.stats.refined += scorer.candidates.len();

                for position in 0..scorer.candidates.len() {
                    let row = scorer.candidates[position];
                    let score = scorer.scores[row - window.start];
                    let could_win = score > losing_score && score >= self.threshold();
                    if could_win && scorer.accepts(row)? && !self.offer(score, segment.contents.id(row)?) {
                        losing_score = score;
                    }
                }
            }
        }
        Ok(())
    }

    /// Returns a cursor for each of the query's terms that a selected row contains, weakest first.
    fn open_cursors(&mut self, segment: &Segment, ranges: &[Range<usize>]) -> Result<Vec<TermCursor>, StorageError> {
        let text = &segment.contents.inverted.text;
        let live = LiveRows::new(segment, ranges);

        let mut terms: Vec<&WeightedTerm> = self.query.terms.iter().collect();
        terms.sort_unstable_by(|a, b| a.idf.total_cmp(&b.idf));

        let mut cursors = Vec::new();
        let mut cumulative_bound = 0.0;
        for term in terms {
            let Some(info) = text.terms().get(&term.term)? else { continue };
            let documents = live.count(&info)?;
            if documents == 0 {
                continue;
            }

            self.stats.scanned += documents as usize;
            cumulative_bound += term.max_score();
            let postings = text.read_postings_from_terminfo(&info, IndexRecordOption::WithFreqs)?;
            cursors.push(TermCursor { idf: term.idf, cumulative_bound, postings });
        }

        Ok(cursors)
    }

    /// Returns the `k`-th best score, or 0 while there are fewer rows.
    fn threshold(&self) -> f64 {
        let worst = self.best.peek().filter(|_| self.best.len() == self.k);

        worst.map_or(0.0, |worst| f64::from_bits(worst.score_bits.0))
    }

    /// Keeps the row and returns true if it is among the best `k` so far.
    fn offer(&mut self, score: f64, id: RowId) -> bool {
        let row = RankedRow { score_bits: Reverse(score.to_bits()), id, scan: self.scans };
        if self.best.len() < self.k {
            self.best.push(row);
            return true;
        }

        let Some(mut worst) = self.best.peek_mut().filter(|worst| row < **worst) else { return false };
        *worst = row;
        true
    }
}

impl SegmentScorer<'_> {
    /// Removes the next window from `rows`, and computes its candidates and their exact scores.
    /// Returns `None` if no further row can reach `min_score`.
    fn next_window(&mut self, rows: &mut Range<usize>, min_score: f64) -> Option<Range<usize>> {
        let Self { query, segment, filter, terms, scores, candidates, .. } = self;
        let optional_count = terms.partition_point(|term| term.cumulative_bound < min_score);
        let (optional, essential) = terms.split_at_mut(optional_count);

        let first_rows = essential.iter_mut().map(|term| advance_to(&mut term.postings, rows.start));
        let start = first_rows.min().filter(|row| *row < rows.end)?;
        let window = start..rows.end.min(start + WINDOW_ROWS);
        rows.start = window.end;

        let lengths = &segment.contents.lengths;
        let term_score =
            |term: &TermCursor, row: usize| query.term_score(term.idf, term.postings.term_freq(), lengths[row]);
        candidates.clear();
        scores.clear();
        scores.resize(window.len(), 0.0);

        for term in essential {
            let mut row = term.postings.doc() as usize;
            while row < window.end {
                if scores[row - start] == 0.0 {
                    candidates.push(row);
                }
                scores[row - start] += term_score(term, row);
                row = term.postings.advance() as usize;
            }
        }

        let mut remaining_bound = optional.last().map_or(0.0, |term| term.cumulative_bound);
        let may_pass = |row: usize| filter.may_pass(row / BLOCK_ROWS) >> (row % BLOCK_ROWS) & 1 == 1;
        candidates
            .retain(|&row| scores[row - start] + remaining_bound >= min_score && segment.is_live(row) && may_pass(row));
        candidates.sort_unstable();
        candidates.dedup();

        for position in (0..optional.len()).rev() {
            remaining_bound = position.checked_sub(1).map_or(0.0, |weaker| optional[weaker].cumulative_bound);
            let term = &mut optional[position];
            candidates.retain(|&row| {
                if advance_to(&mut term.postings, row) == row {
                    scores[row - start] += term_score(term, row);
                }
                scores[row - start] + remaining_bound >= min_score
            });
        }

        Some(window)
    }

    /// Returns true if a row passes the filter and has all required phrases. Rows must ascend.
    fn accepts(&mut self, row: usize) -> Result<bool, StorageError> {
        let passes_filter = self.filter.passing(row / BLOCK_ROWS, 1 << (row % BLOCK_ROWS))? != 0;

        Ok(passes_filter && self.phrases.matches(row))
    }
}
