//! Collects a batch of changes and applies it to an index.

use super::center_drift::ResidualSums;
use super::ids::{RowId, Strings};
use super::index::{Index, MAX_SEGMENT_ROWS};
use super::segment::{Row, Segment};
use crate::codes::{RowFactors, VectorError};
use atoll_proto::internal::quantized::Signature;

/// A batch of changes. [`Self::commit`] applies the batch, and dropping the writer discards it.
///
/// If a batch changes one ID several times, the last change wins.
#[derive(Debug)]
#[must_use = "the changes are lost unless the writer is committed"]
pub struct Writer<'a> {
    index: &'a mut Index,
    /// `None` stands for a delete.
    changes: Vec<Option<NewRow>>,
    /// The namespace and the key of each change, alternating.
    ids: Strings,
    /// The quantized vectors of the upserts, concatenated.
    codes: Vec<u8>,
    /// Sums of the upserts' residuals (vector minus the quantizer's centre), for detecting drift.
    residuals: ResidualSums,
    residual_scratch: Vec<f64>,
    rotation_scratch: Vec<f32>,
}

#[derive(Debug, Clone, Copy)]
struct NewRow {
    /// The position of the row's code in `codes`.
    offset: usize,
    /// The values that turn the code into a distance estimate.
    factors: RowFactors,
    signature: Signature,
}

impl<'a> Writer<'a> {
    pub(super) fn new(index: &'a mut Index) -> Self {
        Self {
            residuals: ResidualSums::new(index.quantizer.dimensions()),
            index,
            changes: Vec::new(),
            ids: Strings::default(),
            codes: Vec::new(),
            residual_scratch: Vec::new(),
            rotation_scratch: Vec::new(),
        }
    }

    /// Adds a row, or replaces the row with this ID. `signature` is a Bloom filter of the row's
    /// tags and metadata. `Signature::FULL` stands for unknown ones. `T` is `f32` or `half::f16`.
    ///
    /// # Errors
    ///
    /// Fails if the vector is invalid. The batch is then unchanged.
    pub fn upsert<T: Copy + Into<f32>>(
        &mut self,
        namespace: &str,
        key: &str,
        vector: &[T],
        signature: Signature,
    ) -> Result<(), VectorError> {
        self.index.quantizer.residual(vector, &mut self.residual_scratch)?;
        let offset = self.codes.len();
        let factors = self.index.quantizer.encode(&self.residual_scratch, &mut self.codes, &mut self.rotation_scratch);
        self.residuals.add(&self.residual_scratch);
        self.record(RowId { namespace, key }, Some(NewRow { offset, factors, signature }));
        Ok(())
    }

    /// Deletes the row with this ID, if there is one.
    pub fn delete(&mut self, namespace: &str, key: &str) {
        self.record(RowId { namespace, key }, None);
    }

    /// Applies the batch and merges segments. The amortized cost per row is logarithmic in the
    /// index's size.
    pub fn commit(self) {
        let Self { index, changes, ids, codes, residuals, .. } = self;
        let code_bytes = index.quantizer.code_bytes();
        let id = |number: usize| RowId { namespace: ids.get(2 * number), key: ids.get(2 * number + 1) };
        let mut sorted: Vec<_> = changes.iter().enumerate().map(|(number, change)| (id(number), change)).collect();
        // The sort is stable, so the changes of one ID stay in their order.
        sorted.sort_by_key(|(id, _)| *id);

        let mut rows = Vec::with_capacity(sorted.len());
        for history in sorted.chunk_by(|(a, _), (b, _)| a == b) {
            let (id, last) = history[history.len() - 1];
            index.segments.iter_mut().for_each(|segment| segment.delete(id));
            rows.extend(last.map(|NewRow { offset, factors, signature }| Row {
                id,
                code: &codes[offset..][..code_bytes],
                factors,
                signature,
            }));
        }
        for rows in rows.chunks(MAX_SEGMENT_ROWS) {
            index.segments.push(Segment::build(code_bytes, rows.len(), rows.iter().copied()));
        }
        index.compact();
        index.residuals.absorb(&residuals, index.len());
    }

    fn record(&mut self, id: RowId<'_>, change: Option<NewRow>) {
        self.ids.push(id.namespace);
        self.ids.push(id.key);
        self.changes.push(change);
    }
}
