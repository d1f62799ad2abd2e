//! Session tokens, which give a client read-your-writes consistency across coordinators.
//!
//! A token holds a generation (which increases with each change of primary) and an LSN per group,
//! and the catalog version that routed the writes. A write adds its primary's position, read after
//! the commit became visible. The later of two positions wins. Tokens are opaque to clients. They
//! are not signed, because a forged token only changes the freshness of its sender's own results
//! and grants no access.

use atoll_proto::{CatalogVersion, Generation, GroupId, Lsn};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

const FORMAT_VERSION: u8 = 1;
/// The maximum number of groups in a parsed token. A token with more is rejected as malformed.
const MAX_GROUPS: u64 = 4_096;

/// A position in a group's WAL, ordered by generation and then by LSN.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct GroupPosition {
    /// The group's generation, which identifies the primary that wrote the WAL.
    pub generation: Generation,
    pub lsn: Lsn,
}

/// The WAL positions that a session's next read must include. The default token is empty.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SessionToken {
    catalog: CatalogVersion,
    positions: BTreeMap<GroupId, GroupPosition>,
}

/// An error from parsing a [`SessionToken`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ParseTokenError {
    /// The text is truncated or is not a token.
    #[error("the value is not a session token")]
    Malformed,
    /// The token has an unknown format version, probably from a newer release.
    #[error("unsupported session token format {0}")]
    UnsupportedFormat(u8),
}

impl Default for SessionToken {
    fn default() -> Self {
        Self { catalog: CatalogVersion(0), positions: BTreeMap::new() }
    }
}

impl SessionToken {
    /// Returns true if the token has no positions.
    pub fn is_empty(&self) -> bool {
        self.positions.is_empty()
    }

    /// Records a write to `group`, routed by a catalog version no newer than `catalog`. Keeps the
    /// later position if the group already has one.
    pub fn add(&mut self, group: GroupId, position: GroupPosition, catalog: CatalogVersion) {
        self.catalog = self.catalog.max(catalog);
        let current = self.positions.entry(group).or_insert(position);
        *current = position.max(*current);
    }

    /// Like [`Self::add`], for one of a request's concurrent writes, whose order is unknown.
    ///
    /// If the generations differ, the LSN becomes `Lsn::UNKNOWN`, which sorts after all others. The
    /// write routed with the older generation may have committed last, on a server that has become
    /// the primary again.
    pub fn add_concurrent(&mut self, group: GroupId, position: GroupPosition, catalog: CatalogVersion) {
        let position = match self.position_of(group).filter(|other| other.generation != position.generation) {
            Some(other) => GroupPosition { lsn: Lsn::UNKNOWN, ..position.max(other) },
            None => position,
        };
        self.add(group, position, catalog);
    }

    /// Merges in `later`, whose writes began after all writes in this token were acknowledged.
    ///
    /// An unknown LSN is replaced by an LSN read later on the same primary, which covers everything
    /// that was visible by then. Otherwise the unknown LSN would stay in the token indefinitely,
    /// and no cached result or standby could satisfy it.
    ///
    /// If `later` has an older generation, a coordinator with a stale routing snapshot wrote to a
    /// server that has become the primary again. That write follows this token's position by an
    /// unknown amount, so the LSN becomes unknown.
    #[must_use]
    pub fn followed_by(&self, later: &Self) -> Self {
        let mut token = self.clone();
        for (group, position) in &later.positions {
            match token.position_of(*group) {
                Some(existing) if existing.generation > position.generation => {
                    token.positions.insert(*group, GroupPosition { lsn: Lsn::UNKNOWN, ..existing });
                }
                Some(existing) if existing.lsn == Lsn::UNKNOWN => _ = token.positions.remove(group),
                Some(_) | None => {}
            }
            token.add(*group, *position, later.catalog);
            debug_assert!(
                token.position_of(*group).map(|merged| merged.generation)
                    >= self.position_of(*group).map(|earlier| earlier.generation),
                "a session never returns to an older generation"
            );
        }
        token
    }

    /// Merges the response tokens of several requests that were each sent with this token. Ignores
    /// positions that only echo this token.
    #[must_use]
    pub fn followed_by_all(&self, responses: impl IntoIterator<Item = Self>) -> Self {
        let mut updates = Self::default();
        for Self { catalog, positions } in responses {
            let changed = positions.into_iter().filter(|(group, position)| self.position_of(*group) != Some(*position));
            for (group, position) in changed {
                updates.add(group, position, catalog);
            }
        }

        self.followed_by(&updates)
    }

    /// Returns the lowest catalog version that has the placements of all the token's writes.
    pub fn catalog_version(&self) -> CatalogVersion {
        self.catalog
    }

    /// Returns the position that reads of `group` must include, or `None` if there is none.
    pub fn position_of(&self, group: GroupId) -> Option<GroupPosition> {
        self.positions.get(&group).copied()
    }

    /// Returns true if the token comes from a newer primary of `group` than `generation`, which is
    /// the group's generation at `catalog_version`. Always false if that catalog version is at
    /// least as new as the token's.
    pub fn has_newer_generation(
        &self,
        group: GroupId,
        generation: Generation,
        catalog_version: CatalogVersion,
    ) -> bool {
        self.catalog > catalog_version
            && self.position_of(group).is_some_and(|existing| existing.generation > generation)
    }

    /// Returns the wire form (URL-safe Base64), or `None` if the token is empty.
    pub fn encode(&self) -> Option<String> {
        (!self.is_empty()).then(|| self.to_string())
    }
}

impl fmt::Display for SessionToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut bytes = vec![FORMAT_VERSION];
        write_varint(&mut bytes, self.catalog.0);
        write_varint(&mut bytes, self.positions.len() as u64);

        for (group, GroupPosition { generation, lsn }) in &self.positions {
            write_varint(&mut bytes, group.0);
            write_varint(&mut bytes, generation.0);
            write_varint(&mut bytes, lsn.0);
        }

        f.write_str(&URL_SAFE_NO_PAD.encode(bytes))
    }
}

impl FromStr for SessionToken {
    type Err = ParseTokenError;

    fn from_str(text: &str) -> Result<Self, ParseTokenError> {
        let bytes = URL_SAFE_NO_PAD.decode(text).map_err(|_| ParseTokenError::Malformed)?;
        match bytes.split_first() {
            Some((&FORMAT_VERSION, rest)) => decode(rest).ok_or(ParseTokenError::Malformed),
            Some((format, _)) => Err(ParseTokenError::UnsupportedFormat(*format)),
            None => Err(ParseTokenError::Malformed),
        }
    }
}

/// Decodes the bytes after the format version. They must match exactly, because a truncated token
/// would silently weaken the client's guarantee.
fn decode(mut bytes: &[u8]) -> Option<SessionToken> {
    let mut token = SessionToken { catalog: CatalogVersion(read_varint(&mut bytes)?), positions: BTreeMap::new() };
    let groups = read_varint(&mut bytes).filter(|groups| (1..=MAX_GROUPS).contains(groups))?;

    for _ in 0..groups {
        let group = GroupId(read_varint(&mut bytes)?);
        let generation = Generation(read_varint(&mut bytes)?);
        let lsn = Lsn(read_varint(&mut bytes)?);
        if token.positions.insert(group, GroupPosition { generation, lsn }).is_some() {
            return None;
        }
    }

    bytes.is_empty().then_some(token)
}

/// Appends an unsigned LEB128 varint.
fn write_varint(bytes: &mut Vec<u8>, mut number: u64) {
    while number > 0x7f {
        bytes.push(number as u8 | 0x80);
        number >>= 7;
    }
    bytes.push(number as u8);
}

/// Consumes an unsigned LEB128 varint. Returns `None` if it is truncated or overflows.
fn read_varint(bytes: &mut &[u8]) -> Option<u64> {
    let mut number = 0_u64;
    for shift in (0..u64::BITS).step_by(7) {
        let (byte, rest) = bytes.split_first()?;
        *bytes = rest;

        let bits = u64::from(byte & 0x7f);
        if bits << shift >> shift != bits {
            return None;
        }

        number |= bits << shift;
        if byte & 0x80 == 0 {
            return Some(number);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use proptest::prelude::*;

    fn position(generation: u64, lsn: u64) -> GroupPosition {
        GroupPosition { generation: Generation(generation), lsn: Lsn(lsn) }
    }

    /// Builds a token at catalog version 7 from `(group, generation, LSN)` triples.
    fn token(positions: &[(u64, u64, u64)]) -> SessionToken {
        let mut token = SessionToken::default();
        for (group, generation, lsn) in positions {
            token.add(GroupId(*group), position(*generation, *lsn), CatalogVersion(7));
        }
        token
    }

    #[test]
    fn add_keeps_the_later_position_per_group() {
        let token = token(&[(1, 1, 50), (1, 1, 40), (2, 1, 90), (2, 2, 10), (2, 1, 95)]);
        assert_eq!(
            (token.position_of(GroupId(1)), token.position_of(GroupId(2))),
            (Some(position(1, 50)), Some(position(2, 10)))
        );
        assert_eq!((token.position_of(GroupId(3)), token.catalog_version()), (None, CatalogVersion(7)));
    }

    #[test]
    fn newer_generation_is_reported_only_for_an_older_catalog() {
        let token = token(&[(1, 5, 10)]);
        let later = |group, generation, catalog_version| {
            token.has_newer_generation(GroupId(group), Generation(generation), CatalogVersion(catalog_version))
        };
        assert!(later(1, 4, 6));
        assert!(!later(1, 5, 6) && !later(2, 1, 6), "same generation, and a group that is not in the token");
        assert!(!later(1, 4, 7), "a restored catalog reuses generation numbers");
    }

    #[test]
    fn unknown_lsn_is_replaced_by_later_lsn_of_same_primary() {
        let unknown = Lsn::UNKNOWN.0;
        let sent = token(&[(1, 1, unknown), (2, 2, unknown), (3, 1, unknown), (4, 1, unknown), (5, 1, 70)]);
        let later = token(&[(1, 1, 50), (2, 1, 50), (3, 2, 10), (5, 1, 60), (6, 1, unknown), (6, 1, 50)]);
        let expected = token(&[(1, 1, 50), (2, 2, unknown), (3, 2, 10), (4, 1, unknown), (5, 1, 70), (6, 1, unknown)]);
        assert_eq!(sent.followed_by(&later), expected, "group 6: the order within one request is unknown");
        assert_eq!(sent.followed_by(&SessionToken::default()), sent);
        assert_eq!(SessionToken::default().followed_by(&later), later);
    }

    #[test]
    fn later_write_with_older_generation_makes_lsn_unknown() {
        assert_eq!(token(&[(1, 3, 100)]).followed_by(&token(&[(1, 1, 200)])), token(&[(1, 3, Lsn::UNKNOWN.0)]));
    }

    #[test]
    fn concurrent_writes_to_two_generations_make_lsn_unknown() {
        let merged = |generation, lsn| {
            let mut token = token(&[(1, 2, 100)]);
            token.add_concurrent(GroupId(1), position(generation, lsn), CatalogVersion(7));
            token.position_of(GroupId(1)).unwrap()
        };
        let unknown = Lsn::UNKNOWN.0;
        assert_eq!(
            [merged(1, 200), merged(2, 200), merged(3, 50)],
            [position(2, unknown), position(2, 200), position(3, unknown)]
        );
    }

    #[test]
    fn echoed_positions_are_ignored_when_merging_responses() {
        let sent = token(&[(1, 1, 100), (2, 1, Lsn::UNKNOWN.0), (3, 1, 5)]);
        let responses = [(1, 2, 500), (2, 1, 60)].map(|position| sent.followed_by(&token(&[position])));
        assert_eq!(sent.followed_by_all(responses), token(&[(1, 2, 500), (2, 1, 60), (3, 1, 5)]));
    }

    #[test]
    fn wire_format_is_stable() {
        // Clients store tokens, so the encoding must not change without a new format version.
        let text = token(&[(3, 1, 0x16_B374_D848), (12, 2, 0x1A_0000)]).to_string();
        assert_eq!(text, "AQcCAwHIsNOb6wIMAoCAaA");
        assert_eq!(text.parse(), Ok(token(&[(3, 1, 0x16_B374_D848), (12, 2, 0x1A_0000)])));
        assert_eq!(SessionToken::default().encode(), None);
    }

    #[test]
    fn invalid_tokens_are_rejected() {
        let text = token(&[(3, 1, 0x16_B374_D848), (12, 2, 0x1A_0000)]).to_string();
        for length in 0..text.len() {
            assert_eq!(text[..length].parse::<SessionToken>(), Err(ParseTokenError::Malformed), "{length} characters");
        }
        for invalid in ["?", "AQcCAwHIsNOb6wIMAoCAaAA", "AQcA", "AQcCAwEBAwEB", "AQcBAwH___________8C"] {
            assert_eq!(invalid.parse::<SessionToken>(), Err(ParseTokenError::Malformed), "{invalid}");
        }
        assert_eq!("AgcB".parse::<SessionToken>(), Err(ParseTokenError::UnsupportedFormat(2)));
    }

    proptest! {
        #[test]
        fn token_round_trips(positions in proptest::collection::vec((any::<u64>(), any::<u64>(), any::<u64>()), 1..20)) {
            let token = token(&positions);
            prop_assert_eq!(token.to_string().parse::<SessionToken>(), Ok(token));
        }

        #[test]
        fn arbitrary_text_is_rejected_or_round_trips(text in "[A-Za-z0-9_-]{0,60}") {
            if let Ok(token) = text.parse::<SessionToken>() {
                prop_assert_eq!(token.to_string().parse::<SessionToken>(), Ok(token));
            }
        }
    }
}
