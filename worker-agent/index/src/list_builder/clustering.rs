//! Trains centroids with k-means, and assigns each row to 2 of them.
//!
//! All metrics cluster by Euclidean distance, around the rows' mean. A centroid keeps the mean length of
//! its rows, as in spherical k-means. Plain means would be short, and the shortest would attract most rows.
//!
//! The second centroid minimizes the loss of SOAR (Sun et al., NeurIPS 2023, arXiv 2404.00774). It
//! serves the queries for which the first is a poor representative of the row.

use ndarray::{Array1, Array2, ArrayView1, Axis};

/// The weight of the error along the first residual: λ in the paper.
const SOAR_WEIGHT: f32 = 8.0;
/// The centroids are divided into this many groups, and only the nearest of each is considered further.
const GROUPS: usize = 256;
/// The second centroid is one of this many that are near the row.
const SECOND_CANDIDATES: usize = 32;

#[derive(Debug)]
pub(super) struct Centroids {
    origin: Array1<f32>,
    /// One centroid per row, relative to `origin`.
    vectors: Array2<f32>,
    squared_norms: Vec<f32>,
}

/// One round of k-means.
#[derive(Debug)]
pub(super) struct Round {
    centroids: Centroids,
    sums: Array2<f32>,
    norm_sums: Vec<f64>,
    counts: Vec<u32>,
}

/// A centroid near a row.
#[derive(Debug, Clone, Copy)]
struct Nearby {
    list: usize,
    /// The squared distance, less the row's squared norm.
    distance: f32,
}

impl Centroids {
    /// Takes the centroids from the rows of a non-empty matrix.
    pub(super) fn new(mut vectors: Array2<f32>) -> Self {
        let origin = vectors.mean_axis(Axis(0)).expect("there is a centroid");
        vectors -= &origin;

        Self::around(origin, vectors)
    }

    fn around(origin: Array1<f32>, vectors: Array2<f32>) -> Self {
        let squared_norms = vectors.rows().into_iter().map(|vector| vector.dot(&vector)).collect();

        Self { origin, vectors, squared_norms }
    }

    pub(super) fn count(&self) -> usize {
        self.vectors.nrows()
    }

    /// Returns the argument for [`Self::new`].
    pub(super) fn into_matrix(self) -> Array2<f32> {
        self.vectors + &self.origin
    }

    /// Returns the lists of each row. The two are equal only if no other centroid has a finite distance.
    pub(super) fn assign(&self, mut rows: Array2<f32>) -> Vec<[usize; 2]> {
        let mut lists = Vec::with_capacity(rows.nrows());
        self.for_each_row(&mut rows, |row, nearby| {
            let first = nearest(nearby);
            lists.push([first, self.second_list(row, first, nearby)]);
        });

        lists
    }

    /// Calls `visit` with each row, relative to the origin, and with the nearest centroid of each group.
    fn for_each_row(&self, rows: &mut Array2<f32>, mut visit: impl FnMut(ArrayView1<'_, f32>, &mut [Nearby])) {
        *rows -= &self.origin;
        let mut products = Array2::zeros((rows.nrows(), self.count()));
        ndarray::linalg::general_mat_mul(1.0, rows, &self.vectors.t(), 0.0, &mut products);

        for (row, products) in rows.rows().into_iter().zip(products.rows()) {
            let mut nearby = self.nearest_of_groups(products.as_slice().expect("a row is contiguous"));
            visit(row, &mut nearby[..GROUPS.min(self.count())]);
        }
    }

    /// The groups are interleaved, so that the compiler can vectorize the inner loop.
    fn nearest_of_groups(&self, products: &[f32]) -> [Nearby; GROUPS] {
        let mut distances = [f32::INFINITY; GROUPS];
        let mut chunks = [0_u32; GROUPS];

        for (chunk, (products, squared_norms)) in
            (0..).zip(products.chunks(GROUPS).zip(self.squared_norms.chunks(GROUPS)))
        {
            let best = distances.iter_mut().zip(&mut chunks);
            for ((best_distance, best_chunk), (product, squared_norm)) in best.zip(products.iter().zip(squared_norms)) {
                let distance = squared_norm - 2.0 * product;
                let is_nearer = distance < *best_distance;

                *best_chunk = if is_nearer { chunk } else { *best_chunk };
                *best_distance = if is_nearer { distance } else { *best_distance };
            }
        }

        std::array::from_fn(|group| Nearby {
            list: chunks[group] as usize * GROUPS + group,
            distance: distances[group],
        })
    }

    fn second_list(&self, row: ArrayView1<'_, f32>, first: usize, nearby: &mut [Nearby]) -> usize {
        let last = SECOND_CANDIDATES.min(nearby.len() - 1);
        nearby.select_nth_unstable_by(last, |a, b| a.distance.total_cmp(&b.distance));

        let mut direction = &row - &self.vectors.row(first);
        direction /= direction.dot(&direction).sqrt().max(f32::MIN_POSITIVE);
        let row_along = row.dot(&direction);

        let mut best = Nearby { list: first, distance: f32::INFINITY };
        for Nearby { list, distance } in nearby[..=last].iter().copied().filter(|other| other.list != first) {
            let error_along = row_along - self.vectors.row(list).dot(&direction);
            let loss = distance + SOAR_WEIGHT * error_along * error_along;

            if loss < best.distance {
                best = Nearby { list, distance: loss };
            }
        }

        best.list
    }
}

impl Round {
    pub(super) fn new(centroids: Centroids) -> Self {
        let count = centroids.count();
        let sums = Array2::zeros(centroids.vectors.raw_dim());

        Self { centroids, sums, norm_sums: vec![0.0; count], counts: vec![0; count] }
    }

    /// Adds each row to its nearest centroid's sum.
    pub(super) fn add(&mut self, mut rows: Array2<f32>) {
        self.centroids.for_each_row(&mut rows, |row, nearby| {
            let list = nearest(nearby);

            self.sums.row_mut(list).scaled_add(1.0, &row);
            self.norm_sums[list] += norm(row);
            self.counts[list] += 1;
        });
    }

    /// Moves each centroid to its rows. One without rows stays.
    pub(super) fn finish(self) -> Centroids {
        let Centroids { origin, mut vectors, .. } = self.centroids;

        for (list, sum) in self.sums.rows().into_iter().enumerate() {
            let scale = (self.norm_sums[list] / f64::from(self.counts[list]) / norm(sum)) as f32;
            if scale.is_finite() {
                vectors.row_mut(list).assign(&(&sum * scale));
            }
        }

        Centroids::around(origin, vectors)
    }
}

fn nearest(nearby: &[Nearby]) -> usize {
    nearby.iter().min_by(|a, b| a.distance.total_cmp(&b.distance)).expect("there is a centroid").list
}

fn norm(vector: ArrayView1<'_, f32>) -> f64 {
    vector.iter().map(|value| f64::from(*value).powi(2)).sum::<f64>().sqrt()
}

#[cfg(test)]
mod tests {
    use super::*;
    use ndarray::array;

    #[test]
    fn second_list_covers_the_first_residual_instead_of_being_nearest() {
        let centroids = Centroids::new(array![[0.0, 0.0], [0.0, 0.5], [1.0, 2.0], [9.0, 9.0]]);

        assert_eq!(centroids.assign(array![[1.0, 0.0]]), [[0, 2]]);
    }

    #[test]
    fn nearest_centroid_is_found_in_any_group() {
        let line = |count: usize| Array2::from_shape_fn((count, 1), |(row, _)| row as f32);
        let first_lists = Centroids::new(line(700)).assign(line(700)).into_iter().map(|[first, _]| first);

        assert!(first_lists.eq(0..700));
    }

    #[test]
    fn round_moves_centroids_to_their_rows_and_keeps_an_empty_one() {
        let mut round = Round::new(Centroids::new(array![[-3.0], [0.0], [3.0]]));
        round.add(array![[-9.0], [-11.0], [4.0]]);

        assert_eq!(round.finish().into_matrix(), array![[-10.0], [0.0], [4.0]]);
    }
}
