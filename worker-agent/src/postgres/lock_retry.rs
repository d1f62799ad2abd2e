//! Runs DDL that needs an exclusive lock on a busy table.
//!
//! A waiting request for an exclusive lock blocks every statement that queues behind it. Each
//! attempt but the last therefore uses a short `lock_timeout`, with exponential backoff between
//! attempts. The attempts end early if an old transaction holds the lock, because such a wait would
//! delay all other schema changes, and probably fail.

use crate::postgres::error::PgError;
use crate::postgres::session::PgSession;
use atoll_common::backoff::Backoff;
use atoll_proto::internal::agent::COORDINATOR_ROLE;
use std::time::Duration;

/// The `lock_timeout` of every attempt but the last.
const LOCK_TIMEOUT_MS: u32 = 200;
/// The `lock_timeout` of the last attempt. It exceeds PostgreSQL's `deadlock_timeout` of 1 second,
/// after which PostgreSQL cancels a blocking autovacuum.
const FINAL_LOCK_TIMEOUT_MS: u32 = 1_500;
/// The number of attempts before the last, longer one.
const SHORT_ATTEMPTS: u32 = 5;
/// Blockers are cancelled only after this many attempts, because most statements finish quickly.
const ATTEMPTS_BEFORE_CANCEL: u32 = 2;
const MIN_RETRY_DELAY: Duration = Duration::from_millis(100);
const MAX_RETRY_DELAY: Duration = Duration::from_millis(1_600);
/// The most lock holders that an error names.
const MAX_LISTED_BLOCKERS: usize = 3;

/// Selects the sessions to cancel when a table stays locked.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CancelPolicy {
    /// Leaves all sessions running.
    Never,
    /// Cancels the agent's own background work, which is retried later.
    Agent,
    /// Also terminates the coordinators' backends. Used for a table that the catalog has dropped.
    AgentAndCoordinators,
    /// Terminates the backends of all roles. Used if writes fail until the statement has run.
    Everyone,
}

/// Runs `statements` in one transaction, and retries while other sessions block it.
///
/// `table` is the quoted, qualified name of the table that the statements lock exclusively.
///
/// # Errors
///
/// Fails with [`PgError::Locked`] if the last attempt is still blocked. Unless the policy is
/// [`CancelPolicy::Never`], it does so as soon as a holder that the policy spares is 2 seconds old.
/// Also fails on any error other than a lock timeout or a transient conflict.
pub async fn run(
    session: &PgSession,
    operation: &str,
    statements: &str,
    table: &str,
    cancel_policy: CancelPolicy,
) -> Result<(), PgError> {
    let attempt = async |lock_timeout_ms: u32| {
        session.run(operation, &format!("set local lock_timeout = {lock_timeout_ms};\n{statements}")).await
    };

    let mut backoff = Backoff::new(MIN_RETRY_DELAY, MAX_RETRY_DELAY);
    for attempts in 1..=SHORT_ATTEMPTS {
        if cancel_policy != CancelPolicy::Never {
            let blockers = list_blockers(session, table).await?;
            check_unlocked(operation, blockers.iter().filter(|blocker| blocker.outlasts(cancel_policy)))?;
        }

        match attempt(LOCK_TIMEOUT_MS).await {
            Err(error) if error.is_lock_timeout() || error.is_transient_conflict() => {}
            result => return result,
        }

        tokio::time::sleep(backoff.next_delay()).await;
        if attempts >= ATTEMPTS_BEFORE_CANCEL {
            cancel_blockers(session, table, cancel_policy).await?;
        }
    }

    let result = attempt(FINAL_LOCK_TIMEOUT_MS).await;
    if result.as_ref().is_err_and(PgError::is_lock_timeout) {
        let blockers = list_blockers(session, table).await?;
        check_unlocked(operation, blockers.iter())?;
    }
    result
}

/// A transaction that holds a lock on a table.
struct Blocker {
    description: String,
    is_old: bool,
    is_agent: bool,
    is_coordinator: bool,
}

impl Blocker {
    /// Returns true if the transaction will probably outlast all attempts.
    fn outlasts(&self, cancel_policy: CancelPolicy) -> bool {
        let is_cancelled = match cancel_policy {
            CancelPolicy::Never => false,
            CancelPolicy::Agent => self.is_agent,
            CancelPolicy::AgentAndCoordinators => self.is_agent || self.is_coordinator,
            CancelPolicy::Everyone => true,
        };
        self.is_old && !is_cancelled
    }
}

async fn list_blockers(session: &PgSession, table: &str) -> Result<Vec<Blocker>, PgError> {
    let statement = include_str!("describe_blockers.sql");
    let rows = session.query("list the sessions that block a table", statement, &[&table, &COORDINATOR_ROLE]).await?;
    let blockers = rows.iter().map(|row| Blocker {
        description: row.get("description"),
        is_old: row.get("is_old"),
        is_agent: row.get("is_agent"),
        is_coordinator: row.get("is_coordinator"),
    });
    Ok(blockers.collect())
}

/// Fails with an error that names the first blockers, if there are any.
fn check_unlocked<'a>(operation: &str, blockers: impl Iterator<Item = &'a Blocker>) -> Result<(), PgError> {
    let holders: Vec<&str> = blockers.take(MAX_LISTED_BLOCKERS).map(|blocker| blocker.description.as_str()).collect();
    if holders.is_empty() {
        return Ok(());
    }
    Err(PgError::Locked { operation: operation.to_owned(), holders: holders.join(" and ") })
}

async fn cancel_blockers(session: &PgSession, table: &str, cancel_policy: CancelPolicy) -> Result<(), PgError> {
    let role_to_terminate = match cancel_policy {
        CancelPolicy::Never => return Ok(()),
        CancelPolicy::Agent => None,
        CancelPolicy::AgentAndCoordinators | CancelPolicy::Everyone => Some(COORDINATOR_ROLE),
    };
    let includes_others = cancel_policy == CancelPolicy::Everyone;

    let statement = include_str!("cancel_blockers.sql");
    match session
        .query("cancel the sessions that block a table", statement, &[&table, &role_to_terminate, &includes_others])
        .await
    {
        Ok(cancelled) if cancelled.is_empty() => Ok(()),
        Ok(cancelled) => {
            tracing::info!(table, sessions = cancelled.len(), "cancelled the sessions that blocked a table");
            Ok(())
        }
        // On an external server the agent may lack the privilege. The blockers must then finish or
        // time out on their own.
        Err(error) if error.is_permission_denied() => {
            tracing::debug!(table, %error, "no privilege to cancel the sessions that block a table");
            Ok(())
        }
        Err(error) => Err(error),
    }
}
