//! Executes move commands on the target, the group that receives the shard.
//!
//! A *marker* is a numbered row that the source writes to a replicated table. Its arrival on the
//! target proves that all earlier changes have arrived. The source's *retired* schema is its old
//! copy of the shard, renamed during the cutover.

use super::executor::{MoveCommandError, MoveExecutor, MoveResources};
use crate::moves::sql;
use crate::moves::sql::checksum::PausedTarget;
use crate::moves::sql::connection_pair::ConnectionPair;
use crate::moves::sql::indexes::CopyIndexPlan;
use crate::moves::sql::subscription::SubscriptionStatus;
use crate::moves::sql::{NO_TIMEOUT, STATEMENT_TIMEOUT, prewarm, schemas, subscription};
use crate::postgres::connect::PgError;
use crate::postgres::session::PgSession;
use crate::schema::sql::build_session;
use atoll_common::failpoint;
use atoll_proto::error_chain;
use atoll_proto::internal::moves::{MoveCommand, MoveOperation, MoveProgress, MoveResponse, MoveSpec};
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
    match command.operation {
        MoveOperation::CreateSubscription => {
            let (password, ca_file) = (executor.read_password()?, &executor.ca_file);
            let rate = executor.worker.config.moves.copy_bytes_per_second();
            let subscription_oid = subscription::create(session, spec, &password, ca_file.as_deref(), rate).await?;
            Ok(MoveResponse { subscription_oid, ..MoveResponse::done() })
        }
        MoveOperation::WaitForCopy => {
            let (waited, ()) =
                tokio::join!(wait_for_copy(session, spec), resources.connections.preconnect(&executor.worker, spec));
            waited?;
            let status = subscription_status(session, spec).await?;
            executor.worker.status.set_move_progress(subscription::progress(session, spec).await?);
            if status.tables_left == 0 {
                return Ok(MoveResponse::done());
            }
            Ok(MoveResponse::pending(resources.health.check(&status, 0, Instant::now())?))
        }
        MoveOperation::BuildIndexes => {
            build_indexes(executor, &mut resources.connections, session, spec).await?;
            if let Some(schema) = subscription::find_copy_schema(session, spec).await? {
                executor.worker.indexes.wait_until_built(&schema, spec.collections.iter()).await;
            }
            Ok(MoveResponse::done())
        }
        MoveOperation::WaitForMarker { marker } => {
            let started_at = Instant::now();
            loop {
                let arrived = sql::last_marker(session, spec).await?;
                if arrived >= marker {
                    return Ok(MoveResponse::done());
                }
                if started_at.elapsed() >= WAIT_TIMEOUT {
                    let status = subscription_status(session, spec).await?;
                    let wait_reason = resources.health.check(&status, arrived, Instant::now())?;
                    return Ok(MoveResponse::pending(Some(
                        wait_reason.unwrap_or_else(|| "the copy has not caught up".to_owned()),
                    )));
                }
                tokio::time::sleep(MARKER_POLL_INTERVAL).await;
            }
        }
        MoveOperation::PauseAtMarker => {
            if let Some(previous_task) = resources.checksum_task.take() {
                previous_task.abort();
            }
            let paused = PausedTarget::pause(&mut resources.connections, &executor.worker, spec).await?;
            resources.checksum_task = Some(tokio::spawn(paused.checksum()));
            Ok(MoveResponse::done())
        }
        MoveOperation::ChecksumAt { marker } => {
            let not_ready = |reason: &str| MoveCommandError::NotReady { reason: reason.to_owned() };
            let task =
                resources.checksum_task.take().ok_or_else(|| not_ready("no checksum computation was started"))?;
            let (previous_marker, checksums) = task.await.unwrap_or_else(|_| Ok((0, Vec::new())))?;
            // The snapshots match only if the apply worker was blocked on exactly this marker.
            if previous_marker + 1 != marker {
                return Err(not_ready("the copy paused at a different marker"));
            }
            Ok(MoveResponse { marker: Some(marker), checksums: Some(checksums), ..MoveResponse::done() })
        }
        MoveOperation::TakeOver { marker, max_pause_ms } => {
            let max_pause = Duration::from_millis(u64::from(max_pause_ms));
            match schemas::take_over(session, spec, command.phase_version, marker, max_pause).await? {
                true => {
                    // The schema has a new name, under which searches will request its index.
                    executor.worker.indexes.request_refresh();
                    Ok(MoveResponse::done())
                }
                false => Ok(MoveResponse::pending(Some("the last changes have not arrived".to_owned()))),
            }
        }
        MoveOperation::DropSubscription => {
            *resources = MoveResources::default();
            subscription::drop_subscription(session, spec).await?;
            // Success lets the source drop its retired schema, so require proof of the takeover. A
            // server restored from a backup, or a lagging standby that was promoted, has an empty
            // shard.
            let is_owner = spec.has_switched || executor.is_placed_here(spec);
            if is_owner && !schemas::has_taken_over(session, spec).await? {
                let reason = format!(
                    "this server has no record of taking over shard {} and may lack its rows, so the source \
                     keeps schema {}. Save those rows, then run `update atoll.moves set marker = 0 where \
                     move_id = {}` on this server to let the source drop it",
                    spec.shard,
                    spec.retired_schema(),
                    spec.id
                );
                return Err(MoveCommandError::NotReady { reason });
            }
            Ok(MoveResponse::done())
        }
        MoveOperation::DropCopy => {
            subscription::drop_copy(session, spec).await?;
            Ok(MoveResponse::done())
        }
        MoveOperation::CreatePublication
        | MoveOperation::WriteMarker
        | MoveOperation::Checksum { .. }
        | MoveOperation::Fence { .. }
        | MoveOperation::RetireSchema
        | MoveOperation::UndoRetire
        | MoveOperation::UndoTakeOver
        | MoveOperation::DropPublication
        | MoveOperation::DropRetiredSchema => {
            Err(MoveCommandError::NotReady { reason: "the command is not a target operation".to_owned() })
        }
    }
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

/// Builds the copy's indexes, reports the progress, and warms up the HNSW indexes.
async fn build_indexes(
    executor: &MoveExecutor,
    connections: &mut ConnectionPair,
    session: &PgSession,
    spec: &MoveSpec,
) -> Result<(), MoveCommandError> {
    let [for_hnsw, for_secondary] = connections.take(&executor.worker, spec, [NO_TIMEOUT; 2]).await?;
    // Builds use all parallel workers, because the source retains WAL until the move ends.
    let (hnsw_pid, _) = tokio::try_join!(
        build_session::prepare(&for_hnsw, u32::MAX),
        build_session::prepare(&for_secondary, u32::MAX)
    )?;
    subscription::finish_initial_copy(&for_hnsw, spec).await?;
    let Some(indexes) = CopyIndexPlan::plan(&for_hnsw, spec).await? else { return Ok(()) };
    let read_progress = async || {
        let progress = subscription::progress(session, spec).await?;
        Ok::<_, PgError>(MoveProgress { indexes: Some(indexes.progress(session, hnsw_pid).await?), ..progress })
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
    status.ok_or_else(|| MoveCommandError::NotReady { reason: "the move's subscription does not exist".to_owned() })
}
