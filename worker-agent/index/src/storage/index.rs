//! The quantized index of one table.

use super::center_drift::ResidualSums;
use super::encoded_rows::EncodedRows;
use super::ids::Scope;
use super::segment_list::SegmentList;
use super::writer::Writer;
use crate::codes::Quantizer;
use atoll_proto::Metric;
use std::sync::Arc;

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
    pub(crate) segments: SegmentList<EncodedRows>,
    pub(super) residuals: ResidualSums,
}

impl Index {
    /// Creates an empty index.
    pub fn new(quantizer: Quantizer) -> Self {
        Self {
            residuals: ResidualSums::new(quantizer.dimensions()),
            quantizer: Arc::new(quantizer),
            segments: SegmentList::default(),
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
        self.segments.live_rows()
    }

    /// Returns the number of rows that a scan of `scope` visits, including deleted rows that await
    /// a merge.
    pub fn rows_in(&self, scope: Scope<'_>) -> usize {
        self.segments.rows_in(scope)
    }

    /// Returns true if the index has no rows.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the heap bytes of the codes and IDs, including deleted rows that await a merge.
    pub fn memory_bytes(&self) -> usize {
        self.segments.memory_bytes()
    }

    /// Returns true if the rows have drifted so far from the quantizer's centre that a rebuild with a
    /// new [`Quantizer`] would return noticeably fewer candidates. The error bounds hold either way.
    pub fn needs_retraining(&self) -> bool {
        self.len() >= MIN_ROWS_FOR_RETRAINING && self.residuals.drift() > MAX_CENTER_DRIFT
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::storage::{MAX_SEGMENT_ROWS, Segment};
    use atoll_proto::internal::index::Signature;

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
            let segments = index.segments.iter().len();
            assert!(segments <= row.ilog2() as usize + 1, "{row}: {segments}");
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
