//! The errors of archiving, base backups and restore points.

use crate::postgres::error::PgError;
use crate::server::account::AccountError;
use crate::server::data_files::InitError;
use crate::server::pgbackrest::PgBackRestError;
use std::time::Duration;

/// Failovers and restarts interrupt connections and replication for less than this time.
const TRANSIENT_FAILURE_TIMEOUT: Duration = Duration::from_secs(30);

/// The reason why archiving or one of its commands failed.
#[derive(Debug, thiserror::Error)]
pub enum ArchiveError {
    #[error(transparent)]
    PgBackRest(#[from] PgBackRestError),
    #[error(transparent)]
    Postgres(#[from] PgError),
    #[error(transparent)]
    Files(#[from] InitError),
    #[error(transparent)]
    Account(#[from] AccountError),
    #[error("the worker's configuration has no [archive] section")]
    NotConfigured,
    #[error("the repository {} is missing or empty; check archive.path", path.display())]
    EmptyRepository { path: std::path::PathBuf },
    #[error("pgBackRest 2.55 or later is required, but `archive.binary` reports {version:?}: upgrade it")]
    UnsupportedVersion { version: String },
    #[error("this worker is not its group's active primary yet, or no longer: retry")]
    NotPrimary,
    #[error("too few standbys have received the new primary's timeline: start the group's other workers")]
    TimelineNotReplicated,
    #[error(
        "the archive already has timeline {timeline} or a later one, from a primary whose data was discarded: move \
         the stanza's directories out of `archive/` and `backup/` in the repository, and the agent starts a new \
         archive"
    )]
    TimelineTaken { timeline: u32 },
    #[error(
        "PostgreSQL does not use the agent's `{name}`: remove the override, for example with `alter system reset \
         {name}`, and restart the agent"
    )]
    Overridden { name: String },
    /// `archive_command` failed. The message is pgBackRest's.
    #[error("failed to archive {file}: {message}")]
    PushFailed { file: String, message: String },
    #[error("archiving {file} has not finished for {minutes} minutes: check that the repository responds")]
    Stalled { file: String, minutes: u64 },
    #[error("base backup {label} lost files while it ran: if this recurs, check what deletes files in the repository")]
    IncompleteBackup { label: String },
    #[error("writes were not blocked without interruption, or the shards changed meanwhile: retry")]
    BlockInterrupted,
    #[error("the server has restarted or failed over since the restore point was created: create another")]
    UnknownPoint,
    #[error("no base backup precedes the restore point: wait for the first base backup, and create another point")]
    NoBaseBackup,
    #[error(
        "the archive may have a gap, and no base backup has followed it yet: retry once `atoll backup status` shows \
         a restorable range"
    )]
    PossibleGap,
}

impl ArchiveError {
    /// Returns the time for which this error is expected in normal operation, and is not reported.
    pub(super) fn grace_period(&self) -> Duration {
        match self {
            Self::Postgres(_) | Self::NotPrimary | Self::TimelineNotReplicated => TRANSIENT_FAILURE_TIMEOUT,
            Self::PgBackRest(_)
            | Self::Files(_)
            | Self::Account(_)
            | Self::NotConfigured
            | Self::EmptyRepository { .. }
            | Self::UnsupportedVersion { .. }
            | Self::TimelineTaken { .. }
            | Self::Overridden { .. }
            | Self::PushFailed { .. }
            | Self::Stalled { .. }
            | Self::IncompleteBackup { .. }
            | Self::BlockInterrupted
            | Self::UnknownPoint
            | Self::NoBaseBackup
            | Self::PossibleGap => Duration::ZERO,
        }
    }
}
