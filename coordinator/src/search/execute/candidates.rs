//! The candidate phase: requests candidates from the agents, and keeps those that could be hits.
//!
//! A candidate is a row that an agent's index proposes, with a lower and an upper bound on its
//! distance.

use super::{SearchContext, SearchPlan, ShardBatch, ShardSearch, agent};
use crate::fairness::MemorySize;
use crate::fairness::memory::Reservation;
use crate::postgres::pool::ShardError;
use crate::postgres::sql::knn::{KnnRow, Ranking};
use crate::routing::scope::ShardTarget;
use crate::traces;
use atoll_core::search::bounds;
use atoll_proto::api::explain::FallbackReason;
use atoll_proto::internal::index::{Candidate, CandidateQuery, CandidateRequest, CandidateResponse, ScannedTable};
use atoll_proto::{ShardId, WorkerId};
use futures::future::join_all;
use std::collections::HashMap;
use std::sync::Arc;
use tracing::Instrument;

/// One agent's candidates for those shards of a batch that use its index.
#[derive(Debug, Clone)]
pub(crate) struct AgentCandidates {
    /// The worker whose agent was queried.
    pub(super) worker: WorkerId,
    /// The requested shards, in the order of the response's tables.
    pub(super) shards: Vec<ShardId>,
    /// The response, or the reason why all tables need an exact scan.
    pub(super) response: Result<CandidateResponse, FallbackReason>,
    /// The reservation for the response.
    _memory: Option<Arc<Reservation>>,
}

/// Requests candidates from the primaries for all pending batches, and prunes those that cannot be
/// among the nearest `plan.neighbours` across all responses. A search that allows a partial result
/// is not pruned. Returns false if the phase had nothing to do.
///
/// If a search may read standbys, the fetch phase requests the candidates from whichever replica it
/// tries, so that a hedged request also covers a slow agent.
pub(super) async fn get_candidates(context: &SearchContext<'_>, plan: &mut SearchPlan) -> bool {
    let needs_candidates =
        |batch: &ShardBatch| batch.is_pending && batch.shards.iter().any(ShardSearch::uses_agent_index);
    if !context.reader.is_primary_only() || !plan.batches.iter().any(needs_candidates) {
        return false;
    }
    let requests = plan
        .batches
        .iter()
        .filter(|batch| needs_candidates(batch))
        .map(|batch| request_candidates(context, plan, batch, batch.lead_target()));
    let mut results = join_all(requests.collect::<Vec<_>>()).instrument(traces::phase("candidates")).await;
    let responses = results.iter().flatten().filter_map(|candidates| candidates.response.as_ref().ok());
    // A partial result must not depend on the candidates of a worker that may still fail.
    let threshold =
        if context.search.partial.allow { f64::INFINITY } else { bounds::fetch_threshold(responses, plan.neighbours) };
    for response in results.iter_mut().flatten().filter_map(|candidates| candidates.response.as_mut().ok()) {
        bounds::prune(response, threshold);
    }
    for (batch, result) in plan.batches.iter_mut().filter(|batch| needs_candidates(batch)).zip(results) {
        match result {
            Ok(candidates) => batch.candidates = Some(candidates),
            Err(error) => (batch.result, batch.is_pending) = (Some(Err(error)), false),
        }
    }
    true
}

/// Requests a batch's candidates from the agent of the replica at `target`.
///
/// # Errors
///
/// Fails if the agent is overloaded, because an exact scan would add to the load. Also fails if the
/// candidates exceed the key's share of memory.
pub(super) async fn request_candidates(
    context: &SearchContext<'_>,
    plan: &SearchPlan,
    batch: &ShardBatch,
    target: &ShardTarget,
) -> Result<AgentCandidates, ShardError> {
    let shards = || batch.shards.iter().filter(|shard| shard.uses_agent_index());
    let query = match plan.ranking(context) {
        Ranking::Vector(vector) => CandidateQuery::Vector {
            vector: vector.as_slice().to_vec(),
            confidence: plan.params.confidence(),
            max_candidates: bounds::max_candidates(plan.neighbours),
        },
        Ranking::Keyword(analyzer, query) => CandidateQuery::Keyword(analyzer.id(), query.clone()),
    };
    let response = agent::call(context, "candidates", batch, target, |call| async move {
        let request = CandidateRequest {
            collection: call.collection,
            query,
            k: plan.neighbours,
            tables: shards().map(|shard| agent::table_scope(batch, shard, target)).collect(),
            exclude: context.search.exclude.iter().map(ToString::to_string).collect(),
            filter: plan.prefilter.clone(),
            timeout_ms: call.timeout_ms,
        };
        context.searcher.agents.candidates(call.url, &request, call.deadline).await
    });
    let worker = target.pool.worker_id();
    Ok(match response.await?.filter(|response| response.tables.len() == shards().count()) {
        Some(response) => {
            let shards = shards().map(|shard| shard.target.route.shard).collect();
            let memory = Arc::new(Reservation::new(response.candidates.memory_bytes())?);
            AgentCandidates { worker, shards, response: Ok(response), _memory: Some(memory) }
        }
        None => AgentCandidates::fallback(worker, FallbackReason::AgentUnavailable),
    })
}

impl AgentCandidates {
    /// Returns a value that makes all shards fall back to an exact scan.
    pub(super) fn fallback(worker: WorkerId, cause: FallbackReason) -> Self {
        Self { worker, shards: Vec::new(), response: Err(cause), _memory: None }
    }

    /// Returns a shard's scan statistics and candidates, or the reason why it needs an exact scan.
    pub(super) fn for_shard(&self, shard: ShardId) -> Result<(&ScannedTable, Vec<&Candidate>), FallbackReason> {
        let response = self.response.as_ref().map_err(|cause| *cause)?;
        let position = self.shards.iter().position(|id| *id == shard).ok_or(FallbackReason::IndexUnavailable)?;
        match &response.tables[position] {
            Ok(scan) => Ok((
                scan,
                response.candidates.iter().filter(|candidate| candidate.table as usize == position).collect(),
            )),
            Err(state) => Err(agent::fallback_reason(*state)),
        }
    }

    /// Returns the last candidate in the agent's order.
    pub(super) fn last(&self) -> Option<&Candidate> {
        self.response.as_ref().ok()?.candidates.last()
    }

    /// Like [`Self::omitted_bound`], but lower if the exact distances of the `fetched` rows show that the
    /// agent's bounds are too tight.
    pub(super) fn checked_bound(&self, fetched: &[KnnRow]) -> f64 {
        let Ok(response) = &self.response else { return f64::INFINITY };
        let candidates = response.candidates.iter();
        let mut lower_bounds: HashMap<(&str, &str), f64> =
            candidates.map(|candidate| ((&*candidate.namespace, &*candidate.key), candidate.lower_bound)).collect();

        // A row in the tail has changed since it was indexed.
        for row in fetched.iter().filter(|row| row.is_tail) {
            lower_bounds.remove(&(&*row.namespace, &*row.key));
        }

        let violation = |row: &KnnRow| Some(lower_bounds.get(&(&*row.namespace, &*row.key))? - row.distance);
        bounds::corrected_bound(response.omitted_bound, fetched.iter().filter_map(violation).collect())
    }

    /// Returns a lower bound of the distance of every indexed row that is not a candidate.
    pub(super) fn omitted_bound(&self) -> f64 {
        self.response.as_ref().map_or(f64::INFINITY, |response| response.omitted_bound)
    }
}
