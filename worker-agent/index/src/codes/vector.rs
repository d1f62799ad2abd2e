//! Validates input vectors and converts them to `f64`.

use atoll_proto::Metric;

/// The largest supported number of dimensions, which is also pgvector's limit.
pub const MAX_DIMENSIONS: usize = 16_000;
/// The largest accepted squared norm. A larger one could overflow the scan's `f32` arithmetic.
/// Atoll's API has the same limit.
const MAX_SQUARED_NORM: f64 = f32::MAX as f64 / 8.0;

/// A vector was rejected. The index is unchanged.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum VectorError {
    /// The number of dimensions is outside 1 to [`MAX_DIMENSIONS`].
    #[error("{0} dimensions are not supported; the range is 1 to {MAX_DIMENSIONS}")]
    UnsupportedDimensions(usize),
    /// The vector and the index have different numbers of dimensions.
    #[error("the vector has {actual} dimensions, but the index has {expected}")]
    DimensionMismatch { expected: usize, actual: usize },
    /// The query and the index use different metrics.
    #[error("the query and the index use different metrics")]
    MetricMismatch,
    /// A component is not finite, or the squared norm exceeds `f32::MAX / 8`.
    #[error("the vector is not finite, or its norm is too large")]
    OutOfRange,
    /// The metric is cosine and the vector is zero.
    #[error("the zero vector has no cosine distance")]
    ZeroNorm,
}

/// Replaces `output` with the vector, scaled to unit length if the metric is cosine.
pub(crate) fn prepare_vector(metric: Metric, vector: &[f32], output: &mut Vec<f64>) -> Result<(), VectorError> {
    output.clear();
    output.extend(vector.iter().copied().map(f64::from));
    validate_and_normalize(metric, output)
}

fn validate_and_normalize(metric: Metric, vector: &mut [f64]) -> Result<(), VectorError> {
    let squared_norm = dot(vector, vector);
    if squared_norm.is_nan() || squared_norm > MAX_SQUARED_NORM {
        return Err(VectorError::OutOfRange);
    }

    if metric == Metric::Cosine {
        if squared_norm == 0.0 {
            return Err(VectorError::ZeroNorm);
        }
        let scale = squared_norm.sqrt().recip();
        vector.iter_mut().for_each(|value| *value *= scale);
    }
    Ok(())
}

/// Returns the inner product. Independent partial sums let the compiler vectorize the loop.
pub(crate) fn dot(a: &[f64], b: &[f64]) -> f64 {
    debug_assert_eq!(a.len(), b.len(), "both vectors have the same dimensions");

    let (a_chunks, a_rest) = a.as_chunks::<8>();
    let (b_chunks, b_rest) = b.as_chunks::<8>();

    let mut sums = [0.0; 8];
    for (a, b) in a_chunks.iter().zip(b_chunks) {
        for lane in 0..8 {
            sums[lane] += a[lane] * b[lane];
        }
    }

    sums.iter().sum::<f64>() + a_rest.iter().zip(b_rest).map(|(a, b)| a * b).sum::<f64>()
}
