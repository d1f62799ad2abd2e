//! Classifies the failures of statements on a worker.

use super::manager::ConnectError;
use atoll_fairness::memory::MemoryError;
use atoll_proto::api::explain::FallbackReason;
use atoll_proto::api::problem::FailureReason;
use std::sync::Arc;
use tokio_postgres::error::{DbError, Severity, SqlState};

/// A failed operation on a shard, classified by how the caller can react.
///
/// Each variant's `worker` is the worker's name. `outcome_unknown` separates the variants after
/// which a write may have taken effect from those after which it did not.
#[derive(Debug, thiserror::Error)]
pub enum ShardError {
    /// The server is unreachable, has no free connection, or its disk is full. Nothing was written.
    #[error("worker {worker} is unreachable")]
    Unreachable {
        worker: String,
        #[source]
        source: Box<dyn std::error::Error + Send + Sync>,
    },
    /// The connection was lost during a statement. The outcome is unknown.
    #[error("lost the connection to worker {worker}")]
    ConnectionLost {
        worker: String,
        #[source]
        source: Arc<tokio_postgres::Error>,
    },
    /// No response arrived before the deadline. The outcome is unknown.
    #[error("worker {worker} did not respond before the deadline")]
    DeadlineExceeded { worker: String },
    /// The server committed locally, but the commit is not confirmed as durable, for example
    /// because the wait for synchronous standbys was cancelled. A failover may lose the write.
    #[error("worker {worker} committed, but the commit is not known to be durable")]
    InDoubt { worker: String },
    /// Another server became the group's primary during a statement. The outcome is unknown.
    #[error("worker {worker} was replaced as primary before it responded")]
    Superseded { worker: String },
    /// The server cancelled the statement at the deadline and rolled it back.
    #[error("worker {worker} cancelled a statement at the deadline")]
    StatementTimeout { worker: String },
    /// The worker's connection queue is too long. Nothing was sent.
    #[error("too many requests are waiting for worker {worker}")]
    Overloaded { worker: String },
    /// The rows exceed the API key's share of the coordinator's memory. Nothing was written.
    #[error(transparent)]
    Memory(#[from] MemoryError),
    /// The table is missing or the server is read-only: the routing snapshot is outdated, or the
    /// table has not been created yet. Nothing was written.
    #[error("worker {worker} has no such table, or its server is read-only")]
    Stale { worker: String },
    /// One of the tables in a multi-table read is missing. The caller should read them one by one.
    #[error("worker {worker} is missing one of the requested tables")]
    StaleBatch { worker: String },
    /// An index could not serve a search, and an exact scan did not finish in time.
    #[error("worker {worker} could not use its index ({}), and an exact scan ran out of time", cause.as_str())]
    IndexUnavailable {
        worker: String,
        /// The reason that the index was not used.
        cause: FallbackReason,
    },
    /// The shard is fenced (closed to writes) while a move hands it to another group, and the
    /// handover took too long or has too many waiting requests. Nothing was written.
    #[error("a shard on worker {worker} is being moved to another group")]
    Fenced { worker: String },
    /// A deadlock, a serialization failure or concurrent DDL rolled the transaction back. A retry may
    /// succeed.
    #[error("a transaction on worker {worker} conflicted with a concurrent one")]
    Conflict { worker: String },
    /// A privilege is missing, or row-level security applies to the table. Nothing was written.
    #[error("worker {worker} denied access to a table")]
    PermissionDenied {
        worker: String,
        #[source]
        source: tokio_postgres::Error,
    },
    /// The server rejected the statement for another reason, such as a bug in Atoll or a fault on
    /// the server. Nothing was written.
    #[error("worker {worker} rejected a statement")]
    Rejected {
        worker: String,
        #[source]
        source: tokio_postgres::Error,
    },
    /// A row could not be decoded, or holds an invalid value.
    #[error("worker {worker} returned a malformed row")]
    MalformedRow {
        worker: String,
        #[source]
        source: Box<dyn std::error::Error + Send + Sync>,
    },
}

impl ShardError {
    /// Classifies the error of a failed statement.
    pub(crate) fn from_postgres(worker: &str, error: tokio_postgres::Error) -> Self {
        let worker = worker.to_owned();
        let Some(state) = error.code() else {
            let is_decode_error = error.to_string().starts_with("error deserializing");
            return if is_decode_error {
                Self::MalformedRow { worker, source: Box::new(error) }
            } else {
                Self::ConnectionLost { worker, source: error.into() }
            };
        };

        if error.as_db_error().and_then(DbError::parsed_severity) == Some(Severity::Panic) {
            // After a PANIC, such as a failed WAL flush, crash recovery may still replay the
            // commit.
            return Self::ConnectionLost { worker, source: error.into() };
        }

        // A pooler reports a lost server connection with this code, and without a source location.
        if *state == SqlState::PROTOCOL_VIOLATION && error.as_db_error().and_then(DbError::routine).is_none() {
            return Self::ConnectionLost { worker, source: error.into() };
        }

        // These codes imply a rollback, because PostgreSQL does not abort a commit that has
        // started.
        if [SqlState::QUERY_CANCELED, SqlState::LOCK_NOT_AVAILABLE].contains(state) {
            return Self::StatementTimeout { worker };
        }

        let stale_states = [
            SqlState::UNDEFINED_TABLE,
            SqlState::INVALID_SCHEMA_NAME,
            SqlState::READ_ONLY_SQL_TRANSACTION,
            // Raised for a prepared statement whose table was recreated.
            SqlState::FEATURE_NOT_SUPPORTED,
        ];
        if stale_states.contains(state) {
            return Self::Stale { worker };
        }

        if [SqlState::T_R_DEADLOCK_DETECTED, SqlState::T_R_SERIALIZATION_FAILURE].contains(state) {
            return Self::Conflict { worker };
        }

        if [SqlState::ADMIN_SHUTDOWN, SqlState::CRASH_SHUTDOWN].contains(state) {
            // The server may have committed before it shut down.
            return Self::ConnectionLost { worker, source: error.into() };
        }

        if *state == SqlState::IDLE_IN_TRANSACTION_SESSION_TIMEOUT {
            // Through a pooler, the idle transaction may be the one that follows the commit.
            return Self::ConnectionLost { worker, source: error.into() };
        }

        if *state == SqlState::INSUFFICIENT_PRIVILEGE {
            return Self::PermissionDenied { worker, source: error };
        }
        if *state == SqlState::DISK_FULL {
            return Self::Unreachable { worker, source: Box::new(error) };
        }

        Self::Rejected { worker, source: error }
    }

    /// Returns true if the server or its pooler had reached a connection limit.
    pub fn is_connection_limit(&self) -> bool {
        let Self::Unreachable { source, .. } = self else { return false };
        matches!(source.downcast_ref::<ConnectError>(), Some(ConnectError::NoFreeConnection(_)))
    }

    /// Returns the reason that an API response reports in `failures`.
    pub fn reason(&self) -> FailureReason {
        match self {
            Self::Unreachable { .. }
            | Self::ConnectionLost { .. }
            | Self::InDoubt { .. }
            | Self::Superseded { .. }
            | Self::PermissionDenied { .. }
            | Self::Conflict { .. } => FailureReason::Unavailable,
            Self::DeadlineExceeded { .. } | Self::StatementTimeout { .. } => FailureReason::Deadline,
            Self::Overloaded { .. } | Self::Memory(_) => FailureReason::Overloaded,
            Self::Stale { .. } | Self::StaleBatch { .. } => FailureReason::Stale,
            Self::IndexUnavailable { .. } => FailureReason::IndexUnavailable,
            Self::Fenced { .. } => FailureReason::Fenced,
            Self::Rejected { .. } | Self::MalformedRow { .. } => FailureReason::Internal,
        }
    }

    /// Returns true if a write may have taken effect despite this error.
    pub fn outcome_unknown(&self) -> bool {
        self.clone_if_outcome_unknown().is_some()
    }

    /// Returns a copy of an error that leaves a write's outcome unknown, for each request that shared the write.
    pub fn clone_if_outcome_unknown(&self) -> Option<Self> {
        match self {
            Self::ConnectionLost { worker, source } => {
                Some(Self::ConnectionLost { worker: worker.clone(), source: Arc::clone(source) })
            }
            Self::DeadlineExceeded { worker } => Some(Self::DeadlineExceeded { worker: worker.clone() }),
            Self::InDoubt { worker } => Some(Self::InDoubt { worker: worker.clone() }),
            Self::Superseded { worker } => Some(Self::Superseded { worker: worker.clone() }),
            Self::Unreachable { .. }
            | Self::StatementTimeout { .. }
            | Self::Overloaded { .. }
            | Self::Memory(_)
            | Self::Stale { .. }
            | Self::StaleBatch { .. }
            | Self::IndexUnavailable { .. }
            | Self::Fenced { .. }
            | Self::Conflict { .. }
            | Self::PermissionDenied { .. }
            | Self::Rejected { .. }
            | Self::MalformedRow { .. } => None,
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use tokio::io::{AsyncWriteExt, duplex};
    use tokio_postgres::{Config, NoTls};

    /// Returns the classified error from a fake server that reports `disk_full` with this severity.
    async fn disk_full_error(severity: &str) -> ShardError {
        let fields = format!("S{severity}\0V{severity}\0C53100\0Mno space left\0\0");
        let length = u32::try_from(4 + fields.len()).unwrap().to_be_bytes();
        let (client, mut server) = duplex(1_024);
        server.write_all(&[b"E".as_slice(), &length, fields.as_bytes()].concat()).await.unwrap();
        ShardError::from_postgres("w", Config::new().user("u").connect_raw(client, NoTls).await.err().unwrap())
    }

    #[tokio::test]
    async fn server_panic_leaves_the_outcome_unknown() {
        assert!(disk_full_error("PANIC").await.outcome_unknown());
        assert!(
            matches!(disk_full_error("ERROR").await, ShardError::Unreachable { .. }),
            "an ERROR implies a rollback"
        );
    }
}
