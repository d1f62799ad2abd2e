//! Opens connections to the worker's PostgreSQL server.

use crate::config::Endpoint;
use crate::config::secret::{Secret, SecretError};
use crate::postgres::error::PgError;
use crate::postgres::session::{DISABLE_TRANSACTION_TIMEOUT, PgSession};
use atoll_common::{PostgresTls, Reloadable};
use std::net::IpAddr;
use std::time::Duration;
use tokio_postgres::Client;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The agent's `lock_timeout`. The lock holder takes priority, and the agent retries later.
const LOCK_TIMEOUT: Duration = Duration::from_secs(5);
/// TCP keepalives start after this idle time, to detect a network that silently drops packets.
/// Coordinators detect it the same way.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(10);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(1);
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
        config
            .keepalives_idle(KEEPALIVE_IDLE)
            .keepalives_interval(KEEPALIVE_INTERVAL)
            .tcp_user_timeout(TCP_USER_TIMEOUT);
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
