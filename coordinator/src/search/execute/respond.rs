//! The respond phase: decodes the hits, and reports which shards contributed and how.

use super::batch::BatchState;
use super::rerank::HitRanking;
use super::{SearchContext, SearchPlan};
use crate::routing::error::RequestError;
use crate::telemetry::{millis, millis_since};
use atoll_core::search::plan::{SearchStrategy, UsableIndex};
use atoll_fairness::MemorySize;
use atoll_fairness::memory::Reservation;
use atoll_postgres::pool::ShardError;
use atoll_proto::api::explain::{PhaseExplain, SearchPhase};
use atoll_proto::api::problem::ShardFailure;
use atoll_proto::api::search::{
    CacheOutcome, CachePolicy, PlanSummary, SearchCoverage, SearchResponse, SearchTimings, ShardCoverage, ShortReason,
    StrategyCounts,
};
use atoll_proto::error_chain;
use std::time::SystemTime;

/// Fails if shards are missing and the request does not accept a result from the remaining ones.
/// Also fails if resharding has replaced a missing shard, so that the search starts again. A lack
/// of memory always fails the search.
pub(super) fn check_coverage(context: &SearchContext<'_>, plan: &mut SearchPlan) -> Result<(), RequestError> {
    for batch in &plan.batches {
        if let BatchState::Failed(ShardError::Memory(error)) = batch.state {
            return Err(error.into());
        }
    }

    let failures = shard_failures(plan);
    let total = plan.covered_shard_count();
    let failed_batches = plan.batches.iter().filter(|batch| batch.error().is_some());
    let is_resharded = failed_batches
        .flat_map(|batch| &batch.shards)
        .any(|shard| shard.target.is_resharded(&context.searcher.routing_watch));
    if !is_resharded && context.search.partial.accepts(total - failures.len(), total) {
        return Ok(());
    }

    let first_failed = plan.batches.extract_if(.., |batch| batch.error().is_some()).next();
    let Some(BatchState::Failed(cause)) = first_failed.map(|batch| batch.state) else { return Ok(()) };
    Err(RequestError::ShardsFailed { failures, total, cause: Box::new(cause) })
}

/// Returns the response, and the earliest expiry time of a hit. Adds the hits to `memory`.
pub(super) fn respond(
    context: &SearchContext<'_>,
    plan: &SearchPlan,
    ranking: &HitRanking,
    phases: &[PhaseExplain],
    memory: &mut Reservation,
) -> Result<(SearchResponse, Option<SystemTime>), RequestError> {
    let SearchContext { scope, search, .. } = context;

    let mut hits = Vec::with_capacity(ranking.hits.len());
    let mut expires_at = None;
    for reference in &ranking.hits {
        let row = plan.row(*reference);
        let target = &plan.batches[reference.batch].shards[row.table].target;
        let decoded = row.to_hit(target.pool.worker(), &scope.collection.settings, context.is_keyword());
        let (hit, expires) = decoded.map_err(|error| target.read_error(error))?;

        memory.grow(hit.memory_bytes())?;
        hits.push(hit);
        expires_at = expires_at.into_iter().chain(expires).min();
    }

    // The skipped hits count toward `expires_at`, because the expiry of one shifts the others.
    hits.drain(..search.offset.min(hits.len()));
    record_metrics(context, plan);

    let failures = shard_failures(plan);
    let failed = failures.len() as u32;
    let total = plan.covered_shard_count() as u32;

    let has_all_matches = failures.is_empty() && !plan.shards().any(|shard| shard.fallback_timed_out);
    let may_lack_vectors = scope.collection.is_switching() && !context.is_keyword();
    let complete = has_all_matches && !may_lack_vectors && !plan.shards().any(|shard| shard.has_stale_statistics);
    let short_reason = short_reason(hits.len(), search.k, has_all_matches, ranking.cut_by_score);

    let cache = match search.cache {
        CachePolicy::Use => CacheOutcome::Miss,
        CachePolicy::Bypass => CacheOutcome::Bypass,
    };
    let response = SearchResponse {
        mode: search.mode,
        hits,
        complete,
        embedder_error: None,
        short_reason,
        coverage: SearchCoverage { shards: ShardCoverage { total, ok: total - failed, failed }, failures },
        plan: summarize(plan),
        catalog_version: scope.routing.version,
        cache,
        session: None,
        timings: timings(context, plan, phases),
        explain: None,
    };

    Ok((response, expires_at))
}

fn timings(context: &SearchContext<'_>, plan: &SearchPlan, phases: &[PhaseExplain]) -> SearchTimings {
    let total_ms_of = |selected: &[SearchPhase]| {
        phases.iter().filter(|timing| selected.contains(&timing.phase)).map(|timing| timing.ms).sum()
    };
    let slowest = plan.batches.iter().filter_map(|batch| Some(batch.fetched()?.duration)).max().unwrap_or_default();

    SearchTimings {
        total_ms: millis_since(context.started),
        fanout_ms: total_ms_of(&[SearchPhase::Statistics, SearchPhase::Candidates, SearchPhase::Fetch]),
        slowest_shard_ms: millis(slowest),
        merge_ms: total_ms_of(&[SearchPhase::Rerank]),
    }
}

/// Returns the reason why a search has fewer than `k` hits, or `None` if it has `k`.
pub(crate) fn short_reason(hits: usize, k: usize, complete: bool, cut_by_score: bool) -> Option<ShortReason> {
    if hits >= k {
        None
    } else if !complete {
        Some(ShortReason::Deadline)
    } else if cut_by_score {
        Some(ShortReason::MinScore)
    } else {
        Some(ShortReason::FewerMatches)
    }
}

/// Summarizes a plan: the shards by strategy, the fetched rows and the largest `ef`. Failed shards
/// are left out.
pub(crate) fn summarize(plan: &SearchPlan) -> PlanSummary {
    let mut strategies = StrategyCounts::default();
    let mut ef = None;
    let mut candidates = 0;

    for batch in plan.batches.iter().filter(|batch| batch.error().is_none()) {
        candidates += batch.fetched().map_or(0, |fetched| fetched.nearest.rows.len() as u32);

        for shard in &batch.shards {
            let count = match shard.plan.strategy {
                _ if shard.fallback.is_some() => &mut strategies.exact_fallback,
                SearchStrategy::Exact => &mut strategies.exact,
                SearchStrategy::AgentIndex { .. } if shard.input.index == UsableIndex::Text => {
                    &mut strategies.text_index
                }
                SearchStrategy::AgentIndex { .. } => &mut strategies.quantized,
                SearchStrategy::Hnsw { .. } => &mut strategies.hnsw,
                SearchStrategy::Vchordrq => &mut strategies.vchordrq,
            };
            *count += 1;

            if let SearchStrategy::Hnsw { ef: used } = shard.plan.strategy {
                ef = ef.max(Some(used));
            }
        }
    }

    let profile = plan.params.profile_used().filter(|_| plan.keyword_query.is_none());
    PlanSummary { profile, ef, overfetch: plan.params.overfetch, candidates, strategies }
}

fn shard_failures(plan: &SearchPlan) -> Vec<ShardFailure> {
    let mut failures: Vec<ShardFailure> = Vec::new();
    for batch in &plan.batches {
        if let Some(error) = batch.error() {
            failures.extend(batch.shards.iter().map(|shard| shard.target.failure(error)));
        }
    }

    failures.sort_by_key(|failure| failure.shard);
    failures
}

/// Updates the metrics, and logs the shards that a partial result lacks.
fn record_metrics(context: &SearchContext<'_>, plan: &SearchPlan) {
    let metrics = &context.searcher.metrics;
    for batch in &plan.batches {
        match &batch.state {
            BatchState::Fetched(_) if context.search.is_background => {}
            BatchState::Fetched(fetched) => {
                let tail_rows = fetched.nearest.rows.iter().filter(|row| row.is_tail).count();
                metrics.search_tail_rows.inc_by(tail_rows as u64);

                for shard in &batch.shards {
                    let labels = [&shard.target.route.shard.to_string(), shard.strategy_name()];
                    metrics.shard_seconds.with_label_values(&labels).observe(fetched.duration.as_secs_f64());
                    if let Some(cause) = shard.fallback {
                        metrics.search_index_fallbacks.with_label_values(&[cause.as_str()]).inc();
                    }
                }
            }
            BatchState::Failed(error) => {
                for shard in batch.shards.iter().map(|shard| shard.target.route.shard) {
                    tracing::warn!(error = error_chain(error), %shard, "shard omitted from a partial search result");
                }
            }
            BatchState::Planned | BatchState::Counted | BatchState::Incomplete(_) => {}
        }
    }
}
