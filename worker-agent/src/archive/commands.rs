//! Executes the coordinators' archive commands: base backups on request, and the steps of a restore
//! point.
//!
//! A cancelled command drops its connection, which releases any locks.

use super::backups::preceding_backup;
use super::state::{ArchiveState, BackupKind};
use super::{ArchiveError, Archiver, sql};
use crate::postgres::error::PgError;
use crate::postgres::session::PgSession;
use atoll_proto::Lsn;
use atoll_proto::api::archive::RestorePointId;
use atoll_proto::internal::archive::{ARCHIVE_WAIT_TIMEOUT, ArchiveCommand, ArchiveResponse, WRITE_BLOCK_TIMEOUT};
use tokio::time::{Instant, timeout_at};

/// The number of restore points that can wait for the archive at once.
const MAX_CREATED_POINTS: usize = 64;

/// An open transaction that blocks writes. PostgreSQL ends it after [`WRITE_BLOCK_TIMEOUT`].
pub(super) struct WriteBlock {
    point: RestorePointId,
    session: PgSession,
    tables: Vec<String>,
}

pub(super) async fn execute(archiver: &Archiver, command: ArchiveCommand) -> Result<ArchiveResponse, ArchiveError> {
    archiver.active_stanza()?;

    match command {
        ArchiveCommand::StartBackup { full } => {
            request_backup(archiver, if full { BackupKind::Full } else { BackupKind::Incremental });
            Ok(ArchiveResponse::Done)
        }
        ArchiveCommand::BlockWrites { point } => block_writes(archiver, point).await,
        ArchiveCommand::CreatePoint { point } => create_point(archiver, point).await,
        ArchiveCommand::UnblockWrites { point } => {
            if let Some(block) = take_block(archiver, &point).await {
                // After an error, dropping the session releases the locks.
                let _ = sql::unblock_writes(&block.session).await;
            }
            Ok(ArchiveResponse::Done)
        }
        ArchiveCommand::WaitForArchive { point, lsn } => wait_for_archive(archiver, &point, lsn).await,
    }
}

/// Requests a base backup, unless one is running.
fn request_backup(archiver: &Archiver, kind: BackupKind) {
    archiver.state.send_modify(|state| {
        if state.backup_running {
            return;
        }

        state.require_backup(kind);
        state.backup_running = true;
        state.backup_error = None;
        archiver.repository_work_requested.notify_one();
    });
}

async fn block_writes(archiver: &Archiver, point: RestorePointId) -> Result<ArchiveResponse, ArchiveError> {
    if archiver.state.borrow().gap_marks > 0 {
        return Err(ArchiveError::PossibleGap);
    }

    let mut current = archiver.write_block.lock().await;
    if let Some(block) = current.as_ref().filter(|block| !block.session.is_closed()) {
        if block.point != point {
            return Ok(pending("another restore point is being created"));
        }
        return Ok(ArchiveResponse::Done);
    }

    let session = archiver.worker.connect_options().connect(WRITE_BLOCK_TIMEOUT).await?;
    let tables = sql::writable_tables(&session).await?;
    // The build would hold its lock for longer than the request waits, so spare the writers the wait.
    if let Some(table) = tables.iter().find(|table| table.is_being_indexed) {
        let name = &table.name;
        return Ok(pending(&format!("an index is being built on {name}; retry once the build has finished")));
    }

    let tables: Vec<String> = tables.into_iter().map(|table| table.name).collect();
    match sql::block_writes(&session, &tables).await {
        Ok(()) => {}
        Err(error) if is_lock_conflict(&error) => {
            return Ok(pending("a long write, a move, a schema change or a VACUUM holds a lock on a table; retry"));
        }
        Err(error) => return Err(error.into()),
    }

    *current = Some(WriteBlock { point, session, tables });
    Ok(ArchiveResponse::Done)
}

fn is_lock_conflict(error: &PgError) -> bool {
    error.is_cancelled() || error.is_lock_timeout() || error.is_transient_conflict() || error.is_undefined_table()
}

/// Creates the point in the transaction that holds the locks, which proves that they were held
/// without interruption.
async fn create_point(archiver: &Archiver, point: RestorePointId) -> Result<ArchiveResponse, ArchiveError> {
    let block = take_block(archiver, &point).await.filter(|block| !block.session.is_closed());
    let WriteBlock { session, tables, .. } = block.ok_or(ArchiveError::BlockInterrupted)?;

    let lsn = sql::create_restore_point(&session, &point).await?;
    sql::unblock_writes(&session).await?;

    // A table that was created or taken over since the locks were granted could accept writes.
    let current_tables = sql::writable_tables(&session).await?;
    if current_tables.iter().any(|table| !tables.contains(&table.name)) {
        return Err(ArchiveError::BlockInterrupted);
    }

    archiver.state.send_modify(|state| {
        state.created_points.insert(point);
        if state.created_points.len() > MAX_CREATED_POINTS {
            state.created_points.pop_first();
        }
    });

    // The heartbeat completes the point's WAL segment.
    archiver.heartbeat_requested.notify_one();
    Ok(ArchiveResponse::PointCreated { lsn })
}

async fn take_block(archiver: &Archiver, point: &RestorePointId) -> Option<WriteBlock> {
    archiver.write_block.lock().await.take_if(|block| block.point == *point)
}

/// Waits until the point is archived, and then until the repository lists it. A running base backup
/// delays the second step.
async fn wait_for_archive(
    archiver: &Archiver,
    point: &RestorePointId,
    lsn: Lsn,
) -> Result<ArchiveResponse, ArchiveError> {
    let deadline = Instant::now() + ARCHIVE_WAIT_TIMEOUT;
    let mut states = archiver.state.subscribe();

    let is_archived = |state: &ArchiveState| state.archived.is_some_and(|heartbeat| heartbeat.lsn >= lsn);
    let is_decided = |state: &ArchiveState| is_archived(state) || !state.created_points.contains(point);
    let _ = timeout_at(deadline, states.wait_for(is_decided)).await;

    {
        let state = archiver.state.borrow();
        if state.listing.restore_points.contains(point) {
            return Ok(ArchiveResponse::Done);
        }
        if !state.created_points.contains(point) {
            return state.archive_error.as_deref().map(pending).ok_or(ArchiveError::UnknownPoint);
        }
        if preceding_backup(&state.listing.backups, point).is_none() {
            return Err(ArchiveError::NoBaseBackup);
        }
        if !is_archived(&state) {
            return Ok(pending(state.archive_error.as_deref().unwrap_or("the WAL is not archived yet")));
        }
    }

    archiver.state.send_if_modified(|state| state.unrecorded_points.insert(point.clone()));
    archiver.repository_work_requested.notify_one();
    let is_listed = |state: &ArchiveState| state.listing.restore_points.contains(point);
    if timeout_at(deadline, states.wait_for(is_listed)).await.is_ok() {
        return Ok(ArchiveResponse::Done);
    }

    let state = archiver.state.borrow();
    if state.backup_running {
        return Ok(pending("a base backup is running, and the repository cannot list the point until it ends"));
    }
    Ok(pending(state.backup_error.as_deref().unwrap_or("the repository does not list the restore point yet")))
}

fn pending(reason: &str) -> ArchiveResponse {
    ArchiveResponse::Pending { reason: reason.to_owned() }
}
