//! Maps a request's quality settings to the parameters of the index scans.

use super::plan::SearchStrategy;
use atoll_proto::api::search::SearchProfile;

/// Extra rows that each SQL statement returns. PostgreSQL orders by 32-bit distances, so it may
/// rank a near tie differently from the coordinator's 64-bit re-ranking.
const NEAR_TIES: u32 = 8;
/// Like `NEAR_TIES`, but for each group of a grouped search.
const NEAR_TIES_PER_GROUP: u32 = 2;
/// A `vchordrq` scan cannot skip the rows of a full group, so it returns this many times more.
const GROUPED_OVERFETCH: u32 = 4;

/// The parts of a request that affect its plan. Precedence: `exact`, `ef`, `target_recall`,
/// `profile`. A quantized scan ignores `ef`.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct SearchParams {
    /// The number of hits, including those that `offset` skips.
    pub k: u32,
    /// The lowest `hnsw.ef_search`, as a multiple of `k`.
    pub overfetch: f64,
    /// The trade-off between recall and speed.
    pub profile: SearchProfile,
    /// The recall to aim for, from 0 to 1.
    pub target_recall: Option<f64>,
    /// An explicit `hnsw.ef_search`. Raised to `k * overfetch` if it is lower.
    pub ef: Option<u32>,
    /// True if no vector index may be used.
    pub exact: bool,
    /// The maximum number of hits per group. `None` if no group limit affects the hits.
    pub per_group: Option<u32>,
    /// True if the groups are namespaces.
    pub groups_by_namespace: bool,
}

impl SearchParams {
    /// The default parameters of a request.
    pub const DEFAULT: Self = Self {
        k: 10,
        overfetch: 2.0,
        profile: SearchProfile::Auto,
        target_recall: None,
        ef: None,
        exact: false,
        per_group: None,
        groups_by_namespace: false,
    };

    /// Returns the profile, unless another setting takes precedence.
    pub fn profile_used(&self) -> Option<SearchProfile> {
        let is_overridden = self.exact || self.ef.is_some() || self.target_recall.is_some();
        (!is_overridden).then_some(self.profile)
    }

    /// Returns the width of the error bounds in standard deviations (RaBitQ's ε), for the quantized
    /// index and for `vchordrq.epsilon`.
    pub fn confidence(&self) -> f32 {
        match self.recall() {
            ..=0.9 => 0.8,
            ..=0.95 => 1.2,
            ..=0.98 => 1.9,
            ..=0.99 => 2.8,
            _ => 4.0,
        }
    }

    /// Returns the recall that the quantized index's inverted lists should reach, or 1 if the scan must not
    /// use them. It exceeds the search's target, because the error bounds lose some neighbours too.
    pub fn list_recall(&self) -> f32 {
        match self.recall() {
            ..=0.9 => 0.94,
            ..=0.95 => 0.97,
            ..=0.98 => 0.991,
            _ => 1.0,
        }
    }

    /// Returns `hnsw.ef_search` for a scan in which every row matches.
    pub fn base_ef(&self) -> u32 {
        let for_recall = match self.recall() {
            ..=0.9 => 32,
            ..=0.95 => 64,
            ..=0.98 => 125,
            ..=0.99 => 250,
            _ => 500,
        };
        let min_ef = (f64::from(self.k) * self.overfetch).ceil() as u32;

        self.ef.unwrap_or(for_recall).max(min_ef)
    }

    /// Returns the `LIMIT` of a statement that orders by distance. In a grouped search, it leaves
    /// room for each group's `NEAR_TIES_PER_GROUP` extra rows.
    pub fn row_limit(&self, strategy: SearchStrategy) -> u32 {
        let rows_per_hit = self.per_group.map_or(1, |max_hits| (max_hits + NEAR_TIES_PER_GROUP).div_ceil(max_hits));
        let limit = self.k * rows_per_hit + NEAR_TIES;

        match strategy {
            // An HNSW scan cannot skip the rows of a full group, so it returns more of what it found.
            SearchStrategy::Hnsw { ef } if self.per_group.is_some() => limit.max(ef / 2),
            SearchStrategy::Vchordrq if self.per_group.is_some() => limit * GROUPED_OVERFETCH,
            SearchStrategy::Exact
            | SearchStrategy::AgentIndex { .. }
            | SearchStrategy::Hnsw { .. }
            | SearchStrategy::Vchordrq => limit,
        }
    }

    /// Returns the maximum number of rows that an exact scan returns for one group.
    pub fn row_limit_per_group(&self) -> Option<u32> {
        self.per_group.map(|max_hits| max_hits + NEAR_TIES_PER_GROUP)
    }

    fn recall(&self) -> f64 {
        self.target_recall.unwrap_or_else(|| recall_target(self.profile))
    }
}

/// Returns the lowest recall that a profile should give with any index kind.
pub fn recall_target(profile: SearchProfile) -> f64 {
    match profile {
        SearchProfile::Accuracy => 0.99,
        SearchProfile::Balanced | SearchProfile::Auto => 0.98,
        SearchProfile::Speed => 0.95,
    }
}

/// Resolves `auto`, which means `speed` while workers are overloaded and `balanced` otherwise.
pub fn resolve_profile(requested: SearchProfile, is_overloaded: bool) -> SearchProfile {
    match requested {
        SearchProfile::Auto if is_overloaded => SearchProfile::Speed,
        SearchProfile::Auto => SearchProfile::Balanced,
        SearchProfile::Accuracy | SearchProfile::Balanced | SearchProfile::Speed => requested,
    }
}
