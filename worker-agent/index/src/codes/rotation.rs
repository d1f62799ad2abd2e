//! A fast pseudo-random rotation: rounds of sign flips and Walsh-Hadamard transforms.
//!
//! RaBitQ's error bound holds for any input, provided that the rotation spreads the input evenly
//! over the coordinates. This one takes O(d log d) time instead of a dense matrix's O(d²).

use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt, SeedableRng};
use std::f32::consts::FRAC_1_SQRT_2;

/// Vectors are zero-padded to a multiple of this. Padding also makes low-dimensional codes finer.
const PADDING: usize = 64;
/// The number of rounds. Three would leave sparse vectors unevenly spread when the length is not a
/// power of two.
const ROUNDS: usize = 4;
/// Saved codes depend on the seed and on the generator. `Rotation::fingerprint` detects a change.
const SEED: u64 = 0x000a_7011;

#[derive(Debug)]
pub(super) struct Rotation {
    /// For each round, a factor of 1 or -1 per padded dimension.
    signs: [Vec<f32>; ROUNDS],
}

impl Rotation {
    pub(super) fn new(dimensions: usize) -> Self {
        let mut rng = Xoshiro256PlusPlus::seed_from_u64(SEED);
        let mut signs =
            || (0..dimensions.next_multiple_of(PADDING)).map(|_| if rng.random() { 1.0 } else { -1.0 }).collect();
        Self { signs: std::array::from_fn(|_| signs()) }
    }

    /// Returns the length of a rotated vector, a multiple of 64.
    pub(super) fn padded_dimensions(&self) -> usize {
        self.signs[0].len()
    }

    /// Returns a hash of the random signs.
    pub(super) fn fingerprint(&self) -> u64 {
        xxhash_rust::xxh3::xxh3_64(bytemuck::cast_slice(&self.signs.concat()))
    }

    /// Replaces `output` with the rotation of `vector / norm`. A zero `norm` gives the zero vector.
    pub(super) fn rotate_unit(&self, vector: &[f64], norm: f64, output: &mut Vec<f32>) {
        let length = self.padded_dimensions();
        let scale = if norm > 0.0 { norm.recip() } else { 0.0 };
        output.clear();
        output.extend(vector.iter().map(|value| (value * scale) as f32));
        output.resize(length, 0.0);

        // The transform needs a power of two, so it alternates between the head and the tail.
        let block = 1 << length.ilog2();
        for (round, signs) in self.signs.iter().enumerate() {
            output.iter_mut().zip(signs).for_each(|(value, sign)| *value *= sign);
            let start = if round % 2 == 0 { 0 } else { length - block };
            hadamard(&mut output[start..start + block]);

            if block < length {
                // The head and the tail may barely overlap. This step mixes the two halves.
                let (low, high) = output.split_at_mut(length / 2);
                butterfly(low, high, FRAC_1_SQRT_2);
            }
        }
    }

    /// Undoes the rotation. Each of its steps is its own inverse.
    pub(super) fn rotate_back(&self, vector: &mut [f32]) {
        let length = self.padded_dimensions();
        let block = 1 << length.ilog2();

        for (round, signs) in self.signs.iter().enumerate().rev() {
            if block < length {
                let (low, high) = vector.split_at_mut(length / 2);
                butterfly(low, high, FRAC_1_SQRT_2);
            }

            let start = if round % 2 == 0 { 0 } else { length - block };
            hadamard(&mut vector[start..start + block]);
            vector.iter_mut().zip(signs).for_each(|(value, sign)| *value *= sign);
        }
    }
}

/// Applies the orthonormal Walsh-Hadamard transform. The length is a power of two, at least 8.
fn hadamard(values: &mut [f32]) {
    debug_assert!(values.len() >= 8 && values.len().is_power_of_two(), "the transform needs a power of two");

    let scale = (values.len() as f32).sqrt().recip();
    for chunk in values.as_chunks_mut::<8>().0 {
        let [a, b, c, d, e, f, g, h] = chunk.map(|value| value * scale);
        let [a, b, c, d, e, f, g, h] = [a + b, a - b, c + d, c - d, e + f, e - f, g + h, g - h];
        let [a, b, c, d, e, f, g, h] = [a + c, b + d, a - c, b - d, e + g, f + h, e - g, f - h];
        *chunk = [a + e, b + f, c + g, d + h, a - e, b - f, c - g, d - h];
    }

    let mut half = 8;
    while half < values.len() {
        for pair in values.chunks_exact_mut(2 * half) {
            let (low, high) = pair.split_at_mut(half);
            butterfly(low, high, 1.0);
        }
        half *= 2;
    }
}

#[inline(always)]
fn butterfly(low: &mut [f32], high: &mut [f32], scale: f32) {
    for (a, b) in low.iter_mut().zip(high) {
        (*a, *b) = ((*a + *b) * scale, (*a - *b) * scale);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rotated_axis(rotation: &Rotation, dimensions: usize, axis: usize) -> Vec<f32> {
        let mut vector = vec![0.0; dimensions];
        let mut output = Vec::new();
        vector[axis] = 1.0;
        rotation.rotate_unit(&vector, 1.0, &mut output);
        output
    }

    #[test]
    fn rotation_is_orthonormal() {
        for dimensions in [1, 64, 100, 384] {
            let rotation = Rotation::new(dimensions);
            let axes: Vec<_> = (0..dimensions).map(|axis| rotated_axis(&rotation, dimensions, axis)).collect();
            for (i, a) in axes.iter().enumerate() {
                for (j, b) in axes.iter().enumerate() {
                    let product: f32 = a.iter().zip(b).map(|(a, b)| a * b).sum();
                    assert!((product - f32::from(i == j)).abs() < 1e-5, "{dimensions}: axes {i} and {j}: {product}");
                }
            }
        }
    }

    #[test]
    fn rotating_back_restores_the_vector() {
        for dimensions in [1, 64, 100, 384] {
            let rotation = Rotation::new(dimensions);
            let mut vector = rotated_axis(&rotation, dimensions, dimensions / 2);

            rotation.rotate_back(&mut vector);
            vector[dimensions / 2] -= 1.0;
            assert!(vector.iter().all(|value| value.abs() < 1e-5), "{dimensions}: {vector:?}");
        }
    }

    /// For a Gaussian vector, the mean absolute value is 0.80 of the root mean square.
    #[test]
    fn single_coordinate_is_spread_like_a_gaussian() {
        for dimensions in [256, 384, 576, 960, 4_160, 16_000] {
            let rotation = Rotation::new(dimensions);
            for axis in (0..dimensions).step_by(dimensions / 50) {
                let output = rotated_axis(&rotation, dimensions, axis);
                let ratio = output.iter().map(|value| value.abs()).sum::<f32>() / (output.len() as f32).sqrt();
                assert!(ratio > 0.72, "{dimensions}: axis {axis}: {ratio}");
            }
        }
    }
}
