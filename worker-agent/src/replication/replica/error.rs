//! The error of an operation on a replica.

use crate::config::secret::SecretError;
use crate::postgres::error::PgError;
use crate::server::data_files::InitError;

/// The reason that an operation on a replica failed.
#[derive(Debug, thiserror::Error)]
pub enum ReplicaError {
    #[error(transparent)]
    Postgres(#[from] PgError),
    #[error(transparent)]
    Files(#[from] InitError),
    /// A password file cannot be read.
    #[error(transparent)]
    Secret(#[from] SecretError),
    /// `pg_rewind` or `pg_basebackup` failed, and may have changed files.
    #[error("{program} failed: {stderr}")]
    ToolFailed { program: &'static str, stderr: String },
    /// `pg_rewind` or `pg_basebackup` could not connect, and changed nothing.
    #[error("{program} could not connect to the source server: {stderr}")]
    SourceUnreachable { program: &'static str, stderr: String },
    /// The local binaries cannot run a base backup of the primary.
    #[error(
        "the primary runs PostgreSQL {primary}, whose data PostgreSQL {local} cannot use: install version \
         {primary} with pgvector on this host, set `postgres.bin` to its binary directory, and restart the \
         agent"
    )]
    MajorVersionMismatch { primary: u32, local: u32 },
    /// A condition that may clear on retry.
    #[error("{0}")]
    NotReady(&'static str),
}
