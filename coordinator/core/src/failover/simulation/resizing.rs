//! An operator who changes the group's size at random, and the workers that then join it.

#![allow(clippy::unwrap_used)]

use super::world::FailoverWorld;
use crate::failover::{ReplicationChange, plan_size};
use atoll_proto::CatalogVersion;
use atoll_proto::internal::replication::ReplicationState;
use std::rc::Rc;

impl FailoverWorld {
    /// Requests 1 to 5 replicas, and sometimes the removal of a specific member, which may be the primary.
    pub(super) fn request_resize(&mut self) {
        let state = self.states.last().unwrap().clone();
        let replicas = 1 + self.random_below(self.members.len() as u64) as u32;

        let index = self.random_member();
        let worker = self.members[index].replica.worker;
        let named = self.one_in(3).then_some(worker).into_iter().collect();

        let size = plan_size(&state, replicas, named, |_| true);
        self.propose(state.changed_at, ReplicationChange::RequestSize { size });
    }

    /// Lets a random machine outside the group join it with an empty disk. Until then, a removed worker
    /// keeps running with its last state.
    pub(super) fn admit_worker(&mut self) {
        let index = self.random_member();
        let worker = self.members[index].replica.worker;
        let mut state = ReplicationState::clone(self.states.last().unwrap());
        if self.copies.is_restored() || !state.has_vacancy() || !state.workers.insert(worker) {
            return;
        }

        let incarnation = self.next_incarnation();
        let in_doubt = self.members[index].wipe(incarnation, None);
        self.mark_in_doubt(in_doubt);
        self.copies.wipe(index);

        self.catalog_version += 1;
        state.changed_at = CatalogVersion(self.catalog_version);
        self.copies.record(&state);
        self.states.push(Rc::new(state));
    }
}
