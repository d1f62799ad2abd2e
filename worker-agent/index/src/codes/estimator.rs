//! Estimates the distances from one query to the rows of one index.

use super::fastscan::{BlockFactors, LookupTables, SignColumn};
use super::quantizer::{CODE_MIDPOINT, Quantizer, RowFactors};
use super::vector::{VectorError, dot};
use atoll_proto::Metric;
use fearless_simd::prelude::*;
use fearless_simd::{f32x8, u8x32};

/// The 1-bit scan divides distances by this, so that the longest valid vectors do not overflow `f32`.
const SCAN_UNIT: f64 = 16.0;
/// Widens the error bound, relative to the term, to cover the rounding of a row's `term` to `f32`.
const RELATIVE_SLACK: f64 = 1e-6;
/// Widens the error bound to cover distances that underflow in `f32`.
const ABSOLUTE_SLACK: f64 = 1e-35;

/// A distance with its error bound. For the L2 metric, the distance is squared.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Estimate {
    pub(crate) distance: f64,
    pub(crate) error: f64,
}

impl Estimate {
    pub(crate) fn lower(self) -> f64 {
        self.distance - self.error
    }

    pub(crate) fn upper(self) -> f64 {
        self.distance + self.error
    }
}

/// A query that is prepared for one quantizer. The parent module defines the formula's parts.
#[derive(Debug)]
pub(crate) struct Estimator {
    base: f64,
    term_weight: f64,
    /// Includes the factor `|v|`, because `direction` has unit length.
    product_weight: f64,
    confidence: f32,
    /// The rotated `v / |v|`.
    direction: Vec<f32>,
    direction_sum: f32,
    tables: LookupTables,
}

impl Estimator {
    /// `query` comes from `prepare_vector`. `confidence` is the bound's width in standard deviations.
    pub(crate) fn new(
        quantizer: &Quantizer,
        metric: Metric,
        query: &[f64],
        confidence: f32,
    ) -> Result<Self, VectorError> {
        quantizer.check_dimensions(query.len())?;
        if metric != quantizer.metric {
            return Err(VectorError::MetricMismatch);
        }
        let along_center = dot(query, &quantizer.center_direction);
        let v: Vec<f64> = match metric {
            Metric::Cosine | Metric::L2 => query.iter().zip(&quantizer.center).map(|(q, c)| q - c).collect(),
            Metric::Dot => query.iter().zip(&quantizer.center_direction).map(|(q, c)| q - along_center * c).collect(),
        };
        let squared_norm = dot(&v, &v);
        let norm = squared_norm.sqrt();
        let (base, term_weight, product_weight) = match metric {
            Metric::L2 => (squared_norm, 1.0, 2.0 * norm),
            Metric::Cosine => (squared_norm / 2.0, 0.5, norm),
            Metric::Dot => (-dot(query, &quantizer.center), -along_center, norm),
        };
        let mut direction = Vec::new();
        quantizer.rotation.rotate_unit(&v, norm, &mut direction);
        let (direction_sum, tables) = (direction.iter().sum(), LookupTables::new(&direction));
        Ok(Self { base, term_weight, product_weight, confidence, direction, direction_sum, tables })
    }

    /// Returns a bit for each row of a block whose 1-bit lower bound is at most `threshold`.
    #[inline(always)]
    pub(crate) fn scan_block<S: Simd>(
        &self,
        simd: S,
        signs: &[SignColumn],
        factors: &BlockFactors,
        threshold: f64,
    ) -> u32 {
        let threshold = ((threshold - self.base) / SCAN_UNIT) as f32;
        let (term_weight, product_weight) =
            ((self.term_weight / SCAN_UNIT) as f32, (self.product_weight / SCAN_UNIT) as f32);
        let mut passed = 0;
        for (group, product) in self.tables.products(simd, signs).into_iter().enumerate() {
            let lanes = 8 * group..8 * group + 8;
            let term = f32x8::from_slice(simd, &factors.term[lanes.clone()]);
            let scale = f32x8::from_slice(simd, &factors.scale[lanes.clone()]);
            let error = f32x8::from_slice(simd, &factors.error[lanes]);
            let lower = term * term_weight - (product * scale + error * self.confidence) * product_weight;
            passed |= (lower.simd_le(threshold).to_bitmask() as u32) << (8 * group);
        }
        passed
    }

    /// Estimates one row's distance from its 4-bit code.
    #[inline(always)]
    pub(crate) fn refine<S: Simd>(&self, simd: S, code: &[u8], factors: &RowFactors) -> Estimate {
        let (low, high) = self.direction.split_at(code.len());
        let mut sums = [f32x8::splat(simd, 0.0); 4];
        let directions = low.as_chunks::<32>().0.iter().zip(high.as_chunks::<32>().0);
        for (bytes, (low, high)) in code.as_chunks::<32>().0.iter().zip(directions) {
            let bytes = u8x32::load_array_ref(simd, bytes);
            accumulate(simd, &mut sums, bytes & 15, low);
            accumulate(simd, &mut sums, bytes >> 4, high);
        }
        let product = (sums[0] + sums[1] + sums[2] + sums[3]).reduce_sum() - CODE_MIDPOINT * self.direction_sum;
        let term = self.term_weight * f64::from(factors.term);
        let error = self.product_weight * f64::from(self.confidence) * f64::from(factors.fine.error);
        Estimate {
            distance: self.base + term - self.product_weight * f64::from(factors.fine.scale) * f64::from(product),
            error: error + RELATIVE_SLACK * term.abs() + ABSOLUTE_SLACK,
        }
    }
}

/// Adds the products of 32 code values and 32 query coordinates to `sums`.
#[inline(always)]
fn accumulate<S: Simd>(simd: S, sums: &mut [f32x8<S>; 4], values: u8x32<S>, coordinates: &[f32; 32]) {
    let (first, last) = values.widen();
    let ((a, b), (c, d)) = (first.widen(), last.widen());
    for ((sum, values), coordinates) in sums.iter_mut().zip([a, b, c, d]).zip(coordinates.as_chunks::<8>().0) {
        *sum = values.cast_signed().to_float::<f32x8<S>>().mul_add(f32x8::load_array_ref(simd, coordinates), *sum);
    }
}
