//! Sends a search's requests to the agent of one replica.

use super::{SearchContext, ShardBatch, ShardSearch};
use crate::routing::scope::ShardTarget;
use crate::routing::worker_span;
use crate::traces::WorkerService;
use atoll_common::http::client::CallError;
use atoll_postgres::pool::ShardError;
use atoll_postgres::sql::knn::SearchScope;
use atoll_proto::api::explain::FallbackReason;
use atoll_proto::api::problem::ProblemCode;
use atoll_proto::internal::index::{AgentIndexState, NamespaceScope, TableScope};
use atoll_proto::{CollectionId, error_chain};
use std::time::Duration;
use tokio::time::Instant;

/// The share of the remaining time that an agent gets. The rest is reserved for an exact scan.
const AGENT_TIME_SHARE: f64 = 1.0 / 3.0;
/// Like `AGENT_TIME_SHARE`, if an exact scan could not finish in the rest anyway.
const AGENT_TIME_SHARE_WITHOUT_FALLBACK: f64 = 0.9;
/// A scan's estimate assumes an idle server and cached rows, but a slow agent usually means a busy machine.
pub(super) const BUSY_SCAN_SLOWDOWN: u32 = 10;

/// The address and time limit of one request.
pub(super) struct AgentCall<'a> {
    pub(super) url: &'a str,
    pub(super) collection: CollectionId,
    /// The agent's timeout. It ends before `deadline`, so that the agent can still report an
    /// overload.
    pub(super) timeout_ms: u32,
    pub(super) deadline: Instant,
}

/// Runs `send` for the agent of the replica at `target`. Returns `None` if the agent is unavailable.
/// `operation` names the call's trace span.
///
/// # Errors
///
/// Fails only if the worker is overloaded, because an exact scan would add to the load.
pub(super) async fn call<'a, T, F: Future<Output = Result<T, CallError>>>(
    context: &SearchContext<'_>,
    operation: &'static str,
    batches: &[&ShardBatch],
    target: &'a ShardTarget,
    send: impl FnOnce(AgentCall<'a>) -> F,
) -> Result<Option<T>, ShardError> {
    let mut members = std::iter::once(&target.route.primary).chain(target.route.standbys.iter());
    let Some(member) = members.find(|member| member.worker == target.pool.worker_id()) else { return Ok(None) };
    let Some(collection) = context.scope.collection_id() else { return Ok(None) };

    let shards = || batches.iter().flat_map(|batch| &batch.shards);
    let shard_ids = || shards().map(|shard| shard.target.route.shard);
    let span = worker_span::for_shards(WorkerService::Agent, operation, target, shard_ids());
    let _permit = target.pool.agent_permit(context.deadline).await?;

    let remaining = context.deadline.saturating_duration_since(Instant::now());
    let scan_time: Duration = shards().map(ShardSearch::expected_scan_time).sum();
    let can_fall_back = scan_time * BUSY_SCAN_SLOWDOWN < remaining.mul_f64(1.0 - AGENT_TIME_SHARE);
    let share = if can_fall_back { AGENT_TIME_SHARE } else { AGENT_TIME_SHARE_WITHOUT_FALLBACK };
    let timeout = remaining.mul_f64(share);

    let timeout_ms = u32::try_from((timeout * 4 / 5).as_millis()).unwrap_or(u32::MAX).max(1);
    let call = AgentCall { url: &member.agent_url, collection, timeout_ms, deadline: Instant::now() + timeout };
    let result = tokio::select! {
        biased;
        result = send(call) => result,
        // The worker was replaced as primary. The fetch phase then queries the new one.
        () = target.pool.superseded() => return Ok(None),
    };

    match span.finish(result) {
        Ok(response) => Ok(Some(response)),
        Err(CallError::Rejected { problem, .. }) if problem.code == ProblemCode::Overloaded => {
            Err(ShardError::Overloaded { worker: member.name.clone() })
        }
        Err(error) => {
            tracing::debug!(worker = member.name, error = error_chain(&error), "failed to query an agent's index");
            Ok(None)
        }
    }
}

/// Returns the part of a shard's table that the search covers at the replica `target`.
pub(super) fn table_scope(batch: &ShardBatch, shard: &ShardSearch, target: &ShardTarget) -> TableScope {
    let namespaces = match &shard.search_scope {
        SearchScope::All => NamespaceScope::All,
        SearchScope::Prefix(prefix) => NamespaceScope::Prefix(prefix.clone()),
        SearchScope::Namespaces(names) => NamespaceScope::List(names.iter().map(ToString::to_string).collect()),
    };

    TableScope { schema: batch.table_at(shard, target).schema().to_owned(), namespaces }
}

/// Returns the cause to report for a table whose index the agent could not use.
pub(super) fn fallback_reason(state: AgentIndexState) -> FallbackReason {
    match state {
        AgentIndexState::Building => FallbackReason::IndexBuilding,
        AgentIndexState::Unavailable | AgentIndexState::Ready => FallbackReason::IndexUnavailable,
    }
}
