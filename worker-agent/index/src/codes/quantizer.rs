//! Encodes a row as a 4-bit RaBitQ code. The top bit of each 4-bit value is the 1-bit code.

use super::rotation::Rotation;
use super::vector::{MAX_DIMENSIONS, VectorError, dot, prepare_vector};
use atoll_proto::Metric;
use serde::{Deserialize, Serialize};

/// The step of the 16-level uniform quantizer that minimizes the squared error for a Gaussian, in
/// standard deviations (Max, 1960). Rotated coordinates are close to Gaussian.
const GAUSSIAN_STEP: f32 = 0.3352;
/// A 4-bit value `u` stands for the coordinate `u - CODE_MIDPOINT`.
pub(super) const CODE_MIDPOINT: f32 = 7.5;
/// Retraining is due if it would shrink the squared residuals to this share. The error bounds would
/// then narrow by a quarter.
const RETRAINING_GAIN: f64 = 0.75;
/// A sample has a common direction only if the mean cosine between its vectors exceeds this. A weaker one
/// would narrow the error bounds by less than 2 %, and is mostly the noise of the sample.
const MIN_MEAN_COSINE: f64 = 0.02;
/// A smaller sample is too noisy to justify retraining.
const MIN_ROWS_FOR_RETRAINING: usize = 32;

/// The metric, common direction and rotation that all rows of one index are encoded with.
#[derive(Debug)]
pub struct Quantizer {
    pub(crate) metric: Metric,
    /// A unit vector, or the zero vector.
    common_direction: Vec<f64>,
    pub(super) rotation: Rotation,
}

/// The stored form of a [`Quantizer`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct SavedQuantizer {
    metric: Metric,
    common_direction: Vec<f64>,
    rotation_fingerprint: u64,
}

/// A vector's 4-bit code. Byte `i` of `n` holds coordinate `i` in its low half, and coordinate `i + n`
/// in its high half.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct EncodedVector {
    pub(crate) code: Vec<u8>,
    pub(crate) factors: RowFactors,
}

/// The per-row values that turn a code into a distance estimate.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub(crate) struct RowFactors {
    /// The row's coordinate along the common direction: `α` in the parent module.
    pub(crate) along: f32,
    /// The squared length of the row's residual.
    pub(crate) squared_norm: f32,
    /// Calibrates the 1-bit code.
    pub(crate) coarse: Calibration,
    /// Calibrates the 4-bit code.
    pub(crate) fine: Calibration,
}

/// Relates a code vector `y` to its residual `r`. For a unit vector `v`, `scale * <y, v>` is an
/// unbiased estimate of `<r, v>`, and its standard deviation is at most `error`.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub(crate) struct Calibration {
    pub(crate) scale: f32,
    pub(crate) error: f32,
}

impl Quantizer {
    /// Creates a quantizer whose common direction is that of the mean of the normalized `sample`. A
    /// long vector therefore counts no more than a short one. Invalid vectors are skipped. Samples
    /// without a common direction all give the same quantizer.
    ///
    /// A few hundred random rows are enough. A poor or empty sample widens the error bounds and does
    /// not invalidate them.
    ///
    /// # Errors
    ///
    /// Fails if `dimensions` is not 1 to 16,000.
    pub fn train<'a>(
        metric: Metric,
        dimensions: usize,
        sample: impl IntoIterator<Item = &'a [f32]>,
    ) -> Result<Self, VectorError> {
        if !(1..=MAX_DIMENSIONS).contains(&dimensions) {
            return Err(VectorError::UnsupportedDimensions(dimensions));
        }

        let mut sum = vec![0.0; dimensions];
        let mut count = 0.0;
        for unit in unit_vectors(dimensions, sample) {
            sum.iter_mut().zip(unit).for_each(|(sum, value)| *sum += value);
            count += 1.0;
        }

        // The squared norm is the sum of the cosines of all ordered pairs, including each vector with itself.
        let squared_norm = dot(&sum, &sum);
        let has_direction = count > 1.0 && squared_norm - count > MIN_MEAN_COSINE * count * (count - 1.0);

        let common_direction = if has_direction {
            sum.iter().map(|sum| sum / squared_norm.sqrt()).collect()
        } else {
            vec![0.0; dimensions]
        };
        Ok(Self { metric, common_direction, rotation: Rotation::new(dimensions) })
    }

    pub fn metric(&self) -> Metric {
        self.metric
    }

    /// Returns true if a quantizer that is trained on `sample` would return noticeably fewer
    /// candidates. The error bounds hold either way.
    pub fn needs_retraining(&self, sample: &[Vec<f32>]) -> bool {
        let vectors = || sample.iter().map(Vec::as_slice);
        let Ok(retrained) = Self::train(self.metric, self.dimensions(), vectors()) else { return false };

        let squared_residuals = |quantizer: &Self| -> f64 {
            let residuals = unit_vectors(self.dimensions(), vectors());
            residuals.map(|unit| 1.0 - dot(&unit, &quantizer.common_direction).powi(2) + 1e-12).sum()
        };
        sample.len() >= MIN_ROWS_FOR_RETRAINING
            && squared_residuals(&retrained) < RETRAINING_GAIN * squared_residuals(self)
    }

    /// Returns true if both quantizers have the same metric and dimensions.
    pub(crate) fn has_space_of(&self, other: &Self) -> bool {
        self.metric == other.metric && self.dimensions() == other.dimensions()
    }

    pub(crate) fn to_saved(&self) -> SavedQuantizer {
        SavedQuantizer {
            metric: self.metric,
            common_direction: self.common_direction.clone(),
            rotation_fingerprint: self.rotation.fingerprint(),
        }
    }

    /// Returns `None` if the saved quantizer had another rotation.
    pub(crate) fn restore(saved: SavedQuantizer) -> Option<Self> {
        let SavedQuantizer { metric, common_direction, rotation_fingerprint } = saved;
        let rotation = Rotation::new(common_direction.len());

        (rotation.fingerprint() == rotation_fingerprint).then_some(Self { metric, common_direction, rotation })
    }

    /// Returns the size of a row's 4-bit code, a multiple of 32 bytes.
    pub(crate) fn code_bytes(&self) -> usize {
        self.rotation.padded_dimensions() / 2
    }

    pub(crate) fn encode(&self, vector: &[f32]) -> Result<EncodedVector, VectorError> {
        let mut residual = Vec::new();
        prepare_vector(self.metric, vector, &mut residual)?;
        let along = self.remove_common_direction(&mut residual)?;

        let squared_norm = dot(&residual, &residual);
        let norm = squared_norm.sqrt();
        let mut rotated = Vec::new();
        self.rotation.rotate_unit(&residual, norm, &mut rotated);

        let dimensions = rotated.len() as f32;
        let levels_per_unit = dimensions.sqrt() / GAUSSIAN_STEP;
        let quantize = |value: f32| (value * levels_per_unit + 8.0).clamp(0.0, 15.0) as u8;
        let (low, high) = rotated.split_at(self.code_bytes());
        let code = low.iter().zip(high).map(|(low, high)| quantize(*low) | quantize(*high) << 4).collect();

        let level = |value: f32| f32::from(quantize(value)) - CODE_MIDPOINT;
        let fine_product = sum(&rotated, |value| level(value) * value);
        let factors = RowFactors {
            along: along as f32,
            squared_norm: squared_norm as f32,
            coarse: Calibration::new(norm, sum(&rotated, f32::abs), dimensions, dimensions),
            fine: Calibration::new(norm, fine_product, sum(&rotated, |value| level(value).powi(2)), dimensions),
        };
        Ok(EncodedVector { code, factors })
    }

    /// Writes the vector that a code stands for, which is normalized if the metric is cosine. Its error is
    /// about a tenth of the residual's length.
    pub(crate) fn decode(&self, code: &[u8], factors: &RowFactors, vector: &mut [f32]) {
        let levels = code.iter().map(|byte| byte & 15).chain(code.iter().map(|byte| byte >> 4));
        let mut direction: Vec<f32> = levels.map(|level| f32::from(level) - CODE_MIDPOINT).collect();
        let norm = factors.fine.residual_norm(sum(&direction, |level| level * level), direction.len() as f32);

        self.rotation.rotate_back(&mut direction);
        let mut residual: Vec<f64> = direction[..self.dimensions()].iter().copied().map(f64::from).collect();
        self.remove_common_direction(&mut residual).expect("the residual has the quantizer's dimensions");

        let length = dot(&residual, &residual).sqrt();
        let scale = if length > 0.0 { norm / length } else { 0.0 };
        for ((value, residual), common) in vector.iter_mut().zip(residual).zip(&self.common_direction) {
            *value = (f64::from(factors.along) * common + scale * residual) as f32;
        }
    }

    /// Replaces a vector with its residual, and returns its coordinate along the common direction.
    pub(super) fn remove_common_direction(&self, vector: &mut [f64]) -> Result<f64, VectorError> {
        if vector.len() != self.dimensions() {
            return Err(VectorError::DimensionMismatch { expected: self.dimensions(), actual: vector.len() });
        }

        let along = dot(vector, &self.common_direction);
        vector.iter_mut().zip(&self.common_direction).for_each(|(value, common)| *value -= along * common);
        Ok(along)
    }

    pub(crate) fn dimensions(&self) -> usize {
        self.common_direction.len()
    }
}

impl EncodedVector {
    /// Returns a placeholder for a missing vector.
    pub(crate) fn zero(code_bytes: usize) -> Self {
        Self { code: vec![0; code_bytes], factors: RowFactors::default() }
    }
}

impl RowFactors {
    pub(crate) const BYTES: usize = size_of::<Self>();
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

    /// Recovers the argument of [`Self::new`]. Unlike the stored square, it does not underflow.
    fn residual_norm(self, code_squared_norm: f32, dimensions: f32) -> f64 {
        let scaled_code = f64::from(self.scale).powi(2) * f64::from(code_squared_norm);
        let code_error = f64::from(self.error).powi(2) * f64::from(dimensions - 1.0);

        (scaled_code - code_error).max(0.0).sqrt()
    }
}

/// Iterates over the valid, non-zero vectors of a sample, scaled to unit length.
fn unit_vectors<'a>(dimensions: usize, sample: impl IntoIterator<Item = &'a [f32]>) -> impl Iterator<Item = Vec<f64>> {
    sample.into_iter().filter(move |vector| vector.len() == dimensions).filter_map(|vector| {
        let mut unit = Vec::new();
        prepare_vector(Metric::Cosine, vector, &mut unit).ok().map(|()| unit)
    })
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
