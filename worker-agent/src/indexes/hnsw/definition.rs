//! The name and parameters of an HNSW index.

use super::params::HnswParams;
use atoll_proto::CollectionId;
use atoll_proto::internal::agent::DesiredCollection;
use std::fmt;
use std::time::{SystemTime, UNIX_EPOCH};

const NAME_PREFIX: &str = "_hnsw_";

/// The name of an index that an agent built: `_hnsw_{collection}_{epoch}_{started_s}`.
///
/// The name is the only record of a build, and it is replicated with the index. Of two indexes on
/// one table, the newer sorts last.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct IndexName {
    pub collection: CollectionId,
    /// The collection's reindex epoch (its number of reindex commands) when the build started.
    pub epoch: u64,
    /// The build's start time, in seconds since the Unix epoch.
    pub started_s: i64,
}

/// Everything that distinguishes one build of a table's index from another.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct IndexDefinition {
    pub name: IndexName,
    pub params: HnswParams,
}

impl IndexName {
    /// Returns the name for a build that starts now.
    pub fn starting_now(collection: &DesiredCollection) -> Self {
        Self { collection: collection.id, epoch: collection.reindex_epoch, started_s: unix_seconds() }
    }

    /// Parses the name of one of `collection`'s indexes. Returns `None` for any other name.
    pub fn parse(name: &str, collection: CollectionId) -> Option<Self> {
        let (epoch, started_s) = name.strip_prefix(&format!("{NAME_PREFIX}{collection}_"))?.split_once('_')?;
        let parsed = Self { collection, epoch: epoch.parse().ok()?, started_s: started_s.parse().ok()? };
        (parsed.to_string() == name).then_some(parsed)
    }
}

impl fmt::Display for IndexName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{NAME_PREFIX}{}_{}_{}", self.collection, self.epoch, self.started_s)
    }
}

/// Returns the current time in seconds since the Unix epoch.
pub(super) fn unix_seconds() -> i64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs().try_into().unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn longest_name_round_trips_and_fits_an_identifier() {
        let name = IndexName { collection: CollectionId(u64::MAX), epoch: u64::MAX, started_s: 99_999_999_999 };
        assert!(name.to_string().len() <= 63);
        assert_eq!(IndexName::parse(&name.to_string(), name.collection), Some(name));
    }

    #[test]
    fn foreign_names_are_not_parsed() {
        for name in ["manual", "_hnsw_8_0_5", "_hnsw_7_0_5_ccnew", "_hnsw_7_0_05", "_hnsw_7_0_pkey"] {
            assert_eq!(IndexName::parse(name, CollectionId(7)), None, "{name}");
        }
    }
}
