//! The candidate phase: requests candidates from the agents, and keeps those that could be hits.
//!
//! A candidate is a row that an agent's index proposes, with a lower and an upper bound on its
//! distance.

use super::batch::BatchState;
use super::{SearchContext, SearchPlan, ShardBatch, ShardSearch, agent};
use crate::routing::fan_out::limit_per_worker;
use crate::routing::scope::ShardTarget;
use crate::traces;
use atoll_core::search::bounds;
use atoll_fairness::MemorySize;
use atoll_fairness::memory::Reservation;
use atoll_postgres::pool::ShardError;
use atoll_postgres::sql::knn::{KnnRow, Ranking};
use atoll_proto::api::explain::FallbackReason;
use atoll_proto::internal::index::{Candidate, CandidateQuery, CandidateRequest, CandidateResponse, ScannedTable};
use atoll_proto::{ShardId, WorkerId};
use futures::future::join_all;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use tracing::Instrument;

/// The primaries' candidates for one round, by the batch's position in the plan.
pub(super) type PrefetchedCandidates = BTreeMap<usize, AgentCandidates>;

/// One agent's candidates for the shards that use its index. Several batches can share them.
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
/// is not pruned. A batch fails if its request does. Returns `None` if the phase had nothing to do.
///
/// If a search may read standbys, the fetch phase requests the candidates from whichever replica it
/// tries, so that a hedged request also covers a slow agent.
pub(super) async fn get_candidates(context: &SearchContext<'_>, plan: &mut SearchPlan) -> Option<PrefetchedCandidates> {
    if !context.reader.is_primary_only() {
        return None;
    }

    let by_request = batches_per_request(context, plan);
    if by_request.is_empty() {
        return None;
    }

    let requests = by_request.iter().map(|positions| {
        let plan = &*plan;
        let batches: Vec<&ShardBatch> = positions.iter().map(|position| &plan.batches[*position]).collect();
        (
            batches[0].worker(),
            async move { request_candidates(context, plan, &batches, batches[0].lead_target()).await },
        )
    });
    let mut results = join_all(limit_per_worker(requests.collect())).instrument(traces::phase("candidates")).await;

    let responses = results.iter().flatten().filter_map(|candidates| candidates.response.as_ref().ok());
    // A partial result must not depend on the candidates of a worker that may still fail.
    let threshold =
        if context.search.partial.allow { f64::INFINITY } else { bounds::fetch_threshold(responses, plan.neighbours) };
    for response in results.iter_mut().flatten().filter_map(|candidates| candidates.response.as_mut().ok()) {
        bounds::prune(response, threshold);
    }

    let mut prefetched = PrefetchedCandidates::new();
    for (positions, result) in by_request.iter().zip(results) {
        match result {
            Ok(candidates) => {
                let copies = std::iter::repeat_n(candidates, positions.len());
                prefetched.extend(positions.iter().copied().zip(copies));
            }
            Err(error) => fail_batches(plan, positions, error),
        }
    }

    Some(prefetched)
}

/// Fails the batches at `positions` with the error of their shared request.
fn fail_batches(plan: &mut SearchPlan, positions: &[usize], error: ShardError) {
    let (last, others) = positions.split_last().expect("a request has a batch");
    for position in others {
        let batch = &mut plan.batches[*position];
        batch.state = BatchState::Failed(copy_error(&error, batch));
    }

    plan.batches[*last].state = BatchState::Failed(error);
}

/// Returns the positions of the batches that need candidates, in one list per request.
///
/// All tables of a worker share their inverted lists, so a search that may use those sends each worker one
/// request. Otherwise each batch has its own, and the agent scans them in parallel. A batch of one shard
/// always has its own, because it may have been split off to isolate a failure.
fn batches_per_request(context: &SearchContext<'_>, plan: &SearchPlan) -> Vec<Vec<usize>> {
    let may_use_lists = !context.is_keyword() && plan.params.list_recall() < 1.0;

    let mut by_request = BTreeMap::<_, Vec<usize>>::new();
    for (position, batch) in plan.batches.iter().enumerate() {
        if batch.is_pending() && batch.shards.iter().any(ShardSearch::uses_agent_index) {
            let is_separate = !may_use_lists || batch.shards.len() == 1;
            let key = (batch.worker(), is_separate.then_some(position));
            by_request.entry(key).or_default().push(position);
        }
    }

    by_request.into_values().collect()
}

/// Returns an error of [`request_candidates`] for another batch of the same request.
fn copy_error(error: &ShardError, batch: &ShardBatch) -> ShardError {
    if let ShardError::Memory(error) = error {
        return ShardError::Memory(*error);
    }

    ShardError::Overloaded { worker: batch.lead_target().pool.worker().to_owned() }
}

/// Requests the candidates of one batch from the agent of the replica at `target`. Several batches must all
/// be planned for that replica, and have more than one shard.
///
/// # Errors
///
/// Fails if the agent is overloaded, because an exact scan would add to the load. Also fails if the
/// candidates exceed the key's share of memory.
pub(super) async fn request_candidates(
    context: &SearchContext<'_>,
    plan: &SearchPlan,
    batches: &[&ShardBatch],
    target: &ShardTarget,
) -> Result<AgentCandidates, ShardError> {
    debug_assert!(
        batches.len() == 1 || batches.iter().all(|batch| batch.shards.len() > 1),
        "a single-shard batch has its own request, because it may follow its shard to a new schema"
    );

    let mut shards = Vec::new();
    let mut tables = Vec::new();
    for batch in batches {
        for shard in batch.shards.iter().filter(|shard| shard.uses_agent_index()) {
            shards.push(shard.target.route.shard);
            tables.push(agent::table_scope(batch, shard, target));
        }
    }

    let query = match plan.ranking(context) {
        Ranking::Vector(vector) => CandidateQuery::Vector {
            vector: vector.as_slice().to_vec(),
            confidence: plan.params.confidence(),
            list_recall: plan.params.list_recall(),
            max_candidates: bounds::max_candidates(plan.neighbours),
        },
        Ranking::Keyword(analyzer, query) => CandidateQuery::Keyword(analyzer.id(), query.clone()),
    };

    let response = agent::call(context, "candidates", batches, target, |call| async move {
        let request = CandidateRequest {
            collection: call.collection,
            query,
            k: plan.neighbours,
            tables,
            exclude: context.search.exclude.iter().map(ToString::to_string).collect(),
            filter: plan.prefilter.clone(),
            timeout_ms: call.timeout_ms,
        };
        context.searcher.agents.candidates(call.url, &request, call.deadline).await
    });
    let response = response.await?.filter(|response| response.tables.len() == shards.len());

    let worker = target.pool.worker_id();
    let Some(response) = response else {
        return Ok(AgentCandidates::fallback(worker, FallbackReason::AgentUnavailable));
    };

    // Each batch gets a copy.
    let memory = Reservation::new(response.candidates.memory_bytes() * batches.len())?;
    Ok(AgentCandidates { worker, shards, response: Ok(response), _memory: Some(Arc::new(memory)) })
}

impl AgentCandidates {
    /// Returns a value that makes all shards fall back to an exact scan.
    pub(super) fn fallback(worker: WorkerId, cause: FallbackReason) -> Self {
        Self { worker, shards: Vec::new(), response: Err(cause), _memory: None }
    }

    /// Returns a shard's scan statistics and candidates, or the reason why it needs an exact scan.
    pub(super) fn for_shard(&self, shard: ShardId) -> Result<(&ScannedTable, Vec<&Candidate>), FallbackReason> {
        let response = self.response.as_ref().map_err(|cause| *cause)?;
        debug_assert_eq!(response.tables.len(), self.shards.len(), "only a response for all requested tables is kept");

        let position = self.shards.iter().position(|id| *id == shard).ok_or(FallbackReason::IndexUnavailable)?;
        let scan = response.tables[position].as_ref().map_err(|state| agent::fallback_reason(*state))?;

        let candidates = response.candidates.iter().filter(|candidate| candidate.table as usize == position);
        Ok((scan, candidates.collect()))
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
