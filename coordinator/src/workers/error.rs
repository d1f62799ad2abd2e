//! Why a shard gave no answer.

use tokio_postgres::error::{DbError, Severity, SqlState};

/// Why a shard gave no answer, by what the caller can do about it.
#[derive(Debug, thiserror::Error)]
pub enum ShardError {
    /// The server can't be reached, and nothing was sent to it.
    #[error("worker {worker} can't be reached")]
    Unreachable {
        /// The worker.
        worker: String,
        /// What went wrong.
        #[source]
        source: Box<dyn std::error::Error + Send + Sync>,
    },
    /// The connection broke while a statement was under way: what was sent may have happened.
    #[error("the connection to worker {worker} broke")]
    Broken {
        /// The worker.
        worker: String,
        /// What went wrong.
        #[source]
        source: tokio_postgres::Error,
    },
    /// No answer before the deadline: what was sent may have happened.
    #[error("worker {worker} gave no answer before the deadline")]
    Deadline {
        /// The worker.
        worker: String,
    },
    /// The server committed, and then did not wait until enough of its standbys had it: a failover may take back what was sent.
    #[error("worker {worker} committed, but the commit is not known to be durable")]
    InDoubt {
        /// The worker.
        worker: String,
    },
    /// Another server became the primary of the group while a statement was under way: what was sent may have happened.
    #[error("worker {worker} gave no answer before another took its place as primary")]
    Superseded {
        /// The worker.
        worker: String,
    },
    /// The server ended a statement at the deadline; nothing happened.
    #[error("worker {worker} ended a statement at the deadline")]
    TimedOut {
        /// The worker.
        worker: String,
    },
    /// Too many requests wait for the worker; nothing was sent.
    #[error("too many requests wait for worker {worker}")]
    Overloaded {
        /// The worker.
        worker: String,
    },
    /// The shard is not there (any more): the view is out of date, or the table is not made yet. Nothing happened.
    #[error("worker {worker} has no such table, or its server is read-only")]
    Stale {
        /// The worker.
        worker: String,
    },
    /// The shard is being handed over to another group, and that took too long, or too many requests wait for it. Nothing happened.
    #[error("a shard on worker {worker} is being handed over")]
    Fenced {
        /// The worker.
        worker: String,
    },
    /// Another transaction was in the way; nothing happened, and a retry may succeed.
    #[error("a concurrent transaction on worker {worker} was in the way")]
    Conflict {
        /// The worker.
        worker: String,
    },
    /// A privilege is missing, or row-level security applies to the table. Nothing happened.
    #[error("worker {worker} denied access to a table")]
    Denied {
        /// The worker.
        worker: String,
        /// PostgreSQL's error.
        #[source]
        source: tokio_postgres::Error,
    },
    /// The server refused the statement; nothing happened. Our fault, or the server is in trouble.
    #[error("worker {worker} refused a statement")]
    Refused {
        /// The worker.
        worker: String,
        /// What it said.
        #[source]
        source: tokio_postgres::Error,
    },
    /// A row is not what its table should hold.
    #[error("worker {worker} gave a row that makes no sense")]
    Malformed {
        /// The worker.
        worker: String,
        /// What it was.
        #[source]
        source: Box<dyn std::error::Error + Send + Sync>,
    },
}

impl ShardError {
    /// What a failed statement means.
    pub(super) fn of(worker: &str, error: tokio_postgres::Error) -> Self {
        let worker = worker.to_owned();
        let Some(state) = error.code() else {
            let conversion = error.to_string().starts_with("error deserializing");
            return match conversion {
                true => Self::Malformed { worker, source: Box::new(error) },
                false => Self::Broken { worker, source: error },
            };
        };
        if error.as_db_error().and_then(DbError::parsed_severity) == Some(Severity::Panic) {
            // Such as of a log that can't be flushed: the commit may stand in it, and come back with the server.
            return Self::Broken { worker, source: error };
        }
        // A server that says so has rolled back: it does not end a commit that has begun.
        if [SqlState::QUERY_CANCELED, SqlState::LOCK_NOT_AVAILABLE].contains(state) {
            return Self::TimedOut { worker };
        }
        if [
            SqlState::UNDEFINED_TABLE,
            SqlState::INVALID_SCHEMA_NAME,
            SqlState::READ_ONLY_SQL_TRANSACTION,
            // A cached statement whose table was made anew.
            SqlState::FEATURE_NOT_SUPPORTED,
        ]
        .contains(state)
        {
            return Self::Stale { worker };
        }
        if [SqlState::T_R_DEADLOCK_DETECTED, SqlState::T_R_SERIALIZATION_FAILURE].contains(state) {
            return Self::Conflict { worker };
        }
        if [SqlState::ADMIN_SHUTDOWN, SqlState::CRASH_SHUTDOWN].contains(state) {
            // The server may have committed before it went.
            return Self::Broken { worker, source: error };
        }
        if *state == SqlState::INSUFFICIENT_PRIVILEGE {
            return Self::Denied { worker, source: error };
        }
        if *state == SqlState::DISK_FULL {
            return Self::Unreachable { worker, source: Box::new(error) };
        }
        Self::Refused { worker, source: error }
    }

    /// What a failure to connect means: nothing was sent yet.
    pub(super) fn of_connecting(worker: &str, error: tokio_postgres::Error) -> Self {
        let worker = worker.to_owned();
        match error.code() {
            Some(state) if *state == SqlState::TOO_MANY_CONNECTIONS => Self::Overloaded { worker },
            Some(_) | None => Self::Unreachable { worker, source: Box::new(error) },
        }
    }

    /// The word for it in an answer's `failures`.
    pub fn reason(&self) -> &'static str {
        match self {
            Self::Unreachable { .. }
            | Self::Broken { .. }
            | Self::InDoubt { .. }
            | Self::Superseded { .. }
            | Self::Denied { .. }
            | Self::Conflict { .. } => "unavailable",
            Self::Deadline { .. } | Self::TimedOut { .. } => "deadline",
            Self::Overloaded { .. } => "overloaded",
            Self::Stale { .. } => "stale",
            Self::Fenced { .. } => "fenced",
            Self::Refused { .. } | Self::Malformed { .. } => "internal",
        }
    }

    /// Whether a statement that writes may have taken effect all the same.
    pub fn outcome_unknown(&self) -> bool {
        match self {
            Self::Broken { .. } | Self::Deadline { .. } | Self::InDoubt { .. } | Self::Superseded { .. } => true,
            Self::Unreachable { .. }
            | Self::TimedOut { .. }
            | Self::Overloaded { .. }
            | Self::Stale { .. }
            | Self::Fenced { .. }
            | Self::Conflict { .. }
            | Self::Denied { .. }
            | Self::Refused { .. }
            | Self::Malformed { .. } => false,
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use tokio::io::{AsyncWriteExt, duplex};
    use tokio_postgres::{Config, NoTls};

    /// What the driver makes of a server that says its disk is full.
    async fn full_disk(severity: &str) -> ShardError {
        let fields = format!("S{severity}\0V{severity}\0C53100\0Mno space left\0\0");
        let length = u32::try_from(4 + fields.len()).unwrap().to_be_bytes();
        let (ours, mut server) = duplex(1_024);
        server.write_all(&[b"E".as_slice(), &length, fields.as_bytes()].concat()).await.unwrap();
        ShardError::of("w", Config::new().user("u").connect_raw(ours, NoTls).await.err().unwrap())
    }

    #[tokio::test]
    async fn a_server_that_panics_may_have_committed() {
        assert!(full_disk("PANIC").await.outcome_unknown());
        assert!(matches!(full_disk("ERROR").await, ShardError::Unreachable { .. }), "it has rolled back");
    }
}
