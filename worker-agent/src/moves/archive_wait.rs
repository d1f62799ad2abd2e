//! Keeps a shard restorable while it moves. An archiving target confirms its copy and its takeover only
//! once its archive has them, and the source keeps its rows until then.

use super::error::MoveCommandError;
use crate::archive::{ArchiveCoverage, Archiver};
use crate::postgres::session::PgSession;
use crate::postgres::wal_position;
use atoll_proto::internal::moves::MoveResponse;
use atoll_proto::{CatalogVersion, Lsn};

/// The position that the repeated commands of one phase wait for. It stays fixed, because a slow archive
/// would never reach the current position.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct ArchiveWait(Option<(CatalogVersion, Lsn)>);

impl ArchiveWait {
    /// Waits briefly until the WAL that the server had at the phase's first call is restorable.
    pub(super) async fn wait(
        &mut self,
        archiver: Option<&Archiver>,
        session: &PgSession,
        phase_version: CatalogVersion,
    ) -> Result<ArchiveCoverage, MoveCommandError> {
        let Some(archiver) = archiver else { return Ok(ArchiveCoverage::Restorable) };

        let lsn = match self.0 {
            Some((version, lsn)) if version == phase_version => lsn,
            Some(_) | None => {
                let unknown = || MoveCommandError::NotReady { reason: "failed to read the WAL position".to_owned() };
                let position = wal_position::flush_position(session).await.ok_or_else(unknown)?;
                self.0 = Some((phase_version, position.lsn));
                archiver.request_heartbeat();
                position.lsn
            }
        };

        Ok(archiver.wait_for_coverage(lsn).await)
    }
}

/// Returns the response once the initial copy is complete. PostgreSQL retries a failed push, so only an
/// archive that keeps failing ends the job, which leaves the shard where it is.
pub(super) fn copy_response(coverage: ArchiveCoverage) -> Result<MoveResponse, MoveCommandError> {
    let reason = match coverage {
        ArchiveCoverage::Restorable => return Ok(MoveResponse::done()),
        ArchiveCoverage::AwaitsWal => "the target has not archived its copy yet",
        ArchiveCoverage::AwaitsBackup => "the target's archive needs a base backup first",
        ArchiveCoverage::Failing(error) => return Err(MoveCommandError::NotReady { reason: describe_failure(&error) }),
    };

    Ok(MoveResponse::pending(Some(reason.to_owned())))
}

/// Returns the response after the switch. A missing backup or a failing archive counts as a failure, so
/// that the leader continues with the rest of the cleanup, and the source purges its tombstones again.
pub(super) fn takeover_response(coverage: ArchiveCoverage) -> Result<MoveResponse, MoveCommandError> {
    let cause = match coverage {
        ArchiveCoverage::Restorable => return Ok(MoveResponse::done()),
        ArchiveCoverage::AwaitsWal => {
            return Ok(MoveResponse::pending(Some("the target has not archived the takeover yet".to_owned())));
        }
        ArchiveCoverage::AwaitsBackup => "it needs a base backup first".to_owned(),
        ArchiveCoverage::Failing(error) => error,
    };

    let reason = format!("the source keeps its rows until the target's archive has the shard: {cause}");
    Err(MoveCommandError::NotReady { reason })
}

/// Rejects a job before it copies anything if the target's archive is failing.
pub(super) fn check_archive_works(archiver: Option<&Archiver>) -> Result<(), MoveCommandError> {
    match archiver.and_then(|archiver| archiver.status().archive_error) {
        Some(error) => Err(MoveCommandError::Impossible { reason: describe_failure(&error) }),
        None => Ok(()),
    }
}

fn describe_failure(error: &str) -> String {
    format!("the target cannot archive the shard; repair its archive, and start the job again: {error}")
}
