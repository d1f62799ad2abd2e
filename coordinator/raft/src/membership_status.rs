//! Detects that this coordinator has been removed from the cluster.
//!
//! A coordinator that is removed while it is down or partitioned is never notified, and would serve
//! a stale catalog indefinitely. So it sends a `ready` request whenever it loses contact with the
//! leader, and also at startup if it is not a voter. That request is the last step of joining, and
//! the leader responds with "not found" if the sender was removed.

use super::peer_health::{HEALTH_PATH, PeerHealth};
use super::types::MetricsWatch;
use atoll_common::http::client::{CallError, InternalClient};
use atoll_common::{FailureStreak, log_failure};
use atoll_core::routing::RoutingTable;
use atoll_proto::api::problem::ProblemCode;
use atoll_proto::error_chain;
use atoll_proto::internal::join::{JoinReady, READY_PATH};
use openraft::ServerState;
use openraft::async_runtime::WatchReceiver;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

/// Time without leader contact before the membership is checked. Longer than an election takes. An
/// unnecessary check is harmless.
const LEADER_CONTACT_TIMEOUT: Duration = Duration::from_secs(5);
/// Delay between rounds of `ready` requests.
const READY_RETRY_DELAY: Duration = Duration::from_millis(500);
/// Timeout for one request. Long, because the leader responds to `ready` only after this
/// coordinator has replicated the catalog.
const READY_TIMEOUT: Duration = Duration::from_secs(30);
/// Number of "not found" responses needed to conclude that this coordinator was removed. A leader
/// on an older version responds from its local catalog, which may briefly lack a new member.
const REQUIRED_REMOVAL_REPORTS: u32 = 2;

/// The state of the background task that checks this coordinator's membership.
pub(super) struct RemovalDetector {
    pub(super) local: PeerHealth,
    /// Internal base URLs of the other coordinators, from `cluster.join`.
    pub(super) seed_urls: Vec<String>,
    pub(super) client: InternalClient,
    pub(super) routing: watch::Receiver<Arc<RoutingTable>>,
    pub(super) metrics: MetricsWatch,
    /// Set whenever an `AppendEntries` request arrives from a leader.
    pub(super) leader_contact: Arc<AtomicBool>,
}

impl RemovalDetector {
    /// Returns once this coordinator's removal is confirmed.
    pub(super) async fn wait_until_removed(mut self) {
        // The metrics contain no membership until their first update. An error means that Raft has
        // stopped, so the process is about to exit.
        let _ = self.metrics.changed().await;

        // A learner sends `ready` immediately: a previous run may have been interrupted before its
        // promotion, or there may be room for another voter by now.
        if self.is_voter() {
            self.wait_for_leader_loss().await;
        }

        while self.is_member().await {
            self.wait_for_leader_loss().await;
        }
    }

    /// Waits until this coordinator is not the leader and has had no leader contact for
    /// [`LEADER_CONTACT_TIMEOUT`].
    async fn wait_for_leader_loss(&self) {
        loop {
            self.leader_contact.store(false, Ordering::Relaxed);
            sleep(LEADER_CONTACT_TIMEOUT).await;
            if !self.leader_contact.load(Ordering::Relaxed) && !self.is_leader() {
                return;
            }
        }
    }

    /// Sends `ready` to the peers until the response is conclusive. Waits indefinitely while there
    /// is no leader.
    async fn is_member(&self) -> bool {
        let mut removal_reports = 0;
        let mut failures = FailureStreak::default();

        while !self.is_leader() {
            for peer in self.peer_urls() {
                let ready = JoinReady { id: self.local.id };
                let response: Result<(), CallError> =
                    self.client.post(&peer, READY_PATH, &ready, Instant::now() + READY_TIMEOUT).await;
                let Err(error) = response else { return true };

                if self.is_removal(&peer, &error).await {
                    removal_reports += 1;
                    break;
                }

                // Do not warn on a voter: the loss of its peers is reported elsewhere.
                if !self.is_voter() {
                    log_failure!(failures, error_chain(&error), "cannot join the cluster yet");
                }
            }

            if removal_reports == REQUIRED_REMOVAL_REPORTS {
                return false;
            }
            sleep(READY_RETRY_DELAY).await;
        }

        true
    }

    /// Returns true if `error` means that this coordinator was removed. Verifies the peer's cluster
    /// ID, because a different cluster that took over the address would also respond with "not
    /// found".
    async fn is_removal(&self, peer: &str, error: &CallError) -> bool {
        let CallError::Rejected { problem, .. } = error else { return false };
        if problem.code != ProblemCode::OperationNotFound {
            return false;
        }

        let health: Result<PeerHealth, CallError> =
            self.client.get(peer, HEALTH_PATH, Instant::now() + READY_TIMEOUT).await;
        health.is_ok_and(|health| health.cluster_id == self.local.cluster_id)
    }

    /// Returns the internal URLs of the peers in the configuration and in the local catalog.
    fn peer_urls(&self) -> BTreeSet<String> {
        let catalog = self.routing.borrow().catalog.clone();
        let peers = catalog.coordinators.iter().filter(|(id, _)| **id != self.local.id);
        peers.map(|(_, peer)| &peer.internal).chain(&self.seed_urls).cloned().collect()
    }

    fn is_voter(&self) -> bool {
        let metrics = self.metrics.borrow_watched();
        metrics.membership_config.membership().voter_ids().any(|voter| voter == self.local.id.0)
    }

    fn is_leader(&self) -> bool {
        self.metrics.borrow_watched().state == ServerState::Leader
    }
}
