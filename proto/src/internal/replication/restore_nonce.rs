//! Detects a data directory that was restored from an older snapshot or backup, and may therefore
//! lack writes that it acknowledged.
//!
//! Each replica stores a random nonce, both inside and next to its data directory, and reports it.
//! The catalog periodically records the nonces of the in-sync replicas. A replica that sees its
//! nonce recorded generates the next one and keeps both. So if the recorded nonce is neither of the
//! two, the replica was restored. The replica detects this when it receives a replication state,
//! before it reports under that state.
//!
//! A counter would not be enough: stale states from a lagging coordinator could advance a restored
//! replica to the present count. With random nonces they advance it at most once, and to a
//! different value than before the restore.
//!
//! A restore goes undetected if the snapshot was taken after the second-to-last nonce was recorded.

use super::replica::{Incarnation, ReplicaId, RestoreNonce};
use super::state::ReplicationState;
use serde::{Deserialize, Serialize};

/// The last two nonces of a replica, which its agent persists.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct LocalNonces {
    /// The latest nonce, which the replica reports.
    pub current: RestoreNonce,
    /// The last nonce that the replica saw recorded in the catalog.
    pub previous: Option<RestoreNonce>,
}

impl LocalNonces {
    /// Starts the sequence for a new data directory.
    pub fn first(incarnation: Incarnation, random: u64) -> Self {
        Self { current: RestoreNonce { incarnation, count: 0, random }, previous: None }
    }

    /// Moves on to the next nonce if `state` has recorded the current one. Otherwise returns
    /// `self`.
    #[must_use]
    pub fn advance(self, state: &ReplicationState, replica: ReplicaId, random: u64) -> Self {
        let is_recorded = state.restore_nonces.get(&replica.worker) == Some(&self.current);
        if !is_recorded {
            return self;
        }

        let next = RestoreNonce { count: self.current.count + 1, random, ..self.current };
        Self { current: next, previous: Some(self.current) }
    }

    /// Returns true if `nonce` is the current or the previous nonce.
    pub fn contains(&self, nonce: RestoreNonce) -> bool {
        nonce == self.current || Some(nonce) == self.previous
    }
}

impl ReplicationState {
    /// Returns the replica's recorded nonce. A nonce of another incarnation is ignored.
    pub fn recorded_nonce(&self, replica: ReplicaId) -> Option<RestoreNonce> {
        self.restore_nonces.get(&replica.worker).copied().filter(|nonce| nonce.incarnation == replica.incarnation)
    }

    /// Returns true if `nonce` belongs to the replica and should replace its recorded nonce, if
    /// any.
    pub fn is_newer_nonce(&self, replica: ReplicaId, nonce: RestoreNonce) -> bool {
        nonce.incarnation == replica.incarnation
            && self.recorded_nonce(replica).is_none_or(|recorded| nonce.count > recorded.count)
    }

    /// Returns true if the replica's recorded nonce is not among its local ones, which means that
    /// its data directory was restored.
    ///
    /// A recorded nonce from earlier in the sequence means that the catalog was restored instead.
    pub fn indicates_restore(&self, replica: ReplicaId, local: &LocalNonces) -> bool {
        self.recorded_nonce(replica)
            .is_some_and(|recorded| recorded.count >= local.current.count && !local.contains(recorded))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::{CatalogVersion, WorkerId};

    const REPLICA: ReplicaId = ReplicaId { worker: WorkerId(1), incarnation: Incarnation(7) };

    fn state_with(nonce: Option<RestoreNonce>) -> ReplicationState {
        let initial = ReplicationState::initial(REPLICA, [REPLICA.worker].into(), 2, CatalogVersion(5));
        ReplicationState { restore_nonces: nonce.map(|nonce| (REPLICA.worker, nonce)).into_iter().collect(), ..initial }
    }

    #[test]
    fn catalog_with_an_old_nonce_does_not_make_a_replica_restored() {
        let first = LocalNonces::first(REPLICA.incarnation, 11);
        let second = first.advance(&state_with(Some(first.current)), REPLICA, 12);
        let third = second.advance(&state_with(Some(second.current)), REPLICA, 13);

        assert!(!state_with(Some(first.current)).indicates_restore(REPLICA, &third));
        assert!(state_with(Some(third.current)).indicates_restore(REPLICA, &first));
    }

    #[test]
    fn nonce_advances_once_the_catalog_has_recorded_it() {
        let first = LocalNonces::first(REPLICA.incarnation, 11);
        assert_eq!(first.advance(&state_with(None), REPLICA, 12), first);
        let second = first.advance(&state_with(Some(first.current)), REPLICA, 12);
        assert_eq!(second.current, RestoreNonce { count: 1, random: 12, ..first.current });
        assert!(second.contains(first.current) && second.contains(second.current));
        assert_eq!(
            second.advance(&state_with(Some(first.current)), REPLICA, 13),
            second,
            "the same state does not advance the nonce twice"
        );
    }

    #[test]
    fn nonce_is_newer_if_its_count_is_higher_or_its_replica_has_none() {
        let nonce = |count| RestoreNonce { count, ..LocalNonces::first(REPLICA.incarnation, 11).current };
        assert!(
            state_with(None).is_newer_nonce(REPLICA, nonce(0))
                && state_with(Some(nonce(1))).is_newer_nonce(REPLICA, nonce(2))
        );
        assert!(
            !state_with(Some(nonce(1))).is_newer_nonce(REPLICA, nonce(1))
                && !state_with(Some(nonce(1))).is_newer_nonce(REPLICA, nonce(0))
        );
        let other_incarnation = RestoreNonce { incarnation: Incarnation(9), ..nonce(5) };
        assert!(
            state_with(Some(other_incarnation)).is_newer_nonce(REPLICA, nonce(0))
                && !state_with(None).is_newer_nonce(REPLICA, other_incarnation)
        );
    }

    #[test]
    fn replica_without_the_recorded_nonce_is_detected_as_restored() {
        let first = LocalNonces::first(REPLICA.incarnation, 11);
        let second = first.advance(&state_with(Some(first.current)), REPLICA, 12);
        let third = second.advance(&state_with(Some(second.current)), REPLICA, 13);
        let is_restored = |nonces: &LocalNonces, nonce| state_with(nonce).indicates_restore(REPLICA, nonces);
        for nonces in [first, second, third] {
            assert!(!is_restored(&nonces, None) && !is_restored(&nonces, Some(nonces.current)), "{nonces:?}");
        }
        assert!(
            !is_restored(&third, Some(second.current))
                && is_restored(&first, Some(second.current))
                && is_restored(&second, Some(third.current))
        );
        let advanced_by_stale_state = first.advance(&state_with(Some(first.current)), REPLICA, 99);
        assert!(is_restored(&advanced_by_stale_state, Some(second.current)), "a stale state does not hide the restore");
        let recreated = ReplicaId { incarnation: Incarnation(8), ..REPLICA };
        assert!(
            !state_with(Some(third.current))
                .indicates_restore(recreated, &LocalNonces::first(recreated.incarnation, 1))
        );
    }
}
