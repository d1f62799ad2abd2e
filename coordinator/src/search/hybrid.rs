//! Runs a hybrid search as a vector search and a keyword search, and fuses their rankings.
//!
//! A group limit applies after fusion, so that an entry gets the contributions of both rankings. If
//! too few hits remain, the searches run again with the limit, which guarantees enough groups.

use super::execute::{self, ExecutionResult, SearchContext, SearchQuery};
use crate::routing::error::RequestError;
use crate::routing::layout::read_in_one_layout;
use crate::routing::scope::CollectionScope;
use crate::routing::search_request::ValidatedSearch;
use crate::telemetry::millis_since;
use crate::traces;
use atoll_core::search::fusion::{MIN_RANKING_DEPTH, contributions};
use atoll_core::search::merge::{MergeCandidate, merge};
use atoll_proto::Metric;
use atoll_proto::api::explain::SearchExplanation;
use atoll_proto::api::search::{
    Hit, PlanSummary, SearchCoverage, SearchResponse, SearchTimings, ShardCoverage, StrategyCounts,
};
use futures::future::try_join;
use std::collections::BTreeMap;

/// The result of [`fuse`].
pub(super) struct FusedResult {
    pub(super) response: SearchResponse,
    /// True if the group limit left too few hits, and a ranking may have more entries.
    pub(super) lacks_groups: bool,
}

/// A hit with its fused score.
struct FusedHit {
    hit: Hit,
    group: Option<String>,
}

/// Runs both searches concurrently. The context's query is the vector. Both start again if
/// resharding replaces a shard, so that their coverage refers to the same shards.
pub(super) async fn search(
    context: &SearchContext<'_>,
    keyword: SearchQuery<'_>,
) -> Result<SearchResponse, RequestError> {
    let attempt = |scope: CollectionScope| async move {
        search_and_fuse(&SearchContext { scope: &scope, ..*context }, keyword).await
    };
    read_in_one_layout(&context.searcher.routing_watch, context.scope, context.deadline, attempt).await
}

async fn search_and_fuse(
    context: &SearchContext<'_>,
    keyword: SearchQuery<'_>,
) -> Result<SearchResponse, RequestError> {
    let run = async |search: &ValidatedSearch| {
        let by_vector = SearchContext { search, ..*context };
        let by_keyword = SearchContext { query: keyword, ..by_vector };
        let (vector, keyword) = try_join(execute::search(&by_vector), execute::search(&by_keyword)).await?;
        Ok::<_, RequestError>(traces::phase("fuse").in_scope(|| fuse(context, vector, keyword)))
    };
    let mut fused = run(&ranking_search(context.search)).await?;
    if fused.lacks_groups {
        fused = run(&grouped_ranking_search(context.search)).await?;
    }
    Ok(fused.response)
}

/// Returns the search that produces each of the two rankings. It reports the hits' groups, but does
/// not limit them.
pub(super) fn ranking_search(search: &ValidatedSearch) -> ValidatedSearch {
    let k = (search.offset + search.k).max(MIN_RANKING_DEPTH);
    ValidatedSearch { k, group_size: k as u32, ..grouped_ranking_search(search) }
}

/// Returns the search that replaces [`ranking_search`] if its fused result lacks groups. It asks for
/// no more hits than needed, because only a full scan can show that no further group exists.
pub(super) fn grouped_ranking_search(search: &ValidatedSearch) -> ValidatedSearch {
    ValidatedSearch { k: search.offset + search.k, offset: 0, min_score: None, ..search.clone() }
}

/// Fuses the two rankings, and applies the group limit, `min_score`, `offset` and `k` to the result.
pub(super) fn fuse(context: &SearchContext<'_>, vector: ExecutionResult, keyword: ExecutionResult) -> FusedResult {
    let search = context.search;
    let (mut fused, fusion) = (BTreeMap::new(), search.fusion);
    let mut add_ranking = |result: ExecutionResult, weight| {
        let ExecutionResult { mut response, groups, .. } = result;
        let scores: Vec<f64> = response.hits.iter().map(|hit| hit.score).collect();
        let scores = contributions(fusion.method, weight, &scores);
        for ((hit, group), score) in response.hits.drain(..).zip(groups).zip(scores) {
            let entry = fused.entry((hit.namespace.clone(), hit.key.clone()));
            entry.or_insert(FusedHit { hit: Hit { score: 0.0, ..hit }, group }).hit.score += score;
        }
        response
    };
    // The vector ranking comes first, so that a hit in both rankings keeps its distance.
    let vector = add_ranking(vector, fusion.vector_weight);
    let keyword = add_ranking(keyword, 1.0 - fusion.vector_weight);

    let merged = merge(fused.into_values().collect(), search.merge_limits(Metric::Dot));
    let hits: Vec<Hit> = merged.hits.into_iter().skip(search.offset).map(|fused| fused.hit).collect();
    let complete = vector.complete && keyword.complete;
    let has_more = vector.short_reason.is_none() || keyword.short_reason.is_none();
    let lacks_groups = has_more && hits.len() < search.k && !merged.cut_by_score;
    let response = SearchResponse {
        short_reason: execute::short_reason(hits.len(), search.k, complete, merged.cut_by_score),
        hits,
        complete,
        coverage: combine_coverage(vector.coverage, keyword.coverage),
        plan: combine_plans(vector.plan, &keyword.plan),
        timings: SearchTimings {
            total_ms: millis_since(context.started),
            fanout_ms: vector.timings.fanout_ms.max(keyword.timings.fanout_ms),
            slowest_shard_ms: vector.timings.slowest_shard_ms.max(keyword.timings.slowest_shard_ms),
            merge_ms: vector.timings.merge_ms + keyword.timings.merge_ms,
        },
        explain: vector.explain.zip(keyword.explain).map(|(vector, keyword)| combine_explanations(vector, keyword)),
        ..vector
    };
    FusedResult { response, lacks_groups }
}

/// Counts a shard as failed if it is missing from either ranking.
fn combine_coverage(vector: SearchCoverage, keyword: SearchCoverage) -> SearchCoverage {
    let (total, mut failures) = (vector.shards.total, vector.failures);
    failures.extend(keyword.failures);
    failures.sort_by_key(|failure| failure.shard);
    failures.dedup_by_key(|failure| failure.shard);
    let failed = failures.len() as u32;
    SearchCoverage { shards: ShardCoverage { total, ok: total.saturating_sub(failed), failed }, failures }
}

pub(super) fn combine_plans(vector: PlanSummary, keyword: &PlanSummary) -> PlanSummary {
    let strategies = StrategyCounts {
        exact: vector.strategies.exact + keyword.strategies.exact,
        text_index: keyword.strategies.text_index,
        exact_fallback: vector.strategies.exact_fallback + keyword.strategies.exact_fallback,
        ..vector.strategies
    };
    PlanSummary { candidates: vector.candidates + keyword.candidates, strategies, ..vector }
}

pub(super) fn combine_explanations(mut vector: SearchExplanation, keyword: SearchExplanation) -> SearchExplanation {
    vector.shards.extend(keyword.shards);
    vector.phases.extend(keyword.phases);
    vector.phases.sort_by(|a, b| a.started_ms.total_cmp(&b.started_ms));
    for warning in keyword.warnings {
        if !vector.warnings.contains(&warning) {
            vector.warnings.push(warning);
        }
    }
    SearchExplanation { keyword: keyword.keyword, ..vector }
}

impl MergeCandidate for FusedHit {
    fn distance(&self) -> f64 {
        -self.hit.score
    }

    fn namespace(&self) -> &str {
        &self.hit.namespace
    }

    fn key(&self) -> &str {
        &self.hit.key
    }

    fn group(&self) -> Option<&str> {
        self.group.as_deref()
    }
}
