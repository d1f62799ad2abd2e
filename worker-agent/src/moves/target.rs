//! Executes move commands on the target, the group that receives the shard.
//!
//! The target copies the source's rows, and then its changes up to each *marker*, a numbered snapshot
//! of the source. The source's *retired* schema is its old copy of the shard, renamed during the
//! cutover.
//!
//! Each command applies to all of the job's copies on this group.

use super::archive_wait::{check_archive_works, copy_response, takeover_response};
use super::error::MoveCommandError;
use super::executor::{MoveExecutor, MoveResources};
use crate::moves::sql::connection_pair::ConnectionPair;
use crate::moves::sql::indexes::CopyIndexPlan;
use crate::moves::sql::standbys::{self, StandbyProgress};
use crate::moves::sql::{NO_TIMEOUT, STATEMENT_TIMEOUT, checksum, copies, prewarm, routed, schemas};
use crate::postgres::error::PgError;
use crate::postgres::session::PgSession;
use crate::schema::sql::build_session;
use atoll_common::failpoint;
use atoll_proto::api::admin::WorkerMode;
use atoll_proto::error_chain;
use atoll_proto::internal::agent::DiskSpace;
use atoll_proto::internal::moves::{MoveCommand, MoveOperation, MoveProgress, MoveResponse, MoveSource, MoveSpec};
use std::time::Duration;

/// Time that one command copies rows or waits for a standby before it responds as pending. The
/// leader then repeats the command.
const WAIT_TIMEOUT: Duration = Duration::from_secs(1);
/// Interval between progress reports during index builds.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

/// Executes a target-side command. Rejects any other command.
pub(super) async fn execute(
    executor: &MoveExecutor,
    resources: &mut MoveResources,
    session: &PgSession,
    command: &MoveCommand,
) -> Result<MoveResponse, MoveCommandError> {
    let spec = &command.spec;
    let worker = &*executor.worker;
    let archiver = executor.archiver.as_deref();

    let grows_copies = matches!(
        command.operation,
        MoveOperation::CreateCopy | MoveOperation::CopyRows | MoveOperation::BuildIndexes | MoveOperation::CatchUp
    );
    if grows_copies {
        check_disk_reserve(worker.status.disk(&worker.config))?;
    }

    match command.operation {
        MoveOperation::CreateCopy => {
            check_archive_works(archiver)?;
            resources.copier.prepare(worker, session, spec).await?;
            Ok(MoveResponse::done())
        }
        MoveOperation::CopyRows => {
            let is_complete = resources.copier.copy_for(worker, session, spec, WAIT_TIMEOUT).await?;
            copies::flush_statistics(session).await?;
            worker.status.set_move_progress(copies::progress(session, spec).await?);
            if !is_complete {
                return Ok(MoveResponse::pending(None));
            }

            let coverage = resources.archive_wait.wait(archiver, session, command.phase_version).await?;
            copy_response(coverage)
        }
        MoveOperation::BuildIndexes => {
            build_indexes(executor, &mut resources.connections, session, spec).await?;

            // Searches need the agent's own indexes from the switch on. A cancellation ends this wait.
            for schema in copies::find_all(session, spec).await? {
                worker.indexes.wait_until_built(&schema, spec.collections.iter()).await;
            }
            Ok(MoveResponse::done())
        }
        MoveOperation::CatchUp => {
            catch_up(executor, resources, session, command).await?;

            // The takeover waits for a standby, which can be far behind after the index builds.
            wait_for_standby(session, WAIT_TIMEOUT).await
        }
        // The recorded fencing token rejects a delayed `CatchUp`, which could otherwise advance
        // the copies beyond the snapshot that the sources are about to export.
        MoveOperation::FreezeCopy => Ok(MoveResponse::done()),
        MoveOperation::ChecksumCopy => {
            let is_at_snapshots = resources.copier.catch_up(worker, session, command).await?;
            if !is_at_snapshots {
                let reason = "the copies are not at the snapshots of the sources' checksums".to_owned();
                return Err(MoveCommandError::NotReady { reason });
            }

            let checksums = checksum::checksum_copies(&mut resources.connections, worker, spec).await?;
            Ok(MoveResponse { checksums: Some(checksums), ..MoveResponse::done() })
        }
        MoveOperation::TakeOver { max_pause_ms } => take_over(executor, session, command, max_pause_ms).await,
        MoveOperation::DropProgress => drop_progress(executor, resources, session, command).await,
        MoveOperation::DropCopy => {
            copies::drop_all(session, spec).await?;
            Ok(MoveResponse::done())
        }
        MoveOperation::PrepareSource
        | MoveOperation::WriteMarker
        | MoveOperation::ChecksumSource
        | MoveOperation::Fence { .. }
        | MoveOperation::RetireSchema
        | MoveOperation::UndoRetire
        | MoveOperation::UndoTakeOver
        | MoveOperation::DropMarkers
        | MoveOperation::DropRetiredSchema => {
            Err(MoveCommandError::NotReady { reason: "the command is not a target operation".to_owned() })
        }
    }
}

/// Copies the sources' changes up to the command's markers. A long catch-up appears in the move's status.
async fn catch_up(
    executor: &MoveExecutor,
    resources: &mut MoveResources,
    session: &PgSession,
    command: &MoveCommand,
) -> Result<(), MoveCommandError> {
    let worker = &*executor.worker;
    let mut copying = Box::pin(resources.copier.catch_up(worker, session, command));

    match tokio::time::timeout(WAIT_TIMEOUT, &mut copying).await {
        Ok(result) => result?,
        Err(_) => {
            worker.status.set_move_wait_reason(command.spec.id, Some("the copy has not caught up".to_owned()));
            copying.await?
        }
    };

    Ok(())
}

/// Gives the copies their final names, provided that the command's markers have arrived.
async fn take_over(
    executor: &MoveExecutor,
    session: &PgSession,
    command: &MoveCommand,
    max_pause_ms: u32,
) -> Result<MoveResponse, MoveCommandError> {
    let spec = &command.spec;
    let has_arrived = routed::progress::has_reached(session, command).await?;
    let has_taken_over = has_arrived && schemas::take_over(session, spec, command.phase_version).await?;
    if !has_taken_over {
        return Ok(MoveResponse::pending(Some("the last changes have not arrived".to_owned())));
    }

    // The schemas have new names, under which searches will request their indexes.
    executor.worker.indexes.request_refresh();

    let max_pause = Duration::from_millis(u64::from(max_pause_ms));
    wait_for_standby(session, max_pause / 4).await
}

/// Drops the progress table. After the switch, also confirms the takeover.
async fn drop_progress(
    executor: &MoveExecutor,
    resources: &mut MoveResources,
    session: &PgSession,
    command: &MoveCommand,
) -> Result<MoveResponse, MoveCommandError> {
    let spec = &command.spec;
    // The leader repeats this command until the takeover is archived.
    resources.archive_wait = std::mem::take(resources).archive_wait;

    routed::progress::drop_table(session, spec).await?;

    // Success lets the source drop its retired schema, so require proof of the takeover. A server
    // restored from a backup, or a lagging standby that was promoted, has an empty shard.
    let is_owner = spec.has_switched || executor.is_placed_here(spec);
    if !is_owner {
        return Ok(MoveResponse::done());
    }
    if !schemas::has_taken_over(session, spec).await? {
        return Err(missing_takeover(spec));
    }

    check_takeover_is_replicated(executor, session).await?;

    let coverage = resources.archive_wait.wait(executor.archiver.as_deref(), session, command.phase_version).await?;
    takeover_response(coverage)
}

/// Fails if an asynchronous standby of this server, connected or not, may lack the takeover. After a
/// failure, the leader continues with the rest of the cleanup, and repeats this command later.
async fn check_takeover_is_replicated(executor: &MoveExecutor, session: &PgSession) -> Result<(), MoveCommandError> {
    let Some(progress) = standbys::wait_for_flush(session, StandbyProgress::all_flushed, WAIT_TIMEOUT).await? else {
        return Ok(());
    };

    let config = &executor.worker.config;
    let listed = config.postgres.endpoints.len().saturating_sub(1) as i64;
    let recorded = if config.mode == WorkerMode::External { standbys::count_recorded(session).await? } else { 0 };

    let remedy = if !progress.all_flushed() {
        "check the standbys' disks and network".to_owned()
    } else if let Some(slot) = progress.inactive_slot {
        format!("start all standbys, or drop the replication slot `{slot}` if its standby no longer exists")
    } else if progress.flushed < listed {
        "start all standbys, or remove those that no longer stream from the primary from postgres.endpoints".to_owned()
    } else if progress.flushed < recorded {
        "start all standbys. If one was removed, or has reconnected without a replication slot, then run \
         `delete from atoll.known_standbys` on the target while all are connected"
            .to_owned()
    } else {
        return Ok(());
    };

    let reason = format!("the source keeps its rows until every standby of the target has the shard: {remedy}");
    Err(MoveCommandError::NotReady { reason })
}

/// Ends a job whose copy would use the disk reserve. `disk` is `None` for an external server.
fn check_disk_reserve(disk: Option<DiskSpace>) -> Result<(), MoveCommandError> {
    if !disk.is_some_and(DiskSpace::is_below_reserve) {
        return Ok(());
    }

    let reason = "the target is below its disk reserve; free space, or choose another group".to_owned();
    Err(MoveCommandError::Impossible { reason })
}

/// Responds as pending if asynchronous standbys are connected, and none catches up within `timeout`.
async fn wait_for_standby(session: &PgSession, timeout: Duration) -> Result<MoveResponse, MoveCommandError> {
    let progress = standbys::wait_for_flush(session, StandbyProgress::any_flushed, timeout).await?;
    if progress.is_some_and(|progress| !progress.any_flushed()) {
        return Ok(MoveResponse::pending(Some("a standby of the target must catch up".to_owned())));
    }

    Ok(MoveResponse::done())
}

/// Returns the error for a server that owns the move's targets without a record of the takeover.
fn missing_takeover(spec: &MoveSpec) -> MoveCommandError {
    let shards: Vec<String> = spec.local_targets().map(|target| format!("shard {}", target.shard)).collect();

    // A group that is on both sides can have lost the retirement together with the takeover.
    let describe = |source: &MoveSource| {
        if source.group == spec.group {
            format!("schema {} or {}", spec.retired_schema(source), source.schema())
        } else {
            format!("schema {}", spec.retired_schema(source))
        }
    };
    let retired: Vec<String> = spec.sources.iter().map(describe).collect();

    let reason = format!(
        "this server has no record of taking over {} and may lack its rows, so the source keeps {}. Save those \
         rows, then run `update atoll.moves set taken_over = true where move_id = {}` on this server to let the \
         source drop it",
        shards.join(" and "),
        retired.join(" and "),
        spec.id
    );
    MoveCommandError::NotReady { reason }
}

/// Builds the copies' indexes, reports the progress, and warms up the HNSW indexes.
async fn build_indexes(
    executor: &MoveExecutor,
    connections: &mut ConnectionPair,
    session: &PgSession,
    spec: &MoveSpec,
) -> Result<(), MoveCommandError> {
    let [for_hnsw, for_secondary] = connections.take(&executor.worker, spec, [NO_TIMEOUT; 2]).await?;
    // Builds use all parallel workers, because the source's changes accumulate meanwhile.
    let (hnsw_pid, _) = tokio::try_join!(
        build_session::prepare(&for_hnsw, u32::MAX),
        build_session::prepare(&for_secondary, u32::MAX)
    )?;

    let indexes = CopyIndexPlan::plan(&for_hnsw, spec).await?;

    let read_progress = async || {
        let progress = copies::progress(session, spec).await?;
        let index_progress = indexes.progress(session, hnsw_pid).await?;
        Ok::<_, PgError>(MoveProgress { indexes: Some(index_progress), ..progress })
    };

    // A failed progress query must not abort a build that can take hours.
    let report_progress = async || match read_progress().await {
        Ok(progress) => executor.worker.status.set_move_progress(progress),
        Err(error) => {
            tracing::debug!(id = %spec.id, error = error_chain(&error), "failed to read the index build's progress")
        }
    };

    let report_periodically = async {
        loop {
            tokio::time::sleep(PROGRESS_INTERVAL).await;
            report_progress().await;
        }
    };

    tokio::select! {
        built = indexes.build(&for_hnsw, &for_secondary) => built?,
        () = report_periodically => {}
    }

    let warm = async {
        failpoint::pause_at(|| "warm".to_owned()).await;
        prewarm::warm(&for_hnsw, spec, &indexes).await;
    };
    tokio::join!(warm, report_progress());

    // The warm-up may leave a very short statement timeout. If this fails, the next step reconnects.
    if let Ok(for_hnsw) = for_hnsw.reset(STATEMENT_TIMEOUT).await {
        connections.store([for_hnsw, for_secondary]);
    }
    Ok(())
}
