//! Exact distances for re-ranking, accumulated in `f64`. Eight independent sums let the compiler
//! use SIMD without reordering additions, so the result does not depend on the CPU's features.
//!
//! The kernels' main loops avoid `zip`. The standard library's generic iterators are not inlined
//! into a function that is compiled for different CPU features, and the loop would then not be
//! vectorized.

use atoll_proto::Metric;
use multiversion::multiversion;

const LANES: usize = 8;

/// A query vector with its precomputed squared norm.
#[derive(Debug, Clone)]
pub struct QueryVector<'a> {
    metric: Metric,
    vector: &'a [f32],
    squared_norm: f64,
}

impl<'a> QueryVector<'a> {
    /// Prepares `vector` for distance computations with `metric`.
    pub fn new(metric: Metric, vector: &'a [f32]) -> Self {
        Self { metric, vector, squared_norm: squared_norm(vector) }
    }

    pub fn metric(&self) -> Metric {
        self.metric
    }

    /// Returns the distance to `stored` as pgvector's operators define it: 1 - cos for cosine, the
    /// Euclidean distance for L2, and the negative inner product for dot. Lower is nearer. Both
    /// vectors must have the same length.
    pub fn distance(&self, stored: &[f32]) -> f64 {
        match self.metric {
            Metric::Cosine => {
                // `dot` and `squared_norm` are separate passes, because a single loop for both sums
                // vectorizes poorly and takes twice as long. The second pass hits the CPU cache.
                //
                // Take one square root of the product instead of multiplying two roots, so that a
                // vector's distance to itself is exactly 0. With `f32` inputs, the product can
                // neither overflow nor underflow an `f64`.
                let cosine = dot(self.vector, stored) / (self.squared_norm * squared_norm(stored)).sqrt();
                1.0 - cosine.clamp(-1.0, 1.0)
            }
            Metric::L2 => squared_l2(self.vector, stored).sqrt(),
            // `0.0 - x` instead of `-x`, because -0.0 would sort before 0.0.
            Metric::Dot => 0.0 - dot(self.vector, stored),
        }
    }
}

/// Converts a distance `d` to the score that clients see: `1 - d` for cosine, `1 / (1 + d)` for L2,
/// and the inner product for dot. Higher is better.
pub fn score(metric: Metric, distance: f64) -> f64 {
    match metric {
        Metric::Cosine => 1.0 - distance,
        Metric::L2 => 1.0 / (1.0 + distance),
        // `0.0 - x` avoids returning -0.0.
        Metric::Dot => 0.0 - distance,
    }
}

#[multiversion(targets("x86_64+avx2+fma", "x86_64+sse4.2", "aarch64+neon"))]
fn dot(a: &[f32], b: &[f32]) -> f64 {
    let mut sums = [0.0_f64; LANES];
    let (a_chunks, a_rest) = a.as_chunks::<LANES>();
    let (b_chunks, b_rest) = b.as_chunks::<LANES>();

    for i in 0..a_chunks.len().min(b_chunks.len()) {
        for lane in 0..LANES {
            sums[lane] += f64::from(a_chunks[i][lane]) * f64::from(b_chunks[i][lane]);
        }
    }

    let rest: f64 = a_rest.iter().zip(b_rest).map(|(x, y)| f64::from(*x) * f64::from(*y)).sum();
    sums.iter().sum::<f64>() + rest
}

#[multiversion(targets("x86_64+avx2+fma", "x86_64+sse4.2", "aarch64+neon"))]
fn squared_norm(a: &[f32]) -> f64 {
    let mut sums = [0.0_f64; LANES];
    let (chunks, rest) = a.as_chunks::<LANES>();

    for x in chunks {
        for lane in 0..LANES {
            sums[lane] += f64::from(x[lane]) * f64::from(x[lane]);
        }
    }

    let rest: f64 = rest.iter().map(|x| f64::from(*x) * f64::from(*x)).sum();
    sums.iter().sum::<f64>() + rest
}

#[multiversion(targets("x86_64+avx2+fma", "x86_64+sse4.2", "aarch64+neon"))]
fn squared_l2(a: &[f32], b: &[f32]) -> f64 {
    let mut sums = [0.0_f64; LANES];
    let (a_chunks, a_rest) = a.as_chunks::<LANES>();
    let (b_chunks, b_rest) = b.as_chunks::<LANES>();

    for i in 0..a_chunks.len().min(b_chunks.len()) {
        for lane in 0..LANES {
            let difference = f64::from(a_chunks[i][lane]) - f64::from(b_chunks[i][lane]);
            sums[lane] += difference * difference;
        }
    }

    let pairs = a_rest.iter().zip(b_rest);
    let rest: f64 = pairs.map(|(x, y)| (f64::from(*x) - f64::from(*y)).powi(2)).sum();
    sums.iter().sum::<f64>() + rest
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn naive(metric: Metric, a: &[f32], b: &[f32]) -> f64 {
        let pairs = || a.iter().zip(b).map(|(x, y)| (f64::from(*x), f64::from(*y)));
        let product: f64 = pairs().map(|(x, y)| x * y).sum();
        match metric {
            Metric::Dot => -product,
            Metric::L2 => pairs().map(|(x, y)| (x - y) * (x - y)).sum::<f64>().sqrt(),
            Metric::Cosine => {
                let norms: f64 = pairs().map(|(x, _)| x * x).sum::<f64>() * pairs().map(|(_, y)| y * y).sum::<f64>();
                1.0 - product / norms.sqrt()
            }
        }
    }

    proptest! {
        #[test]
        fn kernels_match_naive_implementation(
            pairs in prop::collection::vec((-10.0_f32..10.0, -10.0_f32..10.0), 1..70)
        ) {
            let (mut a, mut b): (Vec<f32>, Vec<f32>) = pairs.into_iter().unzip();
            a[0] = 11.0;
            b[0] = 12.0;
            for metric in [Metric::Cosine, Metric::L2, Metric::Dot] {
                let got = QueryVector::new(metric, &a).distance(&b);
                prop_assert!((got - naive(metric, &a, &b)).abs() < 1e-9, "{metric:?}");
            }
        }

        #[test]
        fn distance_to_self_is_exactly_zero(a in prop::collection::vec(0.1_f32..10.0, 1..70)) {
            for metric in [Metric::Cosine, Metric::L2] {
                let distance = QueryVector::new(metric, &a).distance(&a);
                prop_assert_eq!((distance, score(metric, distance)), (0.0, 1.0), "{:?}", metric);
            }
        }
    }

    #[test]
    fn smaller_distance_gives_higher_score() {
        for metric in [Metric::Cosine, Metric::L2, Metric::Dot] {
            assert!(score(metric, 0.1) > score(metric, 0.2));
        }
        assert_eq!(score(Metric::Dot, 0.0).to_string(), "0");
        assert_eq!(QueryVector::new(Metric::Dot, &[1.0, 0.0]).distance(&[0.0, 1.0]).to_string(), "0");
        assert_eq!(QueryVector::new(Metric::Cosine, &[1.0, 0.0]).distance(&[2.0, 0.0]), 0.0);
        assert_eq!(QueryVector::new(Metric::Cosine, &[1.0, 1.0]).distance(&[1.0, 1.0]), 0.0);
    }
}
