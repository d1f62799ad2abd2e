//! The errors of a restore. The coordinator shows them to the operator.

use crate::postgres::error::PgError;
use crate::server::account::AccountError;
use crate::server::data_files::InitError;
use crate::server::install::find::FindInstallError;
use crate::server::pgbackrest::PgBackRestError;
use crate::state::identity::IdentityError;
use atoll_proto::api::archive::RestorePointId;
use jiff::Timestamp;

/// A recovery or an activation failed. Each `last_commit` is the commit time of the last replayed
/// transaction, or `None` if there was none.
#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    #[error("stanza {stanza} has no usable base backup, so it cannot be restored")]
    NoBackup { stanza: String },
    #[error("no base backup ended before the target; the earliest restorable time is {earliest}")]
    TargetTooEarly { earliest: Timestamp },
    #[error(
        "timeline history file {file} of stanza {stanza} is missing from the repository; restore the file, or choose \
         a target after a base backup of that timeline"
    )]
    MissingHistory { stanza: String, file: String },
    #[error("WAL segment {segment} of stanza {stanza} is missing from the repository; {}", advice(*last_commit))]
    MissingSegment { stanza: String, segment: String, last_commit: Option<Timestamp> },
    #[error("WAL segment {segment} of stanza {stanza} is corrupt ({reason}); {}", advice(*last_commit))]
    CorruptSegment { stanza: String, segment: String, reason: String, last_commit: Option<Timestamp> },
    #[error("the archive of {stanza} ends at {end}, before the target; choose an earlier time or `latest`")]
    TargetTooLate { stanza: String, end: Timestamp },
    #[error("restore point {point} is not in the archive of {stanza}; choose another point or a time")]
    PointNotFound { stanza: String, point: RestorePointId },
    #[error("the target time is out of range")]
    InvalidTime,
    #[error("PostgreSQL failed on the restored data: {log}")]
    ServerExited {
        /// The errors in the server's log, which include pgBackRest's.
        log: String,
    },
    #[error("schema `{schema}` is not in the recovered data: empty the coordinators' data and restore again")]
    SchemaNotFound { schema: String },
    #[error("the data directory's path is too long for a Unix socket next to it: choose a shorter path")]
    PathTooLong,
    #[error("the search for a PostgreSQL installation was interrupted")]
    Interrupted(#[from] tokio::task::JoinError),
    #[error("failed to find a PostgreSQL installation for the base backup")]
    Install(#[from] FindInstallError),
    #[error(transparent)]
    PgBackRest(#[from] PgBackRestError),
    #[error(transparent)]
    Postgres(#[from] PgError),
    #[error(transparent)]
    Files(#[from] InitError),
    #[error(transparent)]
    Account(#[from] AccountError),
    #[error(transparent)]
    Identity(#[from] IdentityError),
}

/// Returns the next step for an unusable WAL segment.
fn advice(last_commit: Option<Timestamp>) -> String {
    match last_commit {
        Some(time) => {
            format!(
                "the last transaction before it committed at {time}. Restore the file, or choose a target before {time}"
            )
        }
        None => {
            "no transaction precedes it since the base backup. Restore the file, or choose an earlier target".into()
        }
    }
}
