//! Finds the rows that could be among a query's `k` nearest neighbours.

mod collector;

use crate::codes::{BLOCK_ROWS, Estimator, VectorError, prepare_vector};
use crate::storage::{Index, Scope, VectorSegment};
use atoll_proto::Metric;
use atoll_proto::internal::index::RowFilter;
use collector::{Collector, Hit};
use fearless_simd::{Level, Simd, dispatch};
use std::ops::Range;

/// Rows are refined in batches of about this size, so that their cache misses overlap.
const REFINE_BATCH: usize = 6;

/// The parameters of a search.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct SearchParams {
    /// The number of neighbours that the caller needs. Zero is treated as 1.
    pub k: usize,
    /// The width of the error bounds in standard deviations: RaBitQ's ε. A larger value gives higher
    /// recall and more candidates.
    pub confidence: f32,
    /// The maximum number of candidates, at least `k`. Clustered or duplicate vectors can reach it.
    pub max_candidates: usize,
}

impl SearchParams {
    /// Returns the default parameters, which gave a recall@10 above 0.999 on text embeddings.
    pub fn new(k: usize) -> Self {
        Self { k, confidence: 2.5, max_candidates: k.saturating_mul(4).max(1_000) }
    }
}

/// A row that could be among the nearest. Distances are those of pgvector's operator for the metric.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Candidate<'a> {
    /// The number of the [`Search::scan`] call that found the row, from 0.
    pub scan: usize,
    pub namespace: &'a str,
    pub key: &'a str,
    /// The estimated distance.
    pub distance: f64,
    /// The lower bound of the distance.
    pub lower_bound: f64,
    /// The upper bound of the distance.
    pub upper_bound: f64,
}

/// The outcome of a search.
#[derive(Debug, Clone, PartialEq)]
pub struct SearchResult<'a> {
    /// The candidates, by ascending estimated distance. There are at least `k`, if the scope has
    /// `k` rows that are neither excluded nor filtered out.
    pub candidates: Vec<Candidate<'a>>,
    /// A lower bound of the distance of every row that is not a candidate. It is infinite if all rows
    /// are candidates.
    ///
    /// If the `k`-th exact distance among the candidates is larger, a better row may be missing. That
    /// happens when candidates fail a filter, were deleted, or exceeded `max_candidates`.
    pub omitted_bound: f64,
    pub stats: ScanStats,
}

/// Row counts of a search's stages.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ScanStats {
    /// Rows whose 1-bit code was scanned, or the query terms' postings of live rows in the scope.
    pub scanned: usize,
    /// Rows whose 4-bit code was read, or whose full BM25 score was computed.
    pub refined: usize,
}

/// A search over one or more indexes. The indexes share one top-k threshold, so each scan prunes
/// the next.
#[derive(Debug)]
pub struct Search<'a> {
    metric: Metric,
    query: Vec<f64>,
    confidence: f32,
    excluded: &'a [&'a str],
    filter: Option<&'a RowFilter>,
    collector: Collector<'a>,
    scans: usize,
    stats: ScanStats,
}

impl<'a> Search<'a> {
    /// Starts a search for the rows nearest to `query`.
    ///
    /// # Errors
    ///
    /// Fails if the query is not finite or its norm is too large, or if it is zero and the metric
    /// is cosine.
    pub fn new(metric: Metric, query: &[f32], params: SearchParams) -> Result<Self, VectorError> {
        let mut prepared = Vec::new();
        prepare_vector(metric, query, &mut prepared)?;
        let collector = Collector::new(params.k, params.max_candidates);
        // `max` also replaces NaN, with which no row would pass.
        let confidence = params.confidence.max(0.0);
        let stats = ScanStats::default();
        Ok(Self { metric, query: prepared, confidence, excluded: &[], filter: None, collector, scans: 0, stats })
    }

    /// Makes later scans skip the `excluded` namespaces, and the rows whose signature (a Bloom
    /// filter of tags and metadata) fails `filter`.
    #[must_use]
    pub fn restricted(self, excluded: &'a [&'a str], filter: Option<&'a RowFilter>) -> Self {
        Self { excluded, filter, ..self }
    }

    /// Returns the work of the scans so far.
    pub fn stats(&self) -> ScanStats {
        self.stats
    }

    /// Scans the rows of `index` that are in `scope`. The time is linear in their number.
    ///
    /// # Errors
    ///
    /// Fails if the index has another metric or number of dimensions than the query.
    pub fn scan(&mut self, index: &'a Index, scope: Scope<'_>) -> Result<(), VectorError> {
        let estimator = Estimator::new(&index.quantizer, self.metric, &self.query, self.confidence)?;
        for segment in index.segments.iter() {
            for rows in segment.ranges(scope, self.excluded) {
                dispatch!(Level::new(), simd => self.scan_rows(simd, &estimator, segment, rows));
            }
        }
        self.scans += 1;
        Ok(())
    }

    /// Returns the candidates of all scans.
    pub fn finish(self) -> SearchResult<'a> {
        let operator_distance = |distance: f64| match self.metric {
            Metric::L2 => distance.max(0.0).sqrt(),
            Metric::Cosine | Metric::Dot => distance,
        };
        let (hits, threshold) = self.collector.finish();
        let omitted_bound = if hits.len() < self.stats.scanned { operator_distance(threshold) } else { f64::INFINITY };
        let candidates = hits.into_iter().map(|Hit { scan, segment, row, estimate }| {
            let id = segment.id(row);
            Candidate {
                scan,
                namespace: id.namespace,
                key: id.key,
                distance: operator_distance(estimate.distance),
                lower_bound: operator_distance(estimate.lower()),
                upper_bound: operator_distance(estimate.upper()),
            }
        });
        SearchResult { candidates: candidates.collect(), omitted_bound, stats: self.stats }
    }

    #[inline(always)]
    fn scan_rows<S: Simd>(&mut self, simd: S, estimator: &Estimator, segment: &'a VectorSegment, rows: Range<usize>) {
        let mut pending = Vec::with_capacity(REFINE_BATCH + BLOCK_ROWS);
        for block in rows.start / BLOCK_ROWS..rows.end.div_ceil(BLOCK_ROWS) {
            let (live, (signs, factors)) = (segment.live_mask(block, &rows), segment.block(block));
            let mut passed = live & estimator.scan_block(simd, signs, factors, self.collector.threshold());
            self.stats.scanned += live.count_ones() as usize;
            while passed != 0 {
                let row = block * BLOCK_ROWS + passed.trailing_zeros() as usize;
                passed &= passed - 1;
                if self.filter.is_none_or(|filter| filter.passes(segment.signature(row))) {
                    pending.push(row);
                }
            }
            if pending.len() >= REFINE_BATCH {
                self.refine(simd, estimator, segment, &mut pending);
            }
        }
        self.refine(simd, estimator, segment, &mut pending);
    }

    /// Offers the rows to the collector with their 4-bit estimates, and empties `rows`.
    #[inline(always)]
    fn refine<S: Simd>(&mut self, simd: S, estimator: &Estimator, segment: &'a VectorSegment, rows: &mut Vec<usize>) {
        self.stats.refined += rows.len();
        rows.iter().for_each(|row| segment.prefetch(*row));
        for row in rows.drain(..) {
            let (code, factors) = segment.code(row);
            let estimate = estimator.refine(simd, code, &factors);
            self.collector.offer(Hit { scan: self.scans, segment, row, estimate });
        }
    }
}
