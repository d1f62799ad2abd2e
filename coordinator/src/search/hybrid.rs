//! Runs a hybrid search as a vector search and a keyword search, and fuses their rankings.
//!
//! A group limit applies after fusion, so that an entry gets the contributions of both rankings. If
//! too few hits remain, the searches run again with the limit, which guarantees enough groups. Those
//! hits follow the fused ones.

use super::execute::{self, ExecutionResult, SearchContext, SearchQuery};
use crate::routing::error::RequestError;
use crate::routing::layout::read_in_one_layout;
use crate::routing::scope::CollectionScope;
use crate::routing::search_request::ValidatedSearch;
use crate::telemetry::millis_since;
use crate::traces;
use atoll_core::search::fusion::{FUSED_DEPTH, contributions, grouped_score, unfused_score, weights};
use atoll_core::search::merge::{MergeCandidate, merge};
use atoll_proto::Metric;
use atoll_proto::api::explain::SearchExplanation;
use atoll_proto::api::search::{
    Hit, PlanSummary, SearchCoverage, SearchResponse, SearchTimings, ShardCoverage, ShortReason, StrategyCounts,
};
use atoll_proto::api::text::{Fusion, FusionMethod};
use futures::future::try_join;
use std::collections::BTreeMap;

/// The result of one pass of a [`Fuser`].
pub(super) struct FusedResult {
    pub(super) response: SearchResponse,
    /// True if the group limit left too few hits, and a ranking may have more entries.
    pub(super) lacks_groups: bool,
}

/// A hit with its fused score.
struct FusedHit {
    hit: Hit,
    group: Option<String>,
    /// The sum of the hit's contributions. `None` if it is beyond the fused depth in both rankings.
    fused_score: Option<f64>,
    /// The best score from a later position.
    unfused_score: f64,
}

/// Combines the rankings of a hybrid search. The first pass has no group limit, and the second has.
#[derive(Default)]
pub(super) struct Fuser {
    hits: BTreeMap<(String, String), FusedHit>,
    is_second_pass: bool,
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
    let mut fuser = Fuser::default();

    loop {
        let search = &fuser.next_search(context.search);
        let by_vector = SearchContext { search, ..*context };
        let by_keyword = SearchContext { query: keyword, ..by_vector };
        let (vector, keyword) = try_join(execute::search(&by_vector), execute::search(&by_keyword)).await?;

        let fused = traces::phase("fuse").in_scope(|| fuser.fuse(context, vector, keyword));
        if !fused.lacks_groups {
            return Ok(fused.response);
        }
    }
}

impl Fuser {
    /// Returns the search that produces each of the next pass's two rankings.
    pub(super) fn next_search(&self, search: &ValidatedSearch) -> ValidatedSearch {
        let needed = search.offset + search.k;
        let ranking = ValidatedSearch { k: needed, offset: 0, min_score: None, ..search.clone() };
        // Only a full scan can show that no further group exists, so this asks for no more than needed.
        if self.is_second_pass {
            return ranking;
        }

        // The first pass reports the hits' groups, but does not limit them.
        let k = if search.group_by.is_some() { FUSED_DEPTH } else { needed.max(FUSED_DEPTH) };
        ValidatedSearch { k, group_size: k as u32, ..ranking }
    }

    /// Adds a pass's rankings, and applies the group limit, `min_score`, `offset` and `k` to all hits.
    pub(super) fn fuse(
        &mut self,
        context: &SearchContext<'_>,
        vector: ExecutionResult,
        keyword: ExecutionResult,
    ) -> FusedResult {
        let search = context.search;
        let Fusion { method, vector_weight } = search.fusion;
        let [vector_weight, keyword_weight] = weights(vector_weight);

        // The vector ranking comes first, so that a hit in both rankings keeps its distance.
        let vector = self.add_ranking(vector, method, vector_weight);
        let keyword = self.add_ranking(keyword, method, keyword_weight);

        let merged = merge(self.hits.values().collect(), search.merge_limits(Metric::Dot));
        let page = merged.hits.into_iter().skip(search.offset);
        let hits: Vec<Hit> = page.map(|fused| Hit { score: fused.score(), ..fused.hit.clone() }).collect();

        let has_more = vector.short_reason.is_none() || keyword.short_reason.is_none();
        let lacks_groups = !self.is_second_pass && has_more && hits.len() < search.k && !merged.cut_by_score;
        self.is_second_pass = true;

        let complete = vector.complete && keyword.complete;
        let has_all_matches = [&vector, &keyword].into_iter().all(|ranking| {
            ranking.complete || matches!(ranking.short_reason, Some(ShortReason::FewerMatches | ShortReason::MinScore))
        });

        let timings = SearchTimings {
            total_ms: millis_since(context.started),
            fanout_ms: vector.timings.fanout_ms.max(keyword.timings.fanout_ms),
            slowest_shard_ms: vector.timings.slowest_shard_ms.max(keyword.timings.slowest_shard_ms),
            merge_ms: vector.timings.merge_ms + keyword.timings.merge_ms,
        };
        let response = SearchResponse {
            short_reason: execute::short_reason(hits.len(), search.k, has_all_matches, merged.cut_by_score),
            hits,
            complete,
            coverage: combine_coverage(vector.coverage, keyword.coverage),
            plan: combine_plans(vector.plan, &keyword.plan),
            timings,
            explain: vector.explain.zip(keyword.explain).map(|(vector, keyword)| combine_explanations(vector, keyword)),
            ..vector
        };

        FusedResult { response, lacks_groups }
    }

    /// Takes a ranking's hits, and returns the rest of its response.
    fn add_ranking(&mut self, ranking: ExecutionResult, method: FusionMethod, weight: f64) -> SearchResponse {
        let ExecutionResult { mut response, groups, .. } = ranking;
        debug_assert_eq!(response.hits.len(), groups.len(), "a ranking has one group entry per hit");

        let scores: Vec<f64> = response.hits.iter().map(|hit| hit.score).collect();
        let contributions = contributions(method, weight, &scores);

        for (position, (hit, group)) in response.hits.drain(..).zip(groups).enumerate() {
            let id = (hit.namespace.clone(), hit.key.clone());
            let fused =
                self.hits.entry(id).or_insert(FusedHit { hit, group, fused_score: None, unfused_score: f64::MIN });

            if self.is_second_pass {
                fused.unfused_score = fused.unfused_score.max(grouped_score(method, weight, position));
            } else if let Some(contribution) = contributions.get(position) {
                *fused.fused_score.get_or_insert(0.0) += contribution;
            } else {
                fused.unfused_score = fused.unfused_score.max(unfused_score(method, weight, position));
            }
        }

        response
    }
}

impl FusedHit {
    fn score(&self) -> f64 {
        self.fused_score.unwrap_or(f64::MIN).max(self.unfused_score)
    }
}

/// Counts a shard as failed if it is missing from either ranking.
fn combine_coverage(vector: SearchCoverage, keyword: SearchCoverage) -> SearchCoverage {
    let mut failures = vector.failures;
    failures.extend(keyword.failures);
    failures.sort_by_key(|failure| failure.shard);
    failures.dedup_by_key(|failure| failure.shard);

    let total = vector.shards.total;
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

impl MergeCandidate for &FusedHit {
    fn distance(&self) -> f64 {
        -self.score()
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
