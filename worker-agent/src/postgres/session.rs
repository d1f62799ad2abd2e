//! A PostgreSQL connection with a client-side statement timeout.
//!
//! The server's `statement_timeout` is not enough: a hung server, or a network that drops packets,
//! never returns an error.

use crate::postgres::error::PgError;
use crate::postgres::parameter::TypedParameter;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::time::Duration;
use tokio::task::AbortHandle;
use tokio_postgres::types::{ToSql, Type};
use tokio_postgres::{Client, Row, Statement};

/// The client waits this much longer than `statement_timeout`, so that the server's error arrives
/// first.
const TIMEOUT_GRACE_PERIOD: Duration = Duration::from_secs(1);

/// Disables a `transaction_timeout` set on the database, which would abort long index builds. It
/// cannot be a connection option, because PostgreSQL before 17 rejects the setting.
pub(super) const DISABLE_TRANSACTION_TIMEOUT: &str =
    "select set_config('transaction_timeout', '0', false) where current_setting('transaction_timeout', true) <> '0'";

/// A connection to PostgreSQL. Discard it after an error for which
/// [`PgError::is_connection_unusable`] is true.
///
/// The `operation` argument of each method is a verb phrase that completes the error message
/// "PostgreSQL could not …".
///
/// A method sends its statement when it is first polled. `futures::try_join!` therefore pipelines
/// statements in the order of its arguments.
pub struct PgSession {
    client: Client,
    /// `None` if statements may run indefinitely.
    statement_timeout: Option<Duration>,
    connection_task: AbortHandle,
    /// The statements of [`Self::query_prepared`], by their text.
    prepared: Mutex<HashMap<String, Statement>>,
}

impl std::fmt::Debug for PgSession {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("PgSession").finish_non_exhaustive()
    }
}

impl Drop for PgSession {
    fn drop(&mut self) {
        // The connection task would otherwise wait indefinitely for a hung server.
        self.connection_task.abort();
    }
}

impl PgSession {
    pub(crate) fn new(client: Client, timeout: Option<Duration>, connection_task: AbortHandle) -> Self {
        Self { client, statement_timeout: timeout, connection_task, prepared: Mutex::default() }
    }

    /// Resets all session settings and sets a new statement timeout. Zero disables the timeout.
    pub async fn reset(mut self, timeout: Duration) -> Result<Self, PgError> {
        // If the new timeout is zero, the previous one still bounds the reset itself.
        self.statement_timeout = Some(timeout).filter(|timeout| !timeout.is_zero()).or(self.statement_timeout);
        self.run(
            "reset the session",
            &format!("reset all; {DISABLE_TRANSACTION_TIMEOUT}; set statement_timeout = {}", timeout.as_millis()),
        )
        .await?;
        self.statement_timeout = self.statement_timeout.filter(|_| !timeout.is_zero());
        Ok(self)
    }

    /// Returns the statement timeout, or zero if there is none.
    pub fn statement_timeout(&self) -> Duration {
        self.statement_timeout.unwrap_or_default()
    }

    /// Returns the driver's client, for prepared or streamed statements. The caller must bound each
    /// wait.
    pub(crate) fn client(&self) -> &Client {
        &self.client
    }

    /// Returns true if the connection is closed.
    pub fn is_closed(&self) -> bool {
        self.client.is_closed()
    }

    /// Runs statements without parameters as one simple query, and thus in one implicit
    /// transaction.
    pub async fn run(&self, operation: impl Into<String>, statements: &str) -> Result<(), PgError> {
        self.with_timeout(operation, self.client.batch_execute(statements)).await
    }

    /// Keeps this session's reads out of `pg_stat_user_tables`, so that they do not count as query
    /// load. Does nothing without the privilege to set `track_counts`. The session must not write
    /// afterwards, because autovacuum would miss its changes.
    pub async fn disable_access_statistics(&self) -> Result<(), PgError> {
        let statement =
            "select set_config('track_counts', 'off', false) where has_parameter_privilege('track_counts', 'set')";
        self.run("disable track_counts", statement).await
    }

    /// Changes the name under which `pg_stat_activity` shows this session.
    pub async fn set_application_name(&self, name: &str) -> Result<(), PgError> {
        self.query("name the session", "select set_config('application_name', $1, false)", &[&name]).await.map(drop)
    }

    /// Executes a statement and returns the number of affected rows.
    pub async fn execute(
        &self,
        operation: impl Into<String>,
        statement: &str,
        parameters: &[&dyn TypedParameter],
    ) -> Result<u64, PgError> {
        self.with_timeout(operation, self.client.execute_typed(statement, &with_types(parameters))).await
    }

    /// Runs a query in one round trip, and returns all of its rows.
    ///
    /// Every column must have a built-in type. The driver looks up any other type on the same
    /// connection before it reads the rows, which deadlocks if the result is large
    /// (<https://github.com/rust-postgres/rust-postgres/pull/1348>).
    pub async fn query(
        &self,
        operation: impl Into<String>,
        statement: &str,
        parameters: &[&dyn TypedParameter],
    ) -> Result<Vec<Row>, PgError> {
        let rows = self.with_timeout(operation, self.client.query_typed(statement, &with_types(parameters))).await?;

        debug_assert!(rows.first().is_none_or(has_built_in_types), "a column has no built-in type: {statement}");
        Ok(rows)
    }

    /// Like [`Self::query`], but keeps the statement prepared until the session ends. The first call
    /// takes 2 round trips, and cannot be pipelined.
    pub async fn query_prepared(
        &self,
        operation: &str,
        text: &str,
        parameters: &[&dyn TypedParameter],
    ) -> Result<Vec<Row>, PgError> {
        let (values, types): (Vec<_>, Vec<_>) = with_types(parameters).into_iter().unzip();

        let cached = self.prepared.lock().get(text).cloned();
        let statement = match cached {
            Some(statement) => statement,
            None => {
                let statement = self.with_timeout(operation, self.client.prepare_typed(text, &types)).await?;
                self.prepared.lock().insert(text.to_owned(), statement.clone());
                statement
            }
        };

        self.with_timeout(operation, self.client.query(&statement, &values)).await
    }

    /// Runs a query that must return exactly one row.
    pub async fn query_one(
        &self,
        operation: impl Into<String>,
        statement: &str,
        parameters: &[&dyn TypedParameter],
    ) -> Result<Row, PgError> {
        self.with_timeout(operation, self.client.query_typed_one(statement, &with_types(parameters))).await
    }

    /// Runs a query that must return at most one row.
    pub async fn query_opt(
        &self,
        operation: impl Into<String>,
        statement: &str,
        parameters: &[&dyn TypedParameter],
    ) -> Result<Option<Row>, PgError> {
        self.with_timeout(operation, self.client.query_typed_opt(statement, &with_types(parameters))).await
    }

    /// Awaits a driver call under the client-side timeout, and classifies its error.
    pub(crate) async fn with_timeout<T>(
        &self,
        operation: impl Into<String>,
        response: impl Future<Output = Result<T, tokio_postgres::Error>>,
    ) -> Result<T, PgError> {
        let result = match self.statement_timeout {
            Some(timeout) => tokio::time::timeout(timeout + TIMEOUT_GRACE_PERIOD, response)
                .await
                .map_err(|_| PgError::Timeout { timeout })?,
            None => response.await,
        };
        result.map_err(PgError::classify(operation))
    }
}

fn has_built_in_types(row: &Row) -> bool {
    row.columns().iter().all(|column| Type::from_oid(column.type_().oid()).is_some())
}

fn with_types<'a>(parameters: &[&'a dyn TypedParameter]) -> Vec<(&'a (dyn ToSql + Sync), Type)> {
    parameters.iter().map(|&parameter| (parameter as &(dyn ToSql + Sync), parameter.sql_type())).collect()
}
