//! The candidate phase: requests candidates from the agents, and keeps those that could be hits.
//!
//! Each worker's agent holds quantized vectors in memory. A candidate is a row that the agent
//! proposes, with a lower and an upper bound on its distance.

use super::{SearchContext, SearchPlan, ShardBatch, ShardSearch};
use crate::postgres::pool::ShardError;
use crate::postgres::sql::knn::SearchScope;
use crate::routing::scope::ShardTarget;
use atoll_common::http::client::CallError;
use atoll_core::search::bounds;
use atoll_proto::api::explain::FallbackReason;
use atoll_proto::api::problem::ProblemCode;
use atoll_proto::internal::quantized::{
    Candidate, CandidateRequest, CandidateResponse, NamespaceScope, QuantizedIndexState, ScannedTable, TableScope,
};
use atoll_proto::{ShardId, WorkerId, error_chain};
use futures::future::join_all;
use tokio::time::Instant;

/// An agent gets 1/3 of the remaining time. The rest is reserved for an exact scan.
const AGENT_TIME_DIVISOR: u32 = 3;

/// One agent's candidates for those shards of a batch that use the quantized index.
#[derive(Debug, Clone)]
pub(crate) struct AgentCandidates {
    /// The worker whose agent was queried.
    pub(super) worker: WorkerId,
    /// The requested shards, in the order of the response's tables.
    pub(super) shards: Vec<ShardId>,
    /// The response, or the reason why all tables need an exact scan.
    pub(super) response: Result<CandidateResponse, FallbackReason>,
}

/// Requests candidates from the primaries for all pending batches, and prunes those that cannot be
/// among the nearest `plan.neighbours` across all responses. A search that allows a partial result
/// is not pruned. Returns false if the phase had nothing to do.
///
/// If a search may read standbys, the fetch phase requests the candidates from whichever replica it
/// tries, so that a hedged request also covers a slow agent.
pub(super) async fn get_candidates(context: &SearchContext<'_>, plan: &mut SearchPlan) -> bool {
    let needs_candidates =
        |batch: &ShardBatch| batch.is_pending && batch.shards.iter().any(ShardSearch::uses_quantized_index);
    if !context.reader.is_primary_only() || !plan.batches.iter().any(needs_candidates) {
        return false;
    }
    let requests = plan
        .batches
        .iter()
        .filter(|batch| needs_candidates(batch))
        .map(|batch| request_candidates(context, plan, batch, batch.lead_target()));
    let mut results = join_all(requests.collect::<Vec<_>>()).await;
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
/// Fails only if the agent is overloaded, because an exact scan would add to the load.
pub(super) async fn request_candidates(
    context: &SearchContext<'_>,
    plan: &SearchPlan,
    batch: &ShardBatch,
    target: &ShardTarget,
) -> Result<AgentCandidates, ShardError> {
    let worker = target.pool.worker_id();
    let unavailable = || AgentCandidates::fallback(worker, FallbackReason::AgentUnavailable);
    let mut members = std::iter::once(&target.route.primary).chain(target.route.standbys.iter());
    let (Some(member), Some(collection)) =
        (members.find(|member| member.worker == worker), context.scope.collection_id())
    else {
        return Ok(unavailable());
    };
    let timeout = context.deadline.saturating_duration_since(Instant::now()) / AGENT_TIME_DIVISOR;
    let shards = || batch.shards.iter().filter(|shard| shard.uses_quantized_index());
    let tables = shards().map(|shard| TableScope {
        schema: batch.table_at(shard, target).schema().to_owned(),
        namespaces: match &shard.search_scope {
            SearchScope::All => NamespaceScope::All,
            SearchScope::Prefix(prefix) => NamespaceScope::Prefix(prefix.clone()),
            SearchScope::Namespaces(names) => NamespaceScope::List(names.iter().map(ToString::to_string).collect()),
        },
    });
    let request = CandidateRequest {
        collection,
        query: context.vector.as_slice().to_vec(),
        k: plan.neighbours,
        confidence: plan.params.confidence(),
        max_candidates: bounds::max_candidates(plan.neighbours),
        tables: tables.collect(),
        exclude: context.search.exclude.iter().map(ToString::to_string).collect(),
        filter: plan.prefilter.as_ref().map(|prefilter| prefilter.condition.clone()),
        // The agent times out first, so that it can still report an overload.
        timeout_ms: u32::try_from((timeout * 4 / 5).as_millis()).unwrap_or(u32::MAX).max(1),
    };
    let result = tokio::select! {
        biased;
        result = context.searcher.agents.candidates(&member.agent_url, &request, Instant::now() + timeout) => result,
        // The worker was replaced as primary. The fetch phase then queries the new one.
        () = target.pool.superseded() => return Ok(unavailable()),
    };
    match result {
        Ok(response) if response.tables.len() == request.tables.len() => Ok(AgentCandidates {
            worker,
            shards: shards().map(|shard| shard.target.route.shard).collect(),
            response: Ok(response),
        }),
        Ok(_) => Ok(unavailable()),
        Err(CallError::Rejected { problem, .. }) if problem.code == ProblemCode::Overloaded => {
            Err(ShardError::Overloaded { worker: member.name.clone() })
        }
        Err(error) => {
            tracing::debug!(
                worker = member.name,
                error = error_chain(&error),
                "failed to get candidates from an agent"
            );
            Ok(unavailable())
        }
    }
}

impl AgentCandidates {
    /// Returns a value that makes all shards fall back to an exact scan.
    pub(super) fn fallback(worker: WorkerId, cause: FallbackReason) -> Self {
        Self { worker, shards: Vec::new(), response: Err(cause) }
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
            Err(QuantizedIndexState::Building) => Err(FallbackReason::IndexBuilding),
            Err(QuantizedIndexState::OverBudget) => Err(FallbackReason::IndexOverBudget),
            Err(QuantizedIndexState::Unavailable | QuantizedIndexState::Ready) => Err(FallbackReason::IndexUnavailable),
        }
    }

    /// Returns a lower bound of the distance of every indexed row that is not a candidate.
    pub(super) fn omitted_bound(&self) -> f64 {
        self.response.as_ref().map_or(f64::INFINITY, |response| response.omitted_bound)
    }
}
