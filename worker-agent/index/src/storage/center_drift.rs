//! Tracks how far an index's rows have drifted from its quantizer's centre. A row's *residual* is
//! its vector minus that centre.

use crate::codes::dot;

/// The first two moments of a set of residuals.
#[derive(Debug, Clone)]
pub(super) struct ResidualSums {
    /// The number of residuals. It is fractional after [`Self::absorb`].
    count: f64,
    sum: Vec<f64>,
    squared_norms: f64,
}

impl ResidualSums {
    pub(super) fn new(dimensions: usize) -> Self {
        Self { count: 0.0, sum: vec![0.0; dimensions], squared_norms: 0.0 }
    }

    pub(super) fn add(&mut self, residual: &[f64]) {
        self.count += 1.0;
        self.sum.iter_mut().zip(residual).for_each(|(sum, value)| *sum += value);
        self.squared_norms += dot(residual, residual);
    }

    /// Adds a batch to an index that now has `live_rows` rows.
    ///
    /// The vectors of deleted rows are unknown, so the older sums are scaled down to the number of
    /// older rows that remain.
    pub(super) fn absorb(&mut self, batch: &Self, live_rows: usize) {
        let remaining = ((live_rows as f64 - batch.count) / self.count.max(1.0)).clamp(0.0, 1.0);
        self.count = self.count * remaining + batch.count;
        self.sum.iter_mut().zip(&batch.sum).for_each(|(sum, added)| *sum = *sum * remaining + added);
        self.squared_norms = self.squared_norms * remaining + batch.squared_norms;
    }

    /// Returns the share of the squared residual norms that re-centring would remove, from 0 to 1.
    pub(super) fn drift(&self) -> f64 {
        dot(&self.sum, &self.sum) / (self.count * self.squared_norms).max(f64::MIN_POSITIVE)
    }
}
