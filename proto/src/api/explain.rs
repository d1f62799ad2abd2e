//! Types of the search explain endpoint: each shard's plan, the timing of each phase, and warnings.

use crate::api::search::{PlanSummary, SearchRequest, SearchResponse};
use crate::api::text::{KeywordExplain, SearchMode};
use crate::types::object::FromObject;
use crate::{CatalogVersion, Generation, ShardId};
use serde::de::value::MapAccessDeserializer;
use serde::de::{DeserializeSeed, Deserializer, Error as _, IntoDeserializer, MapAccess, Visitor};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::fmt;

/// Body of `POST …/search/explain`: a search request with two additional flags.
#[derive(Debug, Clone, PartialEq, Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ExplainRequest {
    /// The search to explain.
    #[serde(flatten)]
    pub search: SearchRequest,
    /// Also execute the search, like `EXPLAIN ANALYZE`. Otherwise it is only planned, and
    /// `candidates`, the timings and `answer` are empty.
    #[cfg_attr(feature = "openapi", schema(required = false, default = false))]
    pub analyze: bool,
    /// Include PostgreSQL's plan for each shard's statement. With `analyze`, this executes each
    /// statement a second time after the search.
    #[cfg_attr(feature = "openapi", schema(required = false, default = false))]
    pub pg_plan: bool,
}

/// Response of `POST …/search/explain`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ExplainResponse {
    /// A summary of the plan.
    pub plan: PlanSummary,
    /// The catalog version that the plan is based on.
    pub catalog_version: CatalogVersion,
    /// The detailed plan.
    #[serde(flatten)]
    pub explanation: SearchExplanation,
    /// The search response, with its own `explain` field left null. Null without `analyze`.
    pub answer: Option<SearchResponse>,
}

/// The detailed plan of a search and, if it was executed, its measurements.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct SearchExplanation {
    /// The plan of each shard, sorted by shard ID. A hybrid search lists the shards of its vector
    /// ranking, and then those of its keyword ranking.
    pub shards: Vec<ShardExplain>,
    /// The phases in execution order. Phases repeat if the search needed several rounds. Empty if
    /// the search was only planned.
    pub phases: Vec<PhaseExplain>,
    /// Likely performance problems that were detected.
    pub warnings: Vec<SearchWarning>,
    /// The terms and statistics of the keyword ranking. Null if the search has none, or did not run.
    #[serde(default)]
    pub keyword: Option<KeywordExplain>,
}

/// The search plan of one shard.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ShardExplain {
    /// The shard's ID.
    pub shard: ShardId,
    /// The ranking that this plan serves: `vector` or `keyword`.
    #[serde(default)]
    pub mode: SearchMode,
    /// The group that owns the shard.
    pub group: String,
    /// The worker that served the query, or would serve it.
    pub worker: String,
    /// The worker's replication role: `primary` or `standby`.
    pub role: String,
    /// The generation of the shard's placement, which increases when the shard moves.
    pub generation: Generation,
    /// `quantized`, `hnsw`, `vchordrq`, `text_index`, `exact`, or `exact_fallback` if an exact scan
    /// replaced the index.
    pub strategy: String,
    /// The planner's reason for its choice.
    pub why: String,
    /// `hnsw.ef_search`; null unless the plan uses an HNSW index.
    pub ef: Option<u32>,
    /// The access path of an exact scan: by `namespaces`, by `filter`, by `both`, or `postgres` if
    /// the choice is left to PostgreSQL. Null for other strategies.
    pub rows_by: Option<String>,
    /// The number of neighbours requested from the agent, or the `LIMIT` of the statement.
    pub candidates_wanted: u32,
    /// An upper estimate of the rows in the scope; null until the agent has counted them. This and the
    /// costs are also null if the API key is limited to some namespaces.
    pub rows: Option<u64>,
    /// The estimated cost of an exact scan, in microseconds; null without row counts.
    pub exact_cost_us: Option<f64>,
    /// The estimated cost of using the index, in microseconds; null if that was not possible.
    pub index_cost_us: Option<f64>,
    /// Execution statistics. Null if the search was only planned, or if the shard did not respond.
    pub run: Option<ShardRunStats>,
    /// PostgreSQL's plan, if `pg_plan` was set.
    #[cfg_attr(feature = "openapi", schema(value_type = Option<Object>))]
    pub pg_plan: Option<Value>,
}

/// Execution statistics of a shard's last round. Shards on the same worker may share a round trip,
/// in which case their timings are equal.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ShardRunStats {
    /// The start of the fetch, in milliseconds since the start of the search.
    pub started_ms: f64,
    /// The wait for a connection, in milliseconds.
    pub queued_ms: f64,
    /// The duration of the fetch including that wait, in milliseconds.
    pub ms: f64,
    /// With `quantized`, the coarse codes (1 bit per dimension) that the agent scanned. With
    /// `text_index`, the postings of the query's terms in the scope. Otherwise null.
    pub scanned: Option<u64>,
    /// With `quantized`, the rows whose finer 4-bit code the agent read. With `text_index`, the rows
    /// that it scored. Otherwise null.
    pub refined: Option<u64>,
    /// The inverted lists that the agent scanned, which the shards of a worker share. Null if it used none.
    pub probed_lists: Option<u32>,
    /// Rows that were written too recently to be in the index; null unless the strategy is
    /// `quantized` or `text_index`, and the API key may access all namespaces.
    pub tail_rows: Option<u64>,
    /// Rows that PostgreSQL returned.
    pub fetched: u32,
    /// Rows that became hits.
    pub hits: u32,
    /// The reason why an exact scan replaced the index, if it did.
    pub fallback: Option<FallbackReason>,
    /// True if a round after an HNSW scan or a stale text index ran out of time, so that matches may be missing.
    pub fallback_timed_out: bool,
    /// True if a keyword search's term statistics may count rows that were deleted from this shard.
    pub stale_statistics: bool,
}

/// The reason why an exact scan replaced an index.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum FallbackReason {
    /// The agent failed or did not respond in time.
    AgentUnavailable,
    /// The agent is still building the index.
    IndexBuilding,
    /// The agent cannot read the table, or its index belongs to an earlier run of the server.
    IndexUnavailable,
    /// Too few of the index's candidates matched, or their error bounds were too wide.
    TooFewCandidates,
}

impl FallbackReason {
    /// Returns the name used in JSON and in metric labels.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::AgentUnavailable => "agent_unavailable",
            Self::IndexBuilding => "index_building",
            Self::IndexUnavailable => "index_unavailable",
            Self::TooFewCandidates => "too_few_candidates",
        }
    }
}

/// The timing of one search phase.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct PhaseExplain {
    /// The phase that was measured.
    pub phase: SearchPhase,
    /// The start of the phase, in milliseconds since the start of the search.
    pub started_ms: f64,
    /// The duration of the phase, in milliseconds.
    pub ms: f64,
}

/// The phases of a search.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum SearchPhase {
    /// The collection's embedder computes the query vector, or the coordinator has it cached.
    Embed,
    /// The coordinator chooses each shard's strategy.
    Plan,
    /// A keyword search counts the documents that contain its terms.
    Statistics,
    /// The agents scan their indexes.
    Candidates,
    /// PostgreSQL returns the rows.
    Fetch,
    /// The coordinator orders the rows by exact distance.
    Rerank,
}

impl SearchPhase {
    /// Returns the name used in JSON and in metric labels.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Embed => "embed",
            Self::Plan => "plan",
            Self::Statistics => "statistics",
            Self::Candidates => "candidates",
            Self::Fetch => "fetch",
            Self::Rerank => "rerank",
        }
    }
}

/// A likely performance problem in a search.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct SearchWarning {
    /// The machine-readable kind of warning.
    pub code: WarningCode,
    /// The affected shards. Empty if the warning applies to the entire search.
    pub shards: Vec<ShardId>,
    /// A human-readable description.
    pub detail: String,
}

/// The kinds of search warning.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum WarningCode {
    /// The agent has not counted the rows yet.
    StatisticsMissing,
    /// The row counts are out of date.
    StatisticsOld,
    /// The collection's `hnsw` or `vchordrq` index is not built.
    IndexMissing,
    /// The agent's index lacks many recent writes.
    IndexLagging,
    /// An exact scan replaced the index.
    FellBack,
    /// The filter matches so few rows that most of the scan is wasted.
    FilterSelective,
    /// One shard took much longer than the others.
    ShardSlow,
    /// A shard spent most of its time waiting for a connection.
    ConnectionsShort,
    /// The search used most of its deadline.
    DeadlineClose,
    /// PostgreSQL did not use the `hnsw` or `vchordrq` index.
    IndexNotUsed,
    /// PostgreSQL scans an entire table to find a subset of its rows.
    SequentialScan,
    /// PostgreSQL's plan was requested but could not be retrieved.
    PlanMissing,
}

impl<'de> Deserialize<'de> for ExplainRequest {
    /// Extracts `analyze` and `pg_plan`, and streams all other fields to [`SearchRequest`]. A
    /// derived `#[serde(flatten)]` would buffer the body and lose the location of errors.
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(ExplainRequestVisitor)
    }
}

struct ExplainRequestVisitor;

impl<'de> Visitor<'de> for ExplainRequestVisitor {
    type Value = ExplainRequest;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, fields: A) -> Result<ExplainRequest, A::Error> {
        let mut analyze = None;
        let mut pg_plan = None;
        let search_fields = SearchFieldsAccess { fields, analyze: &mut analyze, pg_plan: &mut pg_plan };
        let search = SearchRequest::from_members(MapAccessDeserializer::new(search_fields))?;

        Ok(ExplainRequest { search, analyze: analyze.unwrap_or(false), pg_plan: pg_plan.unwrap_or(false) })
    }
}

/// A map adapter that captures the two explain flags and yields the remaining fields.
struct SearchFieldsAccess<'a, A> {
    fields: A,
    analyze: &'a mut Option<bool>,
    pg_plan: &'a mut Option<bool>,
}

impl<'de, A: MapAccess<'de>> MapAccess<'de> for SearchFieldsAccess<'_, A> {
    type Error = A::Error;

    fn next_key_seed<K: DeserializeSeed<'de>>(&mut self, seed: K) -> Result<Option<K::Value>, A::Error> {
        while let Some(name) = self.fields.next_key::<String>()? {
            let (flag, flag_name) = match name.as_str() {
                "analyze" => (&mut *self.analyze, "analyze"),
                "pg_plan" => (&mut *self.pg_plan, "pg_plan"),
                _ => return seed.deserialize(name.into_deserializer()).map(Some),
            };

            let value = self.fields.next_value::<bool>()?;
            if flag.replace(value).is_some() {
                return Err(A::Error::duplicate_field(flag_name));
            }
        }

        Ok(None)
    }

    fn next_value_seed<V: DeserializeSeed<'de>>(&mut self, seed: V) -> Result<V::Value, A::Error> {
        self.fields.next_value_seed(seed)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use serde_json::json;

    fn parse(text: &str) -> Result<ExplainRequest, serde_json::Error> {
        serde_json::from_str(text)
    }

    #[test]
    fn body_parses_as_search_plus_explain_flags() {
        let minimal = parse(r#"{"vector":[1,2],"all":true}"#).unwrap();
        assert_eq!((minimal.analyze, minimal.pg_plan, minimal.search.k), (false, false, 10));
        let full = parse(r#"{"pg_plan":true,"vector":[1,2],"analyze":true,"prefix":"a","k":3}"#).unwrap();
        assert_eq!((full.analyze, full.pg_plan, full.search.k), (true, true, 3));
        assert_eq!(full.search.prefix.as_deref(), Some("a"));
        let serialized = serde_json::to_value(&full).unwrap();
        assert_eq!((&serialized["analyze"], &serialized["k"]), (&json!(true), &json!(3)));
        assert_eq!(parse(&serialized.to_string()).unwrap(), full);
    }

    #[test]
    fn unknown_or_malformed_fields_are_rejected() {
        for (body, expected) in [
            (r#"{"vector":[1],"all":true,"analyse":true}"#, "unknown field `analyse`"),
            (r#"{"vector":[1],"all":true,"analyze":1}"#, "expected a boolean"),
            (r#"{"vector":[1],"all":true,"analyze":true,"analyze":true}"#, "duplicate field `analyze`"),
            (r#"{"vector":[1],"k":"x"}"#, "expected u32"),
            (r#"[[1],true]"#, "expected an object"),
        ] {
            let error = parse(body).unwrap_err().to_string();
            assert!(error.contains(expected), "{body}: {error}");
        }
    }
}
