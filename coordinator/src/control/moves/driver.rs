//! The leader's loop for one move or resharding job. Each iteration gets the next step from
//! `atoll_core::moves::next_step`, executes it on the agents of one side or in the catalog, and
//! records the result.
//!
//! The *cutover* (phase `Fencing`) blocks writes on the source, copies the last changes to the
//! target, and renames both schemas. The *switch* then changes the owner in the
//! catalog.
//!
//! # Crashes
//!
//! The driver persists only phase transitions and finished cleanup items, both in the catalog. A new
//! leader repeats the current phase from its first command, which is safe because every command is
//! idempotent. Each command and proposal carries the catalog version that started its phase, so one
//! that a former leader sent cannot undo the work of a later phase.
//!
//! | The leader crashes | Left behind | The next leader |
//! | --- | --- | --- |
//! | Before the cutover | Markers and a partial copy. The source serves the shard. | Repeats the phase. |
//! | After `Fence` | A write lock, which expires after `max_write_pause_ms`. | Repeats the cutover. |
//! | After `RetireSchema` or `TakeOver` | Renamed schemas. **The shard is unavailable.** | Repeats the cutover. |
//! | After `Switching` is committed | The retired schema. The target serves the shard. | Cleans up. |
//! | In a rollback | The job's cleanup items. The source may still be retired. | Continues the rollback. |
//!
//! The crash of an agent or a server appears as a failed command, which the driver reports to
//! `next_step`:
//!
//! - Before the cutover, the command or the verification is retried, up to a limit that aborts the move.
//! - In the cutover, one failure or an exceeded write pause ends the attempt. The leader commits
//!   `CatchingUp` before it undoes the renames, so that the catalog rejects a late `Switching`.
//!   A retired source stays unavailable until its agent and its server can commit that undo.
//! - After the switch, the move never rolls back. Cleanup is retried until the server returns.

use super::write_pause::WritePauseTracker;
use crate::agents::AgentClient;
use crate::control::archive::store_catalog;
use atoll_common::http::client::CallError;
use atoll_common::{FailureStreak, failpoint, log_failure};
use atoll_core::catalog::{Catalog, CatalogCommand, CommandOutcome};
use atoll_core::moves::{MoveJob, MoveSide, MoveStep, PhaseProgress, PhaseResult, SideResponse, next_step};
use atoll_core::routing::RoutingTable;
use atoll_proto::api::moves::MovePhase;
use atoll_proto::internal::moves::{MoveCommand, MoveOperation, MoveResponse, PERMANENT_FAILURE_CODE};
use atoll_proto::{CatalogVersion, GroupId, MoveId};
use atoll_raft::CatalogNode;
use futures::future::{Either, join_all};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};

/// Timeout for committing a command to the catalog.
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(5);
/// Default timeout for a command to an agent.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(90);
/// Timeout for a command after the switch or in a rollback, so that a hung server cannot block the
/// move or the other groups. The agent continues a slower operation, and the command is sent again.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for index builds, checksums and a catch-up, whose duration depends on the
/// amount of data. When the command is sent again, the agent repeats only uncommitted work.
const LONG_COMMAND_TIMEOUT: Duration = Duration::from_hours(6);
/// Interval between checks of the agent's health during a long command.
const HEALTH_CHECK_INTERVAL: Duration = Duration::from_secs(10);
const HEALTH_CHECK_TIMEOUT: Duration = Duration::from_secs(2);
/// A long command is abandoned after this many consecutive health checks that fail or find the
/// server down.
const MAX_FAILED_HEALTH_CHECKS: u32 = 3;
/// Delay before repeating a failed proposal or an unfinished command.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// Replaces `RETRY_DELAY` when the wait is expected to take milliseconds, as during the cutover.
const FAST_RETRY_DELAY: Duration = Duration::from_millis(2);
/// Delay before `UndoRetire` is repeated on one group while another group has not responded.
const UNDO_RETRY_DELAY: Duration = Duration::from_millis(50);

/// The loop's in-memory state. A new leader starts with none of it.
struct MoveDriver {
    node: CatalogNode,
    agents: AgentClient,
    id: MoveId,
    /// The delay before a failed step is retried.
    retry_delay: Duration,
    progress: PhaseProgress,
    /// The catalog version that started the phase which `progress` refers to, and the time at which
    /// this leader first observed it.
    phase_start: Option<(CatalogVersion, Instant)>,
    write_pause: WritePauseTracker,
    /// Used to log a repeated failure only once.
    last_logged_failure: Option<String>,
    proposal_failures: FailureStreak,
}

/// The result of a command on one group.
struct GroupReply {
    group: GroupId,
    result: Result<MoveResponse, CallError>,
    received_at: Instant,
}

/// Runs until the move and its cleanup are finished, or the catalog node shuts down.
pub(super) async fn drive(node: CatalogNode, agents: AgentClient, id: MoveId, retry_delay: Duration) {
    let mut routing_watch = node.watch_routing();
    let mut driver = MoveDriver {
        node,
        agents,
        id,
        retry_delay,
        progress: PhaseProgress::default(),
        phase_start: None,
        write_pause: WritePauseTracker::default(),
        last_logged_failure: None,
        proposal_failures: FailureStreak::default(),
    };

    loop {
        let routing = routing_watch.borrow_and_update().clone();
        let Some(job) = routing.catalog.moves.get(&id).cloned() else { return };
        driver.observe(&routing.catalog, &job);

        let mut phase_watch = routing_watch.clone();
        let phase_change = wait_for_phase_change(&mut phase_watch, id, job.changed_at);
        match next_step(&job, &driver.progress) {
            MoveStep::Finished => return,
            MoveStep::Wait { ms } => tokio::select! {
                () = sleep(Duration::from_millis(ms)) => {}
                () = phase_change => {}
            },
            MoveStep::Execute(side, operation) => tokio::select! {
                () = driver.execute(&routing, &job, side, operation) => {}
                // The move was cancelled, or another leader rolled it back, so the command's result
                // no longer matters.
                () = phase_change => {}
            },
            MoveStep::Advance(to, phase_result) => driver.advance(&job, to, phase_result).await,
            MoveStep::MarkCleaned(cleanup) => {
                let command = CatalogCommand::CompleteCleanup { id, decided_at: job.changed_at, cleanup };
                driver.propose(command).await;
            }
        }

        if routing_watch.has_changed().is_err() {
            return;
        }
    }
}

/// Waits until the move is removed or its `changed_at` differs from `version`.
async fn wait_for_phase_change(
    routing_watch: &mut watch::Receiver<Arc<RoutingTable>>,
    id: MoveId,
    version: CatalogVersion,
) {
    let has_changed =
        |routing: &Arc<RoutingTable>| routing.catalog.moves.get(&id).is_none_or(|job| job.changed_at != version);

    // An error means that the coordinator is shutting down. The caller checks for that.
    let _ = routing_watch.wait_for(has_changed).await;
}

/// Completes when the agent or its server has failed `MAX_FAILED_HEALTH_CHECKS` checks in a row.
async fn wait_until_unresponsive(agents: &AgentClient, agent_url: &str) {
    let mut failures = 0;
    while failures < MAX_FAILED_HEALTH_CHECKS {
        sleep(HEALTH_CHECK_INTERVAL).await;

        let status = agents.status(agent_url, Instant::now() + HEALTH_CHECK_TIMEOUT).await;
        let is_healthy = status.is_ok_and(|status| status.postgres_up);
        failures = if is_healthy { 0 } else { failures + 1 };
    }
}

/// Sends each command to its group concurrently, and waits for all replies.
async fn send_to_groups(
    agents: &AgentClient,
    catalog: &Catalog,
    commands: Vec<MoveCommand>,
    sent_at: Instant,
    timeout: Duration,
) -> Vec<GroupReply> {
    let has_several_groups = commands.len() > 1;
    let in_flight = AtomicUsize::new(0);

    let mut calls = Vec::new();
    for command in commands {
        // Each source blocks its writes until its own `UndoRetire` succeeds.
        let call = if has_several_groups && command.operation == MoveOperation::UndoRetire {
            Either::Left(send_with_retries(agents, catalog, command, sent_at + timeout, &in_flight))
        } else {
            Either::Right(send_command(agents, catalog, command, timeout))
        };
        calls.push(call);
    }

    join_all(calls).await
}

/// Sends a command to one group's agent, and waits for at most `timeout`.
async fn send_command(agents: &AgentClient, catalog: &Catalog, command: MoveCommand, timeout: Duration) -> GroupReply {
    let group = command.spec.group;
    let agent_url = &catalog.primary(&catalog.groups[&group]).agent_url;

    let result = tokio::select! {
        result = agents.send_move_command(agent_url, &command, Instant::now() + timeout) => result,
        () = wait_until_unresponsive(agents, agent_url), if timeout == LONG_COMMAND_TIMEOUT => {
            Err(CallError::Timeout { url: agent_url.clone() })
        }
    };

    GroupReply { group, result, received_at: Instant::now() }
}

/// Repeats a failed command until `deadline`, as long as another group's call is in flight. A group
/// that hangs therefore cannot delay this group's retry. `in_flight` counts the calls of all groups.
async fn send_with_retries(
    agents: &AgentClient,
    catalog: &Catalog,
    command: MoveCommand,
    deadline: Instant,
    in_flight: &AtomicUsize,
) -> GroupReply {
    loop {
        let timeout = deadline.saturating_duration_since(Instant::now());

        in_flight.fetch_add(1, Ordering::Relaxed);
        let reply = send_command(agents, catalog, command.clone(), timeout).await;
        in_flight.fetch_sub(1, Ordering::Relaxed);
        if reply.result.is_ok() {
            return reply;
        }

        sleep(UNDO_RETRY_DELAY).await;
        if in_flight.load(Ordering::Relaxed) == 0 || Instant::now() >= deadline {
            return reply;
        }
    }
}

/// Returns the timeout of a command that is sent now.
fn command_timeout(job: &MoveJob, operation: MoveOperation, progress: &PhaseProgress) -> Duration {
    if job.phase == MovePhase::Fencing {
        // All steps of the cutover share the `max_write_pause_ms` budget.
        let remaining_ms = u64::from(job.max_write_pause_ms).saturating_sub(progress.paused_ms());
        return Duration::from_millis(remaining_ms);
    }

    let is_long = matches!(
        operation,
        MoveOperation::BuildIndexes
            | MoveOperation::ChecksumSource
            | MoveOperation::ChecksumCopy
            | MoveOperation::CatchUp
    );

    if is_long {
        LONG_COMMAND_TIMEOUT
    } else if operation == MoveOperation::UndoRetire || !job.phase.is_cancellable() {
        CLEANUP_TIMEOUT
    } else {
        COMMAND_TIMEOUT
    }
}

/// Combines the replies of one side, or returns the first failure. In a resharding job, the failure
/// names its group.
fn combine_replies(catalog: &Catalog, job: &MoveJob, replies: Vec<GroupReply>) -> Result<SideResponse, String> {
    let describe = |group: GroupId, error: CallError| {
        let reason = describe_failure(&error);
        if job.is_reshard() { format!("group {}: {reason}", catalog.group_name(group)) } else { reason }
    };

    let results = replies.into_iter().map(|GroupReply { group, result, .. }| {
        let result = result.map_err(|error| describe(group, error));
        (group, result)
    });
    SideResponse::combine(results)
}

fn describe_failure(error: &CallError) -> String {
    match error {
        CallError::Rejected { problem, .. } => problem.to_string(),
        CallError::Unreachable { source, .. } | CallError::ConnectionLost { source, .. } => {
            format!("agent call failed: {error}: {source}")
        }
        CallError::Timeout { .. } | CallError::UnexpectedResponse { .. } => format!("agent call failed: {error}"),
    }
}

impl GroupReply {
    /// Returns the agent's error if a retry cannot fix it.
    fn permanent_failure(&self, catalog: &Catalog) -> Option<String> {
        let Err(CallError::Rejected { problem, .. }) = &self.result else { return None };
        let is_permanent = problem.code == PERMANENT_FAILURE_CODE;
        is_permanent.then(|| format!("group {}: {}", catalog.group_name(self.group), problem.detail))
    }

    /// Returns the time from which a `Fence` that was sent at `sent_at` may have blocked this group's
    /// writes, or `None` if the group took no lock.
    fn locked_at(&self, sent_at: Instant) -> Option<Instant> {
        match &self.result {
            // A previous leader may have requested the lock long before this command was sent.
            Ok(response) => {
                let lock_held = Duration::from_millis(response.lock_held_ms.unwrap_or(0));
                Some(self.received_at.checked_sub(lock_held).unwrap_or(sent_at))
            }
            // After a timeout, the source may hold the lock and be waiting for its marker to commit.
            Err(error) => matches!(error, CallError::Timeout { .. }).then_some(sent_at),
        }
    }
}

impl MoveDriver {
    /// Updates `progress` from the catalog, and resets it if the move has entered a new phase.
    fn observe(&mut self, catalog: &Catalog, job: &MoveJob) {
        let started_at = match self.phase_start {
            Some((version, started_at)) if version == job.changed_at => started_at,
            Some(_) | None => self.enter_phase(job),
        };

        self.progress.phase_ms = millis(started_at.elapsed());
        self.progress.may_start = catalog.move_wait_reason(self.id).is_none();
    }

    /// Discards the previous phase's progress. Returns the start time of the job's phase.
    fn enter_phase(&mut self, job: &MoveJob) -> Instant {
        let shard = job.shard();
        tracing::info!(id = %self.id, %shard, phase = %job.phase, error = job.error, "move phase");

        self.progress = PhaseProgress::default();
        self.last_logged_failure = None;

        let now = Instant::now();
        self.phase_start = Some((job.changed_at, now));
        if job.phase.has_switched() {
            self.write_pause.end(now);
        }

        now
    }

    /// Sends `operation` to every group of one side concurrently, and records the combined result. A
    /// failure on one group does not interrupt the others.
    async fn execute(&mut self, routing: &RoutingTable, job: &MoveJob, side: MoveSide, operation: MoveOperation) {
        debug_assert!(
            operation != MoveOperation::RetireSchema || self.progress.completed.contains(&MoveOperation::CatchUp),
            "a source is retired only after its last marker has reached the targets"
        );
        debug_assert!(
            operation != MoveOperation::DropRetiredSchema || job.phase.has_switched(),
            "the source's rows are dropped only after the switch"
        );
        debug_assert!(
            operation != MoveOperation::DropCopy || !job.phase.has_switched(),
            "after the switch, the copy is the shard"
        );

        let catalog: &Catalog = &routing.catalog;
        let Some(commands) = self.commands(catalog, job, side, operation) else {
            return sleep(RETRY_DELAY).await;
        };

        if operation == MoveOperation::PrepareSource {
            if let Some(reason) = catalog.check_targets_archive(job) {
                self.progress.permanent_failure = Some(reason);
                return;
            }

            // A restore can resolve the job only if the WAL of each of its groups contains it.
            let groups: Vec<GroupId> = catalog.groups.keys().copied().filter(|id| job.involves_group(*id)).collect();
            let started_at = Instant::now();
            if let Err(reason) = store_catalog(&self.agents, routing, &groups, started_at + COMMAND_TIMEOUT).await {
                return self.handle_failure(job, operation, reason, millis(started_at.elapsed())).await;
            }
        }

        if operation == MoveOperation::RetireSchema {
            // The source's lock expires automatically, but a renamed schema keeps blocking writes.
            self.write_pause.remove_limit();
        }

        let sent_at = Instant::now();
        let timeout = command_timeout(job, operation, &self.progress);
        let replies = send_to_groups(&self.agents, catalog, commands, sent_at, timeout).await;

        if let MoveOperation::Fence { max_pause_ms } = operation {
            self.begin_write_pause(&replies, sent_at, max_pause_ms);
        }

        self.progress.permanent_failure = replies.iter().find_map(|reply| reply.permanent_failure(catalog));
        if self.progress.permanent_failure.is_some() && job.phase.is_cancellable() {
            return;
        }

        match combine_replies(catalog, job, replies) {
            Ok(response) => self.handle_response(job, operation, response, sent_at).await,
            Err(reason) => self.handle_failure(job, operation, reason, millis(sent_at.elapsed())).await,
        }
    }

    /// Starts to measure the write pause at the earliest lock that the replies to a `Fence` indicate.
    fn begin_write_pause(&mut self, replies: &[GroupReply], sent_at: Instant, max_pause_ms: u32) {
        let Some(since) = replies.iter().filter_map(|reply| reply.locked_at(sent_at)).min() else { return };

        let max_duration = since.elapsed() + Duration::from_millis(u64::from(max_pause_ms));
        self.write_pause.begin(since, max_duration);

        // A source stores the catalog before it locks, and writes continue meanwhile.
        if let Some((_, phase_started_at)) = self.phase_start {
            self.progress.locked_at_ms = millis(since.saturating_duration_since(phase_started_at));
        }
    }

    /// Returns the command for each group of one side, or `None` if the catalog lacks the move.
    fn commands(
        &self,
        catalog: &Catalog,
        job: &MoveJob,
        side: MoveSide,
        operation: MoveOperation,
    ) -> Option<Vec<MoveCommand>> {
        let command = |group: GroupId| {
            Some(MoveCommand {
                cluster_id: catalog.cluster.as_ref()?.id.clone(),
                phase_version: job.changed_at,
                based_on: catalog.history.position_of(job.changed_at),
                spec: catalog.move_spec(self.id, group)?,
                operation,
                markers: self.progress.markers.clone(),
            })
        };

        catalog.move_groups(job, side).into_iter().map(command).collect()
    }

    async fn handle_response(
        &mut self,
        job: &MoveJob,
        operation: MoveOperation,
        response: SideResponse,
        sent_at: Instant,
    ) {
        let done = response.done;
        if done && operation == MoveOperation::UndoRetire {
            self.write_pause.end(Instant::now());
        }
        self.progress.record_response(operation, response, millis(sent_at.elapsed()));

        if !done {
            let delay = if job.phase == MovePhase::Fencing { FAST_RETRY_DELAY } else { RETRY_DELAY };
            // The delay counts from the request, so an agent that has waited or copied for that long
            // receives the next command immediately.
            sleep_until(sent_at + delay).await;
        }
    }

    async fn handle_failure(&mut self, job: &MoveJob, operation: MoveOperation, reason: String, elapsed_ms: u64) {
        if self.last_logged_failure.as_ref() != Some(&reason) {
            tracing::info!(id = %self.id, phase = %job.phase, ?operation, reason, "move step failed; will retry");
            self.last_logged_failure = Some(reason.clone());
        }

        self.progress.record_failure(operation, reason, elapsed_ms);
        if job.phase != MovePhase::Fencing {
            sleep(self.retry_delay).await;
        }
    }

    /// Proposes the transition to phase `to`.
    async fn advance(&mut self, job: &MoveJob, to: MovePhase, mut phase_result: PhaseResult) {
        debug_assert!(
            to != MovePhase::Switching
                || matches!(self.progress.completed.last(), Some(MoveOperation::TakeOver { .. })),
            "the switch is proposed only after every target has taken over"
        );

        // Store the longest write pause with every transition, because a new leader cannot measure
        // it. At the switch, the figure excludes the time that this proposal takes to commit.
        phase_result.write_pause_ms = job.write_pause_ms.max(self.write_pause.longest_ms(Instant::now()));

        failpoint::pause_at(|| format!("record-{to}")).await;
        let command = CatalogCommand::AdvanceMove { id: self.id, decided_at: job.changed_at, to, phase_result };
        self.propose(command).await;
    }

    async fn propose(&mut self, command: CatalogCommand) {
        match self.node.propose_as_leader(command, Instant::now() + PROPOSE_TIMEOUT).await {
            Ok(committed) if committed.outcome == CommandOutcome::Done => self.proposal_failures.reset(),
            // The move changed concurrently. The next iteration uses the new state.
            Ok(_) => sleep(FAST_RETRY_DELAY).await,
            Err(error) => {
                let failures = &mut self.proposal_failures;
                let error = error.to_string();
                log_failure!(failures, error, id = %self.id, "failed to commit a move step to the catalog; will retry");
                sleep(RETRY_DELAY).await;
            }
        }
    }
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
