//! Generates a case's faults from its seed.

use crate::data::seeded::SeededRng;
use crate::faults::injectors::network::Packets;
use std::fmt;
use std::time::Duration;

/// A member by its role at the start of a step. Rank 0 is the leader or the primary.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Node {
    Coordinator { rank: usize },
    Worker { group: usize, rank: usize },
}

/// Drops `packets` between each of `members` and each of `peers`.
#[derive(Debug, Clone)]
pub(super) struct Fault {
    pub(super) members: Vec<Node>,
    pub(super) peers: Vec<Node>,
    pub(super) packets: Packets,
}

/// Faults that start and end together.
#[derive(Debug, Clone)]
pub(super) struct Step {
    /// The time without faults before the step. It is often too short for a full recovery.
    pub(super) delay: Duration,
    pub(super) faults: Vec<Fault>,
    pub(super) duration: Duration,
}

#[derive(Debug)]
pub(super) struct Schedule {
    pub(super) steps: Vec<Step>,
}

impl Schedule {
    pub(super) fn generate(seed: u32) -> Self {
        let mut random = SeededRng::new(u64::from(seed));
        let step_count = 1 + random.below(4);

        Self { steps: (0..step_count).map(|_| Step::generate(&mut random)).collect() }
    }

    pub(super) fn duration(&self) -> Duration {
        self.steps.iter().map(|step| step.delay + step.duration).sum()
    }
}

impl Step {
    fn generate(random: &mut SeededRng) -> Self {
        let fault_count = if random.below(4) == 0 { 2 } else { 1 };
        let duration_ms = match random.below(40) {
            0 => 120_000 + random.below(30_000),
            1..=12 => 22_000 + random.below(12_000),
            13..=25 => 3_000 + random.below(9_000),
            _ => 200 + random.below(2_800),
        };

        Self {
            delay: Duration::from_millis(500 + random.below(6_000) as u64),
            faults: (0..fault_count).map(|_| Fault::generate(random)).collect(),
            duration: Duration::from_millis(duration_ms as u64),
        }
    }

    /// Returns true if some 2 coordinators reach each other.
    pub(super) fn keeps_majority(&self) -> bool {
        let is_intact = |(first, second)| {
            let link = [Node::Coordinator { rank: first }, Node::Coordinator { rank: second }];
            !self.faults.iter().any(|fault| fault.affects(link))
        };

        [(0, 1), (0, 2), (1, 2)].into_iter().any(is_intact)
    }
}

impl Fault {
    fn generate(random: &mut SeededRng) -> Self {
        let coordinator = Node::Coordinator { rank: random_rank(random) };
        let group = random.below(2);
        let worker = Node::Worker { group, rank: random_rank(random) };
        let other_worker = Node::Worker { group: 1 - group, rank: random_rank(random) };

        let (members, mut peers) = match random.below(10) {
            0 => (vec![coordinator, worker, other_worker], all_nodes()),
            1 => (vec![coordinator], all_nodes()),
            2 => (vec![worker], all_nodes()),
            3 => (workers(group), all_nodes()),
            4 | 5 => (vec![coordinator], coordinators()),
            6 => (vec![worker], workers(group)),
            7 => (vec![worker], vec![other_worker]),
            _ => (vec![worker], vec![coordinator]),
        };
        peers.retain(|peer| !members.contains(peer));

        if peers.len() == 2 && random.below(2) == 0 {
            peers.remove(random.below(2));
        }

        // A port is closed only to one peer. Only coordinators connect to agents.
        let mut choices = vec![Packets::All, Packets::All, Packets::Incoming, Packets::Outgoing];
        if peers.len() == 1 {
            choices.extend([Packets::ServerPort; 2]);
        }
        if members == [worker] && peers == [coordinator] {
            choices.extend([Packets::AgentPort; 2]);
        }

        Self { members, peers, packets: choices[random.below(choices.len())] }
    }

    /// Returns the nodes whose requests the fault may fail: both ends of a single link, and otherwise
    /// only the members that it isolates.
    pub(super) fn touched(&self) -> impl Iterator<Item = &Node> {
        self.members.iter().chain(self.peers.iter().filter(|_| self.peers.len() == 1))
    }

    /// Returns true if the fault isolates a whole group.
    pub(super) fn isolates_group(&self) -> bool {
        (0..2).any(|group| self.members == workers(group))
    }

    fn affects(&self, [first, second]: [Node; 2]) -> bool {
        let is_between = |member, peer| self.members.contains(&member) && self.peers.contains(&peer);
        is_between(first, second) || is_between(second, first)
    }
}

/// Returns the leader's or primary's rank in half of the calls.
fn random_rank(random: &mut SeededRng) -> usize {
    random.below(4).saturating_sub(1)
}

fn coordinators() -> Vec<Node> {
    (0..3).map(|rank| Node::Coordinator { rank }).collect()
}

fn workers(group: usize) -> Vec<Node> {
    (0..3).map(|rank| Node::Worker { group, rank }).collect()
}

fn all_nodes() -> Vec<Node> {
    [coordinators(), workers(0), workers(1)].concat()
}

impl fmt::Display for Schedule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let describe = |step: &Step| format!("{} for {:.1?}", join(&step.faults, " and "), step.duration);
        f.write_str(&self.steps.iter().map(describe).collect::<Vec<_>>().join(", then "))
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let peers = if self.peers.len() > 2 { "others".to_owned() } else { join(&self.peers, "+") };
        write!(f, "{:?}({}, {peers})", self.packets, join(&self.members, "+"))
    }
}

impl fmt::Display for Node {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Coordinator { rank: 0 } => f.write_str("leader"),
            Self::Coordinator { rank } => write!(f, "follower{rank}"),
            Self::Worker { group, rank: 0 } => write!(f, "g{}.primary", group + 1),
            Self::Worker { group, rank } => write!(f, "g{}.standby{rank}", group + 1),
        }
    }
}

fn join(items: &[impl fmt::Display], separator: &str) -> String {
    items.iter().map(ToString::to_string).collect::<Vec<_>>().join(separator)
}
