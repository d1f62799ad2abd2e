//! The size and the file names of WAL segments.

use std::fmt;

/// `initdb`'s default, which the agent never changes.
pub(crate) const SEGMENT_BYTES: u64 = 16 << 20;
const SEGMENTS_PER_4_GIB: u64 = (1 << 32) / SEGMENT_BYTES;

/// One WAL segment. Segments sort like their file names.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct WalSegment {
    pub(crate) timeline: u32,
    pub(crate) number: u64,
}

impl WalSegment {
    /// Parses a segment's file name. Returns `None` for any other file, such as a partial segment.
    pub(crate) fn parse(name: &str) -> Option<Self> {
        if name.len() != 24 {
            return None;
        }

        let part = |start: usize| u32::from_str_radix(name.get(start..start + 8)?, 16).ok();
        let number = u64::from(part(8)?) * SEGMENTS_PER_4_GIB + u64::from(part(16)?);
        Some(Self { timeline: part(0)?, number })
    }
}

impl fmt::Display for WalSegment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let high = self.number / SEGMENTS_PER_4_GIB;
        let low = self.number % SEGMENTS_PER_4_GIB;
        write!(f, "{:08X}{high:08X}{low:08X}", self.timeline)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn segment_names_round_trip() {
        let segment = WalSegment::parse("0000000A00000001000000FF").unwrap();
        assert_eq!(segment, WalSegment { timeline: 10, number: 511 });
        assert_eq!(segment.to_string(), "0000000A00000001000000FF");
        for name in ["00000002.history", "000000010000000000000003.partial", ""] {
            assert_eq!(WalSegment::parse(name), None, "{name}");
        }
    }
}
