//! Runs passes on the primary: after each desired state, periodically, and on request.
//!
//! The passes run apart from applying the desired state, so that a table that they cannot lock does
//! not delay changes to collections.

use super::pass::{self, Logins, PassOutcome};
use crate::postgres::applied_version;
use crate::postgres::error::PgError;
use crate::schema::apply::SchemaApplier;
use crate::schema::expiry::served_schemas;
use crate::server::idle_connection::IdleConnection;
use crate::state::issues::IssueSource;
use crate::state::worker::WorkerContext;
use atoll_common::{FailureStreak, log_failure};
use atoll_proto::api::admin::WorkerMode;
use atoll_proto::internal::agent::DesiredState;
use atoll_proto::internal::server_issue::IssueKind;
use atoll_proto::internal::sql_access::SqlAccessAck;
use atoll_proto::{CatalogVersion, error_chain};
use jiff::Timestamp;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::Mutex;
use tokio_util::sync::CancellationToken;

const STATEMENT_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// The pause between passes grows to this multiple of a pass's duration, which includes lock waits.
const PAUSE_PER_PASS_TIME: u32 = 5;
/// A request waits this long for the rest of its desired state, such as a table rewrite.
const SCHEMA_TIMEOUT: Duration = Duration::from_secs(3);
/// A request starts no further pass after this time.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// The reason why a server may still admit a revoked login, or lack a new one.
#[derive(Debug, thiserror::Error)]
pub enum AccessError {
    /// The server is down, is a standby, or has not accepted the desired state.
    #[error("the server is not ready: {0}")]
    NotReady(String),
    #[error("failed to apply the SQL logins")]
    Postgres(#[from] PgError),
}

/// Keeps the server's roles and privileges in line with the catalog's SQL logins.
#[derive(Debug)]
pub struct AccessReconciler {
    worker: Arc<WorkerContext>,
    applier: Arc<SchemaApplier>,
    /// Locked for the duration of each pass.
    state: Mutex<PassState>,
}

#[derive(Debug, Default)]
struct PassState {
    idle_connection: IdleConnection,
    /// The start time of a server that is known to have no logins, and thus needs no pass.
    unused_server: Option<i64>,
}

impl AccessReconciler {
    /// Creates a reconciler, which does nothing in the background until [`Self::run`] is called.
    pub fn new(worker: Arc<WorkerContext>, applier: Arc<SchemaApplier>) -> Self {
        Self { worker, applier, state: Mutex::default() }
    }

    /// Applies the logins of `desired` or of a newer state, and retries for up to 10 s.
    ///
    /// # Errors
    ///
    /// See [`AccessError`]. The background task keeps retrying, and logs the errors.
    pub async fn apply(&self, desired: DesiredState) -> Result<SqlAccessAck, AccessError> {
        let version = desired.catalog_version;
        let deadline = Instant::now() + REQUEST_TIMEOUT;
        // The applier checks that the state is meant for this worker, and reports its own errors.
        let _ = tokio::time::timeout(SCHEMA_TIMEOUT, self.applier.apply(desired)).await;

        loop {
            let result = self.reconcile(version).await;
            let is_complete = result.as_ref().is_ok_and(|outcome| outcome.failure.is_none());
            if is_complete || Instant::now() >= deadline {
                return result.map(|outcome| outcome.ack);
            }

            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    /// Revokes all logins, because the worker was removed and its reference collections become stale.
    ///
    /// # Errors
    ///
    /// See [`AccessError`]. The background task keeps retrying.
    pub async fn revoke_all(&self) -> Result<(), AccessError> {
        self.worker.mark_removed();
        self.reconcile(CatalogVersion(0)).await.map(drop)
    }

    /// Runs passes until `stop` is cancelled. The periodic ones remove expired logins and undo manual
    /// changes.
    pub async fn run(self: Arc<Self>, stop: CancellationToken) {
        let passes = async {
            let mut applied = self.applier.current();
            let mut failures = FailureStreak::default();

            loop {
                let started_at = Instant::now();
                let result = self.reconcile(CatalogVersion(0)).await;
                let should_retry = self.report(result, &mut failures);

                let delay = if should_retry { RETRY_DELAY } else { self.worker.config.stats_interval() };
                let pause = delay.max(started_at.elapsed() * PAUSE_PER_PASS_TIME);
                let _ = tokio::time::timeout(pause, applied.changed()).await;
            }
        };

        tokio::select! {
            () = passes => {}
            () = stop.cancelled() => {}
        }
    }

    /// Logs a pass's failure and publishes its issues. Returns true if the pass should be retried soon.
    fn report(&self, result: Result<PassOutcome, AccessError>, failures: &mut FailureStreak) -> bool {
        let should_retry = !result.as_ref().is_ok_and(|outcome| outcome.failure.is_none());
        let (failure, issue) = match result {
            Ok(outcome) => (outcome.failure, outcome.issue),
            // The health check and the applier report these.
            Err(AccessError::NotReady(_)) => (None, None),
            Err(AccessError::Postgres(error)) if error.is_connection_unusable() || error.is_starting_or_stopping() => {
                (None, None)
            }
            Err(AccessError::Postgres(error)) => (Some(error_chain(&error)), None),
        };

        let mut issues = Vec::from_iter(issue);
        match failure {
            Some(failure) => {
                log_failure!(failures, failure, "failed to apply the SQL logins; will retry");
                issues.push(IssueKind::SqlAccess {
                    problem: format!("the SQL logins are not fully applied: {failure}"),
                    remedy: "remove the cause; the agent retries automatically".to_owned(),
                });
            }
            None => failures.reset(),
        }

        self.worker.status.issues.set(IssueSource::SqlAccess, issues);
        should_retry
    }

    /// Runs one pass with the newest desired state, which must have at least `min_version`.
    async fn reconcile(&self, min_version: CatalogVersion) -> Result<PassOutcome, AccessError> {
        let not_current = || AccessError::NotReady("it has not accepted the latest desired state".to_owned());
        let mut state = self.state.lock().await;
        let started_at_us = self.worker.server.check_ready().map_err(AccessError::NotReady)?;
        let desired = self.worker.indexes.desired().filter(|desired| desired.catalog_version >= min_version);
        let desired = desired.ok_or_else(not_current)?;

        let now_s = Timestamp::now().as_second();
        let mut logins: Logins = desired.sql_logins.clone();
        logins.retain(|_, login| !login.is_expired(now_s) && !self.worker.is_removed());
        if logins.is_empty() && state.unused_server == Some(started_at_us) {
            return Ok(PassOutcome::default());
        }

        state.unused_server = None;
        let session = state.idle_connection.take(&self.worker, STATEMENT_TIMEOUT).await?;
        // An older state than the server has seen could bring back a revoked login.
        let applied = applied_version::read(&session).await?;
        let is_current =
            applied.is_some_and(|row| row.cluster_id == desired.cluster_id && row.begun <= desired.catalog_version);
        if !is_current {
            state.idle_connection.store(session);
            return Err(not_current());
        }

        let is_managed = self.worker.config.mode == WorkerMode::Managed;
        let outcome = pass::run(&session, &logins, &served_schemas(&desired), is_managed).await?;
        if logins.is_empty() && outcome.failure.is_none() {
            state.unused_server = Some(started_at_us);
        } else {
            state.idle_connection.store(session);
        }
        Ok(outcome)
    }
}
