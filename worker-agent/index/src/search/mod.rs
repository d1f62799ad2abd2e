//! Finds the rows that could be among a query's `k` nearest neighbours.

mod collector;

use crate::codes::{BLOCK_ROWS, Estimator, VectorError, prepare_vector};
use crate::filter::{RowFilter, end_of_rows, rows_of};
use crate::selection::Selection;
use crate::storage::{CodeReader, Segment, StorageError, TableIndex};
use atoll_proto::Metric;
use collector::{Collector, Hit, Location};
use fearless_simd::{Level, Simd, dispatch};
use std::ops::Range;

/// If a filter leaves at most this many rows of a block, refining them costs less than scanning it.
const MAX_ROWS_WITHOUT_SCAN: u32 = 1;
/// If at least this many rows of a block are refined, one read of all their codes costs less than one for each.
const MIN_ROWS_FOR_ONE_READ: u32 = 6;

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
#[derive(Debug, Clone, PartialEq)]
pub struct Candidate {
    /// The number of the [`Search::scan`] call that found the row, from 0.
    pub scan: usize,
    pub namespace: String,
    pub key: String,
    /// The estimated distance.
    pub distance: f64,
    /// The lower bound of the distance.
    pub lower_bound: f64,
    /// The upper bound of the distance.
    pub upper_bound: f64,
}

/// The outcome of a search.
#[derive(Debug, Clone, PartialEq)]
pub struct SearchResult {
    /// The candidates, by ascending estimated distance. There are at least `k`, if `k` rows are
    /// selected.
    pub candidates: Vec<Candidate>,
    /// A lower bound of the distance of every row that is not a candidate. It is infinite if all rows
    /// in the scope are candidates, or if fewer than `k` are selected.
    ///
    /// If the `k`-th exact distance among the candidates is larger, a better row may be missing. That
    /// happens when candidates fail a filter, were deleted, or exceeded `max_candidates`.
    pub omitted_bound: f64,
    pub stats: ScanStats,
}

/// Row counts of a search's stages.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ScanStats {
    /// The vectors in the scope, or the query terms' postings of live rows in the scope.
    pub scanned: usize,
    /// Rows whose 4-bit code was read, or whose full BM25 score was computed.
    pub refined: usize,
}

/// A scan failed. The search must be discarded.
#[derive(Debug, thiserror::Error)]
pub enum SearchError {
    /// The query does not fit the index.
    #[error(transparent)]
    Query(#[from] VectorError),
    /// A segment is damaged.
    #[error(transparent)]
    Storage(#[from] StorageError),
}

/// A search over one or more indexes. The indexes share one top-k threshold, so each scan prunes
/// the next.
#[derive(Debug)]
pub struct Search<'a> {
    metric: Metric,
    query: Vec<f64>,
    confidence: f32,
    collector: Collector<'a>,
    scans: usize,
    stats: ScanStats,
    /// An upper bound of the number of selected rows so far.
    selected_rows: usize,
}

/// The scan of one segment.
struct SegmentScan<'a, 'b> {
    segment: &'a Segment,
    filter: RowFilter<'a>,
    codes: CodeReader<'a>,
    estimator: &'b Estimator,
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

        Ok(Self {
            metric,
            query: prepared,
            // `max` also replaces NaN, with which no row would pass.
            confidence: params.confidence.max(0.0),
            collector: Collector::new(params.k, params.max_candidates),
            scans: 0,
            stats: ScanStats::default(),
            selected_rows: 0,
        })
    }

    /// Returns the work of the scans so far.
    pub fn stats(&self) -> ScanStats {
        self.stats
    }

    /// Scans the selected rows of `index`. The time is at most linear in the rows of the selected
    /// namespaces.
    ///
    /// # Errors
    ///
    /// Fails if the index has no vectors, or another metric or number of dimensions than the query.
    /// Also fails if a segment is damaged.
    pub fn scan(&mut self, index: &'a TableIndex, selection: &Selection<'_>) -> Result<(), SearchError> {
        let quantizer = index.quantizer().ok_or(VectorError::MetricMismatch)?;
        let estimator = &Estimator::new(quantizer, self.metric, &self.query, self.confidence)?;

        for segment in &index.segments {
            let ranges = segment.ranges(selection)?;
            if ranges.is_empty() {
                continue;
            }

            let filter = RowFilter::new(&segment.contents, selection.filter, &ranges)?;
            let mut scan = SegmentScan { segment, filter, codes: segment.contents.code_reader(), estimator };
            for rows in ranges {
                dispatch!(Level::new(), simd => self.scan_rows(simd, &mut scan, rows))?;
            }
        }
        dispatch!(Level::new(), simd => self.scan_buffer(simd, estimator, index, selection));

        self.scans += 1;
        Ok(())
    }

    /// Returns the candidates of all scans.
    ///
    /// # Errors
    ///
    /// Fails if a segment is damaged.
    pub fn finish(self) -> Result<SearchResult, StorageError> {
        let operator_distance = |distance: f64| match self.metric {
            Metric::L2 => distance.max(0.0).sqrt(),
            Metric::Cosine | Metric::Dot => distance,
        };

        let (hits, threshold) = self.collector.finish();
        let omitted_bound = if hits.len() < self.selected_rows { operator_distance(threshold) } else { f64::INFINITY };

        let mut candidates = Vec::with_capacity(hits.len());
        for Hit { scan, location, estimate } in hits {
            let (namespace, key) = match location {
                Location::Segment(segment, row) => segment.contents.id(row)?.split(),
                Location::Buffer(id) => id.split(),
            };
            candidates.push(Candidate {
                scan,
                namespace,
                key,
                distance: operator_distance(estimate.distance),
                lower_bound: operator_distance(estimate.lower()),
                upper_bound: operator_distance(estimate.upper()),
            });
        }

        Ok(SearchResult { candidates, omitted_bound, stats: self.stats })
    }

    #[inline(always)]
    fn scan_rows<S: Simd>(
        &mut self,
        simd: S,
        scan: &mut SegmentScan<'a, '_>,
        rows: Range<usize>,
    ) -> Result<(), StorageError> {
        let segment = scan.segment;
        let in_scope = |block: usize| segment.live_mask(block, &rows) & segment.contents.vector_rows[block];
        let needs_scan = |selected: u32| selected.count_ones() > MAX_ROWS_WITHOUT_SCAN;

        let blocks = rows.start / BLOCK_ROWS..rows.end.div_ceil(BLOCK_ROWS);
        for block in blocks.clone() {
            self.stats.scanned += in_scope(block).count_ones() as usize;

            let may_pass = |block: usize| in_scope(block) & scan.filter.may_pass(block);
            let mut selected = may_pass(block);
            self.selected_rows += selected.count_ones() as usize;

            if needs_scan(selected) {
                let following = (block + 1..blocks.end).take_while(|next| needs_scan(may_pass(*next)));
                let (signs, factors) = scan.codes.block(block, following)?;
                selected &= scan.estimator.scan_block(simd, signs, &factors, self.collector.threshold());
            }

            if selected != 0 {
                let passing = scan.filter.passing(block, selected)?;
                self.refine(simd, scan, block, passing)?;
            }
        }

        Ok(())
    }

    /// Offers some of a block's rows to the collector, with their 4-bit estimates.
    #[inline(always)]
    fn refine<S: Simd>(
        &mut self,
        simd: S,
        scan: &mut SegmentScan<'a, '_>,
        block: usize,
        rows: u32,
    ) -> Result<(), StorageError> {
        self.stats.refined += rows.count_ones() as usize;
        let read_ahead_end = if rows.count_ones() >= MIN_ROWS_FOR_ONE_READ { end_of_rows(block, rows) } else { 0 };

        for row in rows_of(block, rows) {
            let (code, factors) = scan.codes.code(row, row + 1..read_ahead_end)?;
            let estimate = scan.estimator.refine(simd, code, &factors);
            self.collector.offer(Hit { scan: self.scans, location: Location::Segment(scan.segment, row), estimate });
        }

        Ok(())
    }

    #[inline(always)]
    fn scan_buffer<S: Simd>(
        &mut self,
        simd: S,
        estimator: &Estimator,
        index: &'a TableIndex,
        selection: &Selection<'_>,
    ) {
        for row in index.buffered_rows(selection) {
            let Some(vector) = &row.vector else { continue };
            self.stats.scanned += 1;
            if selection.filter.is_some_and(|filter| !filter.matches(&row.attributes)) {
                continue;
            }

            self.selected_rows += 1;
            self.stats.refined += 1;
            let estimate = estimator.refine(simd, &vector.code, &vector.factors);
            self.collector.offer(Hit { scan: self.scans, location: Location::Buffer(&row.id), estimate });
        }
    }
}
