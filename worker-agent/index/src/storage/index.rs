//! The index of one table, and its merge policy.

use super::center_drift::ResidualSums;
use super::ids::Scope;
use super::segment::Segment;
use super::writer::Writer;
use crate::codes::Quantizer;
use atoll_proto::Metric;
use std::sync::Arc;

/// The most rows in one segment, which bounds the time and the temporary memory of one merge.
pub(super) const MAX_SEGMENT_ROWS: usize = 1 << 18;
/// A segment is rewritten when it has more than one deleted row per this many live rows.
const LIVE_ROWS_PER_DELETED: usize = 4;
/// The drift (see `ResidualSums::drift`) above which retraining is due. Re-centring would then
/// narrow the error bounds by about a quarter.
const MAX_CENTER_DRIFT: f64 = 0.25;
/// The drift estimate of a smaller index is too noisy to act on.
const MIN_ROWS_FOR_RETRAINING: usize = 256;

/// The quantized rows of one table.
///
/// A clone is a snapshot that later writes do not affect. It copies no rows, so a writer can publish
/// a clone after each commit, and readers can scan it without a lock.
#[derive(Debug, Clone)]
pub struct Index {
    pub(crate) quantizer: Arc<Quantizer>,
    pub(crate) segments: Vec<Segment>,
    pub(super) residuals: ResidualSums,
}

impl Index {
    /// Creates an empty index.
    pub fn new(quantizer: Quantizer) -> Self {
        Self {
            residuals: ResidualSums::new(quantizer.dimensions()),
            quantizer: Arc::new(quantizer),
            segments: Vec::new(),
        }
    }

    /// Starts a batch of changes.
    pub fn writer(&mut self) -> Writer<'_> {
        Writer::new(self)
    }

    /// Returns the metric that searches of this index must use.
    pub fn metric(&self) -> Metric {
        self.quantizer.metric
    }

    /// Returns the number of rows.
    pub fn len(&self) -> usize {
        self.segments.iter().map(Segment::live_rows).sum()
    }

    /// Returns the number of rows that a scan of `scope` visits, including deleted rows that await
    /// a merge.
    pub fn rows_in(&self, scope: Scope<'_>) -> usize {
        self.segments.iter().flat_map(|segment| segment.ranges(scope, &[])).map(|rows| rows.len()).sum()
    }

    /// Returns true if the index has no rows.
    pub fn is_empty(&self) -> bool {
        self.segments.is_empty()
    }

    /// Returns the heap bytes of the codes and IDs, including deleted rows that await a merge.
    pub fn memory_bytes(&self) -> usize {
        self.segments.iter().map(Segment::memory_bytes).sum()
    }

    /// Returns true if the rows have drifted so far from the quantizer's centre that a rebuild with a
    /// new [`Quantizer`] would return noticeably fewer candidates. The error bounds hold either way.
    pub fn needs_retraining(&self) -> bool {
        self.len() >= MIN_ROWS_FOR_RETRAINING && self.residuals.drift() > MAX_CENTER_DRIFT
    }

    /// Purges deleted rows, and merges segments until sizes differ by more than a factor of 2. Only
    /// segments that are too large to merge remain of similar size.
    pub(super) fn compact(&mut self) {
        self.segments.retain(|segment| segment.live_rows() > 0);
        loop {
            self.segments.sort_by_key(Segment::live_rows);
            let mergeable = |pair: &[Segment]| {
                let (small, large) = (pair[0].live_rows(), pair[1].live_rows());
                large <= 2 * small && small + large <= MAX_SEGMENT_ROWS
            };
            let Some(first) = self.segments.windows(2).position(mergeable) else { break };
            let larger = self.segments.remove(first + 1);
            self.segments[first] = self.segments[first].merge(&larger);
        }
        for segment in &mut self.segments {
            if segment.deleted_rows() * LIVE_ROWS_PER_DELETED > segment.live_rows() {
                *segment = segment.purge();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use atoll_proto::internal::quantized::Signature;

    fn empty_index() -> Index {
        Index::new(Quantizer::train::<f32>(Metric::L2, 1, []).unwrap())
    }

    #[test]
    fn single_row_commits_leave_logarithmically_many_segments() {
        let mut index = empty_index();
        for row in 1..=2_000_usize {
            let mut writer = index.writer();
            writer.upsert("n", &row.to_string(), &[1.0_f32], Signature::FULL).unwrap();
            writer.commit();
            assert!(index.segments.len() <= row.ilog2() as usize + 1, "{row}: {}", index.segments.len());
        }
    }

    #[test]
    fn large_batch_is_split_into_bounded_segments() {
        let mut index = empty_index();
        let mut writer = index.writer();
        for row in 0..MAX_SEGMENT_ROWS + 5 {
            writer.upsert("n", &row.to_string(), &[1.0_f32], Signature::FULL).unwrap();
        }
        writer.commit();
        assert_eq!(index.segments.iter().map(Segment::live_rows).collect::<Vec<_>>(), [5, MAX_SEGMENT_ROWS]);
    }
}
