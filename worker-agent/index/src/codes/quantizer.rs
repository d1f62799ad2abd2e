//! Encodes a row as a 4-bit RaBitQ code. The top bit of each 4-bit value is the 1-bit code.

use super::rotation::Rotation;
use super::vector::{MAX_DIMENSIONS, VectorError, dot, prepare_vector};
use atoll_proto::Metric;

/// The step of the 16-level uniform quantizer that minimizes the squared error for a Gaussian, in
/// standard deviations (Max, 1960). Rotated coordinates are close to Gaussian.
const GAUSSIAN_STEP: f32 = 0.3352;
/// A 4-bit value `u` stands for the coordinate `u - CODE_MIDPOINT`.
pub(super) const CODE_MIDPOINT: f32 = 7.5;

/// The metric, centre and rotation that all rows of one index are encoded with.
#[derive(Debug)]
pub struct Quantizer {
    pub(crate) metric: Metric,
    pub(super) center: Vec<f64>,
    /// `center / |center|`, or the zero vector.
    pub(super) center_direction: Vec<f64>,
    pub(super) rotation: Rotation,
}

/// The per-row values that turn a code into a distance estimate.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct RowFactors {
    /// The row's exactly known part of the distance. The parent module defines it.
    pub(crate) term: f32,
    /// Calibrates the 1-bit code.
    pub(crate) coarse: Calibration,
    /// Calibrates the 4-bit code.
    pub(crate) fine: Calibration,
}

/// Relates a code vector `y` to its residual `r`. For a unit vector `v`, `scale * <y, v>` is an
/// unbiased estimate of `<r, v>`, and its standard deviation is at most `error`.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Calibration {
    pub(crate) scale: f32,
    pub(crate) error: f32,
}

impl Quantizer {
    /// Creates a quantizer whose centre is the mean of `sample`.
    ///
    /// About 1,000 random rows are enough. A poor or empty sample widens the error bounds and does
    /// not invalidate them. `T` is `f32` or `half::f16`.
    ///
    /// # Errors
    ///
    /// Fails if `dimensions` is not 1 to 16,000, or if a sample vector is invalid.
    pub fn train<'a, T: Copy + Into<f32> + 'a>(
        metric: Metric,
        dimensions: usize,
        sample: impl IntoIterator<Item = &'a [T]>,
    ) -> Result<Self, VectorError> {
        if !(1..=MAX_DIMENSIONS).contains(&dimensions) {
            return Err(VectorError::UnsupportedDimensions(dimensions));
        }
        let rotation = Rotation::new(dimensions);
        let mut quantizer = Self { metric, center: vec![0.0; dimensions], center_direction: Vec::new(), rotation };
        let (mut sum, mut rows, mut residual) = (vec![0.0; dimensions], 0.0_f64, Vec::new());
        for vector in sample {
            quantizer.residual(vector, &mut residual)?;
            sum.iter_mut().zip(&residual).for_each(|(sum, value)| *sum += value);
            rows += 1.0;
        }
        let norm = dot(&sum, &sum).sqrt().max(f64::MIN_POSITIVE);
        quantizer.center = sum.iter().map(|sum| sum / rows.max(1.0)).collect();
        quantizer.center_direction = sum.iter().map(|sum| sum / norm).collect();
        Ok(quantizer)
    }

    pub(crate) fn dimensions(&self) -> usize {
        self.center.len()
    }

    /// Returns the size of a row's 4-bit code, a multiple of 32 bytes.
    pub(crate) fn code_bytes(&self) -> usize {
        self.rotation.padded_dimensions() / 2
    }

    pub(super) fn check_dimensions(&self, actual: usize) -> Result<(), VectorError> {
        let expected = self.dimensions();
        if actual == expected { Ok(()) } else { Err(VectorError::DimensionMismatch { expected, actual }) }
    }

    /// Replaces `output` with the vector's offset from the centre.
    pub(crate) fn residual<T: Copy + Into<f32>>(&self, vector: &[T], output: &mut Vec<f64>) -> Result<(), VectorError> {
        self.check_dimensions(vector.len())?;
        prepare_vector(self.metric, vector, output)?;
        output.iter_mut().zip(&self.center).for_each(|(value, center)| *value -= center);
        Ok(())
    }

    /// Appends the residual's code to `codes`. `scratch` avoids an allocation per row.
    ///
    /// Byte `i` holds coordinate `i` in its low half, and coordinate `i + code_bytes` in its high half.
    pub(crate) fn encode(&self, residual: &[f64], codes: &mut Vec<u8>, scratch: &mut Vec<f32>) -> RowFactors {
        let squared_norm = dot(residual, residual);
        let norm = squared_norm.sqrt();
        self.rotation.rotate_unit(residual, norm, scratch);
        let dimensions = scratch.len() as f32;
        let levels_per_unit = dimensions.sqrt() / GAUSSIAN_STEP;
        let quantize = |value: f32| (value * levels_per_unit + 8.0).clamp(0.0, 15.0) as u8;
        let (low, high) = scratch.split_at(self.code_bytes());
        codes.extend(low.iter().zip(high).map(|(low, high)| quantize(*low) | quantize(*high) << 4));

        let level = |value: f32| f32::from(quantize(value)) - CODE_MIDPOINT;
        let term = match self.metric {
            Metric::Cosine | Metric::L2 => squared_norm,
            Metric::Dot => dot(residual, &self.center_direction),
        };
        RowFactors {
            term: term as f32,
            coarse: Calibration::new(norm, sum(scratch, f32::abs), dimensions, dimensions),
            fine: Calibration::new(
                norm,
                sum(scratch, |value| level(value) * value),
                sum(scratch, |value| level(value).powi(2)),
                dimensions,
            ),
        }
    }
}

impl Calibration {
    /// `product` is the inner product of the code vector and the unit residual. The error follows
    /// theorem 3.2 of the RaBitQ paper.
    fn new(residual_norm: f64, product: f32, code_squared_norm: f32, dimensions: f32) -> Self {
        if product == 0.0 {
            return Self::default();
        }
        let product = f64::from(product);
        let squared_tangent = (f64::from(code_squared_norm) / (product * product) - 1.0).max(0.0);
        let error = residual_norm * (squared_tangent / f64::from(dimensions - 1.0)).sqrt();
        Self { scale: (residual_norm / product) as f32, error: error as f32 }
    }
}

/// Sums `term` over values whose count is a multiple of 8.
#[inline(always)]
fn sum(values: &[f32], term: impl Fn(f32) -> f32) -> f32 {
    let mut sums = [0.0; 8];
    for chunk in values.as_chunks::<8>().0 {
        for lane in 0..8 {
            sums[lane] += term(chunk[lane]);
        }
    }
    sums.iter().sum()
}
