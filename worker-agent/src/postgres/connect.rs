//! Opens connections to the worker's PostgreSQL server, and classifies the errors that it returns.

use crate::config::Endpoint;
use crate::config::secret::{Secret, SecretError};
use crate::postgres::session::{DISABLE_TRANSACTION_TIMEOUT, PgSession};
use atoll_common::{PostgresTls, Reloadable};
use std::net::IpAddr;
use std::time::Duration;
use tokio_postgres::Client;
use tokio_postgres::error::SqlState;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The agent's `lock_timeout`. The lock holder takes priority, and the agent retries later.
const LOCK_TIMEOUT: Duration = Duration::from_secs(5);
/// TCP keepalives start after this idle time, to detect a network that silently drops packets.
/// Coordinators detect it the same way.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(10);
const TCP_USER_TIMEOUT: Duration = Duration::from_secs(20);

/// The address and credentials for connecting to a PostgreSQL server.
#[derive(Debug, Clone)]
pub struct ConnectOptions {
    /// The host name, which the server's certificate must match.
    pub host: String,
    /// The IP address to connect to instead of resolving `host` (libpq's `hostaddr`).
    pub address: Option<IpAddr>,
    pub port: u16,
    pub user: String,
    /// `None` if the user needs no password.
    pub password: Option<Reloadable<Secret, SecretError>>,
    /// The worker's database.
    pub database: String,
    /// An existing database to connect to in order to create `database`. `None` if the agent must
    /// not create it.
    pub maintenance_database: Option<String>,
    pub tls: PostgresTls,
}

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
    /// A move's replication slot was lost, together with changes that the target has not received.
    #[error(
        "the move's replication slot was lost: the source failed over or exceeded `max_slot_wal_keep_size`, or \
         Patroni dropped the slot because `ignore_slots` does not match it"
    )]
    SlotLost,
    /// The state of a source or a copy does not let a resharding job continue yet.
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

    /// Returns true if the object to drop is in use.
    pub fn is_object_in_use(&self) -> bool {
        let Self::Rejected { source, .. } = self else { return false };
        source.code() == Some(&SqlState::OBJECT_IN_USE)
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

impl ConnectOptions {
    /// Returns a copy of these options for another server.
    pub fn with_endpoint(&self, endpoint: &Endpoint) -> Self {
        Self { host: endpoint.host.clone(), address: None, port: endpoint.port, ..self.clone() }
    }

    /// Connects to the worker's database. A zero `statement_timeout` disables the timeout.
    ///
    /// The session uses `synchronous_commit = local`, because the agent must be able to create
    /// tables and release locks while the synchronous standbys are down. A failover can lose such a
    /// commit, which is safe:
    ///
    /// - Applying the desired state again redoes the change.
    /// - Drops explicitly [wait for standbys](crate::postgres::applied_version::wait_for_standbys).
    /// - An acknowledged write follows its table's creation in the WAL, so it preserves the table
    ///   too.
    ///
    /// # Errors
    ///
    /// Fails if the server is unreachable, does not respond within 5 seconds, or rejects the login.
    pub async fn connect(&self, statement_timeout: Duration) -> Result<PgSession, PgError> {
        self.connect_to(&self.database, statement_timeout).await
    }

    /// Connects to the worker's database for a step of a shard move.
    ///
    /// A failover must not lose a step that the catalog has recorded, so the caller chooses
    /// `synchronous_commit` through `options`, a string of `-c name=value` flags.
    pub async fn connect_for_moves(
        &self,
        application_name: &str,
        statement_timeout: Duration,
        options: &str,
    ) -> Result<PgSession, PgError> {
        self.open(&self.database, application_name, statement_timeout, options).await
    }

    /// Like [`Self::connect`], but connects to `database`.
    pub async fn connect_to(&self, database: &str, statement_timeout: Duration) -> Result<PgSession, PgError> {
        self.open(database, "atoll-agent", statement_timeout, "-c synchronous_commit=local").await
    }

    /// Checks the credentials by logging in and disconnecting cleanly.
    ///
    /// Dropping a session skips the Terminate message, which makes a server with TLS log a
    /// complaint.
    pub async fn try_login(&self) -> Result<(), PgError> {
        let (client, connection) = self.log_in(&self.database, "atoll-agent", CONNECT_TIMEOUT, "").await?;
        drop(client);
        let _ = tokio::time::timeout(CONNECT_TIMEOUT, connection).await;
        Ok(())
    }

    /// Opens a session. `options` holds `-c name=value` flags, which override the default settings.
    pub(crate) async fn open(
        &self,
        database: &str,
        application_name: &str,
        statement_timeout: Duration,
        options: &str,
    ) -> Result<PgSession, PgError> {
        let (client, connection) = self.log_in(database, application_name, statement_timeout, options).await?;
        let timeout = (!statement_timeout.is_zero()).then_some(statement_timeout);
        let session = PgSession::new(client, timeout, tokio::spawn(connection).abort_handle());

        session.run("disable transaction_timeout", DISABLE_TRANSACTION_TIMEOUT).await?;
        Ok(session)
    }

    /// Returns a client and its connection future, which must be polled while the client is in use.
    async fn log_in(
        &self,
        database: &str,
        application_name: &str,
        statement_timeout: Duration,
        options: &str,
    ) -> Result<(Client, impl Future<Output = ()> + use<>), PgError> {
        let mut config = tokio_postgres::Config::new();
        config.host(&self.host).port(self.port).user(&self.user).dbname(database);
        config.application_name(application_name).connect_timeout(CONNECT_TIMEOUT);
        config.keepalives_idle(KEEPALIVE_IDLE).tcp_user_timeout(TCP_USER_TIMEOUT);
        config.options(format!(
            "-c statement_timeout={} -c lock_timeout={} -c client_min_messages=warning -c standard_conforming_strings=on \
             -c default_transaction_isolation=read\\ committed -c row_security=off {options}",
            statement_timeout.as_millis(),
            LOCK_TIMEOUT.as_millis()
        ));

        if let Some(password) = &self.password {
            config.password(password.current().expose());
        }
        if let Some(address) = self.address {
            config.hostaddr(address);
        }
        config.ssl_mode(self.tls.ssl_mode());

        let result = tokio::time::timeout(CONNECT_TIMEOUT, config.connect(self.tls.clone())).await;
        let (client, connection) = result
            .map_err(|_| PgError::Timeout { timeout: CONNECT_TIMEOUT })?
            .map_err(PgError::classify(format!("accept a connection from `{}` to database `{database}`", self.user)))?;

        let drive_connection = async move {
            if let Err(error) = connection.await {
                tracing::debug!(%error, "PostgreSQL connection closed with an error");
            }
        };
        Ok((client, drive_connection))
    }
}
