//! Parses and compares pgvector versions.

use atoll_proto::internal::agent::MIN_PGVECTOR_VERSION;
use std::fmt;
use std::str::FromStr;

/// A pgvector release number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct PgvectorVersion {
    pub major: u32,
    pub minor: u32,
    /// 0 if the version has only two components.
    pub patch: u32,
}

/// The text is not of the form `MAJOR.MINOR` or `MAJOR.MINOR.PATCH`.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0:?} is not a valid version")]
pub struct ParseVersionError(pub String);

impl PgvectorVersion {
    /// The oldest supported version. Older ones can corrupt HNSW indexes during vacuum.
    pub const MIN_SAFE: Self =
        Self { major: MIN_PGVECTOR_VERSION.0, minor: MIN_PGVECTOR_VERSION.1, patch: MIN_PGVECTOR_VERSION.2 };
    /// A minimum that every version satisfies.
    pub const ANY: Self = Self { major: 0, minor: 0, patch: 0 };

    /// Parses `default_version` from the contents of a `vector.control` file.
    pub fn from_control_file(text: &str) -> Result<Self, ParseVersionError> {
        let line = text.lines().find_map(|line| line.trim_start().strip_prefix("default_version"));
        let value = line.and_then(|rest| rest.trim_start().strip_prefix('='));
        let Some(value) = value else {
            return Err(ParseVersionError("no default_version".to_owned()));
        };
        value.trim().trim_matches('\'').parse()
    }
}

/// Returns true if `available` is newer than `installed`. An unparsable version, such as a
/// development build's, counts as the oldest.
pub fn is_newer(available: &str, installed: &str) -> bool {
    let version = |text: &str| text.parse::<PgvectorVersion>().ok();
    version(available) > version(installed)
}

impl FromStr for PgvectorVersion {
    type Err = ParseVersionError;

    fn from_str(text: &str) -> Result<Self, ParseVersionError> {
        let invalid = || ParseVersionError(text.to_owned());
        let mut numbers = Vec::with_capacity(3);
        for part in text.split('.') {
            numbers.push(part.parse::<u32>().map_err(|_| invalid())?);
        }

        match numbers[..] {
            [major, minor] => Ok(Self { major, minor, patch: 0 }),
            [major, minor, patch] => Ok(Self { major, minor, patch }),
            _ => Err(invalid()),
        }
    }
}

impl fmt::Display for PgvectorVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}.{}", self.major, self.minor, self.patch)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn versions_are_ordered_numerically() {
        let version = |text: &str| text.parse::<PgvectorVersion>().unwrap();
        assert!(version("0.8.10") > version("0.8.4"));
        assert!(version("0.10") > version("0.8.6"));
        assert!(version("0.8.3") < PgvectorVersion::MIN_SAFE);
        assert_eq!(version("0.8.4"), PgvectorVersion::MIN_SAFE);
        assert_eq!(version("0.9").to_string(), "0.9.0");
    }

    #[test]
    fn is_newer_requires_a_strictly_higher_version() {
        assert!(is_newer("0.8.10", "0.8.5"));
        assert!(!is_newer("0.8.5", "0.8.5"));
        assert!(!is_newer("0.8.4", "0.8.5"), "the server's packages were downgraded");
        assert!(is_newer("0.8.5", "0.8-dev") && !is_newer("0.8-dev", "0.8.5"));
    }

    #[test]
    fn invalid_version_is_rejected() {
        for invalid in ["", "0", "0.8.x", "0.8.5.1", "-1.2.3", "0.8-dev"] {
            assert!(invalid.parse::<PgvectorVersion>().is_err(), "{invalid:?}");
        }
    }

    #[test]
    fn default_version_is_read_from_control_file() {
        let text = "comment = 'vector data type'\ndefault_version = '0.8.5'\nrelocatable = true\n";
        assert_eq!(PgvectorVersion::from_control_file(text).unwrap().to_string(), "0.8.5");
        assert!(PgvectorVersion::from_control_file("comment = ''").is_err());
    }
}
