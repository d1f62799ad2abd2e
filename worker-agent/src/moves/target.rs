//! Executes move commands on the target, the group that receives the shard.
//!
//! A *marker* is a numbered row that the source writes to a replicated table. Its arrival on the
//! target proves that all earlier changes have arrived. The source's *retired* schema is its old
//! copy of the shard, renamed during the cutover.
//!
//! In a resharding job, each command applies to all of this group's copies, and a routed copy takes
//! the subscription's place.

use super::archive_wait::{check_archive_works, copy_response, takeover_response};
use super::error::MoveCommandError;
use super::executor::{MoveExecutor, MoveResources};
use crate::moves::sql;
use crate::moves::sql::checksum::PausedTarget;
use crate::moves::sql::connection_pair::ConnectionPair;
use crate::moves::sql::indexes::CopyIndexPlan;
use crate::moves::sql::subscription::SubscriptionStatus;
use crate::moves::sql::{
    NO_TIMEOUT, STATEMENT_TIMEOUT, checksum, copies, prewarm, routed, schemas, subscription, subscription_log,
};
use crate::postgres::error::PgError;
use crate::postgres::session::PgSession;
use crate::schema::sql::build_session;
use atoll_common::failpoint;
use atoll_proto::error_chain;
use atoll_proto::internal::agent::DiskSpace;
use atoll_proto::internal::moves::{MoveCommand, MoveOperation, MoveProgress, MoveResponse, MoveSource, MoveSpec};
use std::time::{Duration, Instant};

/// Time that one command waits for the initial copy or a marker before it responds as pending. The
/// leader then repeats the command.
const WAIT_TIMEOUT: Duration = Duration::from_secs(1);
const MARKER_POLL_INTERVAL: Duration = Duration::from_millis(2);
const MIN_COPY_POLL_INTERVAL: Duration = Duration::from_millis(10);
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
    let is_routed = sql::is_routed(spec);
    let archiver = executor.archiver.as_deref();

    if command.operation == MoveOperation::CreateCopy {
        check_archive_works(archiver)?;
    }
    if matches!(command.operation, MoveOperation::CreateCopy | MoveOperation::CopyRows) {
        check_disk_reserve(worker.status.disk(&worker.config))?;
    }

    match command.operation {
        MoveOperation::CreateCopy if is_routed => {
            resources.copier.prepare(worker, session, spec).await?;
            Ok(MoveResponse::done())
        }
        MoveOperation::CopyRows if is_routed => {
            let is_complete = resources.copier.copy_for(worker, session, spec, WAIT_TIMEOUT).await?;
            worker.status.set_move_progress(copies::progress(session, spec).await?);

            if !is_complete {
                return Ok(MoveResponse::pending(None));
            }

            let coverage = resources.archive_wait.wait(archiver, session, command.phase_version).await?;
            copy_response(coverage)
        }
        MoveOperation::CatchUp if is_routed => {
            resources.copier.catch_up(worker, session, command).await?;

            // The takeover waits for a standby, which can be far behind after the index builds.
            let is_replicated = schemas::wait_for_async_standby(session, WAIT_TIMEOUT).await?;
            Ok(pending_unless_replicated(is_replicated))
        }
        // The recorded fencing token rejects a delayed `CatchUp`, which could otherwise advance
        // the copies beyond the snapshot that the sources are about to export.
        MoveOperation::FreezeCopy if is_routed => Ok(MoveResponse::done()),
        MoveOperation::ChecksumCopy if is_routed => {
            if !resources.copier.catch_up(worker, session, command).await? {
                let reason = "the copies are not at the snapshots of the sources' checksums".to_owned();
                return Err(MoveCommandError::NotReady { reason });
            }

            let checksums = checksum::checksum_routed_target(&mut resources.connections, worker, spec).await?;
            Ok(MoveResponse { checksums: Some(checksums), ..MoveResponse::done() })
        }
        MoveOperation::CreateCopy => create_subscription(executor, session, spec).await,
        MoveOperation::CopyRows => check_initial_copy(executor, resources, session, command).await,
        MoveOperation::BuildIndexes => {
            build_indexes(executor, &mut resources.connections, session, spec).await?;
            for schema in copies::find_all(session, spec).await? {
                worker.indexes.wait_until_built(&schema, spec.collections.iter()).await;
            }
            Ok(MoveResponse::done())
        }
        MoveOperation::CatchUp => wait_for_marker(resources, session, command).await,
        MoveOperation::FreezeCopy => {
            if let Some(previous_task) = resources.checksum_task.take() {
                previous_task.abort();
            }

            let paused = PausedTarget::pause(&mut resources.connections, worker, spec).await?;
            resources.checksum_task = Some(tokio::spawn(paused.checksum()));
            Ok(MoveResponse::done())
        }
        MoveOperation::ChecksumCopy => collect_checksums(resources, command).await,
        MoveOperation::TakeOver { max_pause_ms } => take_over(executor, session, command, max_pause_ms).await,
        MoveOperation::DropProgress => drop_subscription(executor, resources, session, command).await,
        MoveOperation::DropCopy => {
            copies::drop_all(session, spec).await?;
            Ok(MoveResponse::done())
        }
        MoveOperation::PrepareSource
        | MoveOperation::WriteMarker
        | MoveOperation::ChecksumSource { .. }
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

async fn create_subscription(
    executor: &MoveExecutor,
    session: &PgSession,
    spec: &MoveSpec,
) -> Result<MoveResponse, MoveCommandError> {
    let no_source = || MoveCommandError::Impossible { reason: "the source's group was removed".to_owned() };
    let source = spec.source_addresses.values().next().ok_or_else(no_source)?;
    let password = executor.read_password()?;
    let ca_file = executor.ca_file.as_deref();
    let rate = executor.worker.config.moves.copy_bytes_per_second();

    let subscription_oid = subscription::create(session, spec, source, &password, ca_file, rate).await?;
    Ok(MoveResponse { subscription_oid, ..MoveResponse::done() })
}

/// Waits briefly for a subscription's initial copy, and reports its progress.
async fn check_initial_copy(
    executor: &MoveExecutor,
    resources: &mut MoveResources,
    session: &PgSession,
    command: &MoveCommand,
) -> Result<MoveResponse, MoveCommandError> {
    let spec = &command.spec;
    let worker = &*executor.worker;
    let (waited, ()) = tokio::join!(wait_for_copy(session, spec), resources.connections.preconnect(worker, spec));
    waited?;

    let status = subscription_status(session, spec).await?;
    worker.status.set_move_progress(copies::progress(session, spec).await?);
    if status.tables_left > 0 {
        let wait_reason = check_health(resources, session, spec, &status, 0).await?;
        return Ok(MoveResponse::pending(wait_reason));
    }

    let coverage = resources.archive_wait.wait(executor.archiver.as_deref(), session, command.phase_version).await?;
    copy_response(coverage)
}

/// Waits until the subscription has applied the command's marker or `WAIT_TIMEOUT` expires.
async fn wait_for_marker(
    resources: &mut MoveResources,
    session: &PgSession,
    command: &MoveCommand,
) -> Result<MoveResponse, MoveCommandError> {
    let spec = &command.spec;
    let marker = subscription_marker(command)?;
    let started_at = Instant::now();

    loop {
        let arrived = sql::last_marker(session, spec).await?;
        if arrived >= marker {
            return Ok(MoveResponse::done());
        }

        if started_at.elapsed() >= WAIT_TIMEOUT {
            let status = subscription_status(session, spec).await?;
            let wait_reason = check_health(resources, session, spec, &status, arrived).await?;
            let wait_reason = wait_reason.unwrap_or_else(|| "the copy has not caught up".to_owned());
            return Ok(MoveResponse::pending(Some(wait_reason)));
        }

        tokio::time::sleep(MARKER_POLL_INTERVAL).await;
    }
}

/// Returns the result of the checksum computation that `FreezeCopy` started.
async fn collect_checksums(
    resources: &mut MoveResources,
    command: &MoveCommand,
) -> Result<MoveResponse, MoveCommandError> {
    let marker = subscription_marker(command)?;
    let not_ready = |reason: &str| MoveCommandError::NotReady { reason: reason.to_owned() };

    let task = resources.checksum_task.take().ok_or_else(|| not_ready("no checksum computation was started"))?;
    let (previous_marker, checksums) = task.await.unwrap_or_else(|_| Ok((0, Vec::new())))?;

    // The snapshots match only if the apply worker was blocked on exactly this marker.
    if previous_marker + 1 != marker {
        return Err(not_ready("the copy paused at a different marker"));
    }
    Ok(MoveResponse { marker: Some(marker), checksums: Some(checksums), ..MoveResponse::done() })
}

/// Gives the copies their final names, provided that the command's markers have arrived.
async fn take_over(
    executor: &MoveExecutor,
    session: &PgSession,
    command: &MoveCommand,
    max_pause_ms: u32,
) -> Result<MoveResponse, MoveCommandError> {
    let spec = &command.spec;
    let has_arrived = if sql::is_routed(spec) {
        routed::progress::has_reached(session, command).await?
    } else {
        sql::last_marker(session, spec).await? >= subscription_marker(command)?
    };

    let has_taken_over = has_arrived && schemas::take_over(session, spec, command.phase_version).await?;
    if !has_taken_over {
        return Ok(MoveResponse::pending(Some("the last changes have not arrived".to_owned())));
    }

    // The schemas have new names, under which searches will request their indexes.
    executor.worker.indexes.request_refresh();

    let max_pause = Duration::from_millis(u64::from(max_pause_ms));
    let is_replicated = schemas::replicate_takeover(session, spec, max_pause).await?;
    Ok(pending_unless_replicated(is_replicated))
}

/// Drops the subscription or the routed copy's progress. After the switch, also confirms the takeover.
async fn drop_subscription(
    executor: &MoveExecutor,
    resources: &mut MoveResources,
    session: &PgSession,
    command: &MoveCommand,
) -> Result<MoveResponse, MoveCommandError> {
    let spec = &command.spec;
    // The leader repeats this command until the takeover is archived.
    resources.archive_wait = std::mem::take(resources).archive_wait;

    if sql::is_routed(spec) {
        routed::progress::drop_table(session, spec).await?;
    } else {
        subscription::drop_subscription(session, spec).await?;
    }

    // Success lets the source drop its retired schema, so require proof of the takeover. A server
    // restored from a backup, or a lagging standby that was promoted, has an empty shard.
    let is_owner = spec.has_switched || executor.is_placed_here(spec);
    if !is_owner {
        return Ok(MoveResponse::done());
    }
    if !schemas::has_taken_over(session, spec).await? {
        return Err(missing_takeover(spec));
    }

    let coverage = resources.archive_wait.wait(executor.archiver.as_deref(), session, command.phase_version).await?;
    takeover_response(coverage)
}

/// Ends a job whose copy would use the disk reserve. `disk` is `None` for an external server.
fn check_disk_reserve(disk: Option<DiskSpace>) -> Result<(), MoveCommandError> {
    if !disk.is_some_and(DiskSpace::is_below_reserve) {
        return Ok(());
    }

    let reason = "the target is below its disk reserve; free space, or choose another group".to_owned();
    Err(MoveCommandError::Impossible { reason })
}

/// Returns the reason why the subscription is waiting, if it is unhealthy. A reason or a failure
/// includes PostgreSQL's own error.
async fn check_health(
    resources: &mut MoveResources,
    session: &PgSession,
    spec: &MoveSpec,
    status: &SubscriptionStatus,
    marker: u64,
) -> Result<Option<String>, MoveCommandError> {
    let explain = async |symptom: String| match subscription_log::last_error(session, spec).await {
        Some(error) => format!("{symptom}; PostgreSQL's last error was: {error}"),
        None => format!("{symptom}; see the logs of both PostgreSQL servers"),
    };

    match resources.health.check(status, marker, Instant::now()) {
        Ok(Some(symptom)) => Ok(Some(explain(symptom).await)),
        Err(MoveCommandError::NotReady { reason }) => Err(MoveCommandError::NotReady { reason: explain(reason).await }),
        other => other,
    }
}

fn pending_unless_replicated(is_replicated: bool) -> MoveResponse {
    if is_replicated {
        MoveResponse::done()
    } else {
        MoveResponse::pending(Some("a standby of the target must catch up".to_owned()))
    }
}

/// Returns the command's marker, given that a subscription has only one source.
fn subscription_marker(command: &MoveCommand) -> Result<u64, MoveCommandError> {
    let marker = command.markers.values().next().copied();
    marker.ok_or_else(|| MoveCommandError::NotReady { reason: "the command names no marker".to_owned() })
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

/// Waits until the initial copy is complete or `WAIT_TIMEOUT` expires.
async fn wait_for_copy(session: &PgSession, spec: &MoveSpec) -> Result<(), PgError> {
    let started_at = Instant::now();
    while subscription::is_synchronizing(session, spec).await? && started_at.elapsed() < WAIT_TIMEOUT {
        // Poll often at first, because a small shard is copied quickly, and then back off.
        tokio::time::sleep((started_at.elapsed() / 16).max(MIN_COPY_POLL_INTERVAL)).await;
    }
    Ok(())
}

/// Builds the copies' indexes, reports the progress, and warms up the HNSW indexes.
async fn build_indexes(
    executor: &MoveExecutor,
    connections: &mut ConnectionPair,
    session: &PgSession,
    spec: &MoveSpec,
) -> Result<(), MoveCommandError> {
    let [for_hnsw, for_secondary] = connections.take(&executor.worker, spec, [NO_TIMEOUT; 2]).await?;
    // Builds use all parallel workers, because the source retains WAL or tombstones until the move ends.
    let (hnsw_pid, _) = tokio::try_join!(
        build_session::prepare(&for_hnsw, u32::MAX),
        build_session::prepare(&for_secondary, u32::MAX)
    )?;

    if !sql::is_routed(spec) {
        subscription::finish_initial_copy(&for_hnsw, spec).await?;
    }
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

async fn subscription_status(session: &PgSession, spec: &MoveSpec) -> Result<SubscriptionStatus, MoveCommandError> {
    let status = subscription::status(session, spec).await?;
    status.ok_or_else(|| MoveCommandError::Impossible { reason: "the move's subscription does not exist".to_owned() })
}
