//! Runs a search whose hits are rescored: a hybrid search, which fuses a vector ranking and a keyword
//! ranking, or any search with `recency`.
//!
//! A group limit applies after rescoring, so that a group is represented by its best hits under the
//! final score. If too few hits remain, the rankings run again with the limit, which guarantees enough
//! groups. Those hits follow the rescored ones.

use super::execute::{self, ExecutionResult, SearchContext, SearchQuery};
use crate::routing::error::RequestError;
use crate::routing::layout::read_in_one_layout;
use crate::routing::scope::CollectionScope;
use crate::routing::search_request::ValidatedSearch;
use crate::telemetry::millis_since;
use crate::traces;
use atoll_core::search::merge::{MergeCandidate, merge};
use atoll_core::search::rescore::fusion::{contributions, grouped_score, unfused_score, weights};
use atoll_core::search::rescore::recency::RecencyDecay;
use atoll_core::search::rescore::{HitScore, RESCORED_DEPTH, RankingKind};
use atoll_proto::Metric;
use atoll_proto::api::explain::SearchExplanation;
use atoll_proto::api::search::{
    Hit, PlanSummary, SearchCoverage, SearchResponse, SearchTimings, ShardCoverage, ShortReason, StrategyCounts,
};
use atoll_proto::api::text::FusionMethod;
use futures::future::try_join;
use std::collections::BTreeMap;

/// The result of one pass of a [`Rescorer`].
pub(super) struct RescoredResult {
    pub(super) response: SearchResponse,
    /// True if the group limit left too few hits, and a ranking may have more entries.
    pub(super) lacks_groups: bool,
}

/// A hit with the inputs of its final score.
struct RescoredHit {
    hit: Hit,
    group: Option<String>,
    score: HitScore,
}

/// Combines the rankings of a search. The first pass has no group limit, and the second has.
#[derive(Default)]
pub(super) struct Rescorer {
    hits: BTreeMap<(String, String), RescoredHit>,
    is_second_pass: bool,
}

/// Runs the context's query, and concurrently the `keyword` query of a hybrid search. Both start again
/// if resharding replaces a shard, so that their coverage refers to the same shards.
pub(super) async fn search(
    context: &SearchContext<'_>,
    keyword: Option<SearchQuery<'_>>,
) -> Result<SearchResponse, RequestError> {
    let attempt = |scope: CollectionScope| async move {
        search_and_rescore(&SearchContext { scope: &scope, ..*context }, keyword).await
    };
    read_in_one_layout(&context.searcher.routing_watch, context.scope, context.deadline, attempt).await
}

async fn search_and_rescore(
    context: &SearchContext<'_>,
    keyword: Option<SearchQuery<'_>>,
) -> Result<SearchResponse, RequestError> {
    let mut rescorer = Rescorer::default();

    loop {
        let search = &rescorer.next_search(context.search);
        let by_query = SearchContext { search, ..*context };
        let by_keyword = async {
            let Some(query) = keyword else { return Ok(None) };
            execute::search(&SearchContext { query, ..by_query }).await.map(Some)
        };
        let (first, keyword) = try_join(execute::search(&by_query), by_keyword).await?;

        let rescored = traces::phase("fuse").in_scope(|| rescorer.rescore(context, first, keyword));
        if !rescored.lacks_groups {
            return Ok(rescored.response);
        }
    }
}

impl Rescorer {
    /// Returns the search that produces each of the next pass's rankings.
    pub(super) fn next_search(&self, search: &ValidatedSearch) -> ValidatedSearch {
        let needed = search.offset + search.k;
        let ranking = ValidatedSearch { k: needed, offset: 0, min_score: None, ..search.clone() };
        // Only a full scan can show that no further group exists, so this asks for no more than needed.
        if self.is_second_pass {
            return ranking;
        }

        // The first pass reports the hits' groups, but does not limit them.
        let k = if search.group_by.is_some() { RESCORED_DEPTH } else { needed.max(RESCORED_DEPTH) };
        ValidatedSearch { k, group_size: k as u32, ..ranking }
    }

    /// Adds a pass's rankings, and applies the group limit, `min_score`, `offset` and `k` to all hits.
    /// `first` is the ranking of the context's query.
    pub(super) fn rescore(
        &mut self,
        context: &SearchContext<'_>,
        first: ExecutionResult,
        keyword: Option<ExecutionResult>,
    ) -> RescoredResult {
        let search = context.search;
        let rankings = self.add_rankings(context, first, keyword);
        self.update_scores(search.recency.as_ref());

        let merged = merge(self.hits.values().collect(), search.merge_limits(Metric::Dot));
        let page = merged.hits.into_iter().skip(search.offset);
        let hits: Vec<Hit> = page.map(|rescored| rescored.hit.clone()).collect();

        let has_more = rankings.iter().any(|ranking| ranking.short_reason.is_none());
        let lacks_groups = !self.is_second_pass && has_more && hits.len() < search.k && !merged.cut_by_score;
        self.is_second_pass = true;

        let has_all_matches = rankings.iter().all(|ranking| {
            ranking.complete || matches!(ranking.short_reason, Some(ShortReason::FewerMatches | ShortReason::MinScore))
        });
        let short_reason = execute::short_reason(hits.len(), search.k, has_all_matches, merged.cut_by_score);

        let combined = rankings.into_iter().reduce(combine_responses).expect("a search has a ranking");
        let timings = SearchTimings { total_ms: millis_since(context.started), ..combined.timings };

        RescoredResult { response: SearchResponse { hits, short_reason, timings, ..combined }, lacks_groups }
    }

    /// Takes the rankings' hits, and returns the rest of their responses.
    fn add_rankings(
        &mut self,
        context: &SearchContext<'_>,
        first: ExecutionResult,
        keyword: Option<ExecutionResult>,
    ) -> Vec<SearchResponse> {
        let Some(keyword) = keyword else {
            let kind = if context.is_keyword() { RankingKind::Keyword } else { RankingKind::Vector };
            return vec![self.add_ranking(first, kind, None)];
        };

        let fusion = context.search.fusion;
        let [vector_weight, keyword_weight] = weights(fusion.vector_weight);

        // The vector ranking comes first, so that a hit in both rankings keeps its distance.
        vec![
            self.add_ranking(first, RankingKind::Vector, Some((fusion.method, vector_weight))),
            self.add_ranking(keyword, RankingKind::Keyword, Some((fusion.method, keyword_weight))),
        ]
    }

    /// `fusion` is the method and the ranking's weight. Without it, the hits keep the ranking's scores.
    fn add_ranking(
        &mut self,
        ranking: ExecutionResult,
        kind: RankingKind,
        fusion: Option<(FusionMethod, f64)>,
    ) -> SearchResponse {
        let ExecutionResult { mut response, groups, .. } = ranking;
        debug_assert_eq!(response.hits.len(), groups.len(), "a ranking has one group entry per hit");

        let scores: Vec<f64> = response.hits.iter().map(|hit| hit.score).collect();
        let leading = match fusion {
            _ if self.is_second_pass => Vec::new(),
            Some((method, weight)) => contributions(method, weight, &scores),
            None => scores.iter().copied().take(RESCORED_DEPTH).collect(),
        };

        for (position, (hit, group)) in response.hits.drain(..).zip(groups).enumerate() {
            let id = (hit.namespace.clone(), hit.key.clone());
            let score =
                &mut self.hits.entry(id).or_insert(RescoredHit { hit, group, score: HitScore::default() }).score;

            match (leading.get(position), fusion) {
                (Some(contribution), _) => score.set_leading(kind, *contribution),
                (None, None) => score.add_later(kind, scores[position]),
                (None, Some((method, weight))) if self.is_second_pass => {
                    score.add_later(kind, grouped_score(method, weight, position));
                }
                (None, Some((method, weight))) => score.add_later(kind, unfused_score(method, weight, position)),
            }
        }

        response
    }

    /// Sets each hit's final score and its parts.
    fn update_scores(&mut self, decay: Option<&RecencyDecay>) {
        if let Some(decay) = decay.filter(|_| !self.is_second_pass) {
            let leading: Vec<&mut RescoredHit> = self.hits.values_mut().filter(|hit| hit.score.is_leading()).collect();
            let freshness = decay.freshness(leading.iter().map(|rescored| &rescored.hit), jiff::Timestamp::now());

            for (rescored, freshness) in leading.into_iter().zip(freshness) {
                rescored.score.freshness = freshness;
            }
        }

        for RescoredHit { hit, score, .. } in self.hits.values_mut() {
            let (total, parts) = score.resolve(decay);
            hit.score = total;
            hit.score_parts = Some(parts);
        }
    }
}

/// Combines everything but the hits of a hybrid search's rankings.
fn combine_responses(vector: SearchResponse, keyword: SearchResponse) -> SearchResponse {
    let timings = SearchTimings {
        fanout_ms: vector.timings.fanout_ms.max(keyword.timings.fanout_ms),
        slowest_shard_ms: vector.timings.slowest_shard_ms.max(keyword.timings.slowest_shard_ms),
        merge_ms: vector.timings.merge_ms + keyword.timings.merge_ms,
        ..vector.timings
    };

    SearchResponse {
        complete: vector.complete && keyword.complete,
        coverage: combine_coverage(vector.coverage, keyword.coverage),
        plan: combine_plans(vector.plan, &keyword.plan),
        timings,
        explain: vector.explain.zip(keyword.explain).map(|(vector, keyword)| combine_explanations(vector, keyword)),
        ..vector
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

impl MergeCandidate for &RescoredHit {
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
