//! The leaders, network and main loop of the move simulation.
//!
//! A run injects faults for at most `FAULT_STEPS`, then ends all faults and requires the job to
//! finish.

use super::bugs::MoveBug;
use super::catalog_loss::CatalogCopies;
use super::clients::Clients;
use super::scenario::{INITIAL_SHARDS, ROW_COUNT, Scenario, WORKERS};
use super::servers::{CommandResult, Servers};
use crate::catalog::testing::{init, worker};
use crate::catalog::{Catalog, CatalogCommand, CommandEnvelope, CommandOutcome};
use crate::moves::{CleanupItem, MoveJob, MoveSide, MoveStep, PhaseProgress, PhaseResult, SideResponse, next_step};
use atoll_proto::api::moves::MovePhase;
use atoll_proto::internal::agent::WorkerRegistration;
use atoll_proto::internal::catalog_history::TimelineId;
use atoll_proto::internal::moves::{MoveCommand, MoveOperation};
use atoll_proto::{CatalogVersion, CollectionId, GroupId, MoveId};
use std::sync::Arc;

/// The prefix of the error for a liveness failure, as opposed to a safety violation.
pub(super) const STUCK_PREFIX: &str = "the job did not finish";
const FAULT_STEPS: u32 = 1_500;
const MAX_RECOVERY_STEPS: u32 = 20_000;
/// The time after which a leader stops waiting for a proposal.
const PROPOSE_TIMEOUT_MS: u64 = 5_000;

struct MoveLeader {
    /// This leader's copy of the catalog. A deposed leader's may be far behind.
    catalog: Arc<Catalog>,
    progress: PhaseProgress,
    phase_version: CatalogVersion,
    awaited: Option<PendingCall>,
    is_stale: bool,
}

/// A proposal, or a command to all groups of a side, whose responses a leader is waiting for.
struct PendingCall {
    number: u64,
    recipients: usize,
    results: Vec<(GroupId, CommandResult)>,
}

#[derive(Clone)]
enum MoveMessage {
    Command(MoveSide, Box<MoveCommand>),
    Proposal(Box<CatalogCommand>),
}

struct Envelope {
    /// The call that waits for the response. `None` for a duplicate, and after a timeout.
    call: Option<u64>,
    message: MoveMessage,
}

pub(super) struct MoveWorld {
    rng_state: u64,
    pub(super) bug: Option<MoveBug>,
    pub(super) catalog: Arc<Catalog>,
    /// The Raft log index of the last catalog command.
    pub(super) index: u64,
    /// Changes whenever the coordinators are replaced.
    pub(super) timeline: TimelineId,
    pub(super) copies: CatalogCopies,
    /// True if this run's faults include the loss of the catalog.
    loses_catalog: bool,
    /// The current job.
    id: MoveId,
    servers: Servers,
    clients: Clients,
    leaders: Vec<MoveLeader>,
    network: Vec<Envelope>,
    /// The messages that may arrive many phases later.
    delayed: Vec<MoveMessage>,
    last_call: u64,
    /// One in this many messages is lost, as many are delayed, and as many responses are lost.
    loss_period: u64,
    is_corrupted: bool,
    injects_faults: bool,
}

impl MoveLeader {
    /// Returns the messages that send an operation to every group of a side.
    fn commands(&self, id: MoveId, side: MoveSide, operation: MoveOperation, bug: Option<MoveBug>) -> Vec<MoveMessage> {
        let job = &self.catalog.moves[&id];
        let awaited_groups = match (bug, job.phase, side) {
            (Some(MoveBug::LastMarkerNotAwaited), MovePhase::Fencing, MoveSide::Target) => 0,
            (Some(MoveBug::OneSourceAwaited), MovePhase::Fencing, MoveSide::Target) => 1,
            _ => usize::MAX,
        };

        let command = |group| MoveCommand {
            cluster_id: String::new(),
            phase_version: job.changed_at,
            based_on: self.catalog.history.position_of(job.changed_at),
            spec: self.catalog.move_spec(id, group).unwrap(),
            operation,
            markers: self.progress.markers.clone().into_iter().take(awaited_groups).collect(),
        };

        let groups = self.catalog.move_groups(job, side);
        groups.into_iter().map(|group| MoveMessage::Command(side, Box::new(command(group)))).collect()
    }

    /// Records one group's result, and completes the awaited call if it was the last.
    fn receive(&mut self, command: &MoveCommand, result: CommandResult) {
        let mut call = self.awaited.take().unwrap();
        call.results.push((command.spec.group, result));
        if call.results.len() < call.recipients {
            self.awaited = Some(call);
            return;
        }

        match SideResponse::combine(call.results) {
            Ok(response) => self.progress.record_response(command.operation, response, 5),
            Err(reason) => self.progress.record_failure(command.operation, reason, 5),
        }
    }
}

impl MoveWorld {
    pub(super) fn new(seed: u64, bug: Option<MoveBug>) -> Self {
        let mut catalog = Catalog::default();
        catalog.apply(1, init(INITIAL_SHARDS, 2));
        for (index, name) in (2..).zip(WORKERS) {
            catalog.apply(index, CatalogCommand::RegisterWorker(worker(name)));
        }
        let converge = CatalogCommand::MarkCollectionConverged { id: CollectionId(1), changed_at: CatalogVersion(1) };
        catalog.apply(5, converge);
        let catalog = Arc::new(catalog);

        Self {
            rng_state: seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ 0x1234_5678_9abc_def1,
            bug,
            index: 5,
            timeline: TimelineId(1),
            copies: CatalogCopies::default(),
            // The seed's remainder selects the scenario, so each scenario gets both cases.
            loses_catalog: seed / Scenario::ALL.len() as u64 % 4 == 3,
            id: MoveId(0),
            servers: Servers::new(&catalog),
            clients: Clients::new(&catalog, bug),
            catalog,
            leaders: Vec::new(),
            network: Vec::new(),
            delayed: Vec::new(),
            last_call: 0,
            loss_period: [15, 30, 100][(seed % 3) as usize],
            is_corrupted: false,
            injects_faults: false,
        }
    }

    /// Runs a scenario, and returns true if its job switched. Fails if a check fails, or if the job
    /// does not finish.
    pub(super) fn run(mut self, scenario: Scenario) -> Result<bool, String> {
        for _ in 0..ROW_COUNT {
            self.write()?;
        }

        if let Some(prerequisite) = scenario.prerequisite()
            && !self.run_job(prerequisite, 0)?
        {
            return Err(format!("{STUCK_PREFIX} without faults: {:?}", self.job()));
        }

        self.run_job(scenario, FAULT_STEPS)
    }

    fn run_job(&mut self, scenario: Scenario, fault_steps: u32) -> Result<bool, String> {
        let before = self.catalog.placements.clone();
        let start = scenario.command(self.clients.latest());
        let outcome = self.apply(start);
        let CommandOutcome::MoveStarted { id } = outcome else { panic!("{scenario:?} did not start: {outcome:?}") };

        self.id = id;
        self.injects_faults = true;
        self.reset_copies();
        self.replace_leaders();

        for _ in 0..fault_steps {
            if self.job().is_open() {
                self.step()?;
            }
        }
        self.recover()?;

        let job = self.job();
        let has_switched = self.catalog.placements != before;
        if has_switched != (job.phase == MovePhase::Done) {
            return Err(format!("the job is {}, but the placements are {:?}", job.phase, self.catalog.placements));
        }

        if self.bug.is_none() && !self.is_corrupted && job.error.as_deref().is_some_and(is_mismatch) {
            return Err("an intact copy failed its verification".to_owned());
        }

        self.servers.finish_job(&self.catalog)?;
        self.clients.check_final_state(&self.servers)?;
        Ok(has_switched)
    }

    /// Ends all faults, and runs until the job has ended and every message has arrived.
    fn recover(&mut self) -> Result<(), String> {
        self.injects_faults = false;
        for host in self.servers.hosts.values_mut() {
            host.is_down = false;
        }
        self.replace_leaders();

        for _ in 0..MAX_RECOVERY_STEPS {
            if !self.job().is_open() {
                self.network.extend(self.delayed.drain(..).map(|message| Envelope { call: None, message }));
                if self.network.is_empty() {
                    return Ok(());
                }
            }
            self.step()?;
        }

        Err(format!("{STUCK_PREFIX}: {:?}", self.job()))
    }

    pub(super) fn job(&self) -> &MoveJob {
        &self.catalog.moves[&self.id]
    }

    /// Returns a pseudo-random number in `0..n` (xorshift).
    pub(super) fn random_below(&mut self, n: u64) -> u64 {
        self.rng_state ^= self.rng_state << 13;
        self.rng_state ^= self.rng_state >> 7;
        self.rng_state ^= self.rng_state << 17;
        self.rng_state % n
    }

    pub(super) fn random_index(&mut self, len: usize) -> usize {
        self.random_below(len as u64) as usize
    }

    pub(super) fn one_in(&mut self, n: u64) -> bool {
        self.random_below(n) == 0
    }

    /// Returns true with probability 1/`period` while faults are injected.
    pub(super) fn has_fault(&mut self, period: u64) -> bool {
        self.injects_faults && self.one_in(period)
    }

    pub(super) fn step(&mut self) -> Result<(), String> {
        let position = self.random_index(WORKERS.len());
        let group = *self.catalog.groups.keys().nth(position).unwrap();
        if self.loses_catalog {
            self.step_copies(group)?;
        }

        match self.random_below(100) {
            0..25 => self.step_leader(),
            25..65 => self.deliver(),
            65..82 => self.write()?,
            82..86 => {
                let table = self.random_index(self.clients.tables.len());
                self.clients.read(&self.servers, table)?;
            }
            86 => self.servers.target(group).flush(),
            87..90 => self.servers.host(group).is_down = false,
            90..94 if !self.delayed.is_empty() => self.release_delayed_message(),
            94 if self.has_fault(30) => self.corrupt_copy(group),
            // The lock expires, or its session is terminated.
            95 if self.injects_faults => self.servers.host(group).fence = None,
            96 if self.has_fault(2) => {
                let stays_down = self.one_in(4);
                self.servers.crash(group);
                self.servers.host(group).is_down |= stays_down;
            }
            97 if self.has_fault(80) => self.fail_over(group, WORKERS[position]),
            98 if self.has_fault(3) => self.elect_leader(),
            99 if self.has_fault(35) => drop(self.apply(CatalogCommand::CancelMove { id: self.id })),
            _ => {}
        }
        Ok(())
    }

    /// Sends a client write. A third of the writes use a random, possibly stale routing table.
    fn write(&mut self) -> Result<(), String> {
        let tables = self.clients.tables.len();
        let table = if self.one_in(3) { self.random_index(tables) } else { tables - 1 };
        let row = self.random_below(u64::from(ROW_COUNT)) as u8;
        let deletes = self.one_in(5);

        self.clients.write(&mut self.servers, table, row, deletes)
    }

    /// Returns a delayed message to the network, or does nothing. Some messages are late by one
    /// command, and others by several phases.
    fn release_delayed_message(&mut self) {
        let position = self.random_index(self.delayed.len().max(3));
        if position < self.delayed.len() {
            self.network.push(Envelope { call: None, message: self.delayed.remove(position) });
        }
    }

    /// Inserts a stray row into a copy before verification, which must detect it.
    fn corrupt_copy(&mut self, group: GroupId) {
        if [MovePhase::Indexing, MovePhase::CatchingUp].contains(&self.job().phase) && !self.job().verified {
            self.is_corrupted |= self.servers.target(group).corrupt();
        }
    }

    /// Replaces a group's primary by a standby that has only the flushed changes.
    fn fail_over(&mut self, group: GroupId, name: &str) {
        self.servers.crash(group);
        let mut registration = WorkerRegistration { follows_primary: true, ..worker(name) };
        registration.postgres.host = format!("standby-{}", self.index);
        self.apply(CatalogCommand::RegisterWorker(registration));
        self.send_copy(group);
    }

    /// Stops all leaders, and elects a new one.
    pub(super) fn replace_leaders(&mut self) {
        self.leaders.clear();
        self.elect_leader();
    }

    /// Drops the proposals in flight, which cannot outlive the coordinators. Commands to agents can.
    pub(super) fn drop_proposals(&mut self) {
        self.network.retain(|envelope| matches!(envelope.message, MoveMessage::Command(..)));
        self.delayed.retain(|message| matches!(message, MoveMessage::Command(..)));
    }

    /// Elects a new leader with no progress. The deposed leader may keep running.
    fn elect_leader(&mut self) {
        if let Some(old) = self.leaders.last_mut() {
            old.is_stale = true;
        }

        let catalog = self.catalog.clone();
        let phase_version = self.job().changed_at;
        let progress = PhaseProgress::default();
        self.leaders.push(MoveLeader { catalog, progress, phase_version, awaited: None, is_stale: false });

        if self.leaders.len() > 2 {
            self.leaders.remove(0);
        }
    }

    fn step_leader(&mut self) {
        let chosen = if self.one_in(3) { 0 } else { self.leaders.len() - 1 };
        let refreshes = !self.leaders[chosen].is_stale || self.one_in(5);
        let elapsed_ms = self.random_below(if self.injects_faults { 60 } else { 10 });

        let leader = &mut self.leaders[chosen];
        if refreshes {
            leader.catalog = self.catalog.clone();
        }

        let changed_at = leader.catalog.moves[&self.id].changed_at;
        if leader.phase_version != changed_at {
            leader.progress = PhaseProgress::default();
            leader.phase_version = changed_at;
            leader.awaited = None;
        }

        leader.progress.phase_ms += elapsed_ms;
        leader.progress.may_start = true;

        if leader.awaited.is_some() {
            return;
        }

        let messages = self.next_messages(chosen);
        if messages.is_empty() {
            return;
        }

        self.last_call += 1;
        let number = self.last_call;
        self.leaders[chosen].awaited = Some(PendingCall { number, recipients: messages.len(), results: Vec::new() });
        self.network.extend(messages.into_iter().map(|message| Envelope { call: Some(number), message }));
    }

    /// Runs `next_step` for a leader, with its output distorted by the injected bug.
    fn next_messages(&mut self, chosen: usize) -> Vec<MoveMessage> {
        let id = self.id;
        let bug = self.bug;
        let leader = &mut self.leaders[chosen];
        let job = &leader.catalog.moves[&id];
        let decided_at = job.changed_at;
        let phase = job.phase;

        let proposal = match next_step(job, &leader.progress) {
            MoveStep::Finished => return Vec::new(),
            MoveStep::Wait { ms } => {
                leader.progress.phase_ms += ms;
                return Vec::new();
            }
            MoveStep::Execute(_, operation @ MoveOperation::TakeOver { .. })
                if bug == Some(MoveBug::SwitchBeforeTakeOver) =>
            {
                leader.progress.completed.push(operation);
                return Vec::new();
            }
            MoveStep::Execute(side, operation) => return leader.commands(id, side, operation, bug),
            MoveStep::Advance(to, phase_result) => {
                let aborts_cutover = phase == MovePhase::Fencing && to == MovePhase::CatchingUp;
                if aborts_cutover && bug == Some(MoveBug::UndoBeforeCommit) {
                    for message in leader.commands(id, MoveSide::Source, MoveOperation::UndoRetire, bug) {
                        if let MoveMessage::Command(side, command) = message {
                            let _ = self.servers.execute(side, &command, bug);
                        }
                    }
                }

                let ignores_mismatch =
                    bug == Some(MoveBug::MismatchIgnored) && phase_result.error.as_deref().is_some_and(is_mismatch);
                if ignores_mismatch {
                    let verified = PhaseResult { rows: Some(0), ..PhaseResult::default() };
                    CatalogCommand::AdvanceMove { id, decided_at, to: MovePhase::CatchingUp, phase_result: verified }
                } else {
                    CatalogCommand::AdvanceMove { id, decided_at, to, phase_result }
                }
            }
            MoveStep::MarkCleaned(cleanup) => CatalogCommand::CompleteCleanup { id, decided_at, cleanup },
        };

        vec![MoveMessage::Proposal(Box::new(proposal))]
    }

    /// Picks a random message, and delivers, drops, delays or duplicates it. The response may be lost
    /// too.
    fn deliver(&mut self) {
        if self.network.is_empty() {
            return;
        }

        let position = self.random_index(self.network.len());
        let Envelope { call, message } = self.network.remove(position);

        let is_lost = self.has_fault(self.loss_period);
        let is_delayed = self.has_fault(self.loss_period);
        let arrives = !is_lost && !is_delayed;
        let is_answered = arrives && !self.has_fault(self.loss_period);

        let is_waiting = |leader: &MoveLeader| leader.awaited.as_ref().is_some_and(|own| Some(own.number) == call);
        let sender = self.leaders.iter().position(is_waiting);

        match &message {
            MoveMessage::Command(side, command) => {
                let is_executed = arrives && self.may_execute(command);
                let result = is_executed.then(|| self.servers.execute(*side, command, self.bug));
                if matches!(&result, Some(Ok(response)) if response.done) {
                    self.record_takeover(command);
                }

                let result = result.filter(|_| is_answered).unwrap_or_else(|| Err("no response".to_owned()));
                if let Some(sender) = sender {
                    self.leaders[sender].receive(command, result);
                }
            }
            MoveMessage::Proposal(command) => {
                if arrives {
                    self.apply(command.as_ref().clone());
                }
                if let Some(sender) = sender {
                    self.leaders[sender].awaited = None;
                    self.leaders[sender].progress.phase_ms += if is_answered { 0 } else { PROPOSE_TIMEOUT_MS };
                }
            }
        }

        if is_delayed || self.has_fault(10) {
            self.delayed.push(message);
        }
    }

    pub(super) fn apply(&mut self, command: CatalogCommand) -> CommandOutcome {
        let command = match command {
            CatalogCommand::AdvanceMove { id, to, phase_result, .. } if self.bug == Some(MoveBug::NoVersionCheck) => {
                CatalogCommand::AdvanceMove { id, decided_at: self.job().changed_at, to, phase_result }
            }
            other => other,
        };

        self.index += 1;
        let catalog = Arc::make_mut(&mut self.catalog);
        let entry = CommandEnvelope { timeline: Some(self.timeline), ..CommandEnvelope::new(command) };
        let outcome = catalog.apply_entry(self.index, entry);

        if let Some(job) = catalog.moves.get_mut(&self.id) {
            if self.bug == Some(MoveBug::NoCleanupItems) && job.phase == MovePhase::Preparing {
                job.cleanups.clear();
            }
            if self.bug == Some(MoveBug::CancelSkipsUndo) && job.phase == MovePhase::Cancelling {
                job.cleanups.remove(&CleanupItem::RetiredSchema);
            }
        }

        self.clients.observe(&self.catalog);
        outcome
    }
}

fn is_mismatch(error: &str) -> bool {
    error.starts_with("verification failed")
}
