//! The error of a PostgreSQL connection or statement, classified by what the caller can do.

use std::time::Duration;
use tokio_postgres::error::SqlState;

/// An error from a PostgreSQL connection or statement.
#[derive(Debug, thiserror::Error)]
pub enum PgError {
    /// The connection failed or broke. A retry may succeed.
    #[error("PostgreSQL is unreachable")]
    Unreachable { source: tokio_postgres::Error },
    /// The server did not respond in time.
    #[error("PostgreSQL did not respond within {} s", timeout.as_secs_f32())]
    Timeout { timeout: Duration },
    /// A new connection of the indexes may belong to a later run of the server than their other ones.
    #[error("the indexes' connection to PostgreSQL has ended")]
    EpochEnded,
    /// The user lacks a privilege, which an operator must grant.
    #[error("the PostgreSQL user lacks the privilege to {operation}")]
    PermissionDenied { operation: String, source: tokio_postgres::Error },
    /// The state of a source or a copy does not let a move continue yet.
    #[error("{reason}")]
    CopyBlocked { reason: String },
    /// The state of a source or a copy does not let a move continue, and a retry cannot change that.
    #[error("{reason}")]
    CopyFailed { reason: String },
    /// Other transactions hold locks on a table that the statement needs exclusively.
    #[error("PostgreSQL could not {operation}: the table is locked by {holders}")]
    Locked { operation: String, holders: String },
    /// The server returned any other error.
    #[error("PostgreSQL could not {operation}")]
    Rejected { operation: String, source: tokio_postgres::Error },
}

impl PgError {
    /// Returns a closure for `map_err` that converts a driver error to the matching variant.
    ///
    /// `operation` is a verb phrase that completes "PostgreSQL could not …".
    pub fn classify(operation: impl Into<String>) -> impl FnOnce(tokio_postgres::Error) -> Self {
        move |source| {
            let code = source.code().cloned();
            if source.is_closed() || code.is_none() {
                return Self::Unreachable { source };
            }

            let operation = operation.into();
            if code == Some(SqlState::INSUFFICIENT_PRIVILEGE) {
                return Self::PermissionDenied { operation, source };
            }
            Self::Rejected { operation, source }
        }
    }

    /// Returns true if the statement's table, schema or other object does not exist, typically
    /// because it was dropped concurrently.
    pub fn is_undefined_object(&self) -> bool {
        let Self::Rejected { source, .. } = self else { return false };
        let codes = [SqlState::UNDEFINED_TABLE, SqlState::UNDEFINED_OBJECT, SqlState::INVALID_SCHEMA_NAME];
        source.code().is_some_and(|code| codes.contains(code))
    }

    /// Returns true if the statement's table or its schema does not exist.
    pub fn is_undefined_table(&self) -> bool {
        let Self::Rejected { source, .. } = self else { return false };
        source.code().is_some_and(|code| [SqlState::UNDEFINED_TABLE, SqlState::INVALID_SCHEMA_NAME].contains(code))
    }

    /// Returns true after a concurrent catalog update or a deadlock. A retry resolves both.
    pub fn is_transient_conflict(&self) -> bool {
        let Self::Rejected { source, .. } = self else { return false };
        let Some(error) = source.as_db_error() else { return false };

        // "tuple concurrently updated" has no SQLSTATE of its own.
        let concurrently_updated =
            *error.code() == SqlState::INTERNAL_ERROR && error.message().contains("concurrently updated");
        concurrently_updated || *error.code() == SqlState::T_R_DEADLOCK_DETECTED
    }

    /// Returns true if a lock was not granted in time.
    pub fn is_lock_timeout(&self) -> bool {
        let Self::Rejected { source, .. } = self else { return matches!(self, Self::Locked { .. }) };
        source.code() == Some(&SqlState::LOCK_NOT_AVAILABLE)
    }

    /// Returns true if other objects depend on the object to drop.
    pub fn has_dependent_objects(&self) -> bool {
        let Self::Rejected { source, .. } = self else { return false };
        source.code() == Some(&SqlState::DEPENDENT_OBJECTS_STILL_EXIST)
    }

    /// Returns true if `statement_timeout` or another session cancelled the statement.
    pub fn is_cancelled(&self) -> bool {
        let Self::Rejected { source, .. } = self else { return false };
        source.code() == Some(&SqlState::QUERY_CANCELED)
    }

    /// Returns true if the server could not allocate dynamic shared memory.
    ///
    /// A full disk has the same SQLSTATE, so this checks the routine that raised the error.
    pub fn is_out_of_shared_memory(&self) -> bool {
        let Self::Rejected { source, .. } = self else { return false };
        let routine = source.as_db_error().and_then(|error| error.routine());
        routine.is_some_and(|routine| routine.starts_with("dsm_impl"))
    }

    /// Returns true if the connection must be discarded, because it is closed or timed out.
    pub fn is_connection_unusable(&self) -> bool {
        self.is_disconnected() || matches!(self, Self::Timeout { .. })
    }

    /// Returns true if the connection was closed or never established.
    ///
    /// PostgreSQL reports a shutdown or a terminated backend as an ordinary statement error.
    pub fn is_disconnected(&self) -> bool {
        let Self::Rejected { source, .. } = self else {
            return matches!(self, Self::Unreachable { .. } | Self::EpochEnded);
        };
        source.code().is_some_and(|code| [SqlState::ADMIN_SHUTDOWN, SqlState::CRASH_SHUTDOWN].contains(code))
    }

    /// Returns true if the server is not accepting connections, during recovery or a shutdown.
    pub fn is_starting_or_stopping(&self) -> bool {
        let Self::Rejected { source, .. } = self else { return false };
        source.code() == Some(&SqlState::CANNOT_CONNECT_NOW)
    }

    /// Returns PostgreSQL's message if it rejected a connection because of a connection limit.
    pub fn connection_limit_message(&self) -> Option<&str> {
        let Self::Rejected { source, .. } = self else { return None };
        let error = source.as_db_error()?;
        (*error.code() == SqlState::TOO_MANY_CONNECTIONS).then_some(error.message())
    }

    /// Returns true if password authentication failed.
    pub fn is_wrong_password(&self) -> bool {
        let Self::Rejected { source, .. } = self else { return false };
        source.code() == Some(&SqlState::INVALID_PASSWORD)
    }

    /// Returns true if the user lacks a required privilege.
    pub fn is_permission_denied(&self) -> bool {
        matches!(self, Self::PermissionDenied { .. })
    }
}
