//! Chooses `m` and `ef_construction` from a table's size and the collection's profile.

use atoll_proto::IndexProfile;

/// The build parameters of an HNSW index.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HnswParams {
    /// The maximum number of connections per layer.
    pub m: u32,
    /// The size of the candidate list during the build.
    pub ef_construction: u32,
}

impl HnswParams {
    /// Returns the parameters for a new index on `rows` rows.
    pub fn for_table(rows: u64, profile: IndexProfile) -> Self {
        let (m, ef_construction) = match rows {
            0..1_000_000 => (16, 100),
            1_000_000..5_000_000 => (24, 150),
            5_000_000..10_000_000 => (32, 200),
            10_000_000.. => (48, 300),
        };
        let percent = match profile {
            IndexProfile::Accuracy => 150,
            IndexProfile::Balanced => 100,
            IndexProfile::Speed => 75,
        };

        Self { m: m * percent / 100, ef_construction: ef_construction * percent / 100 }
    }

    /// Returns true if an index with these parameters needs no rebuild. A shrinking table keeps its
    /// index until it is 20 % below the size band, so a table near a boundary is not rebuilt
    /// repeatedly.
    pub fn is_suitable_for(self, rows: u64, profile: IndexProfile) -> bool {
        self == Self::for_table(rows, profile) || self == Self::for_table(rows.saturating_add(rows / 4), profile)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use IndexProfile::{Accuracy, Balanced, Speed};

    #[test]
    fn parameters_grow_with_rows_and_stay_within_pgvector_limits() {
        let sizes = [999_999, 1_000_000, 5_000_000, u64::MAX];
        assert_eq!(sizes.map(|rows| HnswParams::for_table(rows, Balanced).m), [16, 24, 32, 48]);
        assert_eq!([Speed, Accuracy].map(|profile| HnswParams::for_table(0, profile).m), [12, 24]);
        for profile in [Accuracy, Balanced, Speed] {
            for HnswParams { m, ef_construction } in sizes.map(|rows| HnswParams::for_table(rows, profile)) {
                assert!((2..=100).contains(&m) && (2 * m..=1_000).contains(&ef_construction));
            }
        }
    }

    #[test]
    fn band_changes_have_hysteresis() {
        let [small, large] = [0, 1_000_000].map(|rows| HnswParams::for_table(rows, Balanced));
        assert!(small.is_suitable_for(999_999, Balanced) && !small.is_suitable_for(1_000_000, Balanced));
        assert!(large.is_suitable_for(800_000, Balanced) && !large.is_suitable_for(799_999, Balanced));
    }
}
