//! Findings about collections whose tables an agent cannot create, change or drop.

use super::worker_health::WorkerHealth;
use atoll_proto::api::finding::{Finding, FindingCode, Severity};
use atoll_proto::internal::agent::BlockedCollection;

/// Returns a finding for each blocked collection. Skips a worker that is down, because its status
/// is stale.
pub(super) fn blocked_collection_findings(worker: &WorkerHealth) -> impl Iterator<Item = Finding> {
    let blocked = worker.blocked_collections.iter().filter(move |_| worker.up);
    blocked.map(move |BlockedCollection { name, reason, .. }| Finding {
        severity: Severity::Warning,
        code: FindingCode::CollectionBlocked,
        subject: format!("collection {name}"),
        detail: format!("collection {name} is blocked on worker {}: {reason}", worker.name),
        action: "remove the cause on that worker's server, for example by dropping the dependent object or ending \
             the transaction; the agent retries automatically"
            .to_owned(),
    })
}
