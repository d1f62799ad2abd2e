//! Probes inverted lists, and decides when to stop.
//!
//! The calibration plans the number of probes. Two measurements of the search itself can raise it:
//!
//! - If the scope or the filter rejects most of the near rows, the hits lie deeper among the query's
//!   neighbours.
//! - If the late probes still yield hits, the lists do not suit this query.
//!
//! The search gives up as soon as the remaining probes would cost more than a scan of its scope.

use super::collector::Collector;
use super::segment_scan::SegmentScan;
use crate::codes::{Estimator, rows_of};
use crate::lists::{Fit, InvertedLists, ListRanking};
use crate::storage::{ListReader, StorageError};
use fearless_simd::{Level, Simd, dispatch};

/// The read of a list costs as much as scanning this many more entries.
const LIST_OVERHEAD_ENTRIES: f32 = 64.0;
/// Each pair is a percentile of the probes that found the hits, and the multiple of it that the search must
/// probe. On text embeddings, the first raises the recall of random queries from 0.966 to 0.983, and costs
/// ordinary queries 5 %.
const MARGINS: [(usize, usize); 2] = [(80, 6), (95, 2)];

/// The probes of one search.
pub(super) struct Prober<'a, 'b> {
    lists: &'a InvertedLists,
    /// `None` if the file is damaged.
    reader: Option<ListReader<'a>>,
    estimator: &'b Estimator,
    collector: &'b mut Collector<'a>,
    /// The scans by their segments' positions in the lists. `None` for a segment outside the search.
    scans: Vec<Option<&'b mut SegmentScan<'a>>>,
    pub(super) probed_lists: usize,
    pub(super) scanned_entries: usize,
    /// The entries that passed the 1-bit bound, and those of them that were selected.
    near_entries: usize,
    selected_entries: usize,
}

impl<'a, 'b> Prober<'a, 'b> {
    /// `estimator` is that of the lists, which must have the segments of all `scans`.
    pub(super) fn new(
        lists: &'a InvertedLists,
        estimator: &'b Estimator,
        collector: &'b mut Collector<'a>,
        scans: impl Iterator<Item = &'b mut SegmentScan<'a>>,
    ) -> Self {
        let mut by_position: Vec<_> = lists.header.segments.iter().map(|_| None).collect();
        for scan in scans {
            let position = lists.position(scan.segment).expect("the lists have the segment");
            by_position[position] = Some(scan);
        }

        Self {
            lists,
            reader: lists.file.reader().ok(),
            estimator,
            collector,
            scans: by_position,
            probed_lists: 0,
            scanned_entries: 0,
            near_entries: 0,
            selected_entries: 0,
        }
    }

    /// Probes until the collector has the nearest rows with this recall. Returns false if the caller
    /// must scan the segments instead. That includes damaged lists, so only a damaged segment is an error.
    pub(super) fn probe_until_done(&mut self, recall: f32) -> Result<bool, StorageError> {
        let k = self.collector.k();
        let scope_rows: usize = self.scans.iter().flatten().map(|scan| scan.scope_rows()).sum();
        let selected_rows: usize = self.scans.iter().flatten().map(|scan| scan.estimate_selected_rows()).sum();

        let expected_depth = k as f32 * self.lists.rows() as f32 / selected_rows.max(1) as f32;
        let typical_rule = self.lists.calibration().typical_rule(recall);
        if !typical_rule.is_some_and(|rule| self.is_cheaper_than_scan(rule.probes(expected_depth), scope_rows)) {
            return Ok(false);
        }

        let mut ranking = self.lists.rank(self.estimator);
        let Some(rule) = self.lists.calibration().rule(recall, ranking.fit) else { return Ok(false) };

        let mut min_probes = 0;
        loop {
            let depth = k as f32 * (self.near_entries + 1) as f32 / (self.selected_entries + 1) as f32;
            let planned = rule.probes(depth).max(min_probes as f32);

            if self.probed_lists as f32 >= planned {
                let Some(hit_probes) = self.collector.probes_of_best() else { return Ok(false) };
                min_probes = probes_with_margin(hit_probes);
                if self.probed_lists >= min_probes {
                    return Ok(true);
                }
                continue;
            }

            if !self.is_cheaper_than_scan(planned, scope_rows) || !self.probe_next(&mut ranking, scope_rows)? {
                return Ok(false);
            }
        }
    }

    /// Probes every list. Returns the query's fit, or `None` if the lists are damaged.
    pub(super) fn probe_all(&mut self) -> Result<Option<Fit>, StorageError> {
        let mut ranking = self.lists.rank(self.estimator);
        while self.probe_next(&mut ranking, usize::MAX)? {}

        Ok(self.reader.as_ref().map(|_| ranking.fit))
    }

    /// Returns true if the rest of `planned` probes costs less than a scan of `scope_rows`.
    fn is_cheaper_than_scan(&self, planned: f32, scope_rows: usize) -> bool {
        let mean_entries = 2.0 * self.lists.rows() as f32 / self.lists.count() as f32;

        (planned - self.probed_lists as f32) * (mean_entries + LIST_OVERHEAD_ENTRIES) < scope_rows as f32
    }

    /// Probes the next list. Returns false if there is none, if the entries of all probes would exceed
    /// `max_entries`, or if the lists are damaged.
    fn probe_next(&mut self, ranking: &mut ListRanking, max_entries: usize) -> Result<bool, StorageError> {
        let Some(list) = ranking.next() else { return Ok(false) };
        let entries = self.scanned_entries + self.lists.file.lengths[list] as usize;
        if entries > max_entries {
            return Ok(false);
        }

        self.probed_lists += 1;
        self.scanned_entries = entries;
        dispatch!(Level::new(), simd => self.scan_list(simd, list))?;

        Ok(self.reader.is_some())
    }

    #[inline(always)]
    fn scan_list<S: Simd>(&mut self, simd: S, list: usize) -> Result<(), StorageError> {
        let Some(reader) = &mut self.reader else { return Ok(()) };

        for number in 0..reader.blocks(list) {
            // The file records its damage, for its owner to find.
            let Ok(block) = reader.block(list, number) else {
                self.reader = None;
                return Ok(());
            };

            let near = block.lanes & self.estimator.scan_block(simd, &block.codes, self.collector.threshold());
            self.near_entries += near.count_ones() as usize;

            for lane in rows_of(0, near) {
                let (position, row) = self.lists.locate(block.row(lane));
                let Some(scan) = &mut self.scans[position] else { continue };

                self.selected_entries += usize::from(scan.offer_row(simd, self.collector, row, self.probed_lists)?);
            }
        }

        Ok(())
    }
}

/// Returns the probes that the `MARGINS` require, given the probe that found each hit.
fn probes_with_margin(mut hit_probes: Vec<usize>) -> usize {
    hit_probes.sort_unstable();

    let required = MARGINS.map(|(percentile, multiple)| multiple * hit_probes[hit_probes.len() * percentile / 100]);
    required.into_iter().max().unwrap_or_default()
}
