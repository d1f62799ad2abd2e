//! Generates the rounds of a soak test from its seed.

use crate::data::seeded::SeededRng;
use crate::faults::injectors::processes::{ProcessFault, WorkerPart};
use std::time::Duration;

/// These counts have no common divisor, so that each job meets each fault in turn.
const JOBS: [Job; 5] = [Job::Move, Job::Split, Job::Compact, Job::ReplaceStandby, Job::BaseBackup];
const FAULT_KINDS: usize = 4;

/// A job, and a fault that starts while it runs.
#[derive(Debug, Clone, Copy)]
pub(super) struct Round {
    pub(super) job: Job,
    /// Selects the job's shard or group.
    pub(super) subject: usize,
    /// The time from the start of the job to the fault.
    pub(super) delay: Duration,
    pub(super) fault: Fault,
    pub(super) duration: Duration,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Job {
    Move,
    Split,
    Compact,
    /// Shrinks a group to 2 workers, and grows it to 3 again.
    ReplaceStandby,
    BaseBackup,
}

#[derive(Debug, Clone, Copy)]
pub(super) enum Fault {
    Signal(ProcessFault, Victim),
    /// Drops all of a member's packets to and from the other members.
    Partition(Victim),
    /// Fills the disk of the first worker, whatever its role.
    FullDisk,
}

/// A member by its role at the start of the fault.
#[derive(Debug, Clone, Copy)]
pub(super) enum Victim {
    Coordinator { is_leader: bool },
    Worker { group: usize, is_primary: bool, part: WorkerPart },
}

impl Round {
    pub(super) fn generate(seed: u32, number: u32) -> Self {
        let mut random = SeededRng::new(u64::from(seed) << 32 | u64::from(number));
        let position = (seed + number) as usize;

        let victim = Victim::generate(&mut random);
        let fault = match position % FAULT_KINDS {
            0 => Fault::Signal(ProcessFault::Kill, victim),
            1 => Fault::Signal(ProcessFault::Stop, victim),
            2 => Fault::Partition(victim),
            _ => Fault::FullDisk,
        };

        Self {
            job: JOBS[position % JOBS.len()],
            subject: random.below(1_000),
            delay: Duration::from_millis(random.below(3_000) as u64),
            fault,
            duration: Duration::from_millis(1_000 + random.below(24_000) as u64),
        }
    }
}

impl Victim {
    /// Prefers the leader and the primaries.
    fn generate(random: &mut SeededRng) -> Self {
        let is_in_charge = random.below(3) > 0;
        if random.below(3) == 0 {
            return Self::Coordinator { is_leader: is_in_charge };
        }

        let part = [WorkerPart::Postgres, WorkerPart::Agent, WorkerPart::Host][random.below(3)];
        Self::Worker { group: random.below(2), is_primary: is_in_charge, part }
    }
}
