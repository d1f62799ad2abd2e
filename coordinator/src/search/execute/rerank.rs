//! The re-rank phase: orders all fetched rows by exact distance, and decides which batches of
//! shards must be fetched again.
//!
//! A batch's *bound* is a lower bound on the distance of the rows that its agent's index
//! omitted. The batch is complete if no row at or beyond the bound could change the hits. An HNSW
//! scan has no bound, so it is accepted once it returns `k` rows, even if it missed nearer ones.
//! In a grouped search, those rows may fill few groups, so its farthest row also serves as a bound.
//! A keyword batch is also complete if no hit follows the agent's last candidate.

use super::{RowRef, SearchContext, SearchPlan, ShardBatch};
use atoll_core::search::bounds::{self, IncompleteRound};
use atoll_core::search::merge::{MergeCandidate, MergeLimits, MergeResult, merge};
use atoll_core::search::plan::SearchStrategy;
use atoll_postgres::sql::knn::KnnRow;
use atoll_proto::Metric;
use atoll_proto::api::explain::FallbackReason;

/// The final order of a search's rows.
pub(super) struct HitRanking {
    /// The hits, best first, including those that `offset` skips.
    pub(super) hits: Vec<RowRef>,
    /// True if there are fewer than `k` hits because of `min_score`.
    pub(super) cut_by_score: bool,
}

struct RankedRow<'a> {
    row: &'a KnnRow,
    reference: RowRef,
}

/// Returns the ranking if every fetched batch is complete. Failed batches are ignored.
///
/// Otherwise marks the incomplete batches as pending and returns `None`. In the next round, their
/// agents return more neighbours, or their shards are scanned exactly if `bounds::widen` returns
/// `None`. Their `hnsw` and `vchordrq` scans always become exact scans.
pub(super) fn rerank(context: &SearchContext<'_>, plan: &mut SearchPlan) -> Option<HitRanking> {
    debug_assert!(!plan.batches.iter().any(ShardBatch::is_pending), "every batch is fetched or has failed");

    // The inner product's score is the negated distance, like a keyword search's.
    let metric = if context.is_keyword() { Metric::Dot } else { context.scope.collection.settings.metric };
    let limits = context.search.merge_limits(metric);

    let rows = plan.batches.iter().enumerate().flat_map(|(batch, result)| {
        let rows = result.fetched().into_iter().flat_map(|fetched| &fetched.nearest.rows);
        rows.enumerate().map(move |(number, row)| RankedRow { row, reference: RowRef { batch, row: number } })
    });
    let merged = merge(rows.collect(), limits);

    let incomplete: Vec<usize> =
        (0..plan.batches.len()).filter(|batch| is_incomplete(&plan.batches[*batch], &merged, limits)).collect();
    if incomplete.is_empty() {
        let hits = merged.hits.iter().map(|hit| hit.reference).collect();
        return Some(HitRanking { hits, cut_by_score: merged.cut_by_score });
    }

    let batches = || incomplete.iter().map(|batch| &plan.batches[*batch]);
    let bound = batches().filter_map(ShardBatch::fetched).map(|fetched| fetched.bound).fold(f64::INFINITY, f64::min);
    let proven_hits = merged.hits.iter().filter(|hit| hit.row.distance < bound).count();
    let neighbours = bounds::widen(IncompleteRound {
        number: plan.round,
        neighbours: plan.neighbours,
        proven_share: proven_hits as f64 / limits.k as f64,
        exact_cost_us: batches().flat_map(|batch| &batch.shards).map(|shard| shard.plan.exact_cost_us).sum(),
    });

    prepare_next_round(plan, &incomplete, neighbours);
    None
}

/// Returns true if a row that the batch did not return could change the `merged` hits.
fn is_incomplete(batch: &ShardBatch, merged: &MergeResult<RankedRow<'_>>, limits: MergeLimits) -> bool {
    let Some(fetched) = batch.fetched() else { return false };

    // An `hnsw` or `vchordrq` scan never shares a batch, so the first shard's strategy is enough.
    let shard = &batch.shards[0];
    if shard.fallback_timed_out {
        return false;
    }

    match shard.strategy() {
        // These scans have no bound. If one yields fewer than `k` matches, others may lie beyond the
        // rows that it examined.
        SearchStrategy::Hnsw { .. } | SearchStrategy::Vchordrq => {
            let rows = &fetched.nearest.rows;
            let farthest = || rows.iter().map(|row| row.distance).fold(f64::NEG_INFINITY, f64::max);
            rows.len() < limits.k || (limits.per_group.is_some() && !bounds::is_complete(merged, limits, farthest()))
        }
        SearchStrategy::Exact | SearchStrategy::AgentIndex { .. } => {
            let is_before_omitted_rows = |last| bounds::ends_at_or_before(merged, limits, last);
            !bounds::is_complete(merged, limits, fetched.bound)
                && !fetched.last_candidate.as_ref().is_some_and(is_before_omitted_rows)
        }
    }
}

/// Marks the batches at the positions `incomplete` as pending. If `neighbours` is `None`, exact scans
/// replace their agents' indexes.
fn prepare_next_round(plan: &mut SearchPlan, incomplete: &[usize], neighbours: Option<u32>) {
    plan.round += 1;
    plan.neighbours = neighbours.unwrap_or(plan.neighbours);

    for position in incomplete {
        let batch = &mut plan.batches[*position];
        batch.mark_incomplete();

        for shard in &mut batch.shards {
            let keeps_strategy = match shard.strategy() {
                SearchStrategy::Exact => true,
                SearchStrategy::AgentIndex { .. } => neighbours.is_some(),
                SearchStrategy::Hnsw { .. } | SearchStrategy::Vchordrq => false,
            };
            if !keeps_strategy {
                shard.fallback = Some(FallbackReason::TooFewCandidates);
            }
        }
    }
}

impl MergeCandidate for RankedRow<'_> {
    fn distance(&self) -> f64 {
        self.row.distance
    }

    fn namespace(&self) -> &str {
        &self.row.namespace
    }

    fn key(&self) -> &str {
        &self.row.key
    }

    fn group(&self) -> Option<&str> {
        self.row.group.as_deref()
    }
}
