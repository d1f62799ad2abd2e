//! Request and response types of the search endpoints.

use crate::api::entry::{EntryId, IncludeField};
use crate::api::filter::{Filter, deserialize_bounded};
use crate::api::problem::ShardFailure;
use crate::api::text::{Fusion, Highlight, MatchMode, SearchMode};
use crate::types::limits;
use crate::{CatalogVersion, Namespace, StoredMetadata, Vector};
use serde::{Deserialize, Deserializer, Serialize};

crate::types::object::only_objects!(SearchRequest, Recency, PartialResultPolicy, SearchBatchRequest);

/// Body of `POST …/search`: a vector, keyword or hybrid query.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(remote = "Self", deny_unknown_fields)]
pub struct SearchRequest {
    /// The way entries are ranked. By default, a search uses every ranking that its query and the
    /// collection allow.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mode: Option<SearchMode>,
    /// The query text. The modes `keyword` and `hybrid` require it. If the search needs a vector and
    /// has neither `vector` nor `like`, the collection's embedder computes one from this text.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub text: Option<String>,
    /// The words of `text` that a keyword hit must have. Defaults to `any`. Words in double quotes
    /// are a phrase, which is always required.
    #[serde(default, rename = "match", skip_serializing_if = "Option::is_none")]
    pub match_mode: Option<MatchMode>,
    /// The way the mode `hybrid` combines its two rankings.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fusion: Option<Fusion>,
    /// Prefer recent entries among the best 100 hits of each ranking.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub recency: Option<Recency>,
    /// The query vector. The mode `vector` takes exactly one of `vector`, `like` and `text`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub vector: Option<Vector>,
    /// A stored entry whose vector is used as the query. The entry itself is excluded from the
    /// hits.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub like: Option<EntryId>,
    /// The number of hits to return. Defaults to 10.
    #[serde(default = "SearchRequest::default_k")]
    #[cfg_attr(feature = "openapi", schema(minimum = 1, maximum = 1000))]
    pub k: u32,
    /// The number of best hits to skip. `offset + k` is at most 1,000. Defaults to 0.
    #[serde(default)]
    #[cfg_attr(feature = "openapi", schema(maximum = 999))]
    pub offset: u32,
    /// The namespaces to search. Set exactly one of `namespaces`, `prefix` and `all`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub namespaces: Option<Vec<Namespace>>,
    /// Search all namespaces that start with this prefix.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub prefix: Option<String>,
    /// Search all namespaces.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub all: Option<bool>,
    /// The namespaces to exclude. Valid only with `prefix` or `all`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub exclude: Option<Vec<Namespace>>,
    /// Drop hits whose score is below this value.
    #[serde(default)]
    pub min_score: Option<f64>,
    /// Return only entries that match this filter.
    #[serde(default)]
    pub filter: Option<Filter>,
    /// The trade-off between recall and latency. Defaults to `auto`.
    #[serde(default)]
    pub profile: SearchProfile,
    /// The recall to aim for, 0 to 1. Overrides `profile`.
    #[serde(default)]
    pub target_recall: Option<f64>,
    /// The `hnsw.ef_search` of each shard. Overrides `target_recall`. Applies only to the index
    /// kind `hnsw`.
    #[serde(default)]
    #[cfg_attr(feature = "openapi", schema(minimum = 1, maximum = 1000))]
    pub ef: Option<u32>,
    /// Scan every matching entry instead of using an index. Overrides `ef`.
    #[serde(default)]
    pub exact: bool,
    /// The minimum `hnsw.ef_search` as a multiple of `k`: 1 to 10, default 2. The quantized index
    /// ignores it and over-fetches according to its error bounds.
    #[serde(default = "SearchRequest::default_overfetch")]
    #[cfg_attr(feature = "openapi", schema(minimum = 1, maximum = 10))]
    pub overfetch: f64,
    /// The fields to return for each hit. Defaults to `value`, `metadata` and `tags`.
    #[serde(default = "IncludeField::defaults")]
    pub include: Vec<IncludeField>,
    /// Limit the hits per `namespace`, or per value of a metadata path such as `metadata.doc`. An
    /// entry whose value is missing or null is its own group. `k` and `offset` count hits.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub group_by: Option<String>,
    /// The maximum number of hits per group. Requires `group_by`. Defaults to 1.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(minimum = 1, maximum = 1000))]
    pub group_size: Option<u32>,
    /// Controls whether standbys may serve the search. Defaults to `primary`.
    #[serde(default)]
    pub consistency: Consistency,
    /// With `eventual` consistency, the maximum staleness of the results in milliseconds. Standbys
    /// that may lag further are not used. Defaults to 10,000.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_staleness_ms: Option<u32>,
    /// Controls whether results are returned when some shards fail.
    #[serde(default)]
    pub partial: PartialResultPolicy,
    /// Controls whether the result cache is used. Defaults to `use`.
    #[serde(default)]
    pub cache: CachePolicy,
    /// Include each shard's plan and execution statistics in the response.
    #[serde(default)]
    pub explain: bool,
}

impl SearchRequest {
    fn default_k() -> u32 {
        10
    }

    fn default_overfetch() -> f64 {
        2.0
    }
}

/// Lowers a hit's score by the fraction `weight × (1 − 0.5^(age / half_life_seconds))`. The age is
/// measured from the newest hit.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(remote = "Self", deny_unknown_fields, default)]
pub struct Recency {
    /// The entry's time: `created_at`, `updated_at` (default) or a path such as `metadata.date`.
    pub field: String,
    /// The age at which a hit loses half of `weight`. Defaults to 604,800, which is a week.
    #[cfg_attr(feature = "openapi", schema(exclusive_minimum = 0))]
    pub half_life_seconds: f64,
    /// The fraction of its score that a very old hit loses, 0 to 1. Defaults to 0.3.
    #[cfg_attr(feature = "openapi", schema(minimum = 0, maximum = 1))]
    pub weight: f64,
}

impl Default for Recency {
    fn default() -> Self {
        Self { field: "updated_at".to_owned(), half_life_seconds: 604_800.0, weight: 0.3 }
    }
}

/// The trade-off between a search's recall and its latency.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, Default)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
pub enum SearchProfile {
    /// Aims for a recall of at least 0.99.
    Accuracy,
    /// Aims for a recall of at least 0.98.
    Balanced,
    /// Aims for a recall of at least 0.95.
    Speed,
    /// Uses `balanced`, or `speed` if the search reads only primaries and one of them is
    /// overloaded.
    #[default]
    Auto,
}

impl SearchProfile {
    /// Returns the name used in requests, metrics and logs.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Accuracy => "accuracy",
            Self::Balanced => "balanced",
            Self::Speed => "speed",
            Self::Auto => "auto",
        }
    }
}

/// The consistency of a read or search, which determines the group members that may serve it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Default)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
pub enum Consistency {
    /// Only the primary.
    #[default]
    Primary,
    /// Any member that has replayed the writes in the session token.
    Session,
    /// Any member, subject to `max_staleness_ms`.
    Eventual,
}

/// Controls whether a search uses the result cache.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Default)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
pub enum CachePolicy {
    /// Return a cached response if it reflects all writes through this coordinator and all writes
    /// in the session token.
    #[default]
    Use,
    /// Neither read from the cache nor store the response in it.
    Bypass,
}

/// The result of a search's cache lookup.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
pub enum CacheOutcome {
    /// The response comes from the cache.
    Hit,
    /// The request permitted the cache, but the search was executed.
    Miss,
    /// The request bypassed the cache.
    Bypass,
}

/// Controls whether a search returns results when some shards fail.
#[derive(Debug, Clone, Copy, PartialEq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(remote = "Self", deny_unknown_fields, default)]
pub struct PartialResultPolicy {
    /// Respond with status 200 and `complete: false` instead of status 503.
    pub allow: bool,
    /// The minimum fraction of shards that must respond, 0 to 1. At least one shard must always
    /// respond.
    pub min_coverage: Option<f64>,
}

impl PartialResultPolicy {
    /// Returns whether a result may lack a shard.
    pub fn allows_missing_shards(self) -> bool {
        self.allow && self.min_coverage.is_none_or(|coverage| coverage < 1.0)
    }

    /// Returns whether a result from `ok` out of `total` shards is acceptable.
    pub fn accepts(self, ok: usize, total: usize) -> bool {
        if ok == total {
            return true;
        }

        let coverage = ok as f64 / total as f64;
        self.allow && ok > 0 && coverage >= self.min_coverage.unwrap_or(0.0)
    }
}

/// Response of `POST …/search`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct SearchResponse {
    /// The mode that ranked the hits.
    pub mode: SearchMode,
    /// The hits, best first. Ties are ordered by namespace, then by key.
    pub hits: Vec<Hit>,
    /// False if a shard is missing, or ran out of time and returned an approximate result. Also false
    /// with an `embedder_error`.
    pub complete: bool,
    /// The embedder's failure, if a hybrid search that allows a partial result has returned only its
    /// keyword ranking. Null otherwise.
    pub embedder_error: Option<String>,
    /// The reason why there are fewer than `k` hits. Null if there are `k`.
    pub short_reason: Option<ShortReason>,
    /// The shards that responded and failed.
    pub coverage: SearchCoverage,
    /// A summary of the plan.
    pub plan: PlanSummary,
    /// The catalog version that was used to route the search.
    pub catalog_version: CatalogVersion,
    /// The result of the cache lookup.
    pub cache: CacheOutcome,
    /// The request's session token, if any. With `session` consistency, it is advanced to cover
    /// what this search read.
    pub session: Option<String>,
    /// A breakdown of the search's latency.
    pub timings: SearchTimings,
    /// The detailed plan, if `explain` was set.
    pub explain: Option<crate::api::explain::SearchExplanation>,
}

/// An entry that a search found.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Hit {
    /// The entry's namespace.
    pub namespace: String,
    /// The entry's key.
    pub key: String,
    /// The relevance, where higher is better. In a vector search, it is 1 - distance for `cosine`,
    /// the inner product for `dot`, and 1 / (1 + distance) for `l2`. It is the BM25 score in a
    /// keyword search, and the fused score from 0 to 1 in a hybrid search. `recency` lowers it.
    pub score: f64,
    /// The parts that add up to `score`. Null unless the search is hybrid or has `recency`.
    pub score_parts: Option<ScoreParts>,
    /// The distance to the query, as defined by the metric's pgvector operator. Lower is better.
    /// Null for a hit that only the keyword ranking found.
    pub distance: Option<f64>,
    /// The entry's version.
    pub version: i64,
    /// The time of the first write (RFC 3339, UTC).
    pub created_at: String,
    /// The time of the latest change (RFC 3339, UTC).
    pub updated_at: String,
    /// The entry's text. Null if it has none, or if not requested.
    pub value: Option<String>,
    /// The entry's metadata. Null if not requested.
    #[cfg_attr(feature = "openapi", schema(value_type = Option<Object>))]
    pub metadata: Option<StoredMetadata>,
    /// The entry's tags. Null if not requested.
    pub tags: Option<Vec<String>>,
    /// The entry's vector. Null if it has none, or if not requested.
    pub vector: Option<Vector>,
    /// The excerpt that best matches `text`. Null if the entry has no text, or if not requested.
    pub highlight: Option<Highlight>,
}

/// The parts that add up to a hit's score.
#[derive(Debug, Clone, Copy, PartialEq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ScoreParts {
    /// The vector ranking's part. Null if that ranking did not contribute.
    pub vector: Option<f64>,
    /// The keyword ranking's part. Null if that ranking did not contribute.
    pub keyword: Option<f64>,
    /// The loss through the entry's age, which is 0 or negative. Null without `recency`.
    pub recency: Option<f64>,
}

/// The reason why a search returned fewer than `k` hits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum ShortReason {
    /// No other entries match.
    FewerMatches,
    /// Other entries match, but score below `min_score`.
    MinScore,
    /// More entries may match on shards that did not respond or did not finish their scan in time.
    Deadline,
}

/// The shards that contributed to a search.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct SearchCoverage {
    /// The number of shards by outcome.
    pub shards: ShardCoverage,
    /// The shards that failed.
    pub failures: Vec<ShardFailure>,
}

/// The number of a search's shards by outcome.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ShardCoverage {
    /// The number of shards that were queried.
    pub total: u32,
    /// The number of shards that responded.
    pub ok: u32,
    /// The number of shards that failed.
    pub failed: u32,
}

/// A summary of a search's plan.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct PlanSummary {
    /// The profile that was used. Null if `exact`, `ef` or `target_recall` overrode it.
    pub profile: Option<SearchProfile>,
    /// The largest `hnsw.ef_search` of any shard. Null if no shard used an HNSW index.
    pub ef: Option<u32>,
    /// The `overfetch` factor from the request.
    pub overfetch: f64,
    /// The total number of candidates that the shards returned.
    pub candidates: u32,
    /// The number of shards that used each strategy.
    pub strategies: StrategyCounts,
}

/// The number of shards that used each search strategy. A hybrid search counts each shard twice.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct StrategyCounts {
    /// PostgreSQL scanned every matching entry.
    pub exact: u32,
    /// The agent's quantized index proposed the candidates.
    pub quantized: u32,
    /// PostgreSQL scanned an HNSW index.
    pub hnsw: u32,
    /// PostgreSQL scanned a VectorChord index.
    #[serde(default)]
    pub vchordrq: u32,
    /// The agent's text index proposed the candidates.
    #[serde(default)]
    pub text_index: u32,
    /// An exact scan replaced an index that was unavailable or gave too few matches.
    pub exact_fallback: u32,
}

/// A breakdown of a search's latency, in milliseconds.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct SearchTimings {
    /// The total time in the coordinator.
    pub total_ms: f64,
    /// The time spent waiting for agents and PostgreSQL.
    pub fanout_ms: f64,
    /// The time that the slowest shard took.
    pub slowest_shard_ms: f64,
    /// The time spent merging and re-ranking candidates.
    pub merge_ms: f64,
}

/// Body of `POST …/search/batch`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(remote = "Self", deny_unknown_fields)]
pub struct SearchBatchRequest {
    /// Up to 32 searches.
    #[serde(deserialize_with = "search_list")]
    pub searches: Vec<SearchRequest>,
}

fn search_list<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<SearchRequest>, D::Error> {
    deserialize_bounded(deserializer, limits::MAX_BATCH_SEARCHES, |_| 1)
}

/// Response of `POST …/search/batch`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct SearchBatchResponse {
    /// One result per search, in request order.
    pub answers: Vec<SearchBatchItem>,
}

/// The result of one search in a batch. Exactly one of the two fields is not null.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct SearchBatchItem {
    /// The response, if the search succeeded.
    pub answer: Option<SearchResponse>,
    /// The error, if the search failed.
    pub problem: Option<crate::api::problem::Problem>,
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn partial_result_requires_allow_and_min_coverage() {
        let partial = |text: &str| serde_json::from_str::<PartialResultPolicy>(text).unwrap();
        assert!(partial("{}").accepts(4, 4));
        assert!(!partial("{}").accepts(3, 4));
        assert!(!partial(r#"{"min_coverage":0.1}"#).accepts(3, 4));
        assert!(partial(r#"{"allow":true}"#).accepts(1, 4));
        assert!(!partial(r#"{"allow":true}"#).accepts(0, 4));
        assert!(partial(r#"{"allow":true,"min_coverage":0.75}"#).accepts(3, 4));
        assert!(!partial(r#"{"allow":true,"min_coverage":0.76}"#).accepts(3, 4));
    }
}
