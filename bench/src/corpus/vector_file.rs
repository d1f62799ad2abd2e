//! Reads an `f16bin` file: the row count and the dimension count as `u32`, and then the rows as
//! half-precision floats. All values are little-endian.

use anyhow::{Context, Result, ensure};
use half::f16;
use half::slice::HalfFloatSliceExt;
use ndarray::Array2;
use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::Path;

const HEADER_BYTES: usize = 8;
const BLOCK_ROWS: usize = 4_096;

/// An open vector file.
pub(crate) struct VectorFile {
    file: File,
    pub(crate) rows: usize,
    pub(crate) dimensions: usize,
}

impl VectorFile {
    /// Opens a file, and checks that its size matches its header.
    pub(super) fn open(path: &Path) -> Result<Self> {
        let read_error = || format!("failed to read {}", path.display());
        let file = File::open(path).with_context(read_error)?;

        let mut header = [[0; 4]; 2];
        file.read_exact_at(header.as_flattened_mut(), 0).with_context(read_error)?;
        let [rows, dimensions] = header.map(|field| u32::from_le_bytes(field) as usize);

        let expected_bytes = HEADER_BYTES as u128 + rows as u128 * dimensions as u128 * size_of::<f16>() as u128;
        let is_complete = u128::from(file.metadata()?.len()) == expected_bytes;
        ensure!(
            is_complete,
            "{} does not hold the {rows} x {dimensions} values that its header states",
            path.display()
        );
        ensure!(rows > 0 && dimensions > 0, "{} is empty", path.display());

        Ok(Self { file, rows, dimensions })
    }

    /// Returns these rows, each scaled to unit length.
    pub(crate) fn read(&self, rows: Range<usize>) -> Result<Array2<f32>> {
        assert!(rows.end <= self.rows);

        let row_bytes = self.dimensions * size_of::<f16>();
        let mut bytes = vec![0; rows.len() * row_bytes];
        self.file.read_exact_at(&mut bytes, (HEADER_BYTES + rows.start * row_bytes) as u64)?;

        let halves: Vec<f16> = bytes.as_chunks().0.iter().copied().map(f16::from_le_bytes).collect();
        let mut vectors = Array2::from_shape_vec((rows.len(), self.dimensions), halves.to_f32_vec())?;

        for (row, mut vector) in rows.zip(vectors.rows_mut()) {
            let norm = vector.dot(&vector).sqrt();
            ensure!(norm.is_normal(), "vector {row} is zero or not finite");
            vector /= norm;
        }

        Ok(vectors)
    }

    /// Divides the rows into ranges that fit into memory.
    pub(crate) fn blocks(&self) -> impl Iterator<Item = Range<usize>> {
        (0..self.rows).step_by(BLOCK_ROWS).map(|start| start..self.rows.min(start + BLOCK_ROWS))
    }
}
