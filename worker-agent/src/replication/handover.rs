//! Graceful shutdown of a primary's agent.
//!
//! The agent sets `shutting_down` in its reports, and the catalog's leader responds with a
//! switchover. Writes then pause for 1 to 2 seconds, and do not have to wait for failure detection.

use super::member::GroupMember;
use atoll_proto::internal::replication::{GroupPhase, MemberReport, PostgresState, ReplicationState};
use atoll_proto::{WorkerId, error_chain};
use std::sync::atomic::Ordering;
use std::time::Duration;

/// After this long without leader contact, the agent assumes that no leader would start a
/// switchover.
const LEADER_CONTACT_THRESHOLD: Duration = Duration::from_secs(1);
/// Time to wait for a switchover to start. The leader starts it at its next poll, unless no standby
/// can take over.
const SWITCHOVER_START_TIMEOUT: Duration = Duration::from_secs(2);
/// Time to wait for a started switchover to complete. It normally takes a few seconds.
const SWITCHOVER_TIMEOUT: Duration = Duration::from_secs(10);

impl GroupMember {
    /// Announces the shutdown. If this member is a primary with streaming standbys and a live
    /// leader, also waits a bounded time for another member to take over. `worker` is this worker's
    /// ID.
    pub async fn hand_over(&self, worker: WorkerId) {
        let is_steady_primary =
            |state: &ReplicationState| state.phase == GroupPhase::Steady && state.primary.worker == worker;
        let has_standbys =
            |report: MemberReport| report.server == PostgresState::Primary && !report.streaming.is_empty();

        let timing = self.replica.timing();
        let mut state_rx = self.replication.subscribe();
        let is_primary = state_rx.borrow_and_update().as_ref().is_some_and(is_steady_primary);
        let can_hand_over = is_primary && self.latest_report().is_ok_and(has_standbys);
        if !can_hand_over || self.leader_contact_age(None) > timing.scale(LEADER_CONTACT_THRESHOLD) {
            // Set the flag anyway, so that this member is not chosen to take over from another.
            self.shutting_down.store(true, Ordering::Relaxed);
            return;
        }

        tracing::info!("handing over the primary role before shutdown");
        if let Err(error) = self.replica.checkpoint().await {
            tracing::info!(
                error = error_chain(&error),
                "failed to write a checkpoint: the server will take longer to stop"
            );
        }

        self.shutting_down.store(true, Ordering::Relaxed);
        let started = state_rx.wait_for(|state| state.as_ref().is_some_and(|state| !is_steady_primary(state)));
        if tokio::time::timeout(timing.scale(SWITCHOVER_START_TIMEOUT), started).await.is_err() {
            tracing::warn!("no switchover started; stopping the server anyway");
            return;
        }

        let is_replaced =
            |state: &ReplicationState| state.phase == GroupPhase::Steady && state.primary.worker != worker;
        let finished = state_rx.wait_for(|state| state.as_ref().is_some_and(is_replaced));
        match tokio::time::timeout(timing.scale(SWITCHOVER_TIMEOUT), finished).await {
            Ok(_) => tracing::info!("another member took over as the primary"),
            Err(_) => tracing::warn!("the switchover timed out; stopping the server anyway"),
        }
    }
}
