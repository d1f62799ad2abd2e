//! The copy of the catalog that every worker stores, and the recovery of the coordinators from those
//! copies. `docs/explanation/catalog-recovery.md` describes the protocol.
//!
//! An agent stores a catalog change before it acts on it, and accepts only a catalog that continues
//! its copy. A coordinator with an outdated catalog can therefore change nothing on a worker.

use super::catalog_history::{CatalogHistory, CatalogPosition};
use crate::{CatalogVersion, MoveId, WorkerName};
use serde::{Deserialize, Serialize};
use std::fmt;

/// Agent endpoint: `GET` returns [`StoredCatalog`]. `PUT` takes a [`CatalogCopy`] or `null`, stores
/// the copy if it is newer, and returns [`CopyStatus`].
pub const CATALOG_PATH: &str = "/agent/v1/catalog";
/// Internal coordinator endpoint: `POST` takes a [`RecoverRequest`] and returns a [`RecoverResponse`].
pub const RECOVER_CATALOG_PATH: &str = "/internal/v1/catalog/recover";

/// A serialized catalog.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CatalogCopy {
    pub version: CatalogVersion,
    /// The catalog as JSON. Agents parse only its [`CatalogHeader`].
    pub json: String,
}

impl CatalogCopy {
    /// Returns the catalog's header, or `None` if the JSON is not an initialized catalog.
    pub fn header(&self) -> Option<CatalogHeader> {
        serde_json::from_str(&self.json).ok()
    }
}

/// Omits the contents, which are large and include the digests of API keys.
impl fmt::Debug for CatalogCopy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CatalogCopy").field("version", &self.version).finish_non_exhaustive()
    }
}

/// The fields of a serialized catalog by which an agent compares it with another.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct CatalogHeader {
    pub cluster: ClusterHeader,
    pub version: CatalogVersion,
    #[serde(default)]
    pub history: CatalogHistory,
}

/// The cluster that a serialized catalog belongs to.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct ClusterHeader {
    pub id: String,
}

/// An agent's decision on a catalog that a coordinator offers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CopyDecision {
    /// The offered catalog is newer, and replaces the stored one.
    Store,
    /// The stored catalog contains the offered one, as it does after a delayed message.
    Keep,
    /// The offered catalog has gone back in time, and lacks a change of the stored one.
    Reject,
}

impl CatalogHeader {
    /// Decides what an agent that stores this catalog does with `offered`.
    pub fn decide(&self, offered: &Self) -> CopyDecision {
        if offered.cluster != self.cluster {
            return CopyDecision::Reject;
        }

        // A restored catalog can have a higher version although it has fewer changes.
        if self.history.continues(&offered.history) && offered.version <= self.version {
            return CopyDecision::Keep;
        }

        if offered.history.continues(&self.history) { CopyDecision::Store } else { CopyDecision::Reject }
    }
}

/// A summary of an agent's copy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopyStatus {
    pub name: WorkerName,
    /// The cluster that the worker has joined. `None` before the first registration.
    pub cluster_id: Option<String>,
    /// The latest change of the copy. `None` if the agent has no copy.
    pub position: Option<CatalogPosition>,
}

/// Everything that an agent stores for the recovery of the coordinators.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredCatalog {
    pub name: WorkerName,
    pub copy: Option<CatalogCopy>,
    /// The latest takeovers that this worker has completed, oldest first.
    pub takeovers: Vec<Takeover>,
}

/// Records that a move's target has given its copies their final names. Coordinators may route writes
/// to them from then on, before any agent has stored the catalog change that allows it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Takeover {
    pub id: MoveId,
    /// The catalog version that started the cutover attempt.
    pub phase_version: CatalogVersion,
}

/// An operator's request to replace the catalog with the workers' newest copy.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecoverRequest {
    /// Proceed although some workers do not respond. They may have a newer copy.
    pub allow_missing: bool,
    /// The worker whose copy to use if the copies have diverged.
    pub from: Option<WorkerName>,
}

/// The result of a [`RecoverRequest`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecoverResponse {
    /// The worker whose copy replaced the catalog. `None` if no copy was newer than the catalog.
    pub from: Option<WorkerName>,
    pub cluster_id: String,
    pub workers: u64,
    pub shards: u64,
    pub collections: u64,
    pub aliases: u64,
    pub api_keys: u64,
    /// The workers that did not respond.
    pub missing: Vec<WorkerName>,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::internal::catalog_history::TimelineId;

    fn header(version: u64, changes: &[(u64, u64)]) -> CatalogHeader {
        let mut history = CatalogHistory::default();
        for (timeline, version) in changes {
            history.record(CatalogPosition { timeline: TimelineId(*timeline), version: CatalogVersion(*version) });
        }
        CatalogHeader { cluster: ClusterHeader { id: "c".to_owned() }, version: CatalogVersion(version), history }
    }

    #[test]
    fn agent_stores_only_a_catalog_that_continues_its_copy() {
        let stored = header(15, &[(1, 15)]);

        assert_eq!(stored.decide(&header(16, &[(1, 15), (2, 16)])), CopyDecision::Store);
        assert_eq!(stored.decide(&stored), CopyDecision::Keep);
        assert_eq!(stored.decide(&header(10, &[(1, 10)])), CopyDecision::Keep, "a delayed message");
        assert_eq!(stored.decide(&header(1_000_010, &[(1, 10)])), CopyDecision::Reject, "a forced new cluster");
        assert_eq!(stored.decide(&header(12, &[(1, 10), (2, 12)])), CopyDecision::Reject, "a diverged catalog");
        assert_eq!(stored.decide(&header(20, &[(1, 10), (2, 20)])), CopyDecision::Reject, "a diverged catalog");
    }

    #[test]
    fn catalog_of_another_cluster_is_rejected() {
        let stored = header(15, &[(1, 15)]);
        let offered = CatalogHeader { cluster: ClusterHeader { id: "other".to_owned() }, ..header(16, &[(1, 16)]) };

        assert_eq!(stored.decide(&offered), CopyDecision::Reject);
    }
}
