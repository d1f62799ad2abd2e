//! Connections through PgBouncer in transaction mode.
//!
//! Each transaction may run on another backend, and the connection outlives a restart of the server.
//! A pooled session therefore relies on no session state:
//!
//! - Every read and write is a transaction block that sets its settings with `set local`.
//! - Every read checks again whether the server is a standby, and which index epoch it has.
//! - A `quorum` commit uses `commit and chain`, so that the same backend verifies it.
//! - A prepared statement's text carries a tag that changes when statements become outdated.
//!   PgBouncer shares statements by text, and would otherwise keep one whose table was recreated.

use super::identity::{ServerIdentity, WrongServer};
use super::manager;
use atoll_core::routing::WorkerRoute;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio_postgres::{Client, Error, SimpleQueryMessage};

/// The state that the sessions of one pooled worker share.
#[derive(Debug)]
pub(super) struct Pooler {
    set_local_sql: String,
    expected: ServerIdentity,
    /// True if the last transaction that checked ran on a standby.
    is_standby: AtomicBool,
}

/// A mistake in a pooler's configuration. Each message includes the remedy.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum PoolerProblem {
    #[error("the pooler does not keep a transaction on one backend: set `pool_mode = transaction`")]
    NoTransactions,
    #[error(
        "the pooler does not track prepared statements: use PgBouncer 1.21 or newer, with \
         `pool_mode = transaction` and `max_prepared_statements` above 0"
    )]
    NoPreparedStatements,
    #[error(
        "the pooler rejected the login ({0}): give it the password of `atoll_rw` and an entry for the worker's \
         database"
    )]
    LoginRejected(String),
    #[error(
        "the pooler {0}: correct its `[databases]` entry, or the agent's \
         `postgres.pooler_*` settings"
    )]
    WrongTarget(WrongServer),
    #[error("the pooler leads to a standby, although this worker is a primary: point it at the primary")]
    Standby,
}

impl Pooler {
    /// Returns `None` if the worker has no pooler.
    pub(super) fn for_route(route: &WorkerRoute, statement_timeout: Duration) -> Option<Self> {
        let expected = ServerIdentity::behind_pooler(route)?;
        let set_local_sql = manager::set_local_sql(statement_timeout);
        Some(Self { set_local_sql, expected, is_standby: AtomicBool::new(false) })
    }

    pub(super) fn is_standby(&self) -> bool {
        self.is_standby.load(Ordering::Relaxed)
    }

    /// Inserts the default settings after the `begin` command that `sql` starts with.
    /// `lock_timeout_ms` replaces the default lock timeout.
    pub(super) fn with_defaults(&self, sql: &str, lock_timeout_ms: Option<u64>) -> String {
        let (begin, rest) = sql.split_once(';').unwrap_or((sql, ""));
        let isolation = if begin.contains("isolation level") { "" } else { " isolation level read committed" };
        let lock_timeout = lock_timeout_ms.map(|ms| format!(" set local lock_timeout = {ms};")).unwrap_or_default();

        format!("{begin}{isolation}; {};{lock_timeout}{rest}", self.set_local_sql)
    }

    /// Runs `sql`. If it selects `pg_is_in_recovery()`, records the result.
    pub(super) async fn run_and_record_role(&self, client: &Client, sql: &str) -> Result<(), Error> {
        for message in client.simple_query(sql).await? {
            if let SimpleQueryMessage::Row(row) = message {
                self.is_standby.store(row.get(0) == Some("t"), Ordering::Relaxed);
            }
        }
        Ok(())
    }

    /// Checks a new connection. Returns the pooler's problem, if it has one, and the caller must
    /// then close the connection.
    ///
    /// The settings are read back in a later round trip than the one that sets them, as a write's
    /// statements depend on them.
    pub(super) async fn verify(&self, client: &Client) -> Result<Option<PoolerProblem>, Error> {
        let begin = self.with_defaults("begin; set local synchronous_commit = local; select pg_is_in_recovery()", None);
        self.run_and_record_role(client, &begin).await?;

        // The driver names its statements s0, s1 and so on. A pooler that tracks them renames them.
        let check = "select current_setting('row_security') = 'off' and current_setting('synchronous_commit') = 'local', \
             not exists (select from pg_prepared_statements where name ~ '^s[0-9]+$')";
        let row = client.query_one(check, &[]).await?;
        if !row.try_get::<_, bool>(0)? {
            return Ok(Some(PoolerProblem::NoTransactions));
        }
        if !row.try_get::<_, bool>(1)? {
            return Ok(Some(PoolerProblem::NoPreparedStatements));
        }

        let found = ServerIdentity::read(client).await?;
        client.batch_execute("commit").await?;
        Ok(found.compare(&self.expected).map(PoolerProblem::WrongTarget))
    }
}

impl PoolerProblem {
    /// Recognizes a configuration mistake in an error message. PgBouncer gives all of its own errors
    /// one SQLSTATE. Returns `None` for an error that may be temporary.
    pub(super) fn from_message(message: &str) -> Option<Self> {
        if message.contains("statement pooling mode") {
            return Some(Self::NoTransactions);
        }

        let rejections = ["authentication failed", "no such user", "no such database", "login rejected"];
        rejections.iter().any(|text| message.contains(text)).then(|| Self::LoginRejected(message.to_owned()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn transaction_settings_follow_the_defaults() {
        let set_local_sql = "DEFAULTS".to_owned();
        let expected = ServerIdentity::default();
        let pooler = Pooler { set_local_sql, expected, is_standby: AtomicBool::new(false) };
        assert_eq!(pooler.with_defaults("begin; OWN", None), "begin isolation level read committed; DEFAULTS; OWN");
        assert_eq!(
            pooler.with_defaults("begin isolation level repeatable read; OWN", Some(5)),
            "begin isolation level repeatable read; DEFAULTS; set local lock_timeout = 5; OWN"
        );
    }

    #[test]
    fn outage_is_not_a_configuration_mistake() {
        assert!(PoolerProblem::from_message("SASL authentication failed").is_some());
        assert_eq!(PoolerProblem::from_message("server conn crashed?"), None);
    }
}
