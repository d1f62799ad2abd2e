//! The member's control loop: observe the server, choose an action from the persisted replication
//! state, publish a report, and execute the action.
//!
//! The loop is level-triggered and runs one action at a time. The next iteration retries an action
//! that was interrupted. The decision itself is the pure function [`next_action`].
//!
//! A group's *generation* is its failover epoch. The *lease* lets a primary run only while updates
//! from the catalog's leader or replies from its standbys keep arriving.
//! The *restore nonce* reveals a data directory that was
//! restored from an older snapshot. The *synchronous set* is the primary plus the standbys in its
//! `synchronous_standby_names`.

mod actions;
mod data_protection;

use super::member::{GroupMember, MemberError};
use super::persisted::{PersistedMemberState, RepairMethod};
use super::retry_policy::MAX_FAILED_STARTS;
use super::standby_replies::StandbyReplies;
use super::unresponsive;
use crate::replication::replica::{ReplicaError, ServerObservation, is_starting};
use crate::state::identity::IdentityError;
use crate::state::worker::WorkerContext;
use atoll_common::{FailureStreak, log_failure};
use atoll_proto::internal::replication::{
    GroupPhase, LocalState, MemberAction, MemberReport, PostgresState, ReplicaId, ReplicationState, RestoreNonce,
    WalCompatibility, WalPosition, next_action,
};
use atoll_proto::internal::server_issue::IssueKind;
use atoll_proto::{Generation, Lsn, error_chain};
use std::collections::BTreeSet;
use std::time::{Duration, Instant};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

const POLL_INTERVAL: Duration = Duration::from_millis(100);
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// Continuous streaming for this long shows that a base backup worked. A standby that needs WAL
/// which the primary has removed also connects repeatedly, but only briefly.
const STABLE_STREAMING_THRESHOLD: Duration = Duration::from_secs(1);
/// Minimum time between WAL comparisons for the same primary and position.
const WAL_COMPARE_INTERVAL: Duration = Duration::from_secs(1);
/// A standby that has not streamed for this long compares its WAL again, because it may be waiting
/// for segments that the primary has removed.
const STREAMING_STALL_THRESHOLD: Duration = Duration::from_secs(5);
/// Timeout for comparing WAL history with the primary. Short, because the member's report is not
/// refreshed meanwhile.
const WAL_COMPARE_TIMEOUT: Duration = Duration::from_secs(1);
/// Interval at which a disconnected standby resolves its primary's address again.
const UPSTREAM_REFRESH_INTERVAL: Duration = Duration::from_secs(1);
/// Replaces `UPSTREAM_REFRESH_INTERVAL` while the standby is connected.
const CONNECTED_REFRESH_INTERVAL: Duration = Duration::from_secs(5);
/// Time after startup before the synchronous set is reported as in effect. The previous agent
/// process may have changed the set just before it exited, and the server may still be applying it.
const SYNCHRONOUS_SET_REPORT_DELAY: Duration = Duration::from_secs(1);

#[derive(Debug, thiserror::Error)]
enum ControlLoopError {
    #[error(transparent)]
    Replica(#[from] ReplicaError),
    #[error(transparent)]
    Persist(#[from] IdentityError),
    #[error(transparent)]
    Member(#[from] MemberError),
    #[error("the group's generation changed during the operation")]
    GenerationChanged,
}

/// The synchronous settings in effect, and the primary's flush LSN when they were first observed. A
/// standby that has flushed this LSN holds every write that was acknowledged under earlier settings.
struct Barrier {
    synchronous_set: BTreeSet<ReplicaId>,
    synchronous_quorum: u32,
    lsn: Lsn,
}

/// The state that the loop carries between iterations.
struct ControlLoop<'a> {
    member: &'a GroupMember,
    worker: &'a WorkerContext,
    started_at: Instant,
    standby_replies: StandbyReplies,
    barrier: Option<Barrier>,
    /// The last WAL comparison: the primary, the local position, the result and the time.
    last_comparison: Option<(ReplicaId, WalPosition, WalCompatibility, Instant)>,
    /// A primary that was found to be unrelated to the local data, and the time of that check.
    unrelated_primary: Option<(ReplicaId, Instant)>,
    upstream_refreshed_at: Option<Instant>,
    /// The last time that the server was not a disconnected standby, or that a stall triggered a
    /// WAL comparison.
    stall_timer_start: Instant,
    /// The start of the current run of observations that all found the standby streaming.
    streaming_since: Option<Instant>,
    /// The start of the current series of base backups that has not led to stable streaming.
    /// Determines the backoff.
    backups_failing_since: Option<Instant>,
    /// Consecutive starts that followed a crash caused by the data. Reset when the server responds.
    failed_starts: u32,
    /// The replica whose server info this process has saved. See `refresh_server_info`.
    server_info_saved_for: Option<ReplicaId>,
    failures: FailureStreak,
    /// True if the last observation found the server running.
    is_running: bool,
    /// True if the last iteration found the data restored. Prevents repeated warnings.
    was_restored: bool,
    /// True if the last iteration kept data that the primary lacks.
    keeps_data: bool,
}

impl GroupMember {
    /// Drives the server towards the replication state until `stop` is cancelled. Returning does
    /// not stop the server.
    pub async fn run(&self, worker: &WorkerContext, stop: CancellationToken) {
        let mut state_rx = self.replication.subscribe();
        let mut control_loop = ControlLoop {
            member: self,
            worker,
            started_at: Instant::now(),
            standby_replies: StandbyReplies::default(),
            barrier: None,
            last_comparison: None,
            unrelated_primary: None,
            upstream_refreshed_at: None,
            stall_timer_start: Instant::now(),
            streaming_since: None,
            backups_failing_since: None,
            failed_starts: 0,
            server_info_saved_for: None,
            failures: FailureStreak::default(),
            is_running: false,
            was_restored: false,
            keeps_data: false,
        };

        loop {
            let delay = tokio::select! {
                delay = control_loop.tick() => delay,
                () = stop.cancelled() => return,
            };

            tokio::select! {
                () = tokio::time::sleep(delay) => {}
                Ok(()) = state_rx.changed() => {}
                // Report a crash immediately, because failover waits for the report.
                () = self.replica.run_control.wait_until_down(), if control_loop.is_running => {}
                () = stop.cancelled() => return,
            }
        }
    }
}

impl ControlLoop<'_> {
    /// Runs one iteration and returns the delay before the next.
    async fn tick(&mut self) -> Duration {
        let (persisted, nonce) = self.member.snapshot();
        let (Some(state), Some(membership)) = (&persisted.replication, self.worker.membership()) else {
            return POLL_INTERVAL;
        };

        let replica_id = ReplicaId { worker: membership.worker, incarnation: persisted.incarnation };
        match self.observe_and_act(&persisted, nonce, state, replica_id).await {
            Ok(MemberAction::Nothing) => {
                self.failures.reset();
                POLL_INTERVAL
            }
            Ok(action) => {
                self.failures.reset();
                tracing::info!(?action, generation = state.generation.0, "executed a replication action");
                Duration::ZERO
            }
            Err(error) => {
                let message = error_chain(&error);
                log_failure!(self.failures, message, "failed to apply the group's replication state; retrying");
                // These errors usually clear quickly, so retry sooner.
                if matches!(error, ControlLoopError::Replica(ReplicaError::NotReady(_) | ReplicaError::Postgres(_))) {
                    POLL_INTERVAL
                } else {
                    RETRY_DELAY
                }
            }
        }
    }

    /// Observes the server, publishes a report, and executes and returns the next action. `nonce`
    /// is the result of reading the restore nonce in the data directory.
    async fn observe_and_act(
        &mut self,
        persisted: &PersistedMemberState,
        nonce: Result<Option<RestoreNonce>, ReplicaError>,
        state: &ReplicationState,
        replica_id: ReplicaId,
    ) -> Result<MemberAction, ControlLoopError> {
        let (nonce, nonce_error) = match nonce {
            Ok(nonce) => (nonce, None),
            Err(error) => (None, Some(error)),
        };

        let restored = nonce_error.is_none() && persisted.is_restored(replica_id.worker, nonce);
        let started_at = Instant::now();
        let observed = match persisted.unusable {
            Some(method) => Err(PostgresState::Unusable { can_rewind: method == RepairMethod::Rewind }),
            None => Ok(self.observe_or_stop(state, replica_id, restored).await?),
        };
        self.member.update_lags(started_at, observed.as_ref().ok());

        let is_running =
            !matches!(observed, Err(_) | Ok(ServerObservation { server: PostgresState::Stopped { .. }, .. }));
        self.is_running = is_running;
        if is_running {
            self.failed_starts = 0;
            self.refresh_server_info(replica_id).await;
        }

        let is_streaming = observed.as_ref().is_ok_and(|observed| observed.connected);
        self.track_streaming(is_streaming);

        let mut local = LocalState {
            replica: replica_id,
            server: observed.as_ref().map_or_else(|server| *server, |observed| observed.server),
            position: observed.as_ref().ok().and_then(|observed| observed.position),
            synchronous_set: observed.as_ref().ok().and_then(|observed| observed.synchronous_set.clone()),
            synchronous_quorum: observed.as_ref().map_or(0, |observed| observed.synchronous_quorum),
            wal_compatibility: WalCompatibility::Compatible,
            restored,
            damaged: self.failed_starts >= MAX_FAILED_STARTS,
            lease_expired: self.is_lease_expired(state, is_running),
            has_leader_contact: self.member.has_leader_contact(),
        };
        self.report_restore(local.restored);

        let mut action = next_action(state, &local);
        if let Some(error) = nonce_error {
            // Without the nonce, the data directory may not be the one that the persisted state
            // describes. Only stopping and detaching are safe for any data.
            if matches!(action, MemberAction::Stop | MemberAction::Detach) {
                self.execute(&action, persisted, state, replica_id, &local).await?;
            }
            return Err(error.into());
        }

        let is_active = state.phase == GroupPhase::Steady
            && state.primary == replica_id
            && local.server == PostgresState::Primary
            && local.position.is_some_and(|position| position.generation == state.generation);
        self.worker.status.set_postgres_up(is_running);
        self.worker.set_passive(!is_active || action == MemberAction::Stop);

        // Report a nonce only once it is stored both inside and next to the data directory.
        let nonce = nonce.filter(|nonce| persisted.current_nonce() == Some(*nonce));

        if let Ok(observed) = &observed {
            local.wal_compatibility = self.check_wal(persisted, state, &local, observed, &action, nonce).await?;
            action = next_action(state, &local);
        }

        // Report first, because the check fails while the primary is unreachable.
        self.publish_report(state, &local, observed.as_ref().ok(), nonce);
        if let Some(reason) = self.reason_to_keep_data(persisted, state, &local, &action).await? {
            local.wal_compatibility = reason;
            action = next_action(state, &local);
            self.publish_report(state, &local, observed.as_ref().ok(), nonce);
        }
        self.report_kept_data(&local);

        if action == MemberAction::Stop && local.lease_expired && state.needs_lease() {
            tracing::info!(
                "the primary lease has expired, because neither the catalog's leader nor enough standbys are in \
                 contact: this server will not run as the primary until the leader is in contact again"
            );
        }

        self.execute(&action, persisted, state, replica_id, &local).await?;

        if let (MemberAction::Nothing, Ok(observed)) = (&action, &observed)
            && let PostgresState::Following { worker } = observed.server
            && self.is_upstream_refresh_due(observed.connected)
        {
            self.upstream_refreshed_at = Some(Instant::now());
            self.member.replica.refresh_upstream(replica_id, worker, &persisted.servers, observed.connected).await?;
        }

        Ok(action)
    }

    /// Logs a restore when it is first detected.
    fn report_restore(&mut self, is_restored: bool) {
        if is_restored && !self.was_restored {
            tracing::warn!(
                "the data directory was restored from an older snapshot or backup and lacks writes that it \
                 confirmed: it counts toward no quorum, and a base backup will replace it once another \
                 worker is the primary"
            );
        }
        self.was_restored = is_restored;
    }

    /// Compares the WAL with the primary's if `action` or a stall requires it. Otherwise the WAL counts
    /// as compatible.
    async fn check_wal(
        &mut self,
        persisted: &PersistedMemberState,
        state: &ReplicationState,
        local: &LocalState,
        observed: &ServerObservation,
        action: &MemberAction,
        nonce: Option<RestoreNonce>,
    ) -> Result<WalCompatibility, ControlLoopError> {
        // Compare WAL with the primary before following it or discarding data. A server that does not
        // start has no position to compare.
        if self.is_running && matches!(action, MemberAction::Follow { .. } | MemberAction::BaseBackup { .. }) {
            // Report first. If the primary is unreachable, the comparison fails and ends this iteration,
            // so the member neither follows it nor discards data.
            self.publish_report(state, local, Some(observed), nonce);
            let comparison = timeout(WAL_COMPARE_TIMEOUT, self.compare_wal(persisted, state, observed)).await;
            return comparison
                .map_err(|_| ReplicaError::NotReady("timed out comparing WAL history with the primary"))?;
        }

        if !self.is_streaming_stalled(observed) {
            return Ok(WalCompatibility::Compatible);
        }

        // An unreachable primary explains the stall, so a failed comparison counts as compatible.
        let comparison = timeout(WAL_COMPARE_TIMEOUT, self.compare_wal(persisted, state, observed)).await;
        self.stall_timer_start = Instant::now();
        Ok(comparison.ok().and_then(Result::ok).unwrap_or(WalCompatibility::Compatible))
    }

    fn is_upstream_refresh_due(&self, is_connected: bool) -> bool {
        // Without a leader, the timing is unknown, and a working connection must not be interrupted.
        if is_connected && !self.member.has_leader_contact() {
            return false;
        }

        let interval = if is_connected { CONNECTED_REFRESH_INTERVAL } else { UPSTREAM_REFRESH_INTERVAL };
        self.upstream_refreshed_at.is_none_or(|at| at.elapsed() >= interval)
    }

    /// Observes the server. If that fails and the server has no `standby.signal`, it may be a
    /// primary, so it is stopped unless the replication state and the lease allow it to be one.
    async fn observe_or_stop(
        &mut self,
        state: &ReplicationState,
        replica_id: ReplicaId,
        restored: bool,
    ) -> Result<ServerObservation, ReplicaError> {
        let replica = &self.member.replica;
        let started_at = Instant::now();
        let observed = replica.observe().await;
        if let Ok(observed) = &observed {
            self.standby_replies.observe(started_at, &observed.streaming);
        }

        // A server that is starting up serves no clients. Ignore its lease until it is up, so that
        // crash recovery is not interrupted.
        let lease_expired = !observed.as_ref().is_err_and(is_starting) && self.is_lease_expired(state, true);

        if let Err(error) = &observed
            && !replica.layout.standby_signal().exists()
            && unresponsive::must_stop(state, replica_id, restored, lease_expired)
        {
            tracing::info!(
                error = error_chain(error),
                "stopping an unresponsive server that may be a primary and must not be one"
            );
            self.worker.set_passive(true);
            replica.stop().await;
        }

        observed
    }

    /// Returns true if the lease has expired. Before the first renewal, a running server's lease
    /// counts from the start of the loop, and a stopped server's lease is expired.
    fn is_lease_expired(&self, state: &ReplicationState, is_running: bool) -> bool {
        let lease = Duration::from_millis(self.member.replica.timing().lease_ms());
        let leader_age = self.member.leader_contact_age(is_running.then_some(self.started_at));
        let quorum_replied_at = state.quorum_replied_at(self.standby_replies.replied_at());
        leader_age > lease && quorum_replied_at.is_none_or(|at| at.elapsed() > lease)
    }

    /// Publishes the report that the member returns to coordinators.
    fn publish_report(
        &mut self,
        state: &ReplicationState,
        local: &LocalState,
        observed: Option<&ServerObservation>,
        nonce: Option<RestoreNonce>,
    ) {
        let report = MemberReport { restore_nonce: nonce, ..self.build_report(state, local, observed) };
        debug_assert!(
            report.synchronous_set_version.is_none() || report.server == PostgresState::Primary,
            "only a primary reports its synchronous set as in effect"
        );
        debug_assert!(
            report.caught_up.is_empty() || report.synchronous_set_version.is_some(),
            "a standby is caught up only relative to the barrier of the current set"
        );

        self.member.cache_report(state, report);
    }

    /// Builds a report, and moves the barrier if the synchronous settings in effect have changed.
    ///
    /// `synchronous_set_version` and `caught_up` are filled in only while those settings equal the ones
    /// in `state`. The leader relies on both to shrink the in-sync set and to raise the write quorum.
    fn build_report(
        &mut self,
        state: &ReplicationState,
        local: &LocalState,
        observed: Option<&ServerObservation>,
    ) -> MemberReport {
        let disconnected = observed
            .is_some_and(|observed| matches!(observed.server, PostgresState::Following { .. }) && !observed.connected);
        let observed = observed.filter(|observed| observed.server == PostgresState::Primary);

        self.update_barrier(state, local, observed);
        let barrier = self.barrier.as_ref().filter(|_| local.has_synchronous_settings_of(state));
        let barrier = barrier.map(|barrier| barrier.lsn);

        let streaming = observed.map(|observed| &observed.streaming);
        let standbys_where = |has_flushed: &dyn Fn(Lsn) -> bool| {
            let all = streaming.into_iter().flatten();
            all.filter(|(_, progress)| has_flushed(progress.flushed)).map(|(id, _)| *id).collect()
        };

        MemberReport {
            replica: local.replica,
            generation: state.generation,
            state_version: state.changed_at,
            server: local.server,
            position: local.position,
            needs_repair: local.wal_compatibility.needs_repair() || local.damaged,
            synchronous_set_version: barrier.map(|_| state.changed_at),
            streaming: standbys_where(&|_| true),
            caught_up: standbys_where(&|lsn| barrier.is_some_and(|barrier| lsn >= barrier)),
            age_ms: 0,
            disconnected,
            shutting_down: self.member.is_shutting_down(),
            restore_nonce: None,
            restored: local.restored,
            unpromotable: self.worker.status.issues.blocks_promotion(),
            disk_stalled: self.worker.status.issues.contains(&IssueKind::DiskStalled),
        }
    }

    /// Keeps the barrier while its settings are in effect, and otherwise sets a new one if that is safe.
    /// `primary` is the observation of a running primary.
    fn update_barrier(&mut self, state: &ReplicationState, local: &LocalState, primary: Option<&ServerObservation>) {
        let is_unchanged = |barrier: &Barrier| {
            local.synchronous_set.as_ref() == Some(&barrier.synchronous_set)
                && local.synchronous_quorum == barrier.synchronous_quorum
        };
        self.barrier = self.barrier.take().filter(|barrier| primary.is_some() && is_unchanged(barrier));

        let (Some(primary), Some(synchronous_set)) = (primary, &local.synchronous_set) else { return };
        if self.barrier.is_some() || self.started_at.elapsed() <= SYNCHRONOUS_SET_REPORT_DELAY {
            return;
        }

        // Commits begin to wait for standbys only once the checkpointer has reloaded its configuration.
        let enables_synchronous_commit = state.write_quorum == 1 && local.synchronous_quorum > 1;
        if enables_synchronous_commit && !primary.is_checkpointer_idle {
            return;
        }

        self.barrier = Some(Barrier {
            synchronous_set: synchronous_set.clone(),
            synchronous_quorum: local.synchronous_quorum,
            lsn: local.position.map_or(Lsn(0), |position| position.lsn),
        });
    }

    /// Resets the base backup backoff once streaming is stable.
    fn track_streaming(&mut self, is_streaming: bool) {
        let since = self.streaming_since.unwrap_or_else(Instant::now);
        self.streaming_since = is_streaming.then_some(since);
        if is_streaming && since.elapsed() >= STABLE_STREAMING_THRESHOLD {
            self.backups_failing_since = None;
        }
    }

    /// Returns true if a standby has been disconnected for `STREAMING_STALL_THRESHOLD`. The caller
    /// then restarts the timer.
    fn is_streaming_stalled(&mut self, observed: &ServerObservation) -> bool {
        let is_healthy = observed.connected || !matches!(observed.server, PostgresState::Following { .. });
        if is_healthy {
            self.stall_timer_start = Instant::now();
        }
        !is_healthy && self.stall_timer_start.elapsed() >= STREAMING_STALL_THRESHOLD
    }

    /// Compares the local WAL with the primary's, reusing a recent result. An error means that the
    /// result is unknown, so the caller must not start following.
    async fn compare_wal(
        &mut self,
        persisted: &PersistedMemberState,
        state: &ReplicationState,
        observed: &ServerObservation,
    ) -> Result<WalCompatibility, ControlLoopError> {
        let position = observed.position.unwrap_or(WalPosition { generation: Generation(0), lsn: Lsn(0) });
        if let Some((primary, compared_position, compatibility, compared_at)) = self.last_comparison
            && (primary, compared_position) == (state.primary, position)
            && compared_at.elapsed() < WAL_COMPARE_INTERVAL
        {
            return Ok(compatibility);
        }

        let address = persisted.servers.get(&state.primary.worker);
        let address = address.ok_or(ReplicaError::NotReady("the primary's address is not known yet"))?;
        let is_same_primary = persisted.primaries.get(&position.generation) == Some(&state.primary);
        let compatibility = self.member.replica.compare_wal(observed, address, is_same_primary).await?;

        self.last_comparison = Some((state.primary, position, compatibility, Instant::now()));
        Ok(compatibility)
    }

    /// Reads and saves the server info once per process and incarnation (data directory).
    ///
    /// The saved info may predate a base backup or a restore. A standby that registered with stale
    /// info from a new address would be rejected.
    async fn refresh_server_info(&mut self, replica_id: ReplicaId) {
        if self.server_info_saved_for != Some(replica_id)
            && let Ok(server_info) = self.member.replica.server_info(&self.worker.identity()).await
            && self.worker.save_server_info(server_info).is_ok()
        {
            self.server_info_saved_for = Some(replica_id);
        }
    }
}
