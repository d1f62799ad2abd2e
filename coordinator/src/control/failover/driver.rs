//! The leader's failover loop for one group.
//!
//! Each iteration sends the replication state to the members, collects their reports, probes the
//! primary if it may have failed, and proposes the change that `atoll_core::failover::next_step`
//! returns. All calls run concurrently, so a slow member does not delay the others.
//!
//! A *probe* checks whether the primary's PostgreSQL responds on its port. A *relay* is another
//! coordinator that forwards updates to a member that does not respond to the leader.

use super::observations::GroupObserver;
use super::probe::{ProbeResult, probe_server};
use super::relay::{UPDATE_TIMEOUT, build_update, send_via_relay};
use super::verification;
use crate::agents::AgentClient;
use crate::agents::relay::relays;
use atoll_common::http::client::CallError;
use atoll_common::{FailureStreak, failpoint, log_failure};
use atoll_core::catalog::{Catalog, CatalogCommand, CommandOutcome, Group};
use atoll_core::failover::{FailoverStep, GroupObservations, ReplicationChange, detect_failure, next_step};
use atoll_proto::internal::replication::{
    GroupPhase, MemberReport, ReplicaId, ReplicationState, STATE_UPDATE_INTERVAL, StateUpdate,
};
use atoll_proto::{CatalogVersion, CoordinatorId, GroupId, WorkerId, error_chain};
use atoll_raft::{CatalogNode, CommittedCommand, ProposeError};
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

/// Replaces `STATE_UPDATE_INTERVAL` while the primary is absent or may be down, because every
/// interval then adds to the write outage.
const FAST_UPDATE_INTERVAL: Duration = Duration::from_millis(20);
/// Timeout of one liveness probe. The failover timing scales it.
const PROBE_TIMEOUT: Duration = Duration::from_millis(300);
/// Minimum time between the starts of two liveness probes.
const PROBE_INTERVAL: Duration = Duration::from_millis(100);
/// Timeout for committing a change to the catalog.
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(2);
/// Delay before the next proposal after one that failed or had no effect.
const PROPOSE_RETRY_DELAY: Duration = Duration::from_millis(100);

/// The result of a background call. Each `Instant` is the time at which the request was sent.
enum CallOutcome {
    /// A member's response to a state update.
    Reported(WorkerId, Instant, Result<MemberReport, CallError>),
    /// A member's response through another coordinator. `None` if the relay or the member did not
    /// respond.
    Relayed((CoordinatorId, WorkerId), Instant, Option<MemberReport>),
    /// The result of a liveness probe of this replica.
    Probed(ReplicaId, Instant, ProbeResult),
    /// The result of proposing this change to the catalog.
    Proposed(ReplicationChange, Result<CommittedCommand, ProposeError>),
}

/// The loop's in-memory state. A new leader starts with none of it.
struct GroupDriver {
    node: CatalogNode,
    agents: AgentClient,
    id: GroupId,
    observer: GroupObserver,
    calls: JoinSet<CallOutcome>,
    /// The version of the replication state that was last sent to the members, and the time of
    /// sending.
    last_update: Option<(CatalogVersion, Instant)>,
    /// The (relay, member) pairs with a call in flight. Each pair gets one call at a time, because
    /// most members that need a relay are down.
    relaying: BTreeSet<(CoordinatorId, WorkerId)>,
    /// Whether a liveness probe of the primary is in flight.
    probing: bool,
    next_probe_at: Instant,
    /// Whether a proposal is in flight. State updates continue meanwhile, because the primary needs
    /// them to renew its lease.
    proposing: bool,
    /// The earliest time for the next proposal.
    next_proposal_at: Instant,
    proposal_failures: FailureStreak,
}

/// Runs until the group is removed, the catalog node shuts down or a call panics. In the last case,
/// `LeaderTasks` restarts the loop.
pub(super) async fn drive(node: CatalogNode, agents: AgentClient, id: GroupId, nonce_interval: Duration) {
    verification::verify(&node, &agents, id).await;

    let mut routing_watch = node.watch_routing();
    let now = Instant::now();
    let observer = GroupObserver::new(now, nonce_interval, node.timing());
    let mut driver = GroupDriver {
        node,
        agents,
        id,
        observer,
        calls: JoinSet::new(),
        last_update: None,
        relaying: BTreeSet::new(),
        probing: false,
        next_probe_at: now,
        proposing: false,
        next_proposal_at: now,
        proposal_failures: FailureStreak::default(),
    };

    loop {
        let catalog = routing_watch.borrow_and_update().catalog.clone();
        let Some(group) = catalog.groups.get(&id) else { return };
        let Some(state) = &group.replication else { return };

        driver.observe(group, state);
        let next_update_at = driver.send_updates(&catalog, state);
        let next_probe_at = driver.probe_primary(&catalog, state);
        driver.propose_next(&catalog, group, state);

        let wake_at = next_probe_at.unwrap_or(next_update_at).min(next_update_at);
        tokio::select! {
            changed = routing_watch.changed() => if changed.is_err() { return },
            Some(outcome) = driver.calls.join_next() => match outcome {
                Ok(outcome) => driver.handle_outcome(group, outcome),
                Err(error) => {
                    tracing::error!(
                        group = %group.name,
                        error = error_chain(&error),
                        "a failover task panicked; restarting the group's driver"
                    );
                    return;
                }
            },
            () = sleep_until(wake_at) => {}
        }
    }
}

impl GroupDriver {
    fn observe(&mut self, group: &Group, state: &ReplicationState) {
        if !self.node.is_confirmed_leader() {
            self.observer.record_lost_quorum(Instant::now());
        }

        let is_new = self.observer.observe(state, Instant::now());
        if !is_new {
            return;
        }

        let ReplicationState { phase, generation, primary, .. } = state;
        let phase = phase.name();
        let primary = primary.worker;
        tracing::info!(
            group = %group.name, phase, %generation, %primary, in_sync = ?group.in_sync, "group replication state"
        );
    }

    /// Sends the state to all members if an update is due. Returns the time of the next update.
    fn send_updates(&mut self, catalog: &Catalog, state: &ReplicationState) -> Instant {
        let now = Instant::now();
        let is_stable = !self.observer.is_decision_pending(state, now);
        let period = if is_stable { STATE_UPDATE_INTERVAL } else { FAST_UPDATE_INTERVAL };
        if let Some((version, sent_at)) = self.last_update
            && version == state.changed_at
            && now < sent_at + period
        {
            return sent_at + period;
        }

        self.last_update = Some((state.changed_at, now));
        for &id in &state.workers {
            let Some(worker) = catalog.workers.get(&id) else { continue };

            let update = build_update(&self.node, catalog, state, id);
            if self.observer.is_unresponsive(id) {
                self.send_via_relays(catalog, &update, now);
            }

            let agents = self.agents.clone();
            let agent_url = worker.agent_url.clone();
            let deadline = now + update.timing.scale(UPDATE_TIMEOUT);
            self.calls.spawn(async move {
                let response = agents.send_state_update(&agent_url, &update, deadline).await;
                CallOutcome::Reported(id, now, response)
            });
        }

        now + period
    }

    fn send_via_relays(&mut self, catalog: &Catalog, update: &StateUpdate, now: Instant) {
        for (relay, relay_url) in relays(&self.node, catalog) {
            let route = (relay, update.worker);
            if self.relaying.insert(route) {
                let report = send_via_relay(self.node.clone(), relay_url, update.clone());
                self.calls.spawn(async move { CallOutcome::Relayed(route, now, report.await) });
            }
        }
    }

    /// Starts a liveness probe of the primary if one is needed and due. Returns the time of the
    /// next probe, or `None` if none is needed or one is already in flight.
    fn probe_primary(&mut self, catalog: &Catalog, state: &ReplicationState) -> Option<Instant> {
        let now = Instant::now();
        let worker = catalog.workers.get(&state.primary.worker)?;
        if state.phase != GroupPhase::Steady || self.probing || !self.observer.should_probe(state, now) {
            return None;
        }

        if now >= self.next_probe_at {
            self.probing = true;
            self.next_probe_at = now + PROBE_INTERVAL;

            let replica = state.primary;
            let address = worker.postgres.clone();
            let dns = self.node.client().dns_cache().clone();
            let timeout = self.node.timing().scale(PROBE_TIMEOUT);
            self.calls.spawn(async move {
                let result = probe_server(&dns, &address, timeout).await;
                CallOutcome::Probed(replica, now, result)
            });
        }

        Some(self.next_probe_at)
    }

    fn propose_next(&mut self, catalog: &Catalog, group: &Group, state: &ReplicationState) {
        let now = Instant::now();
        if self.proposing || now < self.next_proposal_at || !self.node.is_confirmed_leader() {
            return;
        }

        let observed = self.observer.observations(state, now);
        let FailoverStep::Propose(mut change) = next_step(state, &observed) else { return };
        if let (GroupPhase::Steady, ReplicationChange::Fence { .. }) = (state.phase, &change) {
            log_suspicion(group, state, &observed);
        }
        if let ReplicationChange::SetInSync { .. } = change {
            change = verification::fence_instead_of_join(&self.node, catalog, state, &observed).unwrap_or(change);
        }

        self.proposing = true;
        let command = CatalogCommand::ChangeGroup { id: self.id, decided_at: state.changed_at, change: change.clone() };
        let node = self.node.clone();
        self.calls.spawn(async move {
            failpoint::pause_at(|| failpoint_name(&change)).await;
            let result = node.propose_as_leader(command, Instant::now() + PROPOSE_TIMEOUT).await;
            CallOutcome::Proposed(change, result)
        });
    }

    fn handle_outcome(&mut self, group: &Group, outcome: CallOutcome) {
        match outcome {
            CallOutcome::Reported(worker, sent_at, Ok(report)) => {
                self.observer.record_report(worker, report, sent_at);
            }
            CallOutcome::Reported(worker, _, Err(error)) => {
                if self.observer.record_no_response(worker) {
                    tracing::info!(
                        group = %group.name,
                        %worker,
                        error = error_chain(&error),
                        "state update to a group member failed; will retry"
                    );
                    // Use the relays immediately. If this leader's own network refuses the
                    // connections, it would soon declare a healthy primary dead.
                    self.last_update = None;
                }
            }
            CallOutcome::Relayed(route @ (_, worker), sent_at, report) => {
                self.relaying.remove(&route);

                let needs_relay =
                    report.is_some_and(|report| self.observer.record_relayed_report(worker, report, sent_at));
                if needs_relay {
                    tracing::info!(
                        group = %group.name, %worker, "group member is reachable only through another coordinator"
                    );
                }
            }
            CallOutcome::Probed(replica, sent_at, result) => {
                debug_assert!(self.probing, "at most one probe is in flight");
                self.probing = false;
                self.observer.record_probe(replica, result, sent_at);
            }
            CallOutcome::Proposed(change, result) => self.handle_proposal(group, &change, result),
        }
    }

    fn handle_proposal(
        &mut self,
        group: &Group,
        change: &ReplicationChange,
        result: Result<CommittedCommand, ProposeError>,
    ) {
        debug_assert!(self.proposing, "at most one proposal is in flight");

        self.proposing = false;
        if result.is_ok() {
            self.proposal_failures.reset();
        }

        match result {
            Ok(CommittedCommand { outcome: CommandOutcome::Done, .. }) => {
                if !matches!(change, ReplicationChange::RecordNonces { .. }) {
                    tracing::info!(group = %group.name, ?change, "changed the group's replication state");
                }
                return;
            }
            // The state changed concurrently. The next iteration uses the new state.
            Ok(_) => tracing::debug!(group = %group.name, ?change, "discarded an outdated replication state change"),
            Err(error) => {
                log_failure!(
                    self.proposal_failures,
                    error.to_string(),
                    group = %group.name,
                    ?change,
                    "failed to commit a replication state change; will retry"
                );
            }
        }

        self.next_proposal_at = Instant::now() + PROPOSE_RETRY_DELAY;
    }
}

/// Returns the name of the failpoint before a change is proposed, such as `group-begin_resize`.
fn failpoint_name(change: &ReplicationChange) -> String {
    let json = serde_json::to_value(change).unwrap_or_default();
    format!("group-{}", json["change"].as_str().unwrap_or_default())
}

/// Logs why the leader proposes to fence the primary of a steady group.
fn log_suspicion(group: &Group, state: &ReplicationState, observed: &GroupObservations) {
    // The only other cause of a fence is a running primary that its standbys cannot reach.
    let suspicion = detect_failure(&observed.evidence, observed.timing);
    let reason = suspicion.map_or_else(|| "Isolated".to_owned(), |reason| format!("{reason:?}"));

    tracing::info!(
        group = %group.name,
        primary = %state.primary.worker,
        %reason,
        evidence = ?observed.evidence,
        "proposing a failover"
    );
}
