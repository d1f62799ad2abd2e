//! Estimates the distances from one query to the rows of one index.

use super::fastscan::{LookupTables, StoredBlock};
use super::quantizer::{CODE_MIDPOINT, Quantizer, RowFactors};
use super::vector::{VectorError, dot};
use atoll_proto::Metric;
use fearless_simd::prelude::*;
use fearless_simd::{f32x8, u8x32};

/// The 1-bit scan divides distances by this, so that the longest valid vectors do not overflow `f32`.
const SCAN_UNIT: f64 = 16.0;
/// A bound on the relative error that rounding to `f32` gives a factor or a short calculation.
const RELATIVE_SLACK: f64 = 3e-7;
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

/// A query that is prepared for one quantizer. With the symbols of the parent module, a distance is
///
/// ```text
/// base + square_weight * ((α - β)² + |r|²) + linear_weight * α - product_weight * <r, v / |v|>
/// ```
#[derive(Debug)]
pub(crate) struct Estimator {
    base: f64,
    /// The query's coordinate along the common direction: `β`.
    along: f64,
    square_weight: f64,
    linear_weight: f64,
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
        if metric != quantizer.metric {
            return Err(VectorError::MetricMismatch);
        }

        let mut residual = query.to_vec();
        let along = quantizer.remove_common_direction(&mut residual)?;
        let squared_norm = dot(&residual, &residual);
        let norm = squared_norm.sqrt();

        let mut direction = Vec::new();
        quantizer.rotation.rotate_unit(&residual, norm, &mut direction);

        let (square_weight, linear_weight, product_weight) = match metric {
            Metric::L2 => (1.0, 0.0, 2.0 * norm),
            Metric::Cosine => (0.5, 0.0, norm),
            Metric::Dot => (0.0, -along, norm),
        };
        Ok(Self {
            base: square_weight * squared_norm,
            along,
            square_weight,
            linear_weight,
            product_weight,
            confidence,
            direction_sum: direction.iter().sum(),
            tables: LookupTables::new(&direction),
            direction,
        })
    }

    /// Returns the divisor that makes distances comparable between queries. An inner product grows with the
    /// query's norm, although the order of the rows does not change.
    pub(crate) fn distance_unit(&self) -> f64 {
        let is_inner_product = self.square_weight == 0.0;

        if is_inner_product { self.along.hypot(self.product_weight).max(f64::MIN_POSITIVE) } else { 1.0 }
    }

    /// Returns a bit for each row of a block whose 1-bit lower bound is at most `threshold`.
    #[inline(always)]
    pub(crate) fn scan_block<S: Simd>(&self, simd: S, block: &StoredBlock<'_>, threshold: f64) -> u32 {
        let threshold = ((threshold - self.base) / SCAN_UNIT) as f32;
        let square_weight = (self.square_weight * (1.0 - 2.0 * RELATIVE_SLACK) / SCAN_UNIT) as f32;
        let linear_weight = (self.linear_weight / SCAN_UNIT) as f32;
        let product_weight = (self.product_weight / SCAN_UNIT) as f32;
        let gap_slack = (self.along.abs() * RELATIVE_SLACK) as f32;

        let [alongs, squared_norms, scales, errors] = &block.factors;
        let mut passed = 0;
        for (group, product) in self.tables.products(simd, block.signs).into_iter().enumerate() {
            let lanes = 8 * group..8 * group + 8;
            let along = f32x8::from_slice(simd, &alongs[lanes.clone()]);
            let squared_norm = f32x8::from_slice(simd, &squared_norms[lanes.clone()]);
            let scale = f32x8::from_slice(simd, &scales[lanes.clone()]);
            let error = f32x8::from_slice(simd, &errors[lanes]);

            let gap = ((along - self.along as f32).abs() - gap_slack).max(0.0);
            let linear = along * linear_weight;
            let known = (gap * gap + squared_norm) * square_weight + linear - linear.abs() * RELATIVE_SLACK as f32;
            let lower = known - (product * scale + error * self.confidence) * product_weight;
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

        let along = f64::from(factors.along);
        let gap = (along - self.along).abs();
        let squared_norm = f64::from(factors.squared_norm);
        let known = self.base + self.square_weight * (gap * gap + squared_norm) + self.linear_weight * along;

        let along_slack = RELATIVE_SLACK * along.abs();
        let squares_slack = along_slack * (2.0 * gap + along_slack) + RELATIVE_SLACK * squared_norm;
        let slack = self.square_weight * squares_slack + self.linear_weight.abs() * along_slack + ABSOLUTE_SLACK;

        Estimate {
            distance: known - self.product_weight * f64::from(factors.fine.scale) * f64::from(product),
            error: self.product_weight * f64::from(self.confidence) * f64::from(factors.fine.error) + slack,
        }
    }
}

/// Adds the products of 32 code values and 32 query coordinates to `sums`.
#[inline(always)]
fn accumulate<S: Simd>(simd: S, sums: &mut [f32x8<S>; 4], values: u8x32<S>, coordinates: &[f32; 32]) {
    let (first, last) = values.widen();
    let (a, b) = first.widen();
    let (c, d) = last.widen();

    for ((sum, values), coordinates) in sums.iter_mut().zip([a, b, c, d]).zip(coordinates.as_chunks::<8>().0) {
        *sum = values.cast_signed().to_float::<f32x8<S>>().mul_add(f32x8::load_array_ref(simd, coordinates), *sum);
    }
}
