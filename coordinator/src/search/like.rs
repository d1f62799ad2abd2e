//! Looks up the query vector for a `like` search, which finds the neighbours of a stored entry.

use crate::routing::error::RequestError;
use crate::routing::replicas::{ReplicaPreference, ReplicaReader};
use crate::routing::scope::{CollectionScope, ShardTarget};
use crate::routing::worker_span;
use atoll_postgres::pool::WorkerPools;
use atoll_postgres::sql::read;
use atoll_proto::Vector;
use atoll_proto::api::entry::{EntryId, IncludeField};
use tokio::time::Instant;

/// Reads an entry's vector at the search's consistency level. Fails with `EntryNotFound` if the
/// entry is missing, and with `Invalid` if it has no vector.
pub(super) async fn fetch_entry_vector(
    reader: &ReplicaReader<'_>,
    workers: &WorkerPools,
    scope: &CollectionScope,
    id: &EntryId,
    deadline: Instant,
) -> Result<Vector, RequestError> {
    let target = scope.shard_target(workers, scope.route(&id.namespace, id.key.as_str())?);
    let ids = std::slice::from_ref(id);

    let look_up = |target: ShardTarget, lsn_tracking| async move {
        let span = worker_span::sql("read", &target);
        let include = &[IncludeField::Vector];
        span.finish(read::get(&target.pool, &target.table, ids, None, include, lsn_tracking, deadline).await)
    };

    let (target, result) = reader.read(&target, ReplicaPreference::Any, deadline, look_up).await;
    let entries = result.map_err(|error| target.read_error(error))?;

    let entry = entries.into_iter().next().ok_or(RequestError::EntryNotFound)?;
    entry.vector.flatten().ok_or_else(|| RequestError::invalid("/like", "the entry has no vector to search with"))
}
