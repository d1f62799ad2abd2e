//! Takes base backups on schedule, and records restore points and damage in the repository.
//!
//! One task does all of this, because pgBackRest cannot annotate a backup while it takes another. It
//! deletes the expired backups and WAL after each backup that has no corrupt pages.

use super::state::BackupKind;
use super::{ArchiveError, Archiver, gap};
use crate::config::archive::ArchiveSection;
use crate::postgres::wal_segment::WalSegment;
use crate::server::pgbackrest::{RESTORE_POINT_ANNOTATION_PREFIX, StanzaInfo};
use atoll_common::backoff::Backoff;
use atoll_common::{FailureStreak, log_failure};
use atoll_proto::api::archive::{ArchiveStatus, BaseBackup, RestorePointId};
use atoll_proto::error_chain;
use atoll_proto::internal::archive::Stanza;
use std::time::Duration;

/// The interval for reading the repository and checking the schedule.
const CHECK_INTERVAL: Duration = Duration::from_mins(5);
const MIN_RETRY_DELAY: Duration = Duration::from_secs(2);
const MAX_RETRY_DELAY: Duration = Duration::from_mins(10);
/// pgBackRest rounds a backup's end down to a second. A backup is reported only after this delay,
/// so that every later time is known to follow it.
const END_ROUNDING_DELAY: Duration = Duration::from_secs(1);
/// `expire --set` also applies the retention policy, which could leave only a backup with corrupt pages.
const RETAIN_ALL_OPTION: &str = "--repo1-retention-full=9999999";

/// Never returns. Cancelling kills a running backup, which the next one replaces.
pub(super) async fn run(archiver: &Archiver, stanza: &Stanza, timeline: u32) {
    let mut backoff = Backoff::new(MIN_RETRY_DELAY, MAX_RETRY_DELAY);
    let mut failures = FailureStreak::default();

    loop {
        let delay = match Box::pin(update_repository(archiver, stanza, timeline)).await {
            Ok(()) => {
                backoff.reset();
                failures.reset();
                archiver.state.send_modify(|state| state.backup_error = None);
                CHECK_INTERVAL
            }
            Err(error) => {
                let message = error_chain(&error);
                log_failure!(failures, message, "failed to update the backup repository; retrying");
                archiver.state.send_modify(|state| state.finish_backup(Some(message)));
                backoff.next_delay()
            }
        };

        tokio::select! {
            () = tokio::time::sleep(delay) => {}
            () = archiver.repository_work_requested.notified() => {}
        }
    }
}

/// Records the pending restore points, and takes a base backup if one is due or required.
async fn update_repository(archiver: &Archiver, stanza: &Stanza, timeline: u32) -> Result<(), ArchiveError> {
    let mut info = archiver.read_repository(stanza).await?;
    // A failure to delete or record must not prevent backups.
    let deleted = delete_overtaken_backups(archiver, &mut info).await;
    let points_recorded = record_points(archiver, stanza, &info.listing.status.backups).await;
    let recorded = deleted.and(points_recorded).and(record_damage(archiver, &info).await);

    // `info` lacks the new damage, so faulty storage gets only one replacement backup per check.
    let mut kind = due_backup(&info, timeline, jiff::Timestamp::now().as_second(), &archiver.section);
    archiver.state.send_modify(|state| {
        kind = kind.max(state.required_backup.take());
        state.backup_running = kind.is_some();
    });
    let Some(kind) = kind else { return recorded };

    let gap_marks = archiver.state.borrow().gap_marks;
    let backup = take_complete_backup(archiver, &info, kind).await;
    let mut status = backup.inspect_err(|_| archiver.state.send_modify(|state| state.require_backup(kind)))?;
    gap::close(archiver, gap_marks)?;

    // The backup is restorable only once a later commit is archived.
    archiver.heartbeat_requested.notify_one();

    tracing::info!(label = status.backups.last().map(|backup| backup.label.as_str()), "base backup finished");

    if let Some(backup) = status.corrupt_backup() {
        tracing::warn!(label = backup.label, "the base backup has pages with invalid checksums, so no backup expires");
    } else {
        archiver.pgbackrest.run(Some(stanza), &["expire"]).await?;
        let mut info = archiver.read_repository(stanza).await?;
        delete_overtaken_backups(archiver, &mut info).await?;
        status = info.listing.status;
    }

    archiver.state.send_modify(|state| state.finish_backup(None));
    record_points(archiver, stanza, &status.backups).await
}

/// Deletes the backups that a former primary finished after a failover had damaged them, and updates `info`.
/// The caller must reset `backup_running`.
async fn delete_overtaken_backups(archiver: &Archiver, info: &mut StanzaInfo) -> Result<(), ArchiveError> {
    for label in info.overtaken_backups() {
        *info = delete_incomplete_backup(archiver, &info.listing.stanza, &label).await?;
    }

    Ok(())
}

/// Returns the stanza's remaining contents. The caller must reset `backup_running`.
async fn delete_incomplete_backup(
    archiver: &Archiver,
    stanza: &Stanza,
    label: &str,
) -> Result<StanzaInfo, ArchiveError> {
    // This cancels a verification, which would report the deleted files.
    archiver.state.send_modify(|state| {
        state.backup_running = true;
        state.is_verification_due = true;
    });

    archiver.pgbackrest.run(Some(stanza), &["expire", &format!("--set={label}"), RETAIN_ALL_OPTION]).await?;
    tracing::warn!(label, "deleted an incomplete base backup");

    let info = archiver.read_repository(stanza).await?;
    archiver.state.send_modify(|state| state.forget_lost_backup(label));
    Ok(info)
}

/// Returns the backup that the schedule, a failover or missing files call for, if any.
fn due_backup(info: &StanzaInfo, timeline: u32, now_unix_s: i64, section: &ArchiveSection) -> Option<BackupKind> {
    let backups = &info.listing.status.backups;
    let is_recent = |backup: &BaseBackup, interval: Duration| {
        u64::try_from(now_unix_s - backup.finished_unix_s).unwrap_or(0) < interval.as_secs()
    };

    let has_recent_full = backups.iter().any(|backup| backup.full && is_recent(backup, section.full_backup_interval()));
    if info.is_newest_backup_lost || !has_recent_full {
        return Some(BackupKind::Full);
    }

    let newest_segment = info.newest_backup_segment.as_deref().and_then(WalSegment::parse);
    let is_current = newest_segment.is_some_and(|segment| segment.timeline == timeline)
        && !info.needs_replacement_backup()
        && backups.last().is_some_and(|backup| is_recent(backup, section.backup_interval()));
    (!is_current).then_some(BackupKind::Incremental)
}

/// Takes a backup, and returns the repository's new status. `earlier` must precede the backup.
///
/// pgBackRest reports success even if a former primary has deleted the backup's files meanwhile. Such a
/// backup is deleted, and counts as failed.
async fn take_complete_backup(
    archiver: &Archiver,
    earlier: &StanzaInfo,
    kind: BackupKind,
) -> Result<ArchiveStatus, ArchiveError> {
    let stanza = &earlier.listing.stanza;
    take_backup(archiver, stanza, kind).await?;

    let info = archiver.read_repository(stanza).await?;
    let Some(label) = info.new_incomplete_backup(earlier) else { return Ok(info.listing.status) };

    delete_incomplete_backup(archiver, stanza, label).await?;
    Err(ArchiveError::IncompleteBackup { label: label.to_owned() })
}

async fn take_backup(archiver: &Archiver, stanza: &Stanza, kind: BackupKind) -> Result<(), ArchiveError> {
    tracing::info!(?kind, "starting a base backup");

    // The repository may have been emptied or replaced since the activation.
    archiver.create_stanza(stanza).await?;

    let options = archiver.worker.connect_options();
    let type_option = match kind {
        BackupKind::Incremental => "--type=incr",
        BackupKind::Full => "--type=full",
    };
    let mut command = archiver.pgbackrest.command(Some(stanza));
    command.args(["backup", "--no-expire-auto", type_option]);
    command.arg(format!("--pg1-port={}", options.port)).arg(format!("--pg1-user={}", options.user));

    // pgBackRest has no options for these, but its libpq reads them. Only the agent's own user can
    // log in on the Unix socket.
    command.env("PGHOST", options.address.map_or(options.host, |address| address.to_string()));
    if let Some(password) = &options.password {
        command.env("PGPASSWORD", password.current().expose());
    }
    command.env("PGOPTIONS", "-c synchronous_commit=local -c statement_timeout=0 -c idle_session_timeout=0");

    archiver.pgbackrest.output(&mut command).await?;
    tokio::time::sleep(END_ROUNDING_DELAY).await;
    Ok(())
}

/// Returns the newest backup that ended before `point`. It expires together with the point's WAL.
pub(super) fn preceding_backup<'a>(backups: &'a [BaseBackup], point: &RestorePointId) -> Option<&'a BaseBackup> {
    backups.iter().rfind(|backup| backup.finished_unix_s.saturating_mul(1000) <= point.unix_ms())
}

/// Stores the last verification's result, unless the repository has it.
async fn record_damage(archiver: &Archiver, info: &StanzaInfo) -> Result<(), ArchiveError> {
    let Some(damage) = archiver.state.borrow().unrecorded_damage.clone() else { return Ok(()) };
    if archiver.pgbackrest.record_damage(info, &damage).await? {
        archiver.read_repository(&info.listing.stanza).await?;
    }

    archiver.state.send_if_modified(|state| state.unrecorded_damage.take_if(|latest| *latest == damage).is_some());
    Ok(())
}

/// Annotates a backup with each unrecorded restore point. A point that no backup precedes any more
/// has expired, and is dropped.
async fn record_points(archiver: &Archiver, stanza: &Stanza, backups: &[BaseBackup]) -> Result<(), ArchiveError> {
    let points = archiver.state.borrow().unrecorded_points.clone();
    for point in points {
        if let Some(backup) = preceding_backup(backups, &point) {
            let set = format!("--set={}", backup.label);
            let annotation = format!("--annotation={RESTORE_POINT_ANNOTATION_PREFIX}{point}=y");
            archiver.pgbackrest.run_with_timeout(Some(stanza), &["annotate", &set, &annotation]).await?;
            archiver.read_repository(stanza).await?;
        }

        archiver.state.send_if_modified(|state| state.unrecorded_points.remove(&point));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    const DAY_SECONDS: i64 = 24 * 60 * 60;

    fn backup(full: bool, finished_unix_s: i64) -> BaseBackup {
        BaseBackup { label: finished_unix_s.to_string(), full, finished_unix_s, ..BaseBackup::default() }
    }

    /// Returns the backup that is due with the default intervals, if the newest is on timeline 1.
    fn due(backups: &[BaseBackup], timeline: u32, now_unix_s: i64) -> Option<BackupKind> {
        let mut info = StanzaInfo::empty(Stanza::parse("ab-1-g").unwrap());
        info.listing.status.backups = backups.to_vec();
        info.newest_backup_segment = backups.last().map(|_| "000000010000000000000003".to_owned());
        due_backup(&info, timeline, now_unix_s, &toml::from_str("path = '/repo'").unwrap())
    }

    #[test]
    fn backups_are_due_at_first_by_interval_and_after_a_failover() {
        assert_eq!(due(&[], 1, 0), Some(BackupKind::Full));
        let backups = [backup(true, 0), backup(false, 5 * DAY_SECONDS)];
        assert_eq!(due(&backups, 1, 6 * DAY_SECONDS - 1), None);
        assert_eq!(due(&backups, 2, 6 * DAY_SECONDS - 1), Some(BackupKind::Incremental));
        assert_eq!(due(&backups, 1, 6 * DAY_SECONDS), Some(BackupKind::Incremental));
        assert_eq!(due(&backups, 1, 7 * DAY_SECONDS), Some(BackupKind::Full));
        assert_eq!(due(&backups, 1, -1), None, "a clock that is set back causes no backups");
    }

    #[test]
    fn restore_point_belongs_to_the_newest_earlier_backup() {
        let backups = [backup(true, 10), backup(false, 20)];
        let preceding = |unix_ms| preceding_backup(&backups, &RestorePointId::new(unix_ms, "p").unwrap());
        assert_eq!(preceding(9_999), None);
        assert_eq!(preceding(19_999), Some(&backups[0]));
        assert_eq!(preceding(25_000), Some(&backups[1]));
    }
}
