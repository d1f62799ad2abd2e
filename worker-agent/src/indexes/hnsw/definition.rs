//! The name and parameters of a vector index in PostgreSQL.

use super::params::HnswParams;
use atoll_proto::internal::agent::DesiredCollection;
use atoll_proto::{CollectionId, IndexKind};
use std::fmt;
use std::time::{SystemTime, UNIX_EPOCH};

/// An index's access method.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum IndexMethod {
    Hnsw,
    Vchordrq,
}

/// The name of an index that an agent built: `_{method}_{collection}_{epoch}_{started_s}`.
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
    pub method: IndexMethod,
}

/// Everything that distinguishes one build of a table's index from another.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct IndexDefinition {
    pub name: IndexName,
    /// Unused for `vchordrq`, which has no parameters.
    pub params: HnswParams,
}

impl IndexMethod {
    /// Returns the method of a collection's index, or `None` if it has no index in PostgreSQL.
    pub fn of(collection: &DesiredCollection) -> Option<Self> {
        match collection.settings.index_kind() {
            IndexKind::Hnsw => Some(Self::Hnsw),
            IndexKind::Vchordrq => Some(Self::Vchordrq),
            IndexKind::Quantized | IndexKind::None => None,
        }
    }

    /// Returns the name in `pg_am`.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Hnsw => "hnsw",
            Self::Vchordrq => "vchordrq",
        }
    }
}

impl IndexName {
    /// Returns the name for a build that starts now.
    pub fn starting_now(collection: &DesiredCollection, method: IndexMethod) -> Self {
        Self { collection: collection.id, epoch: collection.reindex_epoch, started_s: unix_seconds(), method }
    }

    /// Parses the name of one of `collection`'s indexes. Returns `None` for any other name.
    pub fn parse(name: &str, collection: CollectionId) -> Option<Self> {
        let mut parts = name.rsplit('_');
        let started_s = parts.next()?.parse().ok()?;
        let epoch = parts.next()?.parse().ok()?;

        let names =
            [IndexMethod::Hnsw, IndexMethod::Vchordrq].map(|method| Self { collection, epoch, started_s, method });
        names.into_iter().find(|parsed| parsed.to_string() == name)
    }
}

impl fmt::Display for IndexName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "_{}_{}_{}_{}", self.method.as_str(), self.collection, self.epoch, self.started_s)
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
        let collection = CollectionId(u64::MAX);
        let method = IndexMethod::Vchordrq;
        let name = IndexName { collection, epoch: u64::MAX, started_s: 99_999_999_999, method };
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
