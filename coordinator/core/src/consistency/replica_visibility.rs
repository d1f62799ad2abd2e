//! Decides whether a standby has replayed enough WAL to serve a session's read.
//!
//! # Guarantee
//!
//! A session is a chain of writes and `session`-consistency searches, each sent with the token of
//! the previous one. Each such search includes every write in the token, and everything that the
//! session's earlier searches returned. Reads at `primary` or `eventual` consistency do not count.
//!
//! A token holds one WAL position per group. A write adds a position read after it became visible,
//! and a search adds one read after its query finished. A standby that has replayed up to that
//! position therefore has everything that the session has observed.
//!
//! # After a failover
//!
//! A group's *generation* increases with each change of primary, like a Raft term. It is stored in
//! the table `atoll.generation`, so standbys receive it through the WAL.
//!
//! A new primary's WAL contains every acknowledged write, but its LSNs are not comparable with
//! those of a diverged WAL. A standby is therefore trusted only if the token, the routing snapshot
//! and the standby's own `atoll.generation` agree on the generation. Otherwise the read goes to the
//! primary.
//!
//! # Limits
//!
//! A standby exposes a write as soon as it replays it, which can be shortly before the primary
//! exposes and acknowledges it. A search that falls back to the primary in that interval may miss
//! the write, and a failover may roll back an unacknowledged write. An acknowledged write is never
//! missing.

use super::session::{GroupPosition, SessionToken};
use atoll_proto::{CatalogVersion, Generation, GroupId, Lsn};

/// The WAL position that a standby must have replayed to serve a session's read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReplayRequirement(GroupPosition);

/// A server's WAL positions just before and just after a read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReadWalSpan {
    pub is_standby: bool,
    /// On a standby, everything up to this LSN was visible before the read began. Zero if it was
    /// not queried.
    pub before: Lsn,
    /// Nothing after this LSN was visible to the read.
    pub after: Lsn,
    /// The newest generation in `atoll.generation` after the read. `None` if it was not queried.
    pub generation: Option<Generation>,
}

/// The result of checking a standby's read against a [`ReplayRequirement`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReplayCheck {
    /// The read includes everything that the session requires.
    Satisfied,
    /// The standby has the right WAL history, but had not replayed far enough yet.
    Lagging,
    /// The LSNs are not comparable: the server is not a standby, or its generation differs.
    Incomparable,
}

impl ReplayRequirement {
    /// Returns the requirement for a standby of `group`, or `None` if only the primary may serve
    /// the session. `generation` is the group's generation at `catalog_version`.
    pub fn for_session(
        token: &SessionToken,
        group: GroupId,
        generation: Generation,
        catalog_version: CatalogVersion,
    ) -> Option<Self> {
        if token.catalog_version() > catalog_version {
            // The token is newer than the routing snapshot, so its writes may be on other groups.
            return None;
        }

        match token.position_of(group) {
            None => Some(Self(GroupPosition { generation, lsn: Lsn(0) })),
            Some(position) => {
                (position.generation == generation && position.lsn != Lsn::UNKNOWN).then_some(Self(position))
            }
        }
    }

    /// Returns the LSN up to which the standby must have replayed.
    pub fn lsn(&self) -> Lsn {
        self.0.lsn
    }

    /// Checks whether a completed read met the requirement.
    pub fn check(&self, span: &ReadWalSpan) -> ReplayCheck {
        let same_history = span.is_standby && span.generation == Some(self.0.generation);
        if !same_history {
            return ReplayCheck::Incomparable;
        }

        if span.before >= self.0.lsn { ReplayCheck::Satisfied } else { ReplayCheck::Lagging }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    const GROUP: GroupId = GroupId(1);
    const CATALOG_VERSION: CatalogVersion = CatalogVersion(9);

    fn token(generation: u64, lsn: u64) -> SessionToken {
        let mut token = SessionToken::default();
        token.add(GROUP, GroupPosition { generation: Generation(generation), lsn: Lsn(lsn) }, CatalogVersion(7));
        token
    }

    fn requirement(token: &SessionToken, generation: u64) -> Option<ReplayRequirement> {
        ReplayRequirement::for_session(token, GROUP, Generation(generation), CATALOG_VERSION)
    }

    fn standby(generation: u64, before: u64) -> ReadWalSpan {
        let (before, after) = (Lsn(before), Lsn(before + 50));
        ReadWalSpan { is_standby: true, before, after, generation: Some(Generation(generation)) }
    }

    #[test]
    fn standby_must_replay_required_lsn_before_the_read() {
        let requirement = requirement(&token(3, 100), 3).unwrap();
        assert_eq!(requirement.check(&standby(3, 100)), ReplayCheck::Satisfied);
        assert_eq!(
            requirement.check(&standby(3, 99)),
            ReplayCheck::Lagging,
            "WAL replayed during the read does not count"
        );
    }

    #[test]
    fn empty_token_accepts_any_standby_of_current_generation() {
        let requirement = requirement(&SessionToken::default(), 3).unwrap();
        assert_eq!(requirement.check(&standby(3, 0)), ReplayCheck::Satisfied);
        assert_eq!(requirement.check(&standby(2, 500)), ReplayCheck::Incomparable);
    }

    #[test]
    fn generation_mismatch_requires_the_primary() {
        assert_eq!(requirement(&token(2, 100), 3), None, "written before the failover");
        assert_eq!(requirement(&token(4, 100), 3), None, "the routing snapshot is stale");
        let requirement = requirement(&token(3, 100), 3).unwrap();
        for span in [standby(2, 500), standby(4, 500), ReadWalSpan { is_standby: false, ..standby(3, 500) }] {
            assert_eq!(requirement.check(&span), ReplayCheck::Incomparable, "{span:?}");
        }
    }

    #[test]
    fn unknown_lsn_or_newer_catalog_requires_the_primary() {
        assert_eq!(requirement(&token(3, Lsn::UNKNOWN.0), 3), None);
        assert_eq!(ReplayRequirement::for_session(&token(3, 100), GROUP, Generation(3), CatalogVersion(6)), None);
        assert!(ReplayRequirement::for_session(&token(3, 100), GROUP, Generation(3), CatalogVersion(7)).is_some());
    }
}
