//! Exact distances and random data.

use atoll_proto::Metric;
use rand::RngExt;
use rand::rngs::Xoshiro256PlusPlus;

pub(crate) type Rng = Xoshiro256PlusPlus;

pub(crate) const METRICS: [Metric; 3] = [Metric::Cosine, Metric::L2, Metric::Dot];

/// Returns the value of pgvector's operator for the metric.
pub(crate) fn distance(metric: Metric, a: &[f32], b: &[f32]) -> f64 {
    let sum = |term: fn(f64, f64) -> f64| a.iter().zip(b).map(|(a, b)| term(f64::from(*a), f64::from(*b))).sum::<f64>();
    match metric {
        Metric::Cosine => 1.0 - sum(|a, b| a * b) / (sum(|a, _| a * a) * sum(|_, b| b * b)).sqrt(),
        Metric::L2 => sum(|a, b| (a - b) * (a - b)).sqrt(),
        Metric::Dot => -sum(|a, b| a * b),
    }
}

/// Returns a vector of approximately Gaussian components.
pub(crate) fn gaussian(rng: &mut Rng, dimensions: usize, mean: f32, deviation: f32) -> Vec<f32> {
    let mut standard = || (0..3).map(|_| rng.random_range(-1.0..1.0)).sum::<f32>();
    (0..dimensions).map(|_| mean + deviation * standard()).collect()
}
