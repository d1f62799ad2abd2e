//! The number of workers that a group should have. `docs/explanation/replica-count.md` describes
//! how it changes.

use super::state::ReplicationState;
use crate::WorkerId;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// The membership towards which the leader changes a group.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupSize {
    /// The number of workers, including the primary and excluding those in `leaving`.
    pub replicas: u32,
    /// The members to remove once no acknowledged write depends on them.
    pub leaving: BTreeSet<WorkerId>,
}

impl GroupSize {
    /// Returns a size that removes no member.
    pub fn of(replicas: u32) -> Self {
        Self { replicas, leaving: BTreeSet::new() }
    }

    /// Returns the write quorum of a group that has reached this size: a majority.
    pub fn write_quorum(&self) -> u32 {
        self.replicas / 2 + 1
    }

    /// Returns true if at least one of `workers` stays, and at most `replicas` do.
    pub fn fits(&self, workers: &BTreeSet<WorkerId>) -> bool {
        let staying = workers.difference(&self.leaving).count();
        self.leaving.is_subset(workers) && (1..=self.replicas as usize).contains(&staying)
    }
}

impl ReplicationState {
    /// Returns the size that an operator has requested last, whether or not it is in effect yet.
    pub fn latest_size(&self) -> &GroupSize {
        self.requested_size.as_ref().unwrap_or(&self.size)
    }

    /// Returns true until the members and the write quorum match the latest size.
    pub fn is_resizing(&self) -> bool {
        let has_members = self.size.leaving.is_empty() && self.workers.len() == self.size.replicas as usize;
        self.requested_size.is_some() || !has_members || self.write_quorum != self.size.write_quorum()
    }

    /// Returns true if another worker may join the group.
    pub fn has_vacancy(&self) -> bool {
        let staying = self.workers.difference(&self.size.leaving).count();
        self.requested_size.is_none() && staying < self.size.replicas as usize
    }
}
