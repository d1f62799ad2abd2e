//! Numbers the rows of several tables' segments consecutively, and decodes their vectors.
//!
//! The lists are built from the 4-bit codes, so a build does not read PostgreSQL.

use crate::codes::{Quantizer, RowFactors};
use crate::lists::ListedSegment;
use crate::storage::{Segment, StorageError, TableIndex};
use ndarray::Array2;
use rand::{Rng, RngExt};
use xxhash_rust::xxh3::xxh3_64;

/// One row in this many never trains the centroids. The calibration uses only those, because the
/// centroids fit their own training rows better than they fit a real query.
const ROWS_PER_HELD_OUT: u64 = 16;

/// The segments that have live vectors.
#[derive(Debug)]
pub(super) struct Rows<'a> {
    pub(super) sources: Vec<Source<'a>>,
    /// The live rows that have a vector.
    pub(super) count: u64,
}

#[derive(Debug)]
pub(super) struct Source<'a> {
    pub(super) segment: &'a Segment,
    pub(super) quantizer: &'a Quantizer,
    /// The number of the segment's row 0.
    pub(super) first_row: u32,
}

/// The use of a sample.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    Training,
    Calibration,
}

impl<'a> Rows<'a> {
    /// Fails if a segment is damaged. Segments beyond 2³² rows are left out.
    pub(super) fn new(tables: &'a [TableIndex]) -> Result<Self, StorageError> {
        let mut rows = Self { sources: Vec::new(), count: 0 };
        let mut first_row = 0_u32;

        for table in tables {
            let Some(quantizer) = table.quantizer() else { continue };

            for segment in table.segments.iter().filter(|segment| segment.size.vector_rows > 0) {
                let Some(end) = first_row.checked_add(segment.contents.rows() as u32) else { continue };
                segment.check_readable()?;

                rows.sources.push(Source { segment, quantizer, first_row });
                rows.count += segment.size.vector_rows;
                first_row = end;
            }
        }

        Ok(rows)
    }

    pub(super) fn listed_segments(&self) -> Vec<ListedSegment> {
        let listed = |source: &Source<'_>| ListedSegment {
            file: source.segment.contents.file_id(),
            first_row: source.first_row,
            deleted_masks: source.segment.deleted_masks(),
        };

        self.sources.iter().map(listed).collect()
    }

    /// Returns about `size` random rows in ascending order, or all that may serve the purpose.
    pub(super) fn sample(&self, purpose: Purpose, size: usize, rng: &mut impl Rng) -> Result<Vec<u32>, StorageError> {
        let held_out_rows = self.count as f64 / ROWS_PER_HELD_OUT as f64;
        let eligible_rows = match purpose {
            Purpose::Training => self.count as f64 - held_out_rows,
            Purpose::Calibration => held_out_rows,
        };
        let share = (size as f64 / eligible_rows).min(1.0);

        let mut sample = Vec::new();
        for source in &self.sources {
            for row in source.segment.live_vector_rows().filter(|_| rng.random_bool(share)) {
                let is_held_out = xxh3_64(&source.segment.contents.id(row)?.0).is_multiple_of(ROWS_PER_HELD_OUT);

                if is_held_out == (purpose == Purpose::Calibration) {
                    sample.push(source.first_row + row as u32);
                }
            }
        }

        Ok(sample)
    }

    /// Returns a matrix with the vectors of `rows`.
    pub(super) fn matrix(&self, rows: &[u32]) -> Result<Array2<f32>, StorageError> {
        let mut matrix = Array2::zeros((rows.len(), self.sources[0].quantizer.dimensions()));
        for (row, mut vector) in rows.iter().zip(matrix.rows_mut()) {
            self.decode(*row, vector.as_slice_mut().expect("a row is contiguous"))?;
        }

        Ok(matrix)
    }

    /// Writes a row's vector, and returns the factors of its code.
    pub(super) fn decode(&self, row: u32, vector: &mut [f32]) -> Result<RowFactors, StorageError> {
        let source = &self.sources[self.sources.partition_point(|source| source.first_row <= row) - 1];
        let mut reader = source.segment.contents.code_reader();
        let (code, factors) = reader.code((row - source.first_row) as usize, 0..0)?;

        source.quantizer.decode(code, &factors, vector);
        Ok(factors)
    }
}
