//! Entity tags (RFC 9110, section 8.8.3) of entries, used by conditional requests.

use serde::{Deserialize, Serialize};
use std::fmt;
use std::str::FromStr;

/// Identifies one revision of an entry. Clients treat the text form, such as `3-64b5c1a0f3e21`, as
/// opaque.
///
/// The version alone is not unique: it restarts at 1 after a delete, and repeats after a restore or
/// after a failover that loses writes of `local` durability. The modification time separates these
/// revisions. Both parts are columns of the row, so moves, failovers and backups preserve the tag.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct ETag {
    /// The entry's version.
    pub version: i64,
    /// The entry's `updated_at`, in microseconds since the Unix epoch.
    pub updated_at_us: i64,
}

/// The text is not in the format of Atoll's entity tags.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("expected the `etag` of an entry, such as 3-64b5c1a0f3e21")]
pub struct ParseETagError;

impl ETag {
    /// A tag that matches no entry, because versions start at 1.
    pub const UNMATCHABLE: Self = Self { version: 0, updated_at_us: 0 };

    /// Returns the quoted form that the `ETag` and `If-Match` headers use.
    pub fn quoted(self) -> String {
        format!("\"{self}\"")
    }
}

impl fmt::Display for ETag {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{:x}", self.version, self.updated_at_us)
    }
}

/// Accepts the tag with or without its quotes.
impl FromStr for ETag {
    type Err = ParseETagError;

    fn from_str(text: &str) -> Result<Self, ParseETagError> {
        let unquoted = text.strip_prefix('"').and_then(|rest| rest.strip_suffix('"')).unwrap_or(text);
        let (version, time) = unquoted.rsplit_once('-').ok_or(ParseETagError)?;

        let version = version.parse().map_err(|_| ParseETagError)?;
        let updated_at_us = u64::from_str_radix(time, 16).map_err(|_| ParseETagError)?.cast_signed();
        Ok(Self { version, updated_at_us })
    }
}

impl TryFrom<String> for ETag {
    type Error = ParseETagError;

    fn try_from(text: String) -> Result<Self, ParseETagError> {
        text.parse()
    }
}

impl From<ETag> for String {
    fn from(etag: ETag) -> Self {
        etag.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_form_round_trips_with_and_without_quotes() {
        for updated_at_us in [1_772_380_800_123_456, 0, -1] {
            let etag = ETag { version: 3, updated_at_us };
            assert_eq!(etag.to_string().parse(), Ok(etag));
            assert_eq!(etag.quoted().parse(), Ok(etag));
        }
        for invalid in ["", "3", "\"3\"", "3-", "3-x", "\"3-a", "W/\"3-a\""] {
            assert_eq!(invalid.parse::<ETag>(), Err(ParseETagError), "{invalid}");
        }
    }
}
