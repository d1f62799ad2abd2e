//! PostgreSQL log sequence numbers (LSNs).

use serde::{Deserialize, Serialize};
use std::fmt;
use std::str::FromStr;

/// A position in the WAL of a group's primary, equivalent to PostgreSQL's `pg_lsn`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Lsn(pub u64);

impl Lsn {
    /// Placeholder for an LSN that is not known. It sorts after all others, so no replica ever
    /// appears to have passed it.
    pub const UNKNOWN: Self = Self(u64::MAX);

    /// Returns the following LSN, saturating at [`Self::UNKNOWN`].
    #[must_use]
    pub fn next(self) -> Self {
        Self(self.0.saturating_add(1))
    }
}

/// Uses PostgreSQL's notation, such as `16/B374D848`.
impl fmt::Display for Lsn {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:X}/{:X}", self.0 >> 32, self.0 & u64::from(u32::MAX))
    }
}

/// The text is not an LSN in PostgreSQL's notation.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid LSN: expected two hexadecimal numbers separated by a slash")]
pub struct ParseLsnError;

impl FromStr for Lsn {
    type Err = ParseLsnError;

    fn from_str(text: &str) -> Result<Self, ParseLsnError> {
        let (high, low) = text.split_once('/').ok_or(ParseLsnError)?;
        let parse_hex = |part: &str| u32::from_str_radix(part, 16).map_err(|_| ParseLsnError);

        let high = u64::from(parse_hex(high)?);
        let low = u64::from(parse_hex(low)?);
        Ok(Self(high << 32 | low))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn lsn_round_trips_in_postgresql_notation() {
        let lsn: Lsn = "16/B374D848".parse().unwrap();
        assert_eq!((lsn, lsn.to_string().as_str()), (Lsn(0x16_B374_D848), "16/B374D848"));
        assert_eq!("0/0".parse(), Ok(Lsn(0)));
        assert_eq!("FFFFFFFF/FFFFFFFF".parse(), Ok(Lsn::UNKNOWN));
        for invalid in ["", "/", "1", "1/", "x/1", "1/100000000", "1/2/3"] {
            assert_eq!(invalid.parse::<Lsn>(), Err(ParseLsnError), "{invalid}");
        }
    }
}
