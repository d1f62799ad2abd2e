//! Validates a vector against its collection's settings, and rounds it to the stored precision.

use atoll_proto::{CollectionSettings, Metric, Vector, VectorType};

/// Largest squared norm for which a worker's 32-bit arithmetic stays finite, with headroom for the
/// difference of two vectors.
const MAX_SQUARED_NORM: f64 = f32::MAX as f64 / 8.0;
/// Smallest squared norm that 32-bit arithmetic can distinguish from zero.
const MIN_SQUARED_NORM: f64 = 1e-37;

/// Checks a vector's dimensions and that workers can compute distances from it. The error is a
/// message for the client.
pub(crate) fn validate(vector: &Vector, dimensions: u32, settings: &CollectionSettings) -> Result<(), String> {
    let actual = vector.dimensions();
    if actual != dimensions as usize {
        return Err(format!("expected {dimensions} dimensions, got {actual}"));
    }

    if settings.vector_type == VectorType::Float16
        && let Some(index) = vector.as_slice().iter().position(|x| !half::f16::from_f32(*x).is_finite())
    {
        return Err(format!("component {index} is out of range for a 16-bit float"));
    }

    let stored = vector.as_slice().iter().map(|x| match settings.vector_type {
        VectorType::Float32 => f64::from(*x),
        VectorType::Float16 => half::f16::from_f32(*x).to_f64(),
    });
    let squared_norm: f64 = stored.map(|x| x * x).sum();

    if squared_norm > MAX_SQUARED_NORM {
        return Err("the vector's norm is too large: distances would overflow a 32-bit float".to_owned());
    }
    if settings.metric == Metric::Cosine && squared_norm < MIN_SQUARED_NORM {
        let detail = if vector.as_slice().iter().all(|x| *x == 0.0) {
            "cosine distance is undefined for a zero vector"
        } else {
            "the vector's norm is too small for cosine distance: scale it up, for example to 1"
        };
        return Err(detail.to_owned());
    }

    Ok(())
}

/// Rounds a validated vector to the precision in which workers store it. Distances computed on the
/// coordinator then match the workers', and the distance to the vector's stored copy is zero.
pub(crate) fn round_to_storage(vector: &Vector, vector_type: VectorType) -> Vector {
    match vector_type {
        VectorType::Float32 => vector.clone(),
        VectorType::Float16 => {
            let rounded = vector.as_slice().iter().map(|x| half::f16::from_f32(*x).to_f32()).collect();
            Vector::new(rounded).expect("`validate` rejects components that overflow 16 bits")
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn is_valid(components: &[f32], metric: Metric, vector_type: VectorType) -> bool {
        let settings =
            CollectionSettings { dimensions: Some(2), metric, vector_type, ..CollectionSettings::memory_entries() };
        validate(&Vector::new(components.to_vec()).unwrap(), 2, &settings).is_ok()
    }

    #[test]
    fn vector_with_unusable_dimensions_or_norm_is_rejected() {
        use {Metric::*, VectorType::*};
        assert!(is_valid(&[1.0, 0.0], Cosine, Float32));
        assert!(!is_valid(&[1.0], Cosine, Float32));
        assert!(!is_valid(&[0.0, 0.0], Cosine, Float32));
        assert!(!is_valid(&[1e-30, 0.0], Cosine, Float32));
        assert!(is_valid(&[0.0, 0.0], L2, Float32));
        assert!(is_valid(&[1e15, 0.0], L2, Float32));
        assert!(!is_valid(&[1e25, 0.0], Dot, Float32));
        // 65,504 is the largest finite 16-bit float.
        assert!(is_valid(&[65_504.0, 0.0], L2, Float16));
        assert!(!is_valid(&[65_536.0, 0.0], L2, Float16));
        // Rounds to zero in 16 bits.
        assert!(!is_valid(&[1e-9, 0.0], Cosine, Float16));
    }

    #[test]
    fn vector_is_rounded_to_its_storage_precision() {
        let original = Vector::new(vec![0.1, -0.5]).unwrap();
        assert_eq!(round_to_storage(&original, VectorType::Float32), original);
        let stored = round_to_storage(&original, VectorType::Float16);
        assert_eq!(stored.as_slice(), [0.099_975_586, -0.5]);
        assert_eq!(round_to_storage(&stored, VectorType::Float16), stored);
    }
}
