//! The state that a group member shares between its HTTP handlers and its control loop.
//!
//! A replication state is persisted before the control loop can act on it, and is never replaced by
//! an older one. A report carries the generation of the state that was read before the server was
//! observed, so it never pairs a new generation with an old observation.
//!
//! A group's *generation* is its failover epoch. The *lease* lets a primary run only while updates
//! from the catalog's leader or replies from its standbys keep arriving.
//! An *incarnation* identifies one data directory of a
//! worker, and each base backup starts a new one. The *restore nonce* reveals a data directory that
//! was restored from an older snapshot.

use super::lag::LagTracker;
use super::persisted::{PersistedMemberState, RepairMethod};
use super::restore_nonce;
use crate::replication::replica::{ReplicaError, ReplicaServer, ServerObservation};
use crate::state::identity::{ClusterMembership, IdentityError};
use atoll_proto::internal::replication::{
    Incarnation, MemberReport, MemberStatus, PostgresState, ReplicaId, ReplicationState, RestoreNonce, StateUpdate,
    should_accept_state,
};
use atoll_proto::{CatalogVersion, Generation, WorkerId};
use parking_lot::{Mutex, MutexGuard};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use tokio::sync::watch;

/// Time that a response waits for a report based on the state just received. After that, it returns
/// the latest report.
const FRESH_REPORT_TIMEOUT: Duration = Duration::from_secs(1);

/// The reason that a member cannot accept an update, produce a report or finish a repair.
#[derive(Debug, thiserror::Error)]
pub enum MemberError {
    #[error("the update is addressed to another cluster or worker")]
    MembershipMismatch,
    /// The state was not persisted, and therefore not accepted.
    #[error("failed to persist the replication state")]
    Persist(#[from] IdentityError),
    /// The state was not accepted, because a restore cannot be ruled out without the nonce.
    #[error("failed to read the restore nonce in the data directory")]
    ReadNonce(#[source] ReplicaError),
    /// Repaired data stays unusable until it contains this replica's nonce.
    #[error("failed to write the restore nonce to the data directory")]
    WriteNonce(#[source] ReplicaError),
    /// The state was not accepted, because the data directory would still count as empty.
    #[error("failed to mark the data directory as used")]
    MarkUsed(#[source] ReplicaError),
    /// No observation exists yet, or the server cannot be queried.
    #[error("the server's state is not known yet")]
    NotObserved(#[source] Option<ReplicaError>),
}

/// The control loop's latest report.
#[derive(Debug, Clone)]
struct CachedReport {
    /// The report's `state_version` is that of the state that was current when the observation began.
    report: MemberReport,
    created_at: Instant,
}

impl CachedReport {
    /// Returns the report with `age_ms` set to its current age.
    fn with_age(&self) -> MemberReport {
        let age_ms = u64::try_from(self.created_at.elapsed().as_millis()).unwrap_or(u64::MAX);
        MemberReport { age_ms, ..self.report.clone() }
    }
}

/// A worker's role in its group's replication and failover. Exists only for a managed server.
#[derive(Debug)]
pub struct GroupMember {
    /// The member's PostgreSQL server.
    pub replica: ReplicaServer,
    state_file: PathBuf,
    persisted: Mutex<PersistedMemberState>,
    /// The persisted replication state, published to tasks that wait for a change.
    pub(super) replication: watch::Sender<Option<ReplicationState>>,
    cached_report: watch::Sender<Option<CachedReport>>,
    /// The time of the last lease renewal by a leader in this process. `None` before the first.
    last_leader_contact: Mutex<Option<Instant>>,
    /// The standbys' replay lags. Empty unless the server is a primary.
    lags: Mutex<LagTracker>,
    /// True once the agent has been asked to stop.
    pub(super) shutting_down: AtomicBool,
    nonce_warning_logged: AtomicBool,
}

impl GroupMember {
    /// Creates a member from the `persisted` state that was loaded from `state_file`.
    pub fn new(replica: ReplicaServer, state_file: PathBuf, persisted: PersistedMemberState) -> Self {
        Self {
            replica,
            state_file,
            replication: watch::Sender::new(persisted.replication.clone()),
            persisted: Mutex::new(persisted),
            cached_report: watch::Sender::new(None),
            last_leader_contact: Mutex::default(),
            lags: Mutex::default(),
            shutting_down: AtomicBool::new(false),
            nonce_warning_logged: AtomicBool::new(false),
        }
    }

    /// Returns true if the member has ever accepted a replication state.
    pub fn has_replication_state(&self) -> bool {
        self.lock_persisted().replication.is_some()
    }

    /// Persists the update's replication state if it is newer, and returns a report. `membership`
    /// is this worker's identity, which the update must match.
    ///
    /// # Errors
    ///
    /// Fails if the update is for another worker or cannot be persisted, if the restore nonce is
    /// unreadable, or if no report exists yet.
    pub async fn handle_update(
        self: &Arc<Self>,
        update: StateUpdate,
        membership: Option<ClusterMembership>,
    ) -> Result<MemberReport, MemberError> {
        check_addressee(&update, membership)?;

        let member = Arc::clone(self);
        let accepting = tokio::task::spawn_blocking(move || member.accept_update(update));
        let version = accepting.await.map_err(|_| MemberError::NotObserved(None))??;

        let mut report_rx = self.cached_report.subscribe();
        let fresh =
            report_rx.wait_for(|cached| cached.as_ref().is_some_and(|cached| cached.report.state_version >= version));
        // An older report is also safe to return: it claims only the generation under which it was
        // observed.
        let _ = tokio::time::timeout(FRESH_REPORT_TIMEOUT, fresh).await;
        self.latest_report()
    }

    /// Returns the latest report in response to an update that the member may not act on yet.
    ///
    /// # Errors
    ///
    /// Fails if the update is for another worker, or if no report exists yet.
    pub fn ignore_update(
        &self,
        update: &StateUpdate,
        membership: Option<ClusterMembership>,
    ) -> Result<MemberReport, MemberError> {
        check_addressee(update, membership)?;
        self.latest_report()
    }

    /// Returns the latest report. Without a replication state the control loop is idle, so this
    /// observes the server directly and reports generation 0.
    pub async fn report(&self, worker: WorkerId) -> Result<MemberReport, MemberError> {
        if self.has_replication_state() {
            return self.latest_report();
        }

        let observed = self.replica.observe().await.map_err(|error| MemberError::NotObserved(Some(error)))?;
        let replica_id = ReplicaId { worker, incarnation: self.incarnation() };
        Ok(MemberReport::new(replica_id, Generation(0), observed.server, observed.position))
    }

    /// Stores a report. `state` must have been read before the server was observed.
    pub(super) fn cache_report(&self, state: &ReplicationState, report: MemberReport) {
        let report = MemberReport { state_version: state.changed_at, ..report };
        let cached = CachedReport { report, created_at: Instant::now() };
        self.cached_report.send_replace(Some(cached));
    }

    pub(super) fn latest_report(&self) -> Result<MemberReport, MemberError> {
        self.cached_report.borrow().as_ref().map(CachedReport::with_age).ok_or(MemberError::NotObserved(None))
    }

    /// Returns the status for display. `None` until the control loop has published a report, which
    /// requires a replication state.
    pub fn status(&self) -> Option<MemberStatus> {
        let report = self.latest_report().ok()?;
        let lags = self.lags.lock().lags_at(Instant::now());
        Some(MemberStatus { report, lags })
    }

    /// Updates the standbys' lags from an observation that began at `started_at`, or clears them if the
    /// server is not a primary.
    pub(super) fn update_lags(&self, started_at: Instant, observed: Option<&ServerObservation>) {
        let mut lags = self.lags.lock();
        let primary = observed.filter(|observed| observed.server == PostgresState::Primary);
        let Some(ServerObservation { position: Some(position), streaming, .. }) = primary else {
            *lags = LagTracker::default();
            return;
        };

        let replayed = streaming.iter().map(|(replica_id, progress)| (*replica_id, progress.replayed));
        lags.record(started_at, position.lsn, replayed);
    }

    pub(super) fn is_shutting_down(&self) -> bool {
        self.shutting_down.load(Ordering::Relaxed)
    }

    /// Persists a newer state or changed addresses, and then notifies the control loop. Renews the
    /// lease if the update comes from a confirmed leader and is not stale. Returns the `changed_at`
    /// of the state now held. Blocks on file I/O.
    fn accept_update(&self, update: StateUpdate) -> Result<CatalogVersion, MemberError> {
        let mut persisted = self.lock_persisted();
        let current = persisted.replication.as_ref();
        let replica_id = ReplicaId { worker: update.worker, incarnation: persisted.incarnation };
        let is_newer = should_accept_state(current, &update.state, replica_id);
        let is_stale = current.is_some_and(|current| update.state.changed_at < current.changed_at);
        let is_nonce_only = is_newer && current.is_some_and(|current| current.changed_at == update.state.changed_at);

        // A server's address can change without a new version of the state.
        if is_newer || (!is_stale && persisted.servers != update.servers) {
            let data_nonce = restore_nonce::read(&self.replica).map_err(MemberError::ReadNonce)?;
            // If the state is not newer, take only the addresses, because its nonces may be
            // outdated.
            let state = if is_newer { update.state } else { persisted.replication.clone().unwrap_or(update.state) };
            if state.in_sync.contains(&replica_id) {
                self.replica.mark_used().map_err(MemberError::MarkUsed)?;
            }

            debug_assert!(
                current.is_none_or(|current| current.changed_at <= state.changed_at),
                "a state is never replaced by an older one"
            );
            let updated = persisted.with_update(update.worker, state, update.servers, data_nonce);
            match updated.save(&self.state_file) {
                Ok(()) => {
                    *persisted = updated;
                    self.replica.run_control.disable_auto_restart();
                }
                // Only the nonces changed, so the persisted state remains valid. Tolerating this
                // failure lets the member continue on a full disk.
                Err(error) if is_nonce_only && !updated.is_restored(replica_id.worker, data_nonce) => {
                    self.warn_nonce_failure(&error)
                }
                Err(error) => return Err(error.into()),
            }
        }

        if let Err(error) = restore_nonce::refresh(&self.replica, &persisted, update.worker) {
            self.warn_nonce_failure(&error);
        }

        if update.leader_confirmed && !is_stale {
            self.replica.timing.send_replace(update.timing);
            *self.last_leader_contact.lock() = Some(Instant::now());
        }

        let state = persisted.replication.clone();
        let version = state.as_ref().map_or(CatalogVersion(0), |state| state.changed_at);
        if *self.replication.borrow() != state {
            self.replication.send_replace(state);
        }
        Ok(version)
    }

    fn warn_nonce_failure(&self, error: &(dyn std::error::Error + 'static)) {
        if !self.nonce_warning_logged.swap(true, Ordering::Relaxed) {
            tracing::warn!(
                error = atoll_proto::error_chain(error),
                "failed to update the restore nonce: a restore from an older snapshot may go undetected"
            );
        }
    }

    /// Returns the time since a leader last renewed the lease. Before the first renewal, returns the
    /// time since `fallback_start`, or `Duration::MAX` without one.
    pub(super) fn leader_contact_age(&self, fallback_start: Option<Instant>) -> Duration {
        let last_leader_contact = *self.last_leader_contact.lock();
        last_leader_contact.or(fallback_start).map_or(Duration::MAX, |at| at.elapsed())
    }

    /// Returns true if a leader has renewed the lease since this process started.
    pub(super) fn has_leader_contact(&self) -> bool {
        self.last_leader_contact.lock().is_some()
    }

    /// Returns the persisted state and the data directory's nonce. Both are read under one lock, so
    /// the nonce cannot advance in between.
    pub(super) fn snapshot(&self) -> (PersistedMemberState, Result<Option<RestoreNonce>, ReplicaError>) {
        let persisted = self.lock_persisted();
        (persisted.clone(), restore_nonce::read(&self.replica))
    }

    /// Durably records that the data must not be started until `method` has repaired it.
    pub(super) fn mark_unusable(&self, method: RepairMethod) -> Result<(), IdentityError> {
        self.update_persisted(|persisted| PersistedMemberState { unusable: Some(method), ..persisted.clone() })?;
        Ok(())
    }

    /// Durably records that a repair has finished. First writes this replica's nonce to the data
    /// directory, because the repair copied the source's.
    pub(super) fn mark_usable(&self) -> Result<(), MemberError> {
        let mut persisted = self.lock_persisted();
        debug_assert!(persisted.unusable.is_some(), "the data stays marked as unusable throughout a repair");

        let usable = PersistedMemberState { unusable: None, ..persisted.clone() };
        if let Some(nonce) = usable.current_nonce() {
            restore_nonce::write(&self.replica, nonce).map_err(MemberError::WriteNonce)?;
        }

        usable.save(&self.state_file)?;
        *persisted = usable;
        Ok(())
    }

    /// Durably sets [`PersistedMemberState::ahead_of`].
    pub(super) fn set_ahead_of(&self, ahead_of: Option<ReplicaId>) -> Result<(), IdentityError> {
        self.update_persisted(|persisted| PersistedMemberState { ahead_of, ..persisted.clone() })?;
        Ok(())
    }

    /// Durably starts a new incarnation, which is unusable until a base backup completes.
    pub(super) fn start_new_incarnation(&self) -> Result<Incarnation, IdentityError> {
        self.update_persisted(PersistedMemberState::with_new_incarnation)
    }

    /// Applies `change`, on disk first and then in memory. Returns the resulting incarnation.
    fn update_persisted(
        &self,
        change: impl FnOnce(&PersistedMemberState) -> PersistedMemberState,
    ) -> Result<Incarnation, IdentityError> {
        let mut persisted = self.lock_persisted();
        let changed = change(&persisted);
        if changed != *persisted {
            changed.save(&self.state_file)?;
            *persisted = changed;
        }
        Ok(persisted.incarnation)
    }

    /// Returns the incarnation of the current data directory.
    pub fn incarnation(&self) -> Incarnation {
        self.lock_persisted().incarnation
    }

    fn lock_persisted(&self) -> MutexGuard<'_, PersistedMemberState> {
        self.persisted.lock()
    }
}

fn check_addressee(update: &StateUpdate, membership: Option<ClusterMembership>) -> Result<(), MemberError> {
    let is_addressee = membership
        .is_some_and(|membership| membership.cluster_id == update.cluster_id && membership.worker == update.worker);
    if is_addressee { Ok(()) } else { Err(MemberError::MembershipMismatch) }
}
