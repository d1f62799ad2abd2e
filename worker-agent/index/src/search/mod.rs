//! Finds the rows that could be among a query's `k` nearest neighbours.

mod collector;
mod probe;
mod segment_scan;
mod stats;

pub use stats::ScanStats;

use crate::codes::{Estimator, VectorError, prepare_vector};
use crate::lists::{DEEP_NEIGHBOURS, InvertedLists, Observation};
use crate::selection::{Scope, Selection};
use crate::storage::{StorageError, TableIndex};
use atoll_proto::Metric;
use collector::{Collector, Hit, Location};
use fearless_simd::{Level, Simd, dispatch};
use probe::Prober;
use segment_scan::SegmentScan;
use std::collections::VecDeque;
use std::rc::Rc;

/// The width of the error bounds in an observation. Wider ones would cost much more, and hardly change it.
const OBSERVATION_CONFIDENCE: f32 = 1.2;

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
    /// happens when candidates fail a filter, were deleted, or exceeded `max_candidates`. The bound does
    /// not cover the rows of inverted lists that the search skipped.
    pub omitted_bound: f64,
    /// The work of each [`Search::scan`] call.
    pub stats: Vec<ScanStats>,
    /// The segments' rows in the scope, including deleted ones.
    pub scope_rows: usize,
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
    /// The lists with their recall, until they have been probed.
    lists: Option<(&'a InvertedLists, f32)>,
    /// The segments that the lists have. They are scanned only if probing does not pay.
    deferred: VecDeque<SegmentScan<'a>>,
    /// The work of each `scan` call.
    stats: Vec<ScanStats>,
    scope_rows: usize,
    /// An upper bound of the number of selected rows so far.
    selected_rows: usize,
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
            lists: None,
            deferred: VecDeque::new(),
            stats: Vec::new(),
            scope_rows: 0,
            selected_rows: 0,
        })
    }

    /// Lets the search probe `lists` if that costs less than a scan. It then finds about the share `recall` of
    /// the rows that a scan would. With a recall of 1, it always scans. Call this before [`Self::scan`].
    pub fn use_lists(&mut self, lists: &'a InvertedLists, recall: f32) {
        assert!(self.stats.is_empty());

        self.lists = (recall < 1.0).then_some((lists, recall));
    }

    /// Scans the selected rows of `index`, except that it defers those in the lists. The time is at most
    /// linear in the rows of the selected namespaces.
    ///
    /// # Errors
    ///
    /// Fails if the index has no vectors, or another metric or number of dimensions than the query.
    /// Also fails if a segment is damaged.
    pub fn scan(&mut self, index: &'a TableIndex, selection: &Selection<'_>) -> Result<(), SearchError> {
        let quantizer = index.quantizer().ok_or(VectorError::MetricMismatch)?;
        let estimator = Rc::new(Estimator::new(quantizer, self.metric, &self.query, self.confidence)?);

        let number = self.stats.len();
        self.stats.push(ScanStats::default());

        for segment in &index.segments {
            let Some(scan) = SegmentScan::new(number, segment, selection, Rc::clone(&estimator))? else { continue };
            self.scope_rows += scan.scope_rows();

            match self.lists.and_then(|(lists, _)| lists.position(segment)) {
                Some(_) => self.deferred.push_back(scan),
                None => self.scan_segment(scan)?,
            }
        }

        dispatch!(Level::new(), simd => self.scan_buffer(simd, number, &estimator, index, selection));
        Ok(())
    }

    /// Does a part of the deferred work, after the last [`Self::scan`]. Returns false if none was left. A
    /// caller can check its deadline between the parts.
    ///
    /// # Errors
    ///
    /// Fails if a segment is damaged.
    pub fn step(&mut self) -> Result<bool, StorageError> {
        if let Some((lists, recall)) = self.lists.take().filter(|_| !self.deferred.is_empty()) {
            self.probe(lists, recall)?;
            return Ok(true);
        }

        let Some(scan) = self.deferred.pop_front() else { return Ok(false) };
        self.scan_segment(scan)?;
        Ok(true)
    }

    /// Does the remaining deferred work, and returns the candidates of all scans.
    ///
    /// # Errors
    ///
    /// Fails if a segment is damaged.
    pub fn finish(mut self) -> Result<SearchResult, StorageError> {
        while self.step()? {}

        let operator_distance = |distance: f64| match self.metric {
            Metric::L2 => distance.max(0.0).sqrt(),
            Metric::Cosine | Metric::Dot => distance,
        };

        let (hits, threshold) = self.collector.finish();
        let omitted_bound = if hits.len() < self.selected_rows { operator_distance(threshold) } else { f64::INFINITY };

        let mut candidates = Vec::with_capacity(hits.len());
        for Hit { scan, location, estimate, .. } in hits {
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

        Ok(SearchResult { candidates, omitted_bound, stats: self.stats, scope_rows: self.scope_rows })
    }

    /// Probes all lists, and records how early each of the query's neighbours is found. `skipped` nearest rows
    /// do not count. Returns `None` if the tables have too few rows, or the lists are damaged.
    pub(crate) fn observe(
        lists: &'a InvertedLists,
        tables: &'a [TableIndex],
        query: &[f32],
        skipped: usize,
    ) -> Result<Option<Observation>, SearchError> {
        let params =
            SearchParams { confidence: OBSERVATION_CONFIDENCE, ..SearchParams::new(skipped + DEEP_NEIGHBOURS) };
        let mut search = Self::new(lists.quantizer.metric(), query, params)?;
        search.use_lists(lists, 0.0);
        tables.iter().try_for_each(|table| search.scan(table, &Selection::of(Scope::All)))?;

        let estimator = lists.estimator(search.metric, &search.query, search.confidence)?;
        let fit = Prober::new(lists, &estimator, &mut search.collector, search.deferred.iter_mut()).probe_all()?;
        let Some((fit, probes)) = fit.zip(search.collector.probes_of_best()) else { return Ok(None) };

        let probes = probes[skipped..].iter().map(|probe| u16::try_from(*probe).unwrap_or(u16::MAX));
        Ok(Some(Observation { fit, probes: probes.collect() }))
    }

    /// Probes the lists. If that succeeds, no deferred segment remains.
    fn probe(&mut self, lists: &'a InvertedLists, recall: f32) -> Result<(), StorageError> {
        let estimator = lists.estimator(self.metric, &self.query, self.confidence);
        let estimator = estimator.expect("the query fits a table whose segment is in the lists");

        let mut prober = Prober::new(lists, &estimator, &mut self.collector, self.deferred.iter_mut());
        let is_done = prober.probe_until_done(recall)?;
        let Prober { probed_lists, scanned_entries, .. } = prober;
        drop(prober);

        let mut rows: usize = self.deferred.iter().map(SegmentScan::scope_rows).sum();
        let mut entries = scanned_entries;
        for scan in &self.deferred {
            let share = entries * scan.scope_rows() / rows;
            self.stats[scan.scan].scanned += share;
            self.stats[scan.scan].probed_lists = probed_lists;

            entries -= share;
            rows -= scan.scope_rows();
        }
        debug_assert_eq!(entries, 0, "the shares of the scans add up to the scanned entries");

        if is_done {
            self.deferred.drain(..).for_each(|scan| self.stats[scan.scan] += scan.stats);
            self.selected_rows = usize::MAX;
        }
        Ok(())
    }

    fn scan_segment(&mut self, mut scan: SegmentScan<'a>) -> Result<(), StorageError> {
        self.selected_rows += scan.scan_all(&mut self.collector)?;
        self.stats[scan.scan] += scan.stats;

        Ok(())
    }

    #[inline(always)]
    fn scan_buffer<S: Simd>(
        &mut self,
        simd: S,
        scan: usize,
        estimator: &Estimator,
        index: &'a TableIndex,
        selection: &Selection<'_>,
    ) {
        for row in index.buffered_rows(selection) {
            let Some(vector) = &row.vector else { continue };
            self.stats[scan].scanned += 1;
            if selection.filter.is_some_and(|filter| !filter.matches(&row.attributes)) {
                continue;
            }

            self.selected_rows += 1;
            self.stats[scan].refined += 1;
            let estimate = estimator.refine(simd, &vector.code, &vector.factors);
            self.collector.offer(Hit { scan, location: Location::Buffer(&row.id), estimate, probe: 0 });
        }
    }
}

impl SearchResult {
    /// Returns the work of all scans together.
    pub fn total_stats(&self) -> ScanStats {
        let mut total = ScanStats::default();
        self.stats.iter().for_each(|stats| total += *stats);

        total
    }
}
