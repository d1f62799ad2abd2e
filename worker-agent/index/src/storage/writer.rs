//! Collects a batch of changes and applies it to an index.

use super::center_drift::ResidualSums;
use super::encoded_rows::{EncodedRows, Row};
use super::index::Index;
use super::segment_list::Batch;
use crate::codes::{RowFactors, VectorError};
use atoll_proto::internal::index::Signature;

/// A batch of changes. [`Self::commit`] applies the batch, and dropping the writer discards it.
///
/// If a batch changes one ID several times, the last change wins.
#[derive(Debug)]
#[must_use = "the changes are lost unless the writer is committed"]
pub struct Writer<'a> {
    index: &'a mut Index,
    batch: Batch<NewRow>,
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
            batch: Batch::new(),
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
        self.batch.record(namespace, key, Some(NewRow { offset, factors, signature }));
        Ok(())
    }

    /// Deletes the row with this ID, if there is one.
    pub fn delete(&mut self, namespace: &str, key: &str) {
        self.batch.record(namespace, key, None);
    }

    /// Applies the batch and merges segments. The amortized cost per row is logarithmic in the
    /// index's size.
    pub fn commit(self) {
        let Self { index, batch, codes, residuals, .. } = self;
        let code_bytes = index.quantizer.code_bytes();
        index.segments.apply(&batch, |rows| {
            let encoded = rows.iter().map(|&(id, &NewRow { offset, factors, signature })| Row {
                id,
                code: &codes[offset..][..code_bytes],
                factors,
                signature,
            });
            EncodedRows::build(code_bytes, rows.len(), encoded)
        });
        index.residuals.absorb(&residuals, index.len());
    }
}
