//! Finds the `k` rows with the highest BM25 scores, with MaxScore pruning (Turtle and Flood, "Query
//! Evaluation: Strategies and Optimizations", 1995).
//!
//! The *threshold* is the `k`-th best score so far. The weakest terms are *optional* if together
//! they cannot reach the threshold, so a hit must contain one of the other, *essential* terms.
//!
//! Rows are scored one term at a time, in windows of consecutive rows. The cost is therefore linear
//! in the postings, however many terms the query has.

use super::index::TextIndex;
use super::postings::{InvertedRows, POSTINGS_PER_LOOKUP, Posting, TextSegment, find_row, take_rows};
use crate::search::ScanStats;
use crate::storage::{RowId, Scope};
use atoll_proto::internal::index::{KeywordQuery, RowFilter};
use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::ops::Range;

/// The most rows in a window. The essential terms are chosen again for each window.
const WINDOW_ROWS: usize = 1_024;
/// Bounds are compared with this fraction of the threshold, because they add the terms in another
/// order than scores do. The margin exceeds the rounding error of a sum of 1 million terms.
const ROUNDING_FACTOR: f64 = 1.0 - 1e-9;

/// A row that contains at least 1 term of the query.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct TextHit<'a> {
    /// The number of the [`TextSearch::scan`] call that found the row, from 0.
    pub scan: usize,
    pub namespace: &'a str,
    pub key: &'a str,
    /// The sum of [`KeywordQuery::term_score`] in the order of the query's terms.
    pub score: f64,
}

/// A search over one or more text indexes. The indexes share one threshold, so each scan prunes the
/// next.
#[derive(Debug)]
pub struct TextSearch<'a> {
    query: &'a KeywordQuery,
    k: usize,
    excluded: &'a [&'a str],
    filter: Option<&'a RowFilter>,
    /// The best `k` rows so far, with the worst on top.
    best: BinaryHeap<RankedRow<'a>>,
    /// The score of each row in the current window.
    scores: Vec<f64>,
    /// The rows in the current window that may reach the threshold.
    candidates: Vec<usize>,
    scans: usize,
    stats: ScanStats,
}

/// A scored row. A better row is less.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct RankedRow<'a> {
    /// Positive numbers have the same order as their bits.
    score_bits: Reverse<u64>,
    id: RowId<'a>,
    scan: usize,
}

/// A query term's position in one segment.
struct TermCursor<'a> {
    idf: f64,
    /// The highest score of a row that contains only this term and weaker ones.
    cumulative_bound: f64,
    /// The postings in the current window.
    window: &'a [Posting],
    /// The postings after the current window.
    remaining: &'a [Posting],
}

impl<'a> TextSearch<'a> {
    /// Starts a search for the best `k` rows. Zero is treated as 1. The search skips the `excluded`
    /// namespaces, and the rows whose signature fails `filter`.
    pub fn new(query: &'a KeywordQuery, k: usize, excluded: &'a [&'a str], filter: Option<&'a RowFilter>) -> Self {
        Self {
            query,
            k: k.max(1),
            excluded,
            filter,
            best: BinaryHeap::new(),
            scores: Vec::new(),
            candidates: Vec::new(),
            scans: 0,
            stats: ScanStats::default(),
        }
    }

    /// Returns the work of the scans so far. `scanned` depends only on the rows in the scope.
    /// `refined` also depends on other rows, because the bounds cover whole segments.
    pub fn stats(&self) -> ScanStats {
        self.stats
    }

    /// Scans the rows of `index` that are in `scope`.
    pub fn scan(&mut self, index: &'a TextIndex, scope: Scope<'_>) {
        // The largest segment comes first, because it raises the threshold the most.
        for segment in index.segments.iter().rev() {
            let ranges = segment.ranges(scope, self.excluded);
            if !ranges.is_empty() {
                self.scan_segment(segment, &ranges);
            }
        }
        self.scans += 1;
    }

    /// Returns the best `k` rows of all scans, by descending score, then by namespace and key.
    pub fn finish(self) -> Vec<TextHit<'a>> {
        let hits = self.best.into_sorted_vec().into_iter().map(|RankedRow { score_bits, id, scan }| TextHit {
            scan,
            namespace: id.namespace,
            key: id.key,
            score: f64::from_bits(score_bits.0),
        });
        hits.collect()
    }

    fn scan_segment(&mut self, segment: &'a TextSegment, ranges: &[Range<usize>]) {
        let mut terms = open_cursors(self.query, &segment.rows);
        self.stats.scanned += terms.iter().map(|term| segment.count_live(term.remaining, ranges)).sum::<usize>();
        // IDs ascend within a segment, so a row cannot win with a score that has already lost.
        let mut losing_score = 0.0;
        for rows in ranges {
            let mut position = rows.start;
            loop {
                let min_score = self.threshold() * ROUNDING_FACTOR;
                let essential = terms.iter().filter(|term| term.is_essential(min_score));
                let next = essential.filter_map(|term| term.remaining.first()).map(|posting| posting.row()).min();
                let Some(start) = next.map(|row| row.max(position)).filter(|row| *row < rows.end) else { break };
                position = rows.end.min(start + WINDOW_ROWS);
                self.score_window(segment, &mut terms, start..position, min_score);
                for number in 0..self.candidates.len() {
                    let row = self.candidates[number];
                    let score = self.scores[row - start];
                    if score > losing_score && !self.offer(score, segment.id(row)) {
                        losing_score = score;
                    }
                }
            }
        }
    }

    /// Sets `candidates` to the rows that may reach `min_score`, in ascending order, and computes
    /// their exact `scores`.
    fn score_window(
        &mut self,
        segment: &TextSegment,
        terms: &mut [TermCursor<'_>],
        rows: Range<usize>,
        min_score: f64,
    ) {
        let Self { query, filter, scores, candidates, stats, .. } = self;
        let term_score =
            |idf: f64, posting: Posting| query.term_score(idf, posting.frequency(), segment.rows.length(posting.row()));
        candidates.clear();
        scores.clear();
        scores.resize(rows.len(), 0.0);

        let mut optional_bound = 0.0_f64;
        for term in terms.iter_mut() {
            term.window = take_rows(&mut term.remaining, &rows);
            if !term.is_essential(min_score) {
                optional_bound = optional_bound.max(term.cumulative_bound);
                continue;
            }
            for &posting in term.window {
                let score = &mut scores[posting.row() - rows.start];
                if *score == 0.0 {
                    candidates.push(posting.row());
                }
                *score += term_score(term.idf, posting);
            }
        }
        candidates.retain(|&row| {
            scores[row - rows.start] + optional_bound >= min_score
                && segment.is_live(row)
                && filter.is_none_or(|filter| filter.passes(segment.rows.signature(row)))
        });
        candidates.sort_unstable();
        stats.refined += candidates.len();
        if optional_bound == 0.0 {
            return;
        }

        // The sums start again, because an exact score adds all terms in the query's order.
        candidates.iter().for_each(|row| scores[row - rows.start] = 0.0);
        for term in terms.iter() {
            let add = |posting: Posting| scores[posting.row() - rows.start] += term_score(term.idf, posting);
            if term.window.len() <= candidates.len() * POSTINGS_PER_LOOKUP {
                term.window.iter().copied().for_each(add);
            } else {
                candidates.iter().filter_map(|row| find_row(term.window, *row)).for_each(add);
            }
        }
    }

    /// Returns the `k`-th best score, or 0 while there are fewer rows.
    fn threshold(&self) -> f64 {
        let worst = self.best.peek().filter(|_| self.best.len() == self.k);
        worst.map_or(0.0, |worst| f64::from_bits(worst.score_bits.0))
    }

    /// Keeps the row and returns true if it is among the best `k` so far.
    fn offer(&mut self, score: f64, id: RowId<'a>) -> bool {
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

impl TermCursor<'_> {
    fn is_essential(&self, min_score: f64) -> bool {
        self.cumulative_bound >= min_score
    }
}

/// Returns a cursor for each of the query's terms that the segment contains, in the query's order.
fn open_cursors<'a>(query: &KeywordQuery, rows: &'a InvertedRows) -> Vec<TermCursor<'a>> {
    let (mut cursors, mut bounds) = (Vec::new(), Vec::new());
    for term in &query.terms {
        let Some((summary, postings)) = rows.find(&term.term) else { continue };
        bounds.push((query.term_score(term.idf, summary.max_frequency, summary.min_length), cursors.len()));
        cursors.push(TermCursor { idf: term.idf, cumulative_bound: 0.0, window: &[], remaining: postings });
    }
    bounds.sort_unstable_by(|(a, _), (b, _)| a.total_cmp(b));
    let mut sum = 0.0;
    for (bound, position) in bounds {
        sum += bound;
        cursors[position].cumulative_bound = sum;
    }
    cursors
}
