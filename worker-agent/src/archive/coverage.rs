//! Checks that a restore would contain a server's WAL up to some position. A move uses this, so that its
//! source keeps a shard until the target's copy is restorable.

use super::Archiver;
use super::state::ArchiveState;
use atoll_proto::Lsn;
use std::time::Duration;

/// The longest wait of one call. The caller repeats it.
const WAIT_TIMEOUT: Duration = Duration::from_secs(1);

/// The extent to which the archive covers a WAL position.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ArchiveCoverage {
    Restorable,
    /// A working archive has not received the WAL yet.
    AwaitsWal,
    /// No base backup leads to the position yet. That can take hours.
    AwaitsBackup,
    /// Archiving or the necessary base backup fails for this reason.
    Failing(String),
}

impl Archiver {
    /// Makes PostgreSQL archive its current WAL segment ahead of schedule.
    pub fn request_heartbeat(&self) {
        self.heartbeat_requested.notify_one();
    }

    /// Waits briefly until the WAL before `lsn` is restorable, and returns the coverage. Cancel safe.
    pub async fn wait_for_coverage(&self, lsn: Lsn) -> ArchiveCoverage {
        let mut states = self.state.subscribe();
        let is_restorable = |state: &ArchiveState| coverage(state, lsn) == ArchiveCoverage::Restorable;
        let _ = tokio::time::timeout(WAIT_TIMEOUT, states.wait_for(is_restorable)).await;

        coverage(&self.state.borrow(), lsn)
    }
}

fn coverage(state: &ArchiveState, lsn: Lsn) -> ArchiveCoverage {
    let has_backup = state.gap_marks == 0 && state.listing.restorable_from_unix_ms().is_some();
    if has_backup && state.archived.is_some_and(|heartbeat| heartbeat.lsn >= lsn) {
        return ArchiveCoverage::Restorable;
    }

    if let Some(error) = &state.archive_error {
        return ArchiveCoverage::Failing(error.clone());
    }
    if has_backup {
        return ArchiveCoverage::AwaitsWal;
    }

    let corruption = state.listing.corrupt_backup().map(|backup| format!("base backup {} is corrupt", backup.label));
    state.backup_error.clone().or(corruption).map_or(ArchiveCoverage::AwaitsBackup, ArchiveCoverage::Failing)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::archive::sql::Heartbeat;
    use atoll_proto::api::archive::BaseBackup;

    #[test]
    fn position_needs_a_backup_and_archived_wal_without_a_gap() {
        let mut state = ArchiveState::default();
        state.archived = Some(Heartbeat { unix_ms: 0, lsn: Lsn(5) });
        assert_eq!(coverage(&state, Lsn(5)), ArchiveCoverage::AwaitsBackup);

        state.listing.backups.push(BaseBackup::default());
        assert_eq!(coverage(&state, Lsn(5)), ArchiveCoverage::Restorable);
        assert_eq!(coverage(&state, Lsn(6)), ArchiveCoverage::AwaitsWal);

        state.gap_marks = 1;
        assert_eq!(coverage(&state, Lsn(5)), ArchiveCoverage::AwaitsBackup);

        state.archive_error = Some("denied".to_owned());
        assert_eq!(coverage(&state, Lsn(6)), ArchiveCoverage::Failing("denied".to_owned()));
    }
}
