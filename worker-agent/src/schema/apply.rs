//! Applies the desired state that coordinators send: creates, alters and drops schemas and tables.
//!
//! Desired states are applied one at a time. A version older than the newest one started is
//! rejected, so a delayed message cannot recreate a dropped table. Every step is idempotent, so the
//! next call recovers from a crash.
//!
//! A queued state is skipped if a newer one is also queued, or if the same version failed in the
//! meantime. A running state that is superseded stops after its current schemas.
//!
//! A *desired state* lists a group's shards and collections as of one catalog version.

use crate::postgres::applied_version;
use crate::postgres::connect::{ConnectOptions, PgError};
use crate::postgres::session::PgSession;
use crate::schema::plan::{ProvisionPlan, SchemaPlan, TableConflict, plan};
use crate::schema::sql::existing::ExistingSchemas;
use crate::schema::sql::{move_records, provision};
use crate::server::endpoints::claim;
use crate::server::idle_connection::IdleConnection;
use crate::state::worker::{ServerState, WorkerContext};
use atoll_proto::api::admin::WorkerMode;
use atoll_proto::internal::agent::{DesiredState, DesiredStateAck, shard_schema};
use atoll_proto::{CatalogVersion, error_chain};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};
use tokio::sync::{Mutex, OwnedMutexGuard, watch};

/// The number of schemas that are provisioned concurrently, each over its own connection.
const MAX_CONNECTIONS: usize = 2;
const STATEMENT_TIMEOUT: Duration = Duration::from_secs(600);
/// Time that `pause` and `last_attempt` wait for a running apply.
const APPLY_LOCK_TIMEOUT: Duration = Duration::from_millis(100);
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
    rewrite_failure: Option<RewriteFailure>,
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

/// A failed attempt that included table rewrites.
#[derive(Debug)]
struct RewriteFailure {
    /// Rewrites are deferred until this time.
    retry_at: Instant,
    error: String,
}

impl ApplyState {
    /// Returns the error of an attempt to apply `version` that failed at or after `requested_at`.
    fn failure_since(&self, requested_at: Instant, version: CatalogVersion) -> Option<Arc<ApplyError>> {
        let failure = self.last_failure.as_ref()?;
        (failure.catalog_version == version && failure.at >= requested_at).then(|| Arc::clone(&failure.error))
    }
}

/// An error from applying a desired state.
#[derive(Debug, thiserror::Error)]
pub enum ApplyError {
    /// A newer desired state arrived first.
    #[error("catalog version {requested} is stale: this server has already received version {newest}")]
    Stale {
        requested: CatalogVersion,
        /// The newest version that was started or is queued.
        newest: CatalogVersion,
    },
    /// The desired state is for another cluster or group.
    #[error("this worker belongs to {ours}, but the desired state is for {theirs}")]
    MembershipMismatch { ours: String, theirs: String },
    /// The worker provisioned a database before, but this one has no record of it. Applying the
    /// state would recreate the worker's shards empty.
    #[error(
        "database `{database}` has no Atoll data, but this worker has provisioned a database before: check \
         `postgres.database` and the server's address, or restore the database; to continue with empty \
         shards, set `provisioned` to false in the identity file and restart the agent"
    )]
    WrongDatabase { database: String },
    /// A temporary condition: for example, the server is down, is a standby, or failed validation.
    #[error("the server is not ready: {reason}")]
    NotReady { reason: String },
    /// A table conflicts with the desired state, or its change was deferred.
    #[error("a table was left unchanged")]
    Conflict {
        /// The first conflict.
        source: TableConflict,
    },
    /// A statement or the connection failed.
    #[error("failed to apply the schema")]
    Postgres {
        #[from]
        source: PgError,
    },
}

impl SchemaApplier {
    pub fn new(worker: Arc<WorkerContext>) -> Self {
        Self {
            worker,
            state: Arc::default(),
            pause_guard: Mutex::default(),
            requested_version: AtomicU64::new(0),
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

    async fn apply_serialized(&self, desired: DesiredState) -> Result<DesiredStateAck, Arc<ApplyError>> {
        let (catalog_version, requested_at) = (desired.catalog_version.0, Instant::now());
        let is_member = self.check_membership(&desired).is_ok();
        if is_member {
            self.requested_version.store(catalog_version, Ordering::Relaxed);
            self.worker.indexes.set_desired(&desired);
        }
        let mut state = self.state.lock().await;
        if is_member && let Some(error) = state.failure_since(requested_at, desired.catalog_version) {
            return Err(error);
        }
        let error = match self.reconcile(&desired, &mut state).await {
            Ok(ack) => {
                self.worker.status.record_apply_success(ack.catalog_version);
                state.last_failure = None;
                state.last_logged_error.clear();
                state.was_disconnected = false;
                return Ok(ack);
            }
            Err(error) => Arc::new(error),
        };
        let message = error_chain(&*error);
        match &*error {
            // The server is fine: the sending coordinator has a stale catalog.
            ApplyError::Stale { .. } => {
                tracing::debug!(catalog_version, error = message, "stale desired state ignored")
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
            ApplyError::MembershipMismatch { .. }
            | ApplyError::WrongDatabase { .. }
            | ApplyError::Conflict { .. }
            | ApplyError::Postgres { .. } => {
                if state.last_logged_error != message {
                    tracing::error!(catalog_version, error = message, "desired state not applied");
                    state.last_logged_error.clone_from(&message);
                }
                if !matches!(*error, ApplyError::MembershipMismatch { .. }) {
                    self.worker.status.record_apply_failure(message);
                    let error = Arc::clone(&error);
                    state.last_failure =
                        Some(ApplyFailure { catalog_version: desired.catalog_version, at: Instant::now(), error });
                }
            }
        }
        Err(error)
    }

    /// Checks that `desired` is current and meant for this database, and then applies it.
    async fn reconcile(&self, desired: &DesiredState, state: &mut ApplyState) -> Result<DesiredStateAck, ApplyError> {
        self.check_membership(desired)?;
        let server_started_at_us =
            self.worker.server.check_ready().map_err(|reason| ApplyError::NotReady { reason })?;
        let success = ApplySuccess { catalog_version: desired.catalog_version, server_started_at_us };
        if state.last_success == Some(success) {
            return Ok(DesiredStateAck { catalog_version: desired.catalog_version });
        }
        let requested_version = CatalogVersion(self.requested_version.load(Ordering::Relaxed));
        if desired.catalog_version < requested_version {
            return Err(ApplyError::Stale { requested: desired.catalog_version, newest: requested_version });
        }
        let session = state.idle_connection.take(&self.worker, STATEMENT_TIMEOUT).await?;
        let mut completed = None;
        if let Some(row) = applied_version::read(&session).await? {
            completed = row.applied.filter(|applied| *applied == row.begun);
            if row.cluster_id != desired.cluster_id {
                return Err(ApplyError::MembershipMismatch {
                    ours: format!("cluster {}", row.cluster_id),
                    theirs: format!("cluster {}", desired.cluster_id),
                });
            }
            if desired.catalog_version < row.begun {
                return Err(ApplyError::Stale { requested: desired.catalog_version, newest: row.begun });
            }
            // A previous agent process may have stopped at any point of an unfinished apply.
            state.needs_standby_ack.get_or_insert(row.applied != Some(row.begun));
        } else if self.worker.identity().provisioned {
            return Err(ApplyError::WrongDatabase { database: self.worker.config.postgres.database.clone() });
        }
        state.last_success = None;
        applied_version::begin(&session, &desired.cluster_id, desired.catalog_version).await?;
        if let Err(error) = self.worker.mark_provisioned() {
            tracing::error!(error = error_chain(&error), "failed to save the identity file after provisioning");
        }
        self.claim_external_server(&session).await?;
        move_records::clear_copy_comments(&session, &desired.shard_schemas()).await?;
        move_records::restore_retired_schemas(&session, desired).await?;
        let result = self.provision_schemas(&session, desired, completed, state).await;
        // Publish the state even on failure, so that one persistently failing step does not block
        // background tasks. A repeated failure of the same state does not notify them again.
        if result.is_ok() || self.current.borrow().as_deref() != Some(desired) {
            self.current.send_replace(Some(Arc::new(desired.clone())));
        }
        self.worker.indexes.request_refresh();
        let changed = result?;
        applied_version::finish(&session, desired.catalog_version).await?;
        move_records::delete_finished(&session, &desired.moves, desired.catalog_version).await?;
        move_records::drop_finished_tables(&session, desired).await?;
        state.idle_connection.store(session);
        self.worker.status.retain_moves(&desired.moves);
        state.last_success = Some(success);
        tracing::info!(catalog_version = desired.catalog_version.0, schemas_changed = changed, "desired state applied");
        Ok(DesiredStateAck { catalog_version: desired.catalog_version })
    }

    /// Executes every step that is possible, and returns the number of schemas that needed changes.
    ///
    /// `completed` is the previous catalog version, if it was applied in full.
    async fn provision_schemas(
        &self,
        session: &PgSession,
        desired: &DesiredState,
        completed: Option<CatalogVersion>,
        ApplyState { rewrite_failure, needs_standby_ack, .. }: &mut ApplyState,
    ) -> Result<usize, ApplyError> {
        provision::terminate_orphaned_steps(session).await?;
        let mut effective = desired.clone();
        // A move retires a schema by renaming it. Its shard belongs, or will belong, to another
        // group. If it were recreated here, it would accept writes that no read finds. The existing
        // schemas are read first, so that a schema retired between the two reads appears in at
        // least one of them.
        let existing = ExistingSchemas::read(session).await?;
        let retired = move_records::retired_schemas(session).await?;
        effective.shards.retain(|shard| !retired.contains(&shard_schema(shard.shard, shard.generation)));
        let mut plan = plan(&effective, &existing);
        if let Some(completed) = completed {
            plan.mark_lost_tables(&effective, &existing, completed);
        }
        let started_at = Instant::now();
        if let Some(failure) = rewrite_failure.as_ref().filter(|failure| started_at < failure.retry_at) {
            plan.defer_rewrites(&failure.error);
        }
        let rewrites = plan.has_rewrites();
        let needs_standby_ack = needs_standby_ack.get_or_insert(false);
        *needs_standby_ack |= plan.makes_durable();
        let ProvisionPlan { schemas: plans, conflicts } = plan;
        let changed = plans.len();
        let result =
            execute_plans(&self.worker.connect_options(), plans, desired.catalog_version, &self.requested_version)
                .await;
        if rewrites && let Err(error) = &result {
            let retry_at = Instant::now() + started_at.elapsed().min(STATEMENT_TIMEOUT) * REWRITE_BACKOFF_FACTOR;
            *rewrite_failure = Some(RewriteFailure { retry_at, error: error_chain(error) });
        }
        if !result? {
            let newest = CatalogVersion(self.requested_version.load(Ordering::Relaxed));
            return Err(ApplyError::Stale { requested: desired.catalog_version, newest });
        }
        if let Some(source) = conflicts.into_iter().next() {
            return Err(ApplyError::Conflict { source });
        }
        // The catalog forgets a drop once this state is acknowledged, so a standby promoted without
        // the drop would bring the table back. A standby without the rows of a newly logged table
        // would serve it empty.
        if (*needs_standby_ack || !desired.dropping.is_empty())
            && !applied_version::wait_for_standbys(&self.worker.connect_options(), session).await?
        {
            let reason = "too few standbys have acknowledged a dropped table or a durability change".to_owned();
            return Err(ApplyError::NotReady { reason });
        }
        *needs_standby_ack = false;
        Ok(changed)
    }

    /// Marks an external server's data as this worker's, now that the catalog has accepted it. The
    /// agent can then recognize the data at any endpoint.
    async fn claim_external_server(&self, session: &PgSession) -> Result<(), PgError> {
        let Some(system_identifier) = self.worker.server.system_identifier() else { return Ok(()) };
        if self.worker.config.mode == WorkerMode::External {
            // Write the claim first: it identifies the data even if the identity file is not
            // updated.
            claim::write(session, &self.worker.uid()).await?;
            if let Err(error) = self.worker.save_system_identifier(system_identifier) {
                tracing::error!(error = error_chain(&error), "failed to save the server's system identifier");
            }
        }
        Ok(())
    }

    fn check_membership(&self, desired: &DesiredState) -> Result<(), ApplyError> {
        let Some(membership) = self.worker.membership() else {
            return Err(ApplyError::NotReady { reason: "the worker has not registered yet".to_owned() });
        };
        if membership.cluster_id != desired.cluster_id || membership.group != desired.group {
            return Err(ApplyError::MembershipMismatch {
                ours: format!("cluster {}, group {}", membership.cluster_id, membership.group),
                theirs: format!("cluster {}, group {}", desired.cluster_id, desired.group),
            });
        }
        Ok(())
    }
}

/// Executes the plans, up to `MAX_CONNECTIONS` at a time. A failed plan does not stop the others,
/// and the first error is returned.
///
/// Returns false if plans were skipped because a version newer than `version` was requested. Those
/// plans might rewrite tables that the newer version leaves unchanged.
async fn execute_plans(
    connect_options: &ConnectOptions,
    plans: Vec<SchemaPlan>,
    version: CatalogVersion,
    requested_version: &AtomicU64,
) -> Result<bool, PgError> {
    let queue = std::sync::Mutex::new(plans.into_iter());
    let next = || {
        let is_newest = version.0 >= requested_version.load(Ordering::Relaxed);
        if is_newest { queue.lock().expect("the plan queue's lock is never poisoned").next() } else { None }
    };
    let tasks = (0..MAX_CONNECTIONS).map(|_| async {
        let mut first_error = None;
        let Some(mut plan) = next() else {
            return Ok(());
        };
        let session = connect_options.connect(STATEMENT_TIMEOUT).await?;
        loop {
            match provision::execute_plan(&session, &plan).await {
                Ok(()) => {}
                Err(error) if error.is_connection_unusable() => return Err(error),
                Err(error) => first_error = first_error.or(Some(error)),
            }
            match next() {
                Some(next_plan) => plan = next_plan,
                None => return first_error.map_or(Ok(()), Err),
            }
        }
    });
    futures::future::join_all(tasks).await.into_iter().collect::<Result<(), PgError>>()?;
    Ok(queue.into_inner().expect("the plan queue's lock is never poisoned").next().is_none())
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
