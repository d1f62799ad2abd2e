//! Executes move commands on the source, the group that owns the shard until the cutover.
//!
//! The source lets the targets read its tables, and writes *markers*: numbered snapshots, up to which
//! the targets copy its changes. In the cutover, the source takes the *fence*, a transaction whose
//! table locks block writes, and writes a final marker. It then *retires* the shard's schema by
//! renaming it, so that writers with a stale route fail.
//!
//! Each command applies to all of the job's sources on this group.

use super::error::MoveCommandError;
use super::executor::{HeldFence, MoveExecutor, MoveResources};
use crate::moves::sql::fence::WriteFence;
use crate::moves::sql::routed::markers;
use crate::moves::sql::{STATEMENT_TIMEOUT, checksum, copies, schemas};
use crate::postgres::error::PgError;
use crate::postgres::session::PgSession;
use crate::schema::sql::{foreign_objects, move_records};
use atoll_proto::Distribution;
use atoll_proto::internal::moves::{MoveCommand, MoveOperation, MoveResponse, MoveSpec};
use std::time::Duration;

/// Executes a source-side command. Rejects any other command.
pub(super) async fn execute(
    executor: &MoveExecutor,
    resources: &mut MoveResources,
    session: &PgSession,
    command: &MoveCommand,
) -> Result<MoveResponse, MoveCommandError> {
    let spec = &command.spec;
    // The targets have finished with an exported snapshot, which would hold back VACUUM.
    resources.snapshot_exporter = None;

    match command.operation {
        MoveOperation::PrepareSource => {
            check_no_foreign_objects(executor, session, spec).await?;
            markers::start(session, spec).await?;
            Ok(MoveResponse::done())
        }
        MoveOperation::WriteMarker => {
            let marker = write_marker(executor, resources, spec).await?;

            let lag_bytes = move_records::lag_bytes(session, spec.id).await?;
            executor.worker.status.set_move_lag(spec.id, lag_bytes);
            Ok(MoveResponse { marker: Some(marker), ..MoveResponse::done() })
        }
        MoveOperation::ChecksumSource => {
            let checksum::ExportedChecksums { marker, checksums, exporter } =
                checksum::checksum_sources(session, &executor.worker, spec).await?;

            resources.snapshot_exporter = Some(exporter);
            Ok(MoveResponse { marker: Some(marker), checksums: Some(checksums), ..MoveResponse::done() })
        }
        MoveOperation::Fence { max_pause_ms } => {
            acquire_fence(executor, resources, session, command, max_pause_ms).await
        }
        MoveOperation::RetireSchema => retire_schema(resources, session, command).await,
        MoveOperation::DropMarkers => {
            // Release the fence, if it is still held, and close the move's idle connections.
            *resources = MoveResources::default();
            markers::drop_all(session, spec).await?;
            Ok(MoveResponse::done())
        }
        MoveOperation::DropRetiredSchema => {
            let dropped = copies::drop_retired(session, spec).await;
            pending_if_locked(dropped, "backups that still read the retired schema must finish")
        }
        MoveOperation::CreateCopy
        | MoveOperation::CopyRows
        | MoveOperation::BuildIndexes
        | MoveOperation::CatchUp
        | MoveOperation::FreezeCopy
        | MoveOperation::ChecksumCopy
        | MoveOperation::TakeOver { .. }
        | MoveOperation::UndoRetire
        | MoveOperation::UndoTakeOver
        | MoveOperation::DropProgress
        | MoveOperation::DropCopy => {
            Err(MoveCommandError::NotReady { reason: "the command is not a source operation".to_owned() })
        }
    }
}

/// Writes a marker on the fence's connections. Markers precede every cutover attempt, so no attempt
/// spends its write pause limit on connecting, or on filling a new backend's caches.
async fn write_marker(executor: &MoveExecutor, resources: &mut MoveResources, spec: &MoveSpec) -> Result<u64, PgError> {
    let [lock_session, marker_session] =
        resources.connections.take(&executor.worker, spec, [STATEMENT_TIMEOUT; 2]).await?;

    markers::check_change_tracking(&lock_session, spec).await?;
    let marker = markers::write(&marker_session, spec, None).await?;

    resources.connections.store([lock_session, marker_session]);
    Ok(marker)
}

/// Fails if a source has objects that the move would not copy.
async fn check_no_foreign_objects(
    executor: &MoveExecutor,
    session: &PgSession,
    spec: &MoveSpec,
) -> Result<(), MoveCommandError> {
    // Read the desired state first. A drop that it includes has then been attempted.
    let desired = executor.applier.current().borrow().clone();
    let found = copies::uncopied_objects(session, spec).await?;
    let objects = foreign_objects::describe(&found);
    if objects.is_empty() {
        return Ok(());
    }

    let reason = format!(
        "the move would lose objects on the source that the catalog does not manage: {objects}. Move such tables to \
         another schema. Drop the other objects, and recreate them on the target afterwards"
    );

    // The objects may be the tables of a collection whose drop has not reached this agent yet.
    let awaits_drop = desired.iter().flat_map(|desired| &desired.collections).any(|collection| {
        collection.settings.distribution == Distribution::Hash
            && spec.collections.iter().all(|moved| moved.id != collection.id)
    });
    // The agent retries a drop that is blocked.
    let is_dropping = desired.iter().flat_map(|desired| &desired.dropping).any(|collection| {
        collection.settings.distribution == Distribution::Hash
            && found.iter().any(|object| object.is_table(collection.name.as_str()))
    });

    if awaits_drop || is_dropping {
        return Err(MoveCommandError::NotReady { reason });
    }
    Err(MoveCommandError::Impossible { reason })
}

/// Converts a lock timeout into a pending response with `wait_reason`, so that the leader retries.
fn pending_if_locked(result: Result<(), PgError>, wait_reason: &str) -> Result<MoveResponse, MoveCommandError> {
    match result {
        Ok(()) => Ok(MoveResponse::done()),
        Err(error) if error.is_lock_timeout() => Ok(MoveResponse::pending(Some(wait_reason.to_owned()))),
        Err(error) => Err(error.into()),
    }
}

/// Blocks writes to the shard and returns the final marker.
///
/// The lock must be granted within a quarter of `max_pause_ms`, and is then held for at most
/// `max_pause_ms`. A repeated command returns the existing marker if the schema is already retired,
/// or if a fence with the same `phase_version` is still held.
async fn acquire_fence(
    executor: &MoveExecutor,
    resources: &mut MoveResources,
    session: &PgSession,
    command: &MoveCommand,
    max_pause_ms: u32,
) -> Result<MoveResponse, MoveCommandError> {
    if let Some(retired) = schemas::retirement(session, &command.spec).await? {
        // The schema is already retired, typically by a previous leader's command.
        return Ok(MoveResponse {
            marker: Some(retired.marker),
            lock_held_ms: Some(retired.lock_held_ms),
            ..MoveResponse::done()
        });
    }

    if let Some(held) = &resources.fence
        && held.phase_version == command.phase_version
        && !held.task.is_finished()
    {
        return Ok(fence_response(held));
    }

    // Dropping an outdated fence releases its locks.
    resources.fence = None;

    // Suspend the agent's own schema changes while the fence is held.
    let apply_guard = executor.pause_schema_applier().await?;
    let max_pause = Duration::from_millis(u64::from(max_pause_ms));
    let lock_timeout = max_pause / 4;
    let connections = &mut resources.connections;
    let fence =
        WriteFence::acquire(connections, &executor.worker, &command.spec, command.phase_version, lock_timeout).await?;

    let held = HeldFence::new(fence, apply_guard, command.phase_version, max_pause);
    let response = fence_response(&held);
    resources.fence = Some(held);
    Ok(response)
}

fn fence_response(held: &HeldFence) -> MoveResponse {
    let lock_held_ms = u64::try_from(held.requested_at.elapsed().as_millis()).ok();
    MoveResponse { marker: Some(held.marker), lock_held_ms, ..MoveResponse::done() }
}

/// Retires the schema in the fence's transaction. Unless the schema is already retired, a fence
/// with the command's `phase_version` must still be held: otherwise a write could follow the final
/// marker.
async fn retire_schema(
    resources: &mut MoveResources,
    session: &PgSession,
    command: &MoveCommand,
) -> Result<MoveResponse, MoveCommandError> {
    let lock_released = || MoveCommandError::NotReady { reason: "the write lock was released".to_owned() };

    // A delayed `Fence` can replace a fence that has expired. Writes between the two then follow the
    // marker that the targets have waited for.
    let expected_marker = command.markers.get(&command.spec.group).copied();
    let is_expected = |marker: u64| expected_marker.is_none_or(|expected| expected == marker);

    if let Some(retired) = schemas::retirement(session, &command.spec).await? {
        return if is_expected(retired.marker) { Ok(MoveResponse::done()) } else { Err(lock_released()) };
    }

    let held = resources.fence.take();
    let held = held.filter(|held| held.phase_version == command.phase_version && is_expected(held.marker));
    let held = held.ok_or_else(lock_released)?;

    // The send fails only if the task has just released the lock, which the task's result reports.
    let _ = held.retire_tx.send(());
    held.task.await.unwrap_or_else(|_| Err(lock_released()))?;
    Ok(MoveResponse::done())
}
