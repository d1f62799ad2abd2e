//! Request and response types of the recall endpoints: on-demand measurements, and continuous
//! estimates from live searches.

use crate::Namespace;
use crate::api::search::SearchProfile;
use serde::{Deserialize, Serialize};

crate::types::object::only_objects!(RecallRequest);

/// Body of `POST …/recall`, which measures recall by comparing sample searches with exact searches.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(remote = "Self", deny_unknown_fields)]
pub struct RecallRequest {
    /// The number of queries, 50 by default. Recent real queries are used first, and stored vectors
    /// make up the rest.
    #[serde(default = "RecallRequest::default_sample")]
    #[cfg_attr(feature = "openapi", schema(minimum = 1, maximum = 1000))]
    pub sample: u32,
    /// The number of hits per search. Defaults to 10.
    #[serde(default = "RecallRequest::default_k")]
    #[cfg_attr(feature = "openapi", schema(minimum = 1, maximum = 1000))]
    pub k: u32,
    /// Restricts the queries and entries to these namespaces. Null for all namespaces.
    #[serde(default)]
    pub namespaces: Option<Vec<Namespace>>,
    /// The search profiles to measure. Defaults to `speed`, `balanced` and `accuracy`.
    #[serde(default = "RecallRequest::default_profiles")]
    pub profiles: Vec<SearchProfile>,
    /// The namespaces that each sample query searches. Defaults to `own`.
    #[serde(default)]
    pub scope: RecallScope,
}

impl RecallRequest {
    fn default_sample() -> u32 {
        50
    }

    fn default_k() -> u32 {
        10
    }

    fn default_profiles() -> Vec<SearchProfile> {
        vec![SearchProfile::Speed, SearchProfile::Balanced, SearchProfile::Accuracy]
    }
}

/// The namespaces that each sample query searches.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Default)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
pub enum RecallScope {
    /// The original scope of a real query, or the namespace of a stored entry.
    #[default]
    Own,
    /// All namespaces.
    All,
}

/// Response of `POST …/recall`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RecallResponse {
    /// The number of queries that were run. It is below `sample` if too few were available or the
    /// deadline was reached.
    pub sampled: u32,
    /// How many of these were recent real queries. Stored vectors are often easier to search for.
    pub recent_queries: u32,
    /// The number of hits per search.
    pub k: u32,
    /// The measurements of each profile.
    pub profiles: Vec<ProfileRecall>,
    /// The processing time in milliseconds.
    pub took_ms: f64,
}

/// The measured recall and latency of one search profile. Latency covers the time from planning to
/// the merged hits. All measurements are null if no query was sampled.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ProfileRecall {
    /// The profile that was measured.
    pub profile: SearchProfile,
    /// The mean fraction of the true nearest neighbours that the searches returned.
    pub recall: Option<f64>,
    /// The lowest recall of any single search.
    pub worst: Option<f64>,
    /// The median latency in milliseconds.
    pub p50_ms: Option<f64>,
    /// The 95th percentile latency in milliseconds.
    pub p95_ms: Option<f64>,
    /// The median latency of the exact searches, in milliseconds.
    pub exact_p50_ms: Option<f64>,
    /// The largest `hnsw.ef_search`. Null if no HNSW index was used.
    pub ef: Option<u32>,
}

/// Response of `GET …/recall`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RecallEstimateList {
    /// The recall estimates from live searches.
    pub estimates: Vec<RecallEstimate>,
}

/// The estimated recall of one profile, from a sample of live searches that are repeated as exact
/// searches.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RecallEstimate {
    /// The search profile.
    pub profile: SearchProfile,
    /// Whether the estimate covers searches with a filter or without one.
    pub filtered: bool,
    /// The recall that the profile aims for.
    pub target_recall: f64,
    /// The recall of the sampled searches that used a vector index.
    pub recall: f64,
    /// The effective number of sampled searches. Older samples have less weight.
    pub samples: u32,
    /// Whether the recall is significantly below `target_recall`.
    pub below_target: bool,
}
