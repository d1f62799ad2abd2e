//! Renews a primary's lease from its standbys, so that it keeps running without a leader. Patroni's
//! failsafe mode has the same purpose.
//!
//! A standby that replies on its replication connection is not fenced. The primary and W - 1
//! synchronous standbys are a write quorum, which overlaps every fencing quorum. So no successor had
//! been chosen when the oldest of their replies was sent, and that reply is as good as an update from
//! a confirmed leader.

use super::replica::ReplicaId;
use super::state::ReplicationState;
use std::collections::BTreeMap;

impl ReplicationState {
    /// Returns false if the primary alone is a write quorum. No successor can then be chosen before
    /// the primary is fenced, so it may keep running without a lease.
    pub fn needs_lease(&self) -> bool {
        self.synchronous_quorum > 1
    }

    /// Returns the latest time since which enough standbys for a write quorum have replied to the
    /// primary, or `None` if too few ever have. `replied_at` has each standby's latest reply.
    pub fn quorum_replied_at<T: Ord + Copy>(&self, replied_at: &BTreeMap<ReplicaId, T>) -> Option<T> {
        let standbys = self.synchronous_set.iter().filter(|replica| **replica != self.primary);
        let mut times: Vec<T> = standbys.filter_map(|replica| replied_at.get(replica).copied()).collect();
        times.sort_unstable();

        let required_standbys = (self.synchronous_quorum as usize).checked_sub(1)?;
        times.get(times.len().checked_sub(required_standbys)?).copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::internal::replication::Incarnation;
    use crate::{CatalogVersion, WorkerId};

    fn replica(worker: u64) -> ReplicaId {
        ReplicaId { worker: WorkerId(worker), incarnation: Incarnation(1) }
    }

    /// Workers 1 to 4 are the synchronous set, and worker 1 is the primary. `replies` holds
    /// `(worker, time)` pairs.
    fn renewal(write_quorum: u32, replies: &[(u64, u64)]) -> Option<u64> {
        let workers = (1..=5).map(WorkerId).collect();
        let initial = ReplicationState::initial(replica(1), workers, 2 * write_quorum - 1, CatalogVersion(1));
        let state = ReplicationState { synchronous_set: (1..=4).map(replica).collect(), ..initial };
        state.quorum_replied_at(&replies.iter().map(|(worker, time)| (replica(*worker), *time)).collect())
    }

    #[test]
    fn lease_counts_from_the_oldest_reply_of_the_freshest_quorum() {
        let replies = [(2, 30), (3, 10), (4, 20)];
        assert_eq!(renewal(2, &replies), Some(30));
        assert_eq!(renewal(3, &replies), Some(20));
    }

    #[test]
    fn too_few_synchronous_standbys_renew_nothing() {
        assert_eq!(renewal(2, &[]), None);
        assert_eq!(renewal(3, &[(2, 30)]), None);
        assert_eq!(renewal(2, &[(1, 30), (5, 30)]), None, "neither the primary nor an outsider counts");
    }
}
