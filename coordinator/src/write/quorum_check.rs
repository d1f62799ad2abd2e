//! Rejects `quorum` writes early if too few replicas are available to acknowledge them.
//!
//! Such a write would commit on the primary, wait for standbys until its deadline, and end with an
//! unknown outcome. Rejecting it before it is sent gives the client a definite failure.

use crate::agents::AgentStatusCache;
use crate::routing::error::RequestError;
use crate::routing::scope::{RoutingWatch, ShardTarget};
use atoll_proto::api::problem::{FieldError, ProblemCode};
use atoll_proto::internal::replication::{ReplicaId, ReplicationState};
use atoll_proto::internal::server_issue::ServerIssue;
use atoll_proto::{Durability, WorkerId};
use std::collections::BTreeSet;

/// An agent that has been unresponsive for this long is considered down rather than restarting.
const DOWN_THRESHOLD_SECONDS: u64 = 10;

/// Fails if `target` requires quorum durability and its group cannot provide it, because too
/// few workers are available or a setting on the primary is unsafe. Uses only cached agent
/// statuses.
pub(super) fn check_quorum(
    routing_watch: &RoutingWatch,
    status_cache: &AgentStatusCache,
    target: &ShardTarget,
) -> Result<(), RequestError> {
    check_primary_settings(routing_watch, status_cache, target)?;

    let catalog = routing_watch.borrow().catalog.clone();
    let Some(group) = catalog.groups.get(&target.route.group) else { return Ok(()) };
    if target.table.settings.durability != Durability::Quorum {
        return Ok(());
    }

    let Some(state) = &group.replication else { return Ok(()) };
    let unresponsive_seconds = |worker| status_cache.unresponsive_seconds(worker);
    let statuses = status_cache.member_statuses([&state.primary.worker]);
    let is_quorum_lost =
        statuses.values().any(|status| lacks_quorum(state, &status.report.streaming, unresponsive_seconds));

    // If the group has no serving primary, the write waits for the failover instead.
    if !is_quorum_lost || !status_cache.has_primary(state) {
        return Ok(());
    }

    let detail = format!(
        "this attempt wrote nothing: a write to group {} must reach {} workers, but too few are available; start the \
         workers that are down (`atoll group list`), or see `atoll group accept-loss --help` if their data is lost",
        target.route.group_name, state.write_quorum
    );
    Err(not_enough_replicas_error(detail))
}

/// Fails if `target` requires quorum durability, and a setting on its primary could lose the write
/// after it was acknowledged. Uses only the cached agent status.
pub(super) fn check_primary_settings(
    routing_watch: &RoutingWatch,
    status_cache: &AgentStatusCache,
    target: &ShardTarget,
) -> Result<(), RequestError> {
    if target.table.settings.durability != Durability::Quorum {
        return Ok(());
    }

    let primary = routing_watch.borrow().catalog.groups.get(&target.route.group).map(|group| group.primary);
    let Some(status) = primary.and_then(|primary| status_cache.status(primary)) else { return Ok(()) };

    let is_unsafe = |issue: &ServerIssue| issue.corrected_seconds_ago.is_none() && issue.kind.blocks_quorum_writes();
    if !status.issues.iter().any(is_unsafe) {
        return Ok(());
    }

    let detail = format!(
        "this attempt wrote nothing: a PostgreSQL setting on the primary of group {} makes quorum writes unsafe; \
         `atoll doctor` names the setting",
        target.route.group_name
    );
    Err(not_enough_replicas_error(detail))
}

fn not_enough_replicas_error(detail: String) -> RequestError {
    let errors = vec![FieldError { pointer: String::new(), detail }];
    RequestError::NoEntriesWritten { code: ProblemCode::NotEnoughReplicas, errors }
}

/// Returns true if fewer workers than the write quorum are available. A standby counts if the
/// primary reports it as `streaming`, or if its agent responded recently, so that it may reconnect
/// soon.
fn lacks_quorum(
    state: &ReplicationState,
    streaming: &BTreeSet<ReplicaId>,
    unresponsive_seconds: impl Fn(WorkerId) -> u64,
) -> bool {
    let is_available = |worker: &&WorkerId| {
        **worker == state.primary.worker
            || streaming.iter().any(|replica| replica.worker == **worker)
            || unresponsive_seconds(**worker) < DOWN_THRESHOLD_SECONDS
    };

    state.workers.iter().filter(is_available).count() < state.write_quorum as usize
}

#[cfg(test)]
mod tests {
    use super::*;
    use atoll_proto::CatalogVersion;
    use atoll_proto::internal::replication::Incarnation;

    #[test]
    fn standby_counts_while_streaming_or_recently_seen() {
        let replica = |worker| ReplicaId { worker: WorkerId(worker), incarnation: Incarnation(1) };
        // Worker 2 is the primary, 3 and 4 are standbys, and the write quorum is 2.
        let state = ReplicationState::initial(replica(2), [2, 3, 4].map(WorkerId).into(), 2, CatalogVersion(4));
        let is_lost = |streaming: &[u64], standby_down_seconds: u64| {
            let streaming: BTreeSet<ReplicaId> = streaming.iter().map(|worker| replica(*worker)).collect();
            lacks_quorum(&state, &streaming, |worker| if worker == WorkerId(3) { standby_down_seconds } else { 60 })
        };
        assert!(is_lost(&[], 10));
        assert!(!is_lost(&[], 9), "the standby may be restarting");
        assert!(!is_lost(&[3], 60), "a streaming standby counts even if this coordinator cannot reach it");
    }
}
