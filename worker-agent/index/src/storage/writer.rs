//! Collects a batch of changes and applies it to an index.

use super::center_drift::ResidualSums;
use super::ids::{RowId, Strings};
use super::index::{Index, MAX_SEGMENT_ROWS};
use super::segment::{Row, Segment};
use crate::codes::{RowFactors, VectorError};

/// A batch of changes. [`Self::commit`] applies the batch, and dropping the writer discards it.
///
/// If a batch changes one ID several times, the last change wins. `T` is `f32` or `half::f16`.
#[derive(Debug)]
#[must_use = "the changes are lost unless the writer is committed"]
pub struct Writer<'a> {
    index: &'a mut Index,
    changes: Vec<Change>,
    /// The namespace and the key of each change, alternating.
    ids: Strings,
    codes: Vec<u8>,
    residuals: ResidualSums,
    residual_scratch: Vec<f64>,
    rotation_scratch: Vec<f32>,
}

#[derive(Debug)]
struct Change {
    /// True if the index may already have a row with this ID.
    may_exist: bool,
    /// The new row's offset in `codes`, and its factors. `None` for a delete.
    new_row: Option<(usize, RowFactors)>,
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

    /// Adds a row, or replaces the row with this ID.
    ///
    /// # Errors
    ///
    /// Fails if the vector is invalid. The batch is then unchanged.
    pub fn upsert<T: Copy + Into<f32>>(&mut self, namespace: &str, key: &str, vector: &[T]) -> Result<(), VectorError> {
        self.index.quantizer.residual(vector, &mut self.residual_scratch)?;
        self.add_row(RowId { namespace, key }, true);
        Ok(())
    }

    /// Adds a row whose ID is not in the index, as during an initial build. This skips the lookup in
    /// every segment that [`Self::upsert`] needs. If the ID does exist, searches may return it twice.
    ///
    /// # Errors
    ///
    /// Fails if the vector is invalid. The batch is then unchanged.
    pub fn insert<T: Copy + Into<f32>>(&mut self, namespace: &str, key: &str, vector: &[T]) -> Result<(), VectorError> {
        self.index.quantizer.residual(vector, &mut self.residual_scratch)?;
        self.add_row(RowId { namespace, key }, false);
        Ok(())
    }

    /// Deletes the row with this ID, if there is one.
    pub fn delete(&mut self, namespace: &str, key: &str) {
        self.record(RowId { namespace, key }, Change { may_exist: true, new_row: None });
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
            if history.iter().any(|(_, change)| change.may_exist) {
                index.segments.iter_mut().for_each(|segment| segment.delete(id));
            }
            rows.extend(last.new_row.map(|(offset, factors)| Row {
                id,
                code: &codes[offset..][..code_bytes],
                factors,
            }));
        }
        for rows in rows.chunks(MAX_SEGMENT_ROWS) {
            index.segments.push(Segment::build(code_bytes, rows.len(), rows.iter().copied()));
        }
        index.compact();
        index.residuals.absorb(&residuals, index.len());
    }

    /// Encodes the residual in `residual_scratch`.
    fn add_row(&mut self, id: RowId<'_>, may_exist: bool) {
        let offset = self.codes.len();
        let factors = self.index.quantizer.encode(&self.residual_scratch, &mut self.codes, &mut self.rotation_scratch);
        self.residuals.add(&self.residual_scratch);
        self.record(id, Change { may_exist, new_row: Some((offset, factors)) });
    }

    fn record(&mut self, id: RowId<'_>, change: Change) {
        self.ids.push(id.namespace);
        self.ids.push(id.key);
        self.changes.push(change);
    }
}
