//! Adds coordinators to the Raft group and removes them. The leader makes one change at a time. A
//! follower forwards the request to the leader, at most one hop. A change adds or removes at most 1
//! voter, so it is a single log entry, without joint consensus.
//!
//! **Joining.** A new coordinator first obtains an ID (`join`). Once its Raft is listening
//! (`ready`), it becomes a learner, and after catching up, a voter. It stays a learner, and still
//! serves requests, if there are already [`MAX_VOTERS`]. It also stays one if the leader cannot
//! reach it: going from 1 voter to 2 would make every change depend on it.
//!
//! A coordinator that has lost its data joins with a member's address. That member is removed first.
//!
//! **Leaving.** Removal reverses those steps:
//!
//! 1. Mark the member as `leaving`, so that a new leader finishes the removal of a demoted member
//!    instead of promoting it again.
//! 2. Demote it to learner, so that it does not campaign in a cluster that it has left.
//! 3. Remove it from the catalog, and then from Raft.
//!
//! Because of this order, an ID that is in the catalog but not in Raft's membership was never a
//! member, and may be assigned again. No other ID is ever reused.

use super::first_start::is_unjoined;
use super::node::{CatalogNode, LeaderLocation};
use super::peer_health::probe_peers;
use super::propose::ProposeError;
use super::types::{LogId, RaftMember, RaftMetrics, TypeConfig};
use atoll_common::http::client::CallError;
use atoll_core::catalog::{CatalogCommand, CommandOutcome, CommandRejection};
use atoll_proto::CoordinatorId;
use atoll_proto::api::problem::{Problem, ProblemCode};
use atoll_proto::internal::join::{JOIN_PATH, JoinReady, JoinRequest, JoinResponse, READY_PATH};
use openraft::ChangeMembers;
use openraft::async_runtime::WatchReceiver;
use openraft::errors::{ClientWriteError, RaftError};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout_at};
use tracing::{Instrument, Span};

/// Internal endpoint that takes a `POST` of [`RemoveCoordinatorRequest`].
pub const REMOVE_PATH: &str = "/internal/v1/coordinators/remove";

/// More voters would slow down every commit without protecting against any likely failure.
const MAX_VOTERS: usize = 5;
/// Time for a new learner to replicate the catalog. Shorter than a forwarding follower's timeout,
/// so that the follower receives the actual error.
const LEARNER_CATCH_UP_TIMEOUT: Duration = Duration::from_secs(20);
/// Interval at which the leader checks for interrupted membership changes.
const RESUME_INTERVAL: Duration = Duration::from_secs(5);
/// Time allowed to complete one interrupted change.
const RESUME_TIMEOUT: Duration = Duration::from_secs(5);
/// Delay between attempts while an earlier membership change is still uncommitted.
const CHANGE_RETRY_DELAY: Duration = Duration::from_millis(50);

/// A request to remove a coordinator from the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RemoveCoordinatorRequest {
    pub id: CoordinatorId,
}

/// The origin of a membership request, which determines whether it may be forwarded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RequestOrigin {
    /// Sent by the original requester. Forwarded to the leader if necessary.
    Direct,
    /// Forwarded by a follower. Fails if this coordinator is not the leader.
    Forwarded,
}

/// The reason why a membership change failed.
#[derive(Debug, thiserror::Error)]
pub enum MembershipError {
    /// No leader was available before the deadline. The request can be retried.
    #[error("the catalog has no leader; retry shortly")]
    NoLeader,
    /// The change may be partly applied or still in progress. Retrying completes it.
    #[error("the membership change timed out and may be incomplete or still in progress; retry to finish it")]
    Timeout,
    /// No coordinator with this ID has joined, or it has already been removed.
    #[error("coordinator {id} does not exist; GET /v1/admin/cluster lists the coordinators")]
    NotFound { id: CoordinatorId },
    /// The new coordinator is unreachable or slow to catch up. It is only a learner, so it does not
    /// block commits.
    #[error(
        "coordinator {id} has not replicated the catalog, so it is not a voter yet: the leader connects to \
         it at {internal}; if that address is wrong, remove coordinator {id}, correct its \
         server.internal_advertise, empty its data directory and join it again"
    )]
    Unreachable {
        id: CoordinatorId,
        /// The internal URL that the coordinator joined with.
        internal: String,
    },
    /// Removing the last voter would make it impossible to commit anything again.
    #[error("cannot remove coordinator {id}, because it is the last voter; add another coordinator first")]
    LastVoter { id: CoordinatorId },
    /// The address belongs to a member, and does not lead to a coordinator without data. Either two
    /// coordinators are configured with the same address, or the leader cannot reach the new one.
    #[error(
        "{internal} belongs to coordinator {id}, and the leader finds no new coordinator at that address; \
         check server.internal_advertise, or remove coordinator {id} if its data is lost"
    )]
    AlreadyMember { id: CoordinatorId, internal: String },
    #[error("the catalog rejected the change")]
    CatalogRejected(#[source] CommandRejection),
    #[error("this coordinator is shutting down; use another one")]
    Stopped,
    #[error("the leader rejected the change")]
    LeaderRejected(#[source] Box<Problem>),
}

impl CatalogNode {
    /// Assigns an ID to a new coordinator and records it in the catalog.
    ///
    /// # Errors
    ///
    /// Returns [`MembershipError::AlreadyMember`] if a Raft member has the same internal URL and may
    /// still have its data.
    pub async fn join(
        &self,
        request: JoinRequest,
        origin: RequestOrigin,
        deadline: Instant,
    ) -> Result<JoinResponse, MembershipError> {
        match self.leader_for(origin, deadline).await? {
            LeaderLocation::Remote(leader) => self.forward_to_leader(&leader, JOIN_PATH, &request, deadline).await,
            LeaderLocation::Local => self.join_as_leader(request, deadline).await,
        }
    }

    /// Adds a coordinator that has joined as a learner, waits for it to catch up, and promotes it
    /// if there are fewer than 5 voters.
    ///
    /// # Errors
    ///
    /// Returns [`MembershipError::NotFound`] if the coordinator is unknown or being removed, and
    /// [`MembershipError::Unreachable`] if it does not catch up in time.
    pub async fn add_coordinator(
        &self,
        id: CoordinatorId,
        origin: RequestOrigin,
        deadline: Instant,
    ) -> Result<(), MembershipError> {
        match self.leader_for(origin, deadline).await? {
            LeaderLocation::Remote(leader) => {
                self.forward_to_leader(&leader, READY_PATH, &JoinReady { id }, deadline).await
            }
            LeaderLocation::Local => self.add_as_leader(id, deadline).await,
        }
    }

    /// Removes a coordinator, whether or not it is running. The leader can remove itself.
    ///
    /// Cancel safe: once started, the removal continues in its own task.
    ///
    /// # Errors
    ///
    /// Fails if the coordinator is unknown or the last voter, or if the remaining voters would lack
    /// a quorum.
    pub async fn remove_coordinator(
        &self,
        id: CoordinatorId,
        origin: RequestOrigin,
        deadline: Instant,
    ) -> Result<(), MembershipError> {
        match self.leader_for(origin, deadline).await? {
            LeaderLocation::Remote(leader) => {
                self.forward_to_leader(&leader, REMOVE_PATH, &RemoveCoordinatorRequest { id }, deadline).await
            }
            LeaderLocation::Local => {
                // Spawn the removal. If it were cancelled midway, it would stay incomplete until
                // the next maintenance pass.
                let removal = tokio::spawn(self.clone().remove_as_leader(id, deadline).instrument(Span::current()));
                match timeout_at(deadline, removal).await {
                    Ok(Ok(result)) => result,
                    Ok(Err(_)) | Err(_) => Err(MembershipError::Timeout),
                }
            }
        }
    }

    /// While this coordinator is the leader, completes membership changes that were interrupted by
    /// a leader failure or an abandoned request, and promotes learners to replace voters that have
    /// left. Runs until the node stops.
    pub async fn run_membership_maintenance(self) {
        self.while_leading(|| self.maintenance_loop()).await;
    }

    async fn join_as_leader(&self, request: JoinRequest, deadline: Instant) -> Result<JoinResponse, MembershipError> {
        // A coordinator persists its identity before it becomes a member. If its address then reports no
        // identity, its Raft log is lost too, and its ID must never vote again.
        if let Some(id) = self.member_at(&request.internal).filter(|id| *id != self.id())
            && is_unjoined(self.client(), &request.internal).await
        {
            tracing::info!(%id, internal = request.internal, "replacing a coordinator that has lost its data");
            Box::pin(self.remove_coordinator(id, RequestOrigin::Forwarded, deadline)).await?;
        }

        let _change_guard = self.shared().membership_change.lock().await;
        if let Some(id) = self.member_at(&request.internal) {
            return Err(MembershipError::AlreadyMember { id, internal: request.internal });
        }

        let command = CatalogCommand::AddCoordinator { http: request.http, internal: request.internal };
        match self.propose(command, deadline).await?.outcome {
            CommandOutcome::CoordinatorAdded { id } => {
                Ok(JoinResponse { cluster_id: self.cluster_id().to_owned(), id })
            }
            CommandOutcome::Rejected(rejection) => Err(MembershipError::CatalogRejected(rejection)),
            outcome @ (CommandOutcome::Done
            | CommandOutcome::Unchanged
            | CommandOutcome::WorkerRegistered { .. }
            | CommandOutcome::MoveStarted { .. }
            | CommandOutcome::CollectionPut { .. }) => {
                unreachable!("AddCoordinator returns an ID or a rejection, not {outcome:?}")
            }
        }
    }

    async fn add_as_leader(&self, id: CoordinatorId, deadline: Instant) -> Result<(), MembershipError> {
        let change_guard = self.shared().membership_change.lock().await;

        let lookup =
            || self.routing_table().catalog.coordinators.get(&id).filter(|_| !self.is_demoted_for_removal(id)).cloned();
        let coordinator = match lookup() {
            Some(coordinator) => coordinator,
            None => {
                // A coordinator that receives `NotFound` shuts down permanently. A new or
                // partitioned leader may have a stale catalog, so catch up before returning that
                // error.
                self.catch_up(deadline).await?;
                lookup().ok_or(MembershipError::NotFound { id })?
            }
        };

        if self.voters().contains(&id.0) {
            return Ok(());
        }

        let internal = coordinator.internal.clone();
        let member = RaftMember { http: coordinator.http, internal: coordinator.internal, leaving: false };
        let learner_log_id =
            change_with_retry(deadline, || self.raft().add_learner(id.0, member.clone(), false)).await?.log_id;

        // Release the lock while waiting, so that an unreachable learner can be removed.
        drop(change_guard);
        let catch_up_deadline = deadline.min(Instant::now() + LEARNER_CATCH_UP_TIMEOUT);
        if !self.wait_for_learner(id, learner_log_id, catch_up_deadline).await {
            return Err(MembershipError::Unreachable { id, internal });
        }

        let _change_guard = self.shared().membership_change.lock().await;
        if lookup().is_none() {
            return Err(MembershipError::NotFound { id });
        }

        let voters = self.voters();
        if voters.len() >= MAX_VOTERS {
            tracing::info!(%id, voters = voters.len(), "the coordinator stays a learner: the voter limit is reached");
            return Ok(());
        }

        let promotion = ChangeMembers::AddVoterIds(BTreeSet::from([id.0]));
        change_with_retry(deadline, || self.raft().change_membership(promotion.clone(), true)).await?;
        tracing::info!(%id, "promoted the coordinator to voter");
        Ok(())
    }

    /// Performs a removal. It must start by `deadline`, but may run up to [`RESUME_TIMEOUT`]
    /// longer.
    async fn remove_as_leader(self, id: CoordinatorId, deadline: Instant) -> Result<(), MembershipError> {
        let Ok(change_guard) = timeout_at(deadline, self.shared().membership_change.lock()).await else {
            return Err(MembershipError::Timeout);
        };

        let deadline = deadline + RESUME_TIMEOUT;
        let is_member = self.members().contains_key(&id.0);
        if !is_member && !self.routing_table().catalog.coordinators.contains_key(&id) {
            return Err(MembershipError::NotFound { id });
        }

        let voters = self.voters();
        if voters == BTreeSet::from([id.0]) {
            return Err(MembershipError::LastVoter { id });
        }

        let is_voter = voters.contains(&id.0);
        if is_voter {
            self.check_remaining_quorum(id, &voters).await?;
        }

        self.mark_leaving(id, deadline).await?;
        if is_voter {
            let demotion = ChangeMembers::RemoveVoters(BTreeSet::from([id.0]));
            change_with_retry(deadline, || self.raft().change_membership(demotion.clone(), true)).await?;
        }

        if id == self.id() {
            drop(change_guard);
            return self.hand_over_own_removal(deadline).await;
        }

        self.propose(CatalogCommand::RemoveCoordinator { id }, deadline).await?;
        if is_member {
            let node_removal = ChangeMembers::RemoveNodes(BTreeSet::from([id.0]));
            change_with_retry(deadline, || self.raft().change_membership(node_removal.clone(), false)).await?;
        }

        tracing::info!(%id, "removed the coordinator");
        Ok(())
    }

    /// Has the next leader complete this coordinator's removal, after its demotion.
    ///
    /// A demoted leader keeps leading until a voter starts an election. Pausing heartbeats triggers
    /// one. As a learner, this node then discovers the new leader.
    async fn hand_over_own_removal(&self, deadline: Instant) -> Result<(), MembershipError> {
        let _heartbeat_pause = HeartbeatPause::begin(self);
        let request = RemoveCoordinatorRequest { id: self.id() };
        let is_remote = |leader: &LeaderLocation| matches!(leader, LeaderLocation::Remote(_));

        while let Some(LeaderLocation::Remote(leader)) = self.wait_for_leader(deadline, is_remote).await {
            match self.forward_to_leader(&leader, REMOVE_PATH, &request, deadline).await {
                // A newly elected leader accepts nothing until a quorum has acknowledged it.
                Err(MembershipError::NoLeader) if Instant::now() < deadline => sleep(CHANGE_RETRY_DELAY).await,
                // The new leader's maintenance loop has already finished the removal.
                Err(MembershipError::LeaderRejected(problem)) if problem.code == ProblemCode::OperationNotFound => {
                    return Ok(());
                }
                response => return response,
            }
        }

        Err(MembershipError::NoLeader)
    }

    /// Sets the member's `leaving` flag in the Raft membership.
    async fn mark_leaving(&self, id: CoordinatorId, deadline: Instant) -> Result<(), MembershipError> {
        debug_assert!(self.is_membership_locked(), "membership changes are serialized");

        let Some(member) = self.members().remove(&id.0).filter(|member| !member.leaving) else { return Ok(()) };

        let change = ChangeMembers::SetNodes(BTreeMap::from([(id.0, RaftMember { leaving: true, ..member })]));
        change_with_retry(deadline, || self.raft().change_membership(change.clone(), true)).await?;
        Ok(())
    }

    /// Fails unless a majority of the voters that would remain is responding. Without that quorum
    /// nothing could be committed, not even a change that undoes the removal.
    async fn check_remaining_quorum(&self, id: CoordinatorId, voters: &BTreeSet<u64>) -> Result<(), MembershipError> {
        debug_assert!(voters.contains(&id.0) && voters.len() > 1, "the removed coordinator is one of several voters");

        let mut remaining = Vec::new();
        for (member_id, member) in self.members() {
            if voters.contains(&member_id) && member_id != id.0 {
                remaining.push((CoordinatorId(member_id), member.internal));
            }
        }

        // Probe now, because the last health check may not have included a newly promoted voter.
        let responsive = probe_peers(self.client(), &self.health(), remaining.clone()).await;
        let mut missing = Vec::new();
        for (voter, _) in &remaining {
            if *voter != self.id() && responsive.iter().all(|peer| peer.id != *voter) {
                missing.push(voter.to_string());
            }
        }

        if missing.len() * 2 < remaining.len() {
            return Ok(());
        }

        let detail = format!(
            "removing coordinator {id} would leave no quorum, because these voters are not responding: {}; \
             restart them or remove them first",
            missing.join(", ")
        );
        Err(MembershipError::LeaderRejected(Problem::new(ProblemCode::NotEnoughReplicas, detail).into()))
    }

    /// Waits until a learner has replicated the log up to the entry that added it. Returns false at
    /// the deadline. openraft's own wait is unsuitable, because it treats a learner that was never
    /// reached as only a few entries behind.
    async fn wait_for_learner(&self, id: CoordinatorId, learner_log_id: LogId, deadline: Instant) -> bool {
        let is_caught_up = |metrics: &RaftMetrics| match &metrics.replication {
            Some(replication) => replication.get(&id.0).is_some_and(|matched| *matched >= Some(learner_log_id)),
            // Leadership was lost. Stop waiting; the next membership change will fail.
            None => true,
        };
        timeout_at(deadline, self.raft().metrics().wait_until(is_caught_up)).await.is_ok()
    }

    async fn maintenance_loop(&self) {
        loop {
            sleep(RESUME_INTERVAL).await;

            if let Some(id) = self.next_unfinished_removal()
                && let Err(error) = Box::pin(self.clone().remove_as_leader(id, Instant::now() + RESUME_TIMEOUT)).await
            {
                tracing::debug!(%error, %id, "failed to finish an interrupted coordinator removal; will retry");
            }

            if let Some(id) = self.next_learner_to_promote()
                && let Err(error) = Box::pin(self.add_as_leader(id, Instant::now() + RESUME_TIMEOUT)).await
            {
                tracing::debug!(%error, %id, "failed to promote a learner to voter; will retry");
            }
        }
    }

    /// Returns a coordinator whose removal a previous leader left incomplete. A removal that was
    /// interrupted before the demotion is treated as if it had never been requested.
    fn next_unfinished_removal(&self) -> Option<CoordinatorId> {
        let mut others = self.members().into_keys().map(CoordinatorId).filter(|id| *id != self.id());
        others.find(|id| self.is_demoted_for_removal(*id))
    }

    /// Returns true if the member is marked as leaving and no longer votes. Until it is demoted it
    /// must be treated as a full member: otherwise it would shut down while its vote is still
    /// needed.
    fn is_demoted_for_removal(&self, id: CoordinatorId) -> bool {
        !self.voters().contains(&id.0) && self.members().get(&id.0).is_some_and(|member| member.leaving)
    }

    /// Returns a responsive learner if there is room for another voter. The leader has to initiate
    /// this, because a learner that is in contact with a leader does not repeat its `ready`
    /// request.
    fn next_learner_to_promote(&self) -> Option<CoordinatorId> {
        let metrics = self.metrics();
        let membership = metrics.membership_config.membership();
        if membership.voter_ids().count() >= MAX_VOTERS {
            return None;
        }

        let mut learners = membership.non_write_voter_ids().map(CoordinatorId);
        learners.find(|id| self.shared().peers.is_up(*id) && !self.is_demoted_for_removal(*id))
    }

    /// Returns the Raft member that the catalog lists with this internal base URL.
    fn member_at(&self, internal: &str) -> Option<CoordinatorId> {
        let routing = self.routing_table();
        let (id, _) = routing.catalog.coordinators.iter().find(|(_, coordinator)| coordinator.internal == internal)?;
        self.members().contains_key(&id.0).then_some(*id)
    }

    fn is_membership_locked(&self) -> bool {
        self.shared().membership_change.try_lock().is_err()
    }

    fn voters(&self) -> BTreeSet<u64> {
        self.metrics().membership_config.membership().voter_ids().collect()
    }

    fn members(&self) -> BTreeMap<u64, RaftMember> {
        let metrics = self.metrics();
        metrics.membership_config.membership().nodes().map(|(id, member)| (*id, member.clone())).collect()
    }

    async fn leader_for(&self, origin: RequestOrigin, deadline: Instant) -> Result<LeaderLocation, MembershipError> {
        let acceptable = |leader: &LeaderLocation| origin == RequestOrigin::Direct || *leader == LeaderLocation::Local;
        // Do not wait for a leader on a forwarded request. The sender is better placed to decide
        // where to retry.
        let deadline = if origin == RequestOrigin::Direct { deadline } else { Instant::now() };
        self.wait_for_leader(deadline, acceptable).await.ok_or(MembershipError::NoLeader)
    }

    async fn forward_to_leader<T: serde::de::DeserializeOwned>(
        &self,
        leader: &RaftMember,
        path: &str,
        body: &impl Serialize,
        deadline: Instant,
    ) -> Result<T, MembershipError> {
        match self.client().forward(&leader.internal, path, body, deadline).await {
            Ok(response) => Ok(response),
            Err(CallError::Rejected { problem, .. }) if problem.code == ProblemCode::NoLeader => {
                Err(MembershipError::NoLeader)
            }
            Err(CallError::Rejected { problem, .. }) => Err(MembershipError::LeaderRejected(problem)),
            Err(error) if error.may_have_taken_effect() => Err(MembershipError::Timeout),
            Err(_) => Err(MembershipError::NoLeader),
        }
    }
}

/// A guard that disables this coordinator's Raft heartbeats until it is dropped.
struct HeartbeatPause<'a>(&'a CatalogNode);

impl<'a> HeartbeatPause<'a> {
    fn begin(node: &'a CatalogNode) -> Self {
        node.raft().runtime_config().heartbeat(false);
        Self(node)
    }
}

impl Drop for HeartbeatPause<'_> {
    fn drop(&mut self) {
        self.0.raft().runtime_config().heartbeat(true);
    }
}

impl From<ProposeError> for MembershipError {
    fn from(error: ProposeError) -> Self {
        match error {
            ProposeError::NoLeader => Self::NoLeader,
            ProposeError::OutcomeUnknown => Self::Timeout,
            ProposeError::Stopped => Self::Stopped,
            ProposeError::Rejected(problem) => Self::LeaderRejected(problem),
        }
    }
}

type ChangeResult<T> = Result<T, RaftError<TypeConfig, ClientWriteError<TypeConfig>>>;

/// Applies a membership change, retrying until the previous change has committed. That change may
/// stem from a former leader or from a cancelled request.
async fn change_with_retry<T, F: Future<Output = ChangeResult<T>>>(
    deadline: Instant,
    change: impl Fn() -> F,
) -> Result<T, MembershipError> {
    let retry_loop = async {
        loop {
            let error = match change().await {
                Ok(response) => return Ok(response),
                Err(RaftError::APIError(error)) => error,
                // Raft stopped, possibly after the entry was sent, so the outcome is unknown.
                Err(RaftError::Fatal(_)) => return Err(MembershipError::Timeout),
            };

            match &error {
                ClientWriteError::ForwardToLeader(_) => return Err(MembershipError::NoLeader),
                // A later leader may still commit another node's copy of the entry.
                ClientWriteError::LogEntryDiscarded(_) => return Err(MembershipError::Timeout),
                ClientWriteError::ChangeMembershipError(_) | ClientWriteError::PreconditionFailed(_) => {
                    tracing::debug!(%error, "the membership cannot be changed yet; will retry");
                    sleep(CHANGE_RETRY_DELAY).await;
                }
            }
        }
    };

    timeout_at(deadline, retry_loop).await.unwrap_or(Err(MembershipError::Timeout))
}
