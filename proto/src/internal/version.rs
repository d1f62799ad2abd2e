//! The versions that coordinators and agents report to each other. See ADR 0040.

use serde::{Deserialize, Serialize};

/// The newest version of the internal protocol and of the catalog's format that this build supports.
pub const PROTOCOL: u32 = 1;
/// The oldest version that this build supports.
pub const MIN_PROTOCOL: u32 = 1;

/// The build that a coordinator or an agent runs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberVersion {
    /// The release, such as `0.1.0`.
    pub release: String,
    pub protocol: u32,
    pub min_protocol: u32,
}

impl MemberVersion {
    /// Returns the version of this build.
    pub fn current() -> Self {
        Self { release: env!("CARGO_PKG_VERSION").to_owned(), protocol: PROTOCOL, min_protocol: MIN_PROTOCOL }
    }

    /// Returns true if both builds support some protocol that is at least `required`.
    pub fn is_compatible(&self, other: &Self, required: u32) -> bool {
        self.protocol.min(other.protocol) >= self.min_protocol.max(other.min_protocol).max(required)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn builds_are_compatible_if_they_share_the_required_protocol_or_a_newer_one() {
        let build = |min_protocol, protocol| MemberVersion { protocol, min_protocol, ..MemberVersion::current() };

        assert!(build(1, 2).is_compatible(&build(2, 3), 1));
        assert!(!build(1, 2).is_compatible(&build(2, 3), 3));
        assert!(!build(1, 1).is_compatible(&build(2, 3), 1));
        assert!(!build(2, 3).is_compatible(&build(1, 1), 1));
    }
}
