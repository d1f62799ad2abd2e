//! The failover cases and their expectations.
//!
//! The *write gap* is the longest time in which one writer had no write acknowledged.

use crate::faults::injectors::processes::{ProcessFault, WorkerPart};
use crate::faults::summary::Spread;
use std::fmt;
use std::time::Duration;

/// The write gap target when a process dies, which its peers detect immediately.
const CRASH_GAP_TARGET: Spread = Spread { median: Duration::from_secs(1), worst: Duration::from_secs(2) };
/// The write gap target when a host becomes unresponsive, which only timeouts detect.
const HANG_GAP_TARGET: Spread = Spread { median: Duration::from_secs(3), worst: Duration::from_secs(5) };

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FailoverCase {
    /// Kills the victim, or stops it with SIGSTOP.
    Process(Victim, ProcessFault),
    /// Drops packets between the primary and some of its peers.
    PartitionPrimary(Peers, Direction),
    /// Partitions the leader from all workers, but not from the other coordinators.
    PartitionLeader { kill_primary: bool },
    /// Kills both standbys, lets the primary commit writes locally, and kills it too. The standbys
    /// restart first, so the old primary returns with diverged WAL.
    UnacknowledgedWrites,
    /// Restarts every worker and coordinator gracefully, one at a time.
    RollingRestart,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Victim {
    Primary(WorkerPart),
    Standby(WorkerPart),
    /// The leading coordinator.
    Leader,
    /// The leading coordinator and the primary's whole host.
    LeaderAndPrimary,
}

/// The members that a partition separates from the primary.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Peers {
    Coordinators,
    Standbys,
    All,
}

/// The direction of the dropped packets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Direction {
    Both,
    FromPeers,
    ToPeers,
}

impl FailoverCase {
    pub(super) fn all() -> Vec<Self> {
        use WorkerPart::{Agent, Host, Postgres};
        let mut all = vec![Self::RollingRestart];
        for fault in [ProcessFault::Kill, ProcessFault::Stop] {
            all.extend([Postgres, Agent, Host].map(|part| Self::Process(Victim::Primary(part), fault)));
            all.extend([Postgres, Agent].map(|part| Self::Process(Victim::Standby(part), fault)));
            all.extend([Victim::Leader, Victim::LeaderAndPrimary].map(|victim| Self::Process(victim, fault)));
        }
        all.push(Self::UnacknowledgedWrites);
        for peers in [Peers::Coordinators, Peers::Standbys, Peers::All] {
            all.push(Self::PartitionPrimary(peers, Direction::Both));
        }
        for peers in [Peers::Coordinators, Peers::Standbys] {
            all.extend(
                [Direction::FromPeers, Direction::ToPeers].map(|one_way| Self::PartitionPrimary(peers, one_way)),
            );
        }
        all.extend([false, true].map(|kill_primary| Self::PartitionLeader { kill_primary }));
        all
    }

    pub(super) fn is_partition(self) -> bool {
        matches!(self, Self::PartitionPrimary(..) | Self::PartitionLeader { .. })
    }

    /// Returns true if another coordinator must become the leader during the fault.
    pub(super) fn requires_election(self) -> bool {
        matches!(self, Self::Process(Victim::Leader | Victim::LeaderAndPrimary, _))
    }

    /// Returns true if a standby must be promoted during the fault.
    pub(super) fn requires_failover(self) -> bool {
        match self {
            // The agent may restart a killed PostgreSQL before a standby is promoted.
            Self::Process(Victim::Primary(WorkerPart::Postgres), ProcessFault::Kill)
            | Self::Process(Victim::Standby(_) | Victim::Leader, _)
            | Self::RollingRestart => false,
            Self::Process(Victim::Primary(_) | Victim::LeaderAndPrimary, _)
            | Self::PartitionPrimary(..)
            | Self::UnacknowledgedWrites => true,
            Self::PartitionLeader { kill_primary } => kill_primary,
        }
    }

    /// Returns the product's target for the write gap, if it has one for this case.
    pub(super) fn gap_target(self) -> Option<Spread> {
        match self {
            // The failover has to wait for an election, or clients for their own timeout.
            Self::Process(Victim::LeaderAndPrimary, _)
            | Self::Process(Victim::Leader, ProcessFault::Stop)
            | Self::PartitionLeader { .. } => None,
            Self::Process(_, ProcessFault::Kill) => Some(CRASH_GAP_TARGET),
            Self::Process(_, ProcessFault::Stop) | Self::PartitionPrimary(..) => Some(HANG_GAP_TARGET),
            Self::UnacknowledgedWrites | Self::RollingRestart => None,
        }
    }
}

impl fmt::Display for FailoverCase {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let part_name = |part| match part {
            WorkerPart::Postgres => "server",
            WorkerPart::Agent => "agent",
            WorkerPart::Host => "host",
        };
        match *self {
            Self::Process(victim, fault) => {
                f.write_str(if fault == ProcessFault::Kill { "kill-" } else { "stop-" })?;
                match victim {
                    Victim::Primary(part) => write!(f, "primary-{}", part_name(part)),
                    Victim::Standby(part) => write!(f, "standby-{}", part_name(part)),
                    Victim::Leader => f.write_str("leader"),
                    Victim::LeaderAndPrimary => f.write_str("leader-and-primary"),
                }
            }
            Self::PartitionPrimary(peers, direction) => {
                f.write_str(match direction {
                    Direction::Both => "partition-",
                    Direction::FromPeers => "partition-from-",
                    Direction::ToPeers => "partition-to-",
                })?;
                f.write_str(match peers {
                    Peers::Coordinators => "coordinators",
                    Peers::Standbys => "standbys",
                    Peers::All => "all",
                })
            }
            Self::PartitionLeader { kill_primary: false } => f.write_str("partition-leader"),
            Self::PartitionLeader { kill_primary: true } => f.write_str("partition-leader-kill-primary"),
            Self::UnacknowledgedWrites => f.write_str("unacknowledged-writes"),
            Self::RollingRestart => f.write_str("rolling-restart"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn all_25_cases_have_distinct_names() {
        let all = FailoverCase::all();
        let names: BTreeSet<String> = all.iter().map(ToString::to_string).collect();
        assert_eq!((names.len(), all.len()), (25, 25));
        assert!(names.contains("stop-leader-and-primary") && names.contains("kill-standby-agent"), "{names:?}");
    }
}
