//! The state, network and main loop of the move simulation, and the check of its final state.
//!
//! A run injects faults for `FAULT_STEPS`, then ends all faults and requires the move to finish.
//!
//! At the cutover, the source is *fenced* (locked against writes), writes a last *marker* for the
//! target to wait for, and *retires* its schema by renaming it.

#![allow(clippy::unwrap_used, clippy::wildcard_enum_match_arm)]

use super::servers::{LogicalChange, SchemaName, SourceServer, TargetServer};
use crate::catalog::testing::{init, worker};
use crate::catalog::{Catalog, CatalogCommand, CommandOutcome};
use crate::moves::{MoveJob, MoveSide, MoveStep, PhaseProgress, next_step};
use atoll_proto::api::moves::MovePhase;
use atoll_proto::internal::moves::{MoveOperation, MoveResponse};
use atoll_proto::{CatalogVersion, CollectionId, Generation, GroupId, MoveId, ShardId};
use std::collections::BTreeMap;

const SHARD: ShardId = ShardId(1);
const MOVE: MoveId = MoveId(10);
/// The key of the row that corrupts the copy. Writers never use it.
const CORRUPT_KEY: u8 = 200;
/// The prefix of the error for a liveness failure, as opposed to a safety violation.
pub(super) const STUCK_PREFIX: &str = "the move did not finish";
const FAULT_STEPS: u32 = 1_500;
const MAX_RECOVERY_STEPS: u32 = 20_000;

/// A deliberate protocol bug, which the final check must detect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum MoveBug {
    /// The catalog accepts transitions that were decided in an earlier phase.
    NoVersionCheck,
    /// Servers ignore the fencing token.
    StaleCommandsAccepted,
    /// The cutover proceeds before the target has received the last marker.
    LastMarkerNotAwaited,
    /// The target becomes the owner before it has flushed the last changes.
    TargetNotFlushed,
    /// The source's rename is undone before the catalog has left `Fencing`.
    UndoBeforeCommit,
    /// Cleanup items are not recorded.
    NoCleanupItems,
    /// A cancelled move leaves the source's schema retired.
    CancelSkipsUndo,
    /// The reconciler recreates the schema that the source has retired.
    RetiredSchemaRecreated,
    /// The source accepts writes while it is fenced.
    FenceAdmitsWrites,
    /// Verification passes although the checksums differ.
    MismatchIgnored,
    /// Ownership switches before the target's schema is renamed.
    SwitchBeforeTakeOver,
}

impl MoveBug {
    pub(super) const ALL: [Self; 11] = [
        Self::NoVersionCheck,
        Self::StaleCommandsAccepted,
        Self::LastMarkerNotAwaited,
        Self::TargetNotFlushed,
        Self::UndoBeforeCommit,
        Self::NoCleanupItems,
        Self::CancelSkipsUndo,
        Self::RetiredSchemaRecreated,
        Self::FenceAdmitsWrites,
        Self::MismatchIgnored,
        Self::SwitchBeforeTakeOver,
    ];
}

struct MoveLeader {
    /// This leader's copy of the job. A deposed leader's may be far behind.
    job: MoveJob,
    progress: PhaseProgress,
    phase_version: CatalogVersion,
    /// The number of the message whose response this leader is waiting for.
    awaited: Option<u64>,
    is_stale: bool,
}

#[derive(Clone)]
enum MoveMessage {
    Command { side: MoveSide, operation: MoveOperation, phase_version: u64 },
    Proposal(Box<CatalogCommand>),
}

struct Envelope {
    number: u64,
    message: MoveMessage,
}

pub(super) struct MoveWorld {
    rng_state: u64,
    bug: Option<MoveBug>,
    catalog: Catalog,
    /// The Raft log index of the last catalog command.
    index: u64,
    source: SourceServer,
    target: TargetServer,
    leaders: Vec<MoveLeader>,
    network: Vec<Envelope>,
    last_message: u64,
    last_write: u64,
    /// For each key, the number of its last acknowledged write, and whether that was a delete.
    acknowledged: BTreeMap<u8, (u64, bool)>,
    /// Every placement that the shard has had, oldest first. The oldest serves as a stale view.
    views: Vec<(GroupId, Generation)>,
    corrupted: bool,
    /// True once fault injection has ended.
    healed: bool,
}

impl MoveWorld {
    pub(super) fn new(seed: u64, bug: Option<MoveBug>) -> Self {
        let mut catalog = Catalog::default();
        catalog.apply(2, init(4, 2));
        catalog.apply(3, CatalogCommand::RegisterWorker(worker("w1")));
        catalog.apply(4, CatalogCommand::RegisterWorker(worker("w2")));
        catalog
            .apply(5, CatalogCommand::MarkCollectionConverged { id: CollectionId(2), changed_at: CatalogVersion(2) });
        let owner = catalog.placements[&SHARD];
        let to = *catalog.groups.keys().find(|group| **group != owner.group).unwrap();
        let start = CatalogCommand::StartMove { token: "t".to_owned(), shard: SHARD, to, max_write_pause_ms: 500 };
        assert_eq!(catalog.apply(MOVE.0, start), CommandOutcome::MoveStarted { id: MOVE });
        let mut world = Self {
            rng_state: seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ 0x1234_5678_9abc_def1,
            bug,
            catalog,
            index: MOVE.0,
            source: SourceServer::new(),
            target: TargetServer::default(),
            leaders: Vec::new(),
            network: Vec::new(),
            last_message: 0,
            last_write: 0,
            acknowledged: BTreeMap::new(),
            views: vec![(owner.group, owner.generation)],
            corrupted: false,
            healed: false,
        };
        world.elect_leader();
        world
    }

    /// Runs the simulation, and returns true if the shard moved. Fails if the final state is
    /// incorrect, or if the move does not finish.
    pub(super) fn run(mut self) -> Result<bool, String> {
        for _ in 0..FAULT_STEPS {
            self.step();
        }
        self.healed = true;
        self.leaders.clear();
        self.elect_leader();
        for _ in 0..MAX_RECOVERY_STEPS {
            if !self.job().is_open() && self.network.is_empty() {
                return self.check_final_state();
            }
            self.step();
        }
        Err(format!("{STUCK_PREFIX}: {:?}", self.job()))
    }

    fn job(&self) -> &MoveJob {
        &self.catalog.moves[&MOVE]
    }

    /// Returns a pseudo-random number in `0..n` (xorshift).
    fn random_below(&mut self, n: u64) -> u64 {
        self.rng_state ^= self.rng_state << 13;
        self.rng_state ^= self.rng_state >> 7;
        self.rng_state ^= self.rng_state << 17;
        self.rng_state % n
    }

    fn one_in(&mut self, n: u64) -> bool {
        self.random_below(n) == 0
    }

    fn step(&mut self) {
        match self.random_below(100) {
            0..30 => self.step_leader(),
            30..55 => self.deliver(),
            // Replication must outpace the writers, or the copy would never catch up.
            55..75 => (0..=self.random_below(6)).for_each(|_| self.target.replicate(&self.source)),
            75..94 => self.write(),
            94 if !self.healed && self.one_in(20) => self.corrupt_copy(),
            94 => {}
            95 => self.target.flush(),
            _ if self.healed => {}
            96 if self.one_in(4) => self.target.crash(),
            97 if self.one_in(4) => self.source.crash(),
            98 if self.one_in(3) => self.elect_leader(),
            99 if self.one_in(25) => drop(self.apply(CatalogCommand::CancelMove { id: MOVE })),
            _ => {}
        }
        if self.bug == Some(MoveBug::RetiredSchemaRecreated)
            && self.source.shard.as_ref().is_some_and(|(name, _)| *name == SchemaName::Retired)
            && self.source.recreated.is_none()
        {
            self.source.recreated = Some(BTreeMap::new());
        }
    }

    /// Elects a new leader with no progress. The deposed leader may keep running.
    fn elect_leader(&mut self) {
        if let Some(old) = self.leaders.last_mut() {
            old.is_stale = true;
        }
        let job = self.job().clone();
        let phase_version = job.changed_at;
        self.leaders.push(MoveLeader {
            job,
            progress: PhaseProgress::default(),
            phase_version,
            awaited: None,
            is_stale: false,
        });
        if self.leaders.len() > 2 {
            self.leaders.remove(0);
        }
    }

    fn step_leader(&mut self) {
        let newest = self.leaders.len() - 1;
        let chosen = if self.one_in(3) { 0 } else { newest };
        let (refreshes, elapsed_ms) = (!self.leaders[chosen].is_stale || self.one_in(5), self.random_below(60));
        let job = self.job().clone();
        let leader = &mut self.leaders[chosen];
        if refreshes {
            leader.job = job;
        }
        if leader.phase_version != leader.job.changed_at {
            (leader.progress, leader.phase_version, leader.awaited) =
                (PhaseProgress::default(), leader.job.changed_at, None);
        }
        leader.progress.phase_ms += elapsed_ms;
        leader.progress.may_start = true;
        if leader.awaited.is_some() {
            return;
        }
        let decided_at = leader.job.changed_at;
        let fencing = leader.job.phase == MovePhase::Fencing;
        let message = match next_step(&leader.job, &leader.progress) {
            MoveStep::Finished => return,
            MoveStep::Wait { ms } => {
                leader.progress.phase_ms += ms;
                return;
            }
            MoveStep::Execute(_, operation @ MoveOperation::TakeOver { .. })
                if self.bug == Some(MoveBug::SwitchBeforeTakeOver) =>
            {
                leader.progress.record_response(operation, MoveResponse::done(), 1);
                return;
            }
            MoveStep::Execute(side, operation) => MoveMessage::Command { side, operation, phase_version: decided_at.0 },
            MoveStep::Advance(to, phase_result) => {
                if self.bug == Some(MoveBug::UndoBeforeCommit) && fencing && to == MovePhase::CatchingUp {
                    let _ = self.source.execute(MoveOperation::UndoRetire, decided_at.0, None);
                }
                let ignores_mismatch = self.bug == Some(MoveBug::MismatchIgnored)
                    && phase_result.error.as_ref().is_some_and(|error| error.starts_with("verification"));
                let to = if ignores_mismatch { MovePhase::Fencing } else { to };
                MoveMessage::Proposal(Box::new(CatalogCommand::AdvanceMove { id: MOVE, decided_at, to, phase_result }))
            }
            MoveStep::MarkCleaned(cleanup) => {
                MoveMessage::Proposal(Box::new(CatalogCommand::CompleteCleanup { id: MOVE, decided_at, cleanup }))
            }
        };
        self.last_message += 1;
        self.leaders[chosen].awaited = Some(self.last_message);
        self.network.push(Envelope { number: self.last_message, message });
    }

    /// Picks a random message, and delivers, drops or duplicates it. The response may be lost too.
    fn deliver(&mut self) {
        if self.network.is_empty() {
            return;
        }
        let position = self.random_below(self.network.len() as u64) as usize;
        let envelope = self.network.remove(position);
        let (lost, duplicated) = (!self.healed && self.one_in(12), !self.healed && self.one_in(8));
        let result = match &envelope.message {
            _ if lost => Err("lost".to_owned()),
            MoveMessage::Command { side, operation, phase_version } => match side {
                MoveSide::Source => self.source.execute(*operation, *phase_version, self.bug),
                MoveSide::Target => self.target.execute(*operation, *phase_version, self.bug),
            },
            MoveMessage::Proposal(command) => {
                self.apply(command.as_ref().clone());
                Ok(MoveResponse::done())
            }
        };
        let response_lost = !self.healed && self.one_in(12);
        if let Some(leader) = self.leaders.iter_mut().find(|leader| leader.awaited == Some(envelope.number)) {
            leader.awaited = None;
            if let MoveMessage::Command { operation, .. } = &envelope.message {
                match result {
                    Ok(response) if !response_lost => leader.progress.record_response(*operation, response, 5),
                    Ok(_) => leader.progress.record_failure(*operation, "no response".to_owned(), 5),
                    Err(reason) => leader.progress.record_failure(*operation, reason, 5),
                }
            }
        }
        if duplicated {
            self.network.push(envelope);
        }
    }

    fn apply(&mut self, command: CatalogCommand) -> CommandOutcome {
        let command = match command {
            CatalogCommand::AdvanceMove { id, to, phase_result, .. } if self.bug == Some(MoveBug::NoVersionCheck) => {
                CatalogCommand::AdvanceMove { id, decided_at: self.job().changed_at, to, phase_result }
            }
            other => other,
        };
        self.index += 1;
        let outcome = self.catalog.apply(self.index, command);
        let job = self.catalog.moves.get_mut(&MOVE).unwrap();
        if self.bug == Some(MoveBug::NoCleanupItems) && job.phase == MovePhase::Preparing {
            job.cleanups.clear();
        }
        if self.bug == Some(MoveBug::CancelSkipsUndo) && job.phase == MovePhase::Cancelling {
            job.cleanups.remove(&crate::moves::CleanupItem::RetiredSchema);
        }
        let owner = self.catalog.placements[&SHARD];
        if self.views.last() != Some(&(owner.group, owner.generation)) {
            self.views.push((owner.group, owner.generation));
        }
        outcome
    }

    /// Sends a client write, routed by a possibly stale placement.
    fn write(&mut self) {
        let newest = self.views.len() - 1;
        let position = if self.one_in(3) { 0 } else { newest };
        let (group, _) = self.views[position];
        let (key, deletes) = (self.random_below(12) as u8, self.one_in(5));
        self.last_write += 1;
        let number = self.last_write;
        let rows = match group == self.job().from {
            true => {
                let locked = self.source.fence.is_some() && self.bug != Some(MoveBug::FenceAdmitsWrites);
                match (&mut self.source.shard, &mut self.source.recreated) {
                    (Some((SchemaName::Source, rows)), _) if !locked => {
                        self.source.wal.push(if deletes {
                            LogicalChange::Delete(key)
                        } else {
                            LogicalChange::Put(key, number)
                        });
                        rows
                    }
                    (_, Some(recreated)) => recreated,
                    // The write waits for the lock or finds no table, so it is not acknowledged.
                    _ => return,
                }
            }
            false => match &mut self.target.memory.copy {
                Some((SchemaName::Target, rows)) => rows,
                _ => return,
            },
        };
        match deletes {
            true => rows.remove(&key),
            false => rows.insert(key, number),
        };
        if group != self.job().from {
            // Client commits on the new owner are synchronous.
            self.target.flush();
        }
        self.acknowledged.insert(key, (number, deletes));
    }

    /// Inserts a stray row into the copy before verification, which must detect it.
    fn corrupt_copy(&mut self) {
        let before_verification =
            [MovePhase::Indexing, MovePhase::CatchingUp].contains(&self.job().phase) && !self.job().verified;
        if let (true, Some((_, rows))) = (before_verification && !self.corrupted, &mut self.target.memory.copy) {
            rows.insert(CORRUPT_KEY, 0);
            self.corrupted = true;
            self.target.flush();
        }
    }

    /// Checks the final state, and returns true if the shard moved.
    ///
    /// The target owns the shard if and only if the move is `Done`. The owner has the only copy,
    /// under the right name. No publication or subscription remains. The rows are exactly those
    /// that the acknowledged writes produce.
    fn check_final_state(&self) -> Result<bool, String> {
        let job = self.job();
        let owner = self.catalog.placements[&SHARD];
        let moved = owner.group == job.to;
        if moved != (job.phase == MovePhase::Done) {
            return Err(format!("the move's phase is {}, but the owner is {}", job.phase, owner.group));
        }
        let source = self.source.shard.as_ref().map(|(name, rows)| (*name, rows));
        let target = self.target.memory.copy.as_ref().map(|(name, rows)| (*name, rows));
        let (rows, other) = match moved {
            true => (target.filter(|(name, _)| *name == SchemaName::Target), source),
            false => (source.filter(|(name, _)| *name == SchemaName::Source), target),
        };
        let Some((_, rows)) = rows else { return Err(format!("the owner has no shard: {source:?} {target:?}")) };
        if let Some(other) = other {
            return Err(format!("a second copy remains: {other:?}"));
        }
        if self.source.has_publication || self.target.memory.subscribed || self.source.recreated.is_some() {
            return Err("an orphaned publication, subscription or schema remains".to_owned());
        }
        for (key, (number, deleted)) in &self.acknowledged {
            match (rows.get(key), deleted) {
                (Some(found), false) if found == number => {}
                (None, true) => {}
                (found, _) => return Err(format!("key {key}: {found:?} instead of {number} (deleted: {deleted})")),
            }
        }
        match rows.keys().find(|key| !self.acknowledged.contains_key(key)) {
            Some(key) => Err(format!("key {key} was never written")),
            None => Ok(moved),
        }
    }
}
