//! Tracks the collections whose tables the agent cannot create, change or drop. This module does no
//! I/O.
//!
//! A *blocked* collection waits alone: the agent applies and acknowledges the rest of the desired
//! state, and tries the collection again at each registration.

use atoll_proto::CatalogVersion;
use atoll_proto::internal::agent::{BlockedCollection, DesiredState, DesiredStateAck};

/// A table that is not in its desired state.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct TableFailure {
    /// The table's name without its schema, which is also the collection's name.
    pub table: String,
    pub reason: String,
}

/// Returns each collection that has a failed table, with one of the reasons. The result does not
/// depend on the order of `failures`.
pub(super) fn blocked_collections(desired: &DesiredState, failures: &[TableFailure]) -> Vec<BlockedCollection> {
    let collections = desired.collections.iter().chain(&desired.dropping);
    let blocked = collections.filter_map(|collection| {
        let failure = failures.iter().filter(|failure| failure.table == collection.name.as_str()).min()?;
        Some(BlockedCollection { id: collection.id, name: collection.name.clone(), reason: failure.reason.clone() })
    });
    blocked.collect()
}

/// Returns the highest catalog version whose collections have all had their tables after `ack`.
/// `previous` is the result before `ack`. A collection's ID is the version that created it.
pub(super) fn created_through(
    ack: &DesiredStateAck,
    desired: &DesiredState,
    previous: CatalogVersion,
) -> CatalogVersion {
    // A restored server first gets a state without shards, which creates none of its missing tables.
    if desired.shards.is_empty() && desired.moves.is_empty() {
        return CatalogVersion(0);
    }

    let new = desired.collections.iter().filter(|collection| collection.id.0 > previous.0);
    let uncertain = new.filter(|collection| ack.is_blocked(collection.id));
    let before_uncertain = uncertain.map(|collection| CatalogVersion(collection.id.0.saturating_sub(1)));
    before_uncertain.fold(ack.catalog_version, Ord::min)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use serde_json::json;

    #[test]
    fn only_collections_with_failed_tables_are_blocked() {
        let settings = atoll_proto::CollectionSettings::memory_entries();
        let collection =
            |id: u64, name: &str| json!({"id": id, "name": name, "settings": settings, "reindex_epoch": 0});
        let desired: DesiredState = serde_json::from_value(json!({
            "cluster_id": "c", "catalog_version": 9, "group": 1, "shards": [], "moves": [8],
            "collections": [collection(5, "kept"), collection(7, "new")], "dropping": [collection(3, "old")],
        }))
        .unwrap();
        let ack = |failures: &[(&str, &str)]| {
            let failure = |&(table, reason): &(&str, &str)| TableFailure { table: table.into(), reason: reason.into() };
            let failures: Vec<TableFailure> = failures.iter().map(failure).collect();
            DesiredStateAck { catalog_version: CatalogVersion(9), blocked: blocked_collections(&desired, &failures) }
        };
        let blocked_drop = ack(&[("old", "view b"), ("old", "view a")]);
        assert!(matches!(&blocked_drop.blocked[..], [only] if only.id.0 == 3 && only.reason == "view a"));
        let through = |ack: &DesiredStateAck| created_through(ack, &desired, CatalogVersion(5)).0;
        assert_eq!(through(&blocked_drop), 9);
        assert_eq!(through(&ack(&[("new", "exists")])), 6);
        assert_eq!(through(&ack(&[("kept", "locked")])), 9, "a failed change must not hide a lost table");
        let unplaced = DesiredState { moves: Vec::new(), ..desired.clone() };
        assert_eq!(created_through(&blocked_drop, &unplaced, CatalogVersion(5)).0, 0);
    }
}
