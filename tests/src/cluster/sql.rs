//! Runs SQL directly on a worker, bypassing the coordinators, to inspect or tamper with its state.

use tokio_postgres::{NoTls, SimpleQueryMessage};

/// Counts the coordinators' statements that are waiting for a lock. Do not poll this within one
/// transaction, because PostgreSQL caches `pg_stat_activity` until the transaction ends.
pub const LOCK_WAITERS_SQL: &str =
    "select count(*) from pg_stat_activity where application_name = 'atoll' and wait_event_type = 'Lock'";

/// Runs `statement` on a new connection, and returns the first column of each row as text. NULLs
/// are skipped.
pub async fn rows(dsn: &str, statement: &str) -> Vec<String> {
    try_rows(dsn, statement).await.unwrap_or_else(|error| panic!("{dsn}: {statement}: {error}"))
}

/// Like [`rows`], but does not panic.
///
/// # Errors
///
/// Returns the connection error or the server's error as text.
pub async fn try_rows(dsn: &str, statement: &str) -> Result<Vec<String>, String> {
    let describe = |error: tokio_postgres::Error| format!("{error:?}");
    let (client, connection) = tokio_postgres::connect(dsn, NoTls).await.map_err(describe)?;
    let connection = tokio::spawn(connection);
    let messages = client.simple_query(statement).await;
    drop(client);
    let connection_result = connection.await.expect("the connection task does not panic");
    let messages = messages.map_err(describe)?;
    connection_result.map_err(describe)?;
    let mut first_column = Vec::new();
    for message in &messages {
        if let SimpleQueryMessage::Row(row) = message {
            first_column.extend(row.get(0).map(str::to_owned));
        }
    }
    Ok(first_column)
}

/// A connection that stays open, for example to hold a transaction.
#[derive(Debug)]
pub struct SqlSession(tokio_postgres::Client);

impl SqlSession {
    pub async fn open(dsn: &str) -> Self {
        let (client, connection) =
            tokio_postgres::connect(dsn, NoTls).await.unwrap_or_else(|error| panic!("{dsn}: {error:?}"));
        tokio::spawn(connection);
        Self(client)
    }

    /// Runs one or more statements, and panics if one fails.
    pub async fn run(&self, statements: &str) {
        self.0.batch_execute(statements).await.unwrap_or_else(|error| panic!("{statements}: {error:?}"));
    }
}
