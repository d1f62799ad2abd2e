//! Whether this coordinator is a member. It says `ready` when it starts, and again when no leader was heard of for a while:
//! nobody tells one that was removed while it was down or cut off, and it would serve an old catalog for ever.

use super::contacts::{Alive, HEALTH_PATH};
use super::types::RaftMetrics;
use crate::internal_client::{CallError, InternalClient};
use atoll_core::routing::RoutingTable;
use atoll_proto::chain;
use atoll_proto::join::{JoinReady, READY_PATH};
use atoll_proto::problem::ProblemCode;
use openraft::ServerState;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

/// Longer than an election takes. To ask does no harm.
const SILENCE: Duration = Duration::from_secs(5);
/// Between two rounds of asking.
const AGAIN_AFTER: Duration = Duration::from_millis(500);
/// For one answer. Becoming a member waits until the catalog is there.
const ANSWER_WITHIN: Duration = Duration::from_secs(30);
/// How often a coordinator is told that it was removed until it believes it: a leader of an older version says so by its own
/// view, which may lack a newcomer for a moment.
const TOLD_ENOUGH: u32 = 2;

/// What it takes to find out.
pub(super) struct Standing {
    pub(super) this: Alive,
    /// The others by the configuration (internal base URLs), without this one.
    pub(super) join: Vec<String>,
    pub(super) client: InternalClient,
    pub(super) view: watch::Receiver<Arc<RoutingTable>>,
    pub(super) metrics: watch::Receiver<RaftMetrics>,
    /// Set when a leader speaks to this coordinator.
    pub(super) heard: Arc<AtomicBool>,
}

impl Standing {
    /// Ends when it is clear that this coordinator was removed.
    pub(super) async fn until_removed(mut self) {
        // Before the first report the metrics know of no members. An error means that Raft has stopped, and all ends soon.
        let _ = self.metrics.changed().await;
        // A learner asks at once: an earlier start may have been interrupted between learning and voting, and there may be room
        // for a voter now.
        if self.votes() {
            self.silence().await;
        }
        while self.is_member().await {
            self.silence().await;
        }
    }

    /// Waits until no leader has spoken for a while.
    async fn silence(&self) {
        loop {
            self.heard.store(false, Ordering::Relaxed);
            sleep(SILENCE).await;
            if !self.heard.load(Ordering::Relaxed) && !self.leads() {
                return;
            }
        }
    }

    /// Says `ready` until there is a clear answer, however long that takes. Without a leader there is none.
    async fn is_member(&self) -> bool {
        let mut told = 0;
        let mut said = BTreeSet::new();
        while !self.leads() {
            for other in self.others() {
                let ready = JoinReady { id: self.this.id };
                let answer: Result<(), CallError> =
                    self.client.post(&other, READY_PATH, &ready, Instant::now() + ANSWER_WITHIN).await;
                let Err(error) = answer else { return true };
                if self.is_removal(&other, &error).await {
                    told += 1;
                    break;
                }
                let reason = chain(&error);
                // A voter that has lost the others is no news: they are missed elsewhere.
                if !self.votes() && said.insert(reason.clone()) {
                    tracing::warn!(error = reason, "can't join yet");
                }
            }
            if told == TOLD_ENOUGH {
                return false;
            }
            sleep(AGAIN_AFTER).await;
        }
        true
    }

    /// Whether this cluster knows no such coordinator any more. Another cluster, which may have taken the address over, never did.
    async fn is_removal(&self, other: &str, error: &CallError) -> bool {
        let CallError::Refused { problem, .. } = error else { return false };
        if problem.code != ProblemCode::OperationNotFound {
            return false;
        }
        let alive: Result<Alive, CallError> = self.client.get(other, HEALTH_PATH, Instant::now() + ANSWER_WITHIN).await;
        alive.is_ok_and(|alive| alive.cluster_id == self.this.cluster_id)
    }

    /// Whom to ask: those of the configuration, and those that were there when this coordinator last heard of the catalog.
    fn others(&self) -> BTreeSet<String> {
        let catalog = self.view.borrow().catalog.clone();
        let known = catalog.coordinators.iter().filter(|(id, _)| **id != self.this.id);
        known.map(|(_, other)| &other.internal).chain(&self.join).cloned().collect()
    }

    fn votes(&self) -> bool {
        let metrics = self.metrics.borrow();
        metrics.membership_config.membership().voter_ids().any(|voter| voter == self.this.id.0)
    }

    fn leads(&self) -> bool {
        self.metrics.borrow().state == ServerState::Leader
    }
}
