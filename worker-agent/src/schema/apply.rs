//! Applies the desired state that coordinators send: creates, alters and drops schemas and tables.
//!
//! Desired states are applied one at a time. A version older than the newest one started is
//! rejected, so a delayed message cannot recreate a dropped table. Every step is idempotent, so the
//! next call recovers from a crash.
//!
//! A queued state is skipped if a newer one is also queued, or if the same version failed in the
//! meantime. A running state that is superseded stops after its current schemas.
//!
//! A collection whose table cannot be changed is [blocked](super::blocked), and delays nothing else.
//!
//! A *desired state* lists a group's shards and collections as of one catalog version.

pub use super::apply_error::ApplyError;
use super::blocked::{TableFailure, blocked_collections, created_through};
use super::execute::{ExecutionOutcome, STATEMENT_TIMEOUT, execute_plans};
use crate::postgres::applied_version::{self, AppliedVersionRow};
use crate::postgres::error::PgError;
use crate::postgres::session::PgSession;
use crate::schema::plan::{ProvisionPlan, SchemaPlan, SchemaStep, plan};
use crate::schema::sql::existing::ExistingSchemas;
use crate::schema::sql::{catalog_copy, move_records, provision};
use crate::server::endpoints::claim;
use crate::server::idle_connection::IdleConnection;
use crate::state::worker::{ServerState, WorkerContext};
use atoll_proto::api::admin::WorkerMode;
use atoll_proto::internal::agent::{BlockedCollection, DesiredState, DesiredStateAck, shard_schema};
use atoll_proto::internal::catalog_copy::CatalogCopy;
use atoll_proto::{CatalogVersion, error_chain};
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};
use tokio::sync::{Mutex, OwnedMutexGuard, watch};

/// Time that `pause` and `last_attempt` wait for a running apply.
const APPLY_LOCK_TIMEOUT: Duration = Duration::from_millis(100);
const CATALOG_READ_TIMEOUT: Duration = Duration::from_secs(2);
/// Backoff after a failed table rewrite, as a multiple of the attempt's duration (counted up to
/// `STATEMENT_TIMEOUT`). A rewrite blocks all access to its table, so it must not be retried often.
const REWRITE_BACKOFF_FACTOR: u32 = 3;

/// Applies desired states to the worker's PostgreSQL server.
#[derive(Debug)]
pub struct SchemaApplier {
    worker: Arc<WorkerContext>,
    /// Locked for the duration of each apply.
    state: Arc<Mutex<ApplyState>>,
    /// The guard that concurrent moves share while any of them has paused applying.
    pause_guard: Mutex<Weak<OwnedMutexGuard<ApplyState>>>,
    /// The catalog version of the most recent request.
    requested_version: AtomicU64,
    /// The version of the server's copy of the catalog at the last attempt, or 0 if none is known.
    stored_version: AtomicU64,
    /// True once the server's copy of the catalog has been compared with the agent's.
    has_loaded_catalog: AtomicBool,
    current: watch::Sender<Option<Arc<DesiredState>>>,
}

/// Blocks desired states from being applied while a move renames schemas.
pub type ApplyPauseGuard = Arc<OwnedMutexGuard<ApplyState>>;

/// The outcomes of this process's previous attempts. They are not persisted.
#[derive(Debug, Default)]
pub struct ApplyState {
    idle_connection: IdleConnection,
    last_success: Option<ApplySuccess>,
    last_failure: Option<ApplyFailure>,
    /// The recently failed rewrites, by table name.
    rewrite_failures: BTreeMap<String, RewriteFailure>,
    /// True if tables may have become logged without the standbys' acknowledgement. `None` until
    /// the server has been checked.
    needs_standby_ack: Option<bool>,
    /// Suppresses repeated log lines for an error that recurs every few seconds.
    last_logged_error: String,
    /// True if an attempt lost its connection since the last success.
    was_disconnected: bool,
}

/// A successful apply. It includes the server's start time, so that a PostgreSQL restart causes the
/// same version to be applied again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct ApplySuccess {
    catalog_version: CatalogVersion,
    server_started_at_us: i64,
}

/// A failed attempt, whose error is reused for queued requests of the same version.
#[derive(Debug)]
struct ApplyFailure {
    catalog_version: CatalogVersion,
    at: Instant,
    error: Arc<ApplyError>,
}

/// A failed attempt to rewrite a collection's tables.
#[derive(Debug)]
struct RewriteFailure {
    /// Rewrites are deferred until this time.
    retry_at: Instant,
    error: String,
}

/// The result of provisioning all schemas.
struct Provisioning {
    schemas_changed: usize,
    blocked: Vec<BlockedCollection>,
}

impl ApplyState {
    /// Returns the error of an attempt to apply `version` that failed at or after `requested_at`.
    fn failure_since(&self, requested_at: Instant, version: CatalogVersion) -> Option<Arc<ApplyError>> {
        let failure = self.last_failure.as_ref()?;
        (failure.catalog_version == version && failure.at >= requested_at).then(|| Arc::clone(&failure.error))
    }
}

impl SchemaApplier {
    pub fn new(worker: Arc<WorkerContext>) -> Self {
        Self {
            worker,
            state: Arc::default(),
            pause_guard: Mutex::default(),
            requested_version: AtomicU64::new(0),
            stored_version: AtomicU64::new(0),
            has_loaded_catalog: AtomicBool::new(false),
            current: watch::Sender::new(None),
        }
    }

    /// Watches the last desired state that this process applied or attempted.
    ///
    /// The attempt may have failed, so a consumer must check which tables exist.
    pub fn current(&self) -> watch::Receiver<Option<Arc<DesiredState>>> {
        self.current.subscribe()
    }

    /// Blocks desired states from being applied until the guard is dropped. Returns `None` if a
    /// running apply does not finish within 100 ms.
    ///
    /// Concurrent moves share one guard, because they rename different schemas. A fair `RwLock`
    /// would not do: the second move would queue behind a waiting apply, and thus behind the first
    /// move.
    pub async fn pause(&self) -> Option<ApplyPauseGuard> {
        let acquire = async {
            let mut shared = self.pause_guard.lock().await;
            let guard = match shared.upgrade() {
                Some(guard) => guard,
                None => Arc::new(Arc::clone(&self.state).lock_owned().await),
            };

            *shared = Arc::downgrade(&guard);
            guard
        };

        tokio::time::timeout(APPLY_LOCK_TIMEOUT, acquire).await.ok()
    }

    /// Returns the last desired state that was applied or attempted, and whether the server matched
    /// it. Returns `None` before the first attempt, or if an apply or a pause holds the lock for
    /// more than 100 ms.
    pub async fn last_attempt(&self) -> Option<(Arc<DesiredState>, bool)> {
        let state = tokio::time::timeout(APPLY_LOCK_TIMEOUT, self.state.lock()).await.ok()?;
        let desired = self.current.borrow().clone()?;
        let converged = state.last_success.is_some_and(|success| success.catalog_version == desired.catalog_version);
        Some((desired, converged))
    }

    /// Makes the next registration apply the desired state again, even if its version is unchanged.
    pub async fn invalidate(&self) {
        self.state.lock().await.last_success = None;
    }

    /// Returns true if a desired state is being applied, or if a move has paused applying.
    pub fn is_busy(&self) -> bool {
        self.state.try_lock().is_err()
    }

    /// Returns true if the server archives its WAL, and is not known to store a copy of catalog
    /// `version` or a later one.
    pub fn lacks_catalog_copy(&self, version: CatalogVersion) -> bool {
        self.worker.config.archive.is_some() && self.stored_version.load(Ordering::Relaxed) < version.0
    }

    /// Replaces the agent's copy of the catalog with the server's, if that is newer. That is so after the
    /// agent of an external server was restored from a backup, or if the agent's file is missing. Only the
    /// first successful call connects.
    ///
    /// # Errors
    ///
    /// Fails if the server's copy cannot be read.
    pub async fn load_catalog_from_server(&self) -> Result<(), PgError> {
        if self.has_loaded_catalog.load(Ordering::Acquire) {
            return Ok(());
        }

        let may_be_outdated =
            self.worker.config.mode == WorkerMode::External || self.worker.catalog.position().is_none();
        if may_be_outdated && self.worker.identity().provisioned {
            let session = self.worker.connect_options().connect(CATALOG_READ_TIMEOUT).await?;
            let copy = catalog_copy::read(&session).await?;
            // A copy that does not continue the agent's belongs to a cluster or history that was given up.
            let _ = self.worker.store_catalog(copy.as_ref()).await;
        }

        self.has_loaded_catalog.store(true, Ordering::Release);
        Ok(())
    }

    /// Stores `copy` in the database. Only an archiving server fails without it, because the agent has a
    /// copy too, and a server with a full disk must still accept a drop.
    async fn store_catalog_on_server(&self, session: &PgSession, copy: Option<&CatalogCopy>) -> Result<(), PgError> {
        let is_required = self.worker.config.archive.is_some();
        if copy.is_none() && !is_required {
            return Ok(());
        }

        match catalog_copy::store(session, copy).await {
            Ok(version) => self.stored_version.store(version.0, Ordering::Relaxed),
            Err(error) if is_required => return Err(error),
            Err(error) => tracing::info!(error = error_chain(&error), "the database keeps its older catalog copy"),
        }
        Ok(())
    }

    /// Applies `desired` to the server.
    ///
    /// The work runs in its own task, so it completes even if this future is dropped.
    ///
    /// # Errors
    ///
    /// See [`ApplyError`]. Errors are logged here, once each, so callers need not log them.
    pub async fn apply(self: &Arc<Self>, desired: DesiredState) -> Result<DesiredStateAck, Arc<ApplyError>> {
        let applier = Arc::clone(self);
        let task = tokio::spawn(async move { applier.apply_serialized(desired).await });
        task.await.unwrap_or_else(|_| {
            let reason = "the task that applies the desired state was interrupted".to_owned();
            Err(Arc::new(ApplyError::NotReady { reason }))
        })
    }

    async fn apply_serialized(&self, mut desired: DesiredState) -> Result<DesiredStateAck, Arc<ApplyError>> {
        // The copy is large, and must not make otherwise equal states differ.
        let copy = desired.catalog.take();
        let catalog_version = desired.catalog_version.0;
        let requested_at = Instant::now();

        let is_member = self.check_membership(&desired).is_ok();
        if is_member {
            self.worker.store_catalog(copy.as_ref()).await.map_err(ApplyError::from)?;
            self.requested_version.store(catalog_version, Ordering::Relaxed);
            self.worker.indexes.set_desired(&desired);
        }

        let mut state = self.state.lock().await;
        if is_member && let Some(error) = state.failure_since(requested_at, desired.catalog_version) {
            return Err(error);
        }

        match self.reconcile(&desired, copy.as_ref(), &mut state).await {
            Ok(ack) => {
                self.record_success(&ack, &mut state);
                Ok(ack)
            }
            Err(error) => {
                let error = Arc::new(error);
                self.record_failure(&error, desired.catalog_version, &mut state);
                Err(error)
            }
        }
    }

    /// Publishes an acknowledgement, and logs its blocked collections unless they are unchanged.
    fn record_success(&self, ack: &DesiredStateAck, state: &mut ApplyState) {
        self.worker.status.record_apply_success(ack);
        state.last_failure = None;
        state.was_disconnected = false;

        let catalog_version = ack.catalog_version.0;
        let reasons: Vec<&str> = ack.blocked.iter().map(|blocked| blocked.reason.as_str()).collect();
        let error = reasons.join("; ");
        if !error.is_empty() && state.last_logged_error != error {
            tracing::warn!(catalog_version, error, "desired state not applied to some collections");
        }
        state.last_logged_error = error;
    }

    /// Logs a failure to apply `version`, and publishes it if it needs an operator's attention.
    fn record_failure(&self, error: &Arc<ApplyError>, version: CatalogVersion, state: &mut ApplyState) {
        let catalog_version = version.0;
        let message = error_chain(&**error);

        match &**error {
            // The server is fine: the sending coordinator has a stale catalog.
            ApplyError::Stale { .. } | ApplyError::OutdatedCatalog(_) => {
                tracing::debug!(catalog_version, error = message, "stale desired state ignored")
            }
            // The leader's request has overtaken the response to the first registration.
            ApplyError::NotRegistered => {
                tracing::debug!(catalog_version, error = message, "desired state not applied yet");
            }
            // The server is starting, recovering or waiting for standbys. The caller retries.
            ApplyError::NotReady { .. } => {
                tracing::debug!(catalog_version, error = message, "desired state not applied yet");
                let server = self.worker.server.watch().borrow().clone();
                if is_configuration_problem(&server, self.worker.status.postgres_up()) {
                    self.worker.status.record_apply_failure(message);
                }
            }
            // The server began to stop after its last health check, for example to become a standby.
            ApplyError::Postgres { source } if source.is_starting_or_stopping() => {
                tracing::debug!(catalog_version, error = message, "desired state not applied yet");
            }
            // A single disconnect is expected: the agent terminates its own sessions when the
            // server changes role.
            ApplyError::Postgres { source } if source.is_disconnected() && !state.was_disconnected => {
                state.was_disconnected = true;
                tracing::info!(catalog_version, error = message, "desired state not applied yet");
            }
            ApplyError::MembershipMismatch { .. } | ApplyError::WrongDatabase { .. } | ApplyError::Postgres { .. } => {
                if state.last_logged_error != message {
                    tracing::error!(catalog_version, error = message, "desired state not applied");
                    state.last_logged_error.clone_from(&message);
                }

                if !matches!(**error, ApplyError::MembershipMismatch { .. }) {
                    self.worker.status.record_apply_failure(message);
                    let error = Arc::clone(error);
                    state.last_failure = Some(ApplyFailure { catalog_version: version, at: Instant::now(), error });
                }
            }
        }
    }

    /// Checks that `desired` is current and meant for this database, and then applies it.
    async fn reconcile(
        &self,
        desired: &DesiredState,
        copy: Option<&CatalogCopy>,
        state: &mut ApplyState,
    ) -> Result<DesiredStateAck, ApplyError> {
        self.check_membership(desired)?;
        let server_started_at_us =
            self.worker.server.check_ready().map_err(|reason| ApplyError::NotReady { reason })?;

        let success = ApplySuccess { catalog_version: desired.catalog_version, server_started_at_us };
        if state.last_success == Some(success) && copy.is_none_or(|copy| !self.lacks_catalog_copy(copy.version)) {
            return Ok(DesiredStateAck { catalog_version: desired.catalog_version, blocked: Vec::new() });
        }

        let requested_version = CatalogVersion(self.requested_version.load(Ordering::Relaxed));
        if desired.catalog_version < requested_version {
            return Err(ApplyError::Stale { requested: desired.catalog_version, newest: requested_version });
        }

        self.load_catalog_from_server().await?;
        self.worker.store_catalog(copy).await?;

        let session = state.idle_connection.take(&self.worker, STATEMENT_TIMEOUT).await?;
        let completed = self.begin_apply(&session, desired, copy, state).await?;
        let result = self.provision_schemas(&session, desired, completed, state).await;

        // Publish the state even on failure, so that one persistently failing step does not block
        // background tasks. A repeated failure of the same state does not notify them again.
        let is_complete = result.as_ref().is_ok_and(|provisioning| provisioning.blocked.is_empty());
        if is_complete || self.current.borrow().as_deref() != Some(desired) {
            self.current.send_replace(Some(Arc::new(desired.clone())));
        }
        self.worker.indexes.request_refresh();

        let Provisioning { schemas_changed, blocked } = result?;
        let ack = DesiredStateAck { catalog_version: desired.catalog_version, blocked };
        applied_version::set_created_through(&session, created_through(&ack, desired, completed)).await?;
        if is_complete {
            applied_version::finish(&session, desired.catalog_version).await?;
        }

        move_records::delete_finished(&session, &desired.moves, desired.catalog_version).await?;
        move_records::drop_finished_tables(&session, desired).await?;
        state.idle_connection.store(session);

        self.worker.status.retain_moves(&desired.moves);
        if is_complete {
            state.last_success = Some(success);
            tracing::info!(catalog_version = desired.catalog_version.0, schemas_changed, "desired state applied");
        }
        Ok(ack)
    }

    /// Records in the database that `desired` is being applied, and undoes what finished moves have
    /// left. Returns a catalog version whose collections have all had their tables.
    async fn begin_apply(
        &self,
        session: &PgSession,
        desired: &DesiredState,
        copy: Option<&CatalogCopy>,
        state: &mut ApplyState,
    ) -> Result<CatalogVersion, ApplyError> {
        let row = applied_version::read(session).await?;
        self.check_database(desired, row.as_ref())?;
        if let Some(row) = &row {
            // A previous agent process may have stopped at any point of an unfinished apply.
            state.needs_standby_ack.get_or_insert(row.applied != Some(row.begun));
        }

        self.store_catalog_on_server(session, copy).await?;
        // The WAL must contain a catalog version before its changes. The next registration fetches it.
        let is_begun = row.as_ref().is_some_and(|row| row.begun == desired.catalog_version);
        if !is_begun && self.lacks_catalog_copy(desired.catalog_version) {
            return Err(ApplyError::NotReady { reason: "the desired state lacks the catalog to archive".to_owned() });
        }

        state.last_success = None;
        applied_version::begin(session, &desired.cluster_id, desired.catalog_version).await?;
        if let Err(error) = self.worker.mark_provisioned() {
            tracing::error!(error = error_chain(&error), "failed to save the identity file after provisioning");
        }
        self.claim_external_server(session).await?;

        move_records::clear_copy_comments(session, &desired.shard_schemas()).await?;
        move_records::restore_retired_schemas(session, desired).await?;

        Ok(row.map_or(CatalogVersion(0), |row| row.created_through))
    }

    /// Checks that the database, whose `atoll.applied` has `row`, is this worker's and has not seen a
    /// newer state than `desired`.
    fn check_database(&self, desired: &DesiredState, row: Option<&AppliedVersionRow>) -> Result<(), ApplyError> {
        let Some(row) = row else {
            if self.worker.identity().provisioned {
                return Err(ApplyError::WrongDatabase { database: self.worker.config.postgres.database.clone() });
            }
            return Ok(());
        };

        if row.cluster_id != desired.cluster_id {
            return Err(ApplyError::MembershipMismatch {
                ours: format!("cluster {}", row.cluster_id),
                theirs: format!("cluster {}", desired.cluster_id),
            });
        }
        if desired.catalog_version < row.begun {
            return Err(ApplyError::Stale { requested: desired.catalog_version, newest: row.begun });
        }
        Ok(())
    }

    /// Executes every step that is possible.
    ///
    /// `completed` is a catalog version whose collections have all had their tables.
    async fn provision_schemas(
        &self,
        session: &PgSession,
        desired: &DesiredState,
        completed: CatalogVersion,
        ApplyState { rewrite_failures, needs_standby_ack, .. }: &mut ApplyState,
    ) -> Result<Provisioning, ApplyError> {
        provision::terminate_orphaned_steps(session).await?;

        // A move retires a schema by renaming it. Its shard belongs, or will belong, to another
        // group. If it were recreated here, it would accept writes that no read finds. The existing
        // schemas are read first, so that a schema retired between the two reads appears in at
        // least one of them.
        let existing = ExistingSchemas::read(session).await?;
        let retired = move_records::retired_schemas(session).await?;
        let mut effective = desired.clone();
        effective.shards.retain(|shard| !retired.contains(&shard_schema(shard.shard, shard.generation)));

        let mut plan = plan(&effective, &existing);
        plan.mark_lost_tables(&effective, &existing, completed);

        let started_at = Instant::now();
        rewrite_failures.retain(|_, failure| started_at < failure.retry_at);
        for (table, failure) in rewrite_failures.iter() {
            plan.defer_rewrites(table, &failure.error);
        }

        let rewritten = plan.rewritten_tables();
        let needs_standby_ack = needs_standby_ack.get_or_insert(false);
        *needs_standby_ack |= plan.makes_durable();

        let ProvisionPlan { schemas: plans, conflicts } = plan;
        let schemas_changed = plans.len();
        self.withdraw_lost_indexes(&plans);
        let result =
            execute_plans(&self.worker.connect_options(), plans, desired.catalog_version, &self.requested_version)
                .await;

        let retry_at = Instant::now() + started_at.elapsed().min(STATEMENT_TIMEOUT) * REWRITE_BACKOFF_FACTOR;
        for table in rewritten {
            if let Some(error) = table_error(&result, &table) {
                rewrite_failures.insert(table, RewriteFailure { retry_at, error });
            }
        }

        let ExecutionOutcome { is_superseded, mut failures } = result?;
        if is_superseded {
            let newest = CatalogVersion(self.requested_version.load(Ordering::Relaxed));
            return Err(ApplyError::Stale { requested: desired.catalog_version, newest });
        }

        for conflict in conflicts {
            failures.push(TableFailure { table: conflict.table().to_owned(), reason: conflict.to_string() });
        }
        let blocked = blocked_collections(desired, &failures);

        let has_dropped = desired.dropping.iter().any(|dropped| blocked.iter().all(|other| other.id != dropped.id));
        // The catalog forgets a drop once this state is acknowledged, so a standby promoted without
        // the drop would bring the table back. A standby without the rows of a newly logged table
        // would serve it empty.
        if (*needs_standby_ack || has_dropped)
            && !applied_version::wait_for_standbys(&self.worker.connect_options(), session).await?
        {
            let reason = "too few standbys have acknowledged a dropped table or a durability change".to_owned();
            return Err(ApplyError::NotReady { reason });
        }

        *needs_standby_ack = false;
        Ok(Provisioning { schemas_changed, blocked })
    }

    /// Withdraws the indexes of the tables that the plans create. Such an index describes a table that was
    /// dropped manually, and keyword statistics would count its rows.
    fn withdraw_lost_indexes(&self, plans: &[SchemaPlan]) {
        for SchemaPlan { schema, steps } in plans {
            for step in steps {
                if let SchemaStep::CreateTable(collection) = step {
                    self.worker.indexes.withdraw(collection.id, schema);
                }
            }
        }
    }

    /// Marks an external server's data as this worker's, now that the catalog has accepted it. The
    /// agent can then recognize the data at any endpoint.
    async fn claim_external_server(&self, session: &PgSession) -> Result<(), PgError> {
        let Some(system_identifier) = self.worker.server.system_identifier() else { return Ok(()) };
        if self.worker.config.mode != WorkerMode::External {
            return Ok(());
        }

        // Write the claim first: it identifies the data even if the identity file is not updated.
        claim::write(session, &self.worker.uid()).await?;
        if let Err(error) = self.worker.save_system_identifier(system_identifier) {
            tracing::error!(error = error_chain(&error), "failed to save the server's system identifier");
        }
        Ok(())
    }

    fn check_membership(&self, desired: &DesiredState) -> Result<(), ApplyError> {
        let membership = self.worker.membership().ok_or(ApplyError::NotRegistered)?;

        if membership.cluster_id != desired.cluster_id || membership.group != desired.group {
            return Err(ApplyError::MembershipMismatch {
                ours: format!("cluster {}, group {}", membership.cluster_id, membership.group),
                theirs: format!("cluster {}, group {}", desired.cluster_id, desired.group),
            });
        }
        Ok(())
    }
}

/// Returns the reason why `table` may not have been changed, or `None` if none of its steps failed.
fn table_error(result: &Result<ExecutionOutcome, PgError>, table: &str) -> Option<String> {
    match result {
        Ok(outcome) => {
            let failure = outcome.failures.iter().find(|failure| failure.table == table)?;
            Some(failure.reason.clone())
        }
        Err(error) => Some(error_chain(error)),
    }
}

/// Returns true if [`ApplyError::NotReady`] belongs in the status, where `atoll doctor` reports it
/// as a misconfiguration until the next successful apply. A pending promotion and an outage are
/// part of a normal failover, and have their own findings.
fn is_configuration_problem(server: &ServerState, postgres_up: bool) -> bool {
    match server {
        ServerState::Standby => false,
        // A server that responds but counts as down failed to bootstrap.
        ServerState::Down { .. } => postgres_up,
        ServerState::Rejected { .. } | ServerState::Ready(_) => true,
    }
}

#[cfg(test)]
#[path = "apply_tests.rs"]
mod tests;
