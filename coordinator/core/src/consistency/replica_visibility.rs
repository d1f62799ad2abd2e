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
//! # After a collection is recreated
//!
//! A recreated collection's tables have the names of the dropped ones, and a token has no position
//! for a group that the session has not used since. A standby must therefore also have replayed the
//! collection's last change, which the primary's agent records in `atoll.applied`.
//!
//! # Limits
//!
//! A standby exposes a write as soon as it replays it, which can be shortly before the primary
//! exposes and acknowledges it. A search that falls back to the primary in that interval may miss
//! the write, and a failover may roll back an unacknowledged write. An acknowledged write is never
//! missing.

use super::session::{GroupPosition, SessionToken};
use atoll_proto::{CatalogVersion, Generation, GroupId, Lsn};

/// The WAL that a standby must have replayed to serve a session's read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReplayRequirement {
    position: GroupPosition,
    /// The catalog version that created or last changed the collection.
    collection_version: CatalogVersion,
}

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
    /// The collections of this catalog version had their tables before the read began. Zero if it was
    /// not queried.
    pub created_through: CatalogVersion,
}

/// The result of checking a standby's read against a [`ReplayRequirement`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReplayCheck {
    /// The read includes everything that the session requires.
    Satisfied,
    /// The standby has the right WAL history, but had not replayed far enough yet.
    Lagging,
    /// The LSNs are not comparable: the server is not a standby, its generation differs, or its table
    /// may belong to a dropped collection.
    Incomparable,
}

impl ReplayRequirement {
    /// Returns the requirement for a standby of `group`, or `None` if only the primary may serve
    /// the session. `generation` is the group's generation at `catalog_version`, and
    /// `collection_version` created or last changed the collection.
    pub fn for_session(
        token: &SessionToken,
        group: GroupId,
        generation: Generation,
        catalog_version: CatalogVersion,
        collection_version: CatalogVersion,
    ) -> Option<Self> {
        if token.catalog_version() > catalog_version {
            // The token is newer than the routing snapshot, so its writes may be on other groups.
            return None;
        }

        let position = token.position_of(group).unwrap_or(GroupPosition { generation, lsn: Lsn(0) });
        let is_comparable = position.generation == generation && position.lsn != Lsn::UNKNOWN;

        is_comparable.then_some(Self { position, collection_version })
    }

    /// Returns the LSN up to which the standby must have replayed.
    pub fn lsn(&self) -> Lsn {
        self.position.lsn
    }

    /// Checks whether a completed read met the requirement.
    pub fn check(&self, span: &ReadWalSpan) -> ReplayCheck {
        let same_history = span.is_standby && span.generation == Some(self.position.generation);
        if !same_history || span.created_through < self.collection_version {
            return ReplayCheck::Incomparable;
        }

        if span.before >= self.position.lsn { ReplayCheck::Satisfied } else { ReplayCheck::Lagging }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    const GROUP: GroupId = GroupId(1);
    const CATALOG_VERSION: CatalogVersion = CatalogVersion(9);
    const COLLECTION_VERSION: CatalogVersion = CatalogVersion(5);

    fn token(generation: u64, lsn: u64) -> SessionToken {
        let mut token = SessionToken::default();
        token.add(GROUP, GroupPosition { generation: Generation(generation), lsn: Lsn(lsn) }, CatalogVersion(7));
        token
    }

    fn requirement(token: &SessionToken, generation: u64) -> Option<ReplayRequirement> {
        ReplayRequirement::for_session(token, GROUP, Generation(generation), CATALOG_VERSION, COLLECTION_VERSION)
    }

    fn standby(generation: u64, before: u64) -> ReadWalSpan {
        let (before, after) = (Lsn(before), Lsn(before + 50));
        let generation = Some(Generation(generation));

        ReadWalSpan { is_standby: true, before, after, generation, created_through: COLLECTION_VERSION }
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
    fn standby_must_replay_the_creation_of_the_collection() {
        let requirement = requirement(&SessionToken::default(), 3).unwrap();
        let outdated = ReadWalSpan { created_through: CatalogVersion(4), ..standby(3, 500) };

        assert_eq!(requirement.check(&outdated), ReplayCheck::Incomparable);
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

        let token = token(3, 100);
        let at = |version| {
            ReplayRequirement::for_session(&token, GROUP, Generation(3), CatalogVersion(version), COLLECTION_VERSION)
        };
        assert_eq!(at(6), None);
        assert!(at(7).is_some());
    }
}
