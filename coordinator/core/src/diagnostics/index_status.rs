//! Aggregates a collection's size and index state from the status reports of the primaries.

use crate::routing::RoutingTable;
use atoll_proto::api::collection::{IndexState, IndexStatus};
use atoll_proto::api::index_build::HnswBuildState;
use atoll_proto::internal::agent::{AgentStatus, HNSW_MIN_ROWS, TableStats};
use atoll_proto::internal::index::{AgentIndexState, AgentIndexStatus};
use atoll_proto::{CollectionName, CollectionSettings, Distribution, IndexKind, ShardId, WorkerId};

/// A search index that lags by more than this counts as building.
const MAX_READY_LAG_SECONDS: f64 = 1.0;

/// One table of a collection, and the primary that serves it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TableLocation {
    /// `None` for a copy of a reference collection.
    pub shard: Option<ShardId>,
    pub primary: WorkerId,
}

/// The latest information about one table.
#[derive(Debug, Clone, Copy)]
pub struct TableReport<'a> {
    /// `None` for a copy of a reference collection.
    pub shard: Option<ShardId>,
    /// The primary's latest status, which may be stale. `None` if the primary has never responded.
    pub status: Option<&'a AgentStatus>,
    /// Whether the primary's agent and PostgreSQL are up.
    pub is_up: bool,
}

/// A collection's totals across its tables. A table without statistics contributes nothing.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct CollectionTotals {
    pub entries: u64,
    /// The on-disk size of all tables.
    pub bytes: u64,
    /// The worst state of any table's vector index.
    pub state: IndexState,
    pub indexed_entries: u64,
    pub index_bytes: u64,
    /// `None` if the collection has no text index.
    pub text_index: Option<IndexStatus>,
    /// True if a shard that resharding wrote has not been counted, so that the sums lack its rows.
    pub lacks_resharded_rows: bool,
}

/// Lists a collection's tables. A reference collection has a full copy in every group, and the one
/// that serves reads comes first.
pub fn table_locations(routing: &RoutingTable, settings: &CollectionSettings) -> Vec<TableLocation> {
    match settings.distribution {
        Distribution::Hash => {
            let routes = routing.shards().iter();
            routes.map(|route| TableLocation { shard: Some(route.shard), primary: route.primary.worker }).collect()
        }
        Distribution::Reference => routing
            .reference_copies()
            .iter()
            .map(|route| TableLocation { shard: None, primary: route.primary.worker })
            .collect(),
    }
}

impl CollectionTotals {
    /// Aggregates `tables`. For a reference collection, only the first copy counts toward the
    /// sizes.
    pub fn from_reports(collection: &CollectionName, kind: IndexKind, tables: &[TableReport<'_>]) -> Self {
        Self::sum(tables, |report| Self::for_table(collection, kind, report))
    }

    /// Adds the status of the text indexes, aggregated by the same rules as the vector indexes.
    #[must_use]
    pub fn with_text_index(self, collection: &CollectionName, tables: &[TableReport<'_>]) -> Self {
        let text = Self::sum(tables, |report| {
            let indexes = report.status.map(|status| status.text_indexes.as_slice()).unwrap_or_default();
            let totals = Self::for_agent_index(indexes, report.shard, collection);
            if report.is_up { totals } else { Self { state: IndexState::Unavailable, ..totals } }
        });

        Self { text_index: Some(text.index_status()), ..self }
    }

    /// Converts the index totals to the API type.
    pub fn index_status(&self) -> IndexStatus {
        IndexStatus { state: self.state, indexed_entries: Some(self.indexed_entries), bytes: Some(self.index_bytes) }
    }

    fn sum(tables: &[TableReport<'_>], for_table: impl Fn(&TableReport<'_>) -> Self) -> Self {
        let mut totals = Self::default();
        for (position, report) in tables.iter().enumerate() {
            let table = for_table(report);
            totals.state = totals.state.max(table.state);

            if report.shard.is_some() || position == 0 {
                totals.entries += table.entries;
                totals.bytes += table.bytes;
                totals.indexed_entries += table.indexed_entries;
                totals.index_bytes += table.index_bytes;
            }
        }

        totals
    }

    fn for_table(collection: &CollectionName, kind: IndexKind, report: &TableReport<'_>) -> Self {
        let mut totals = Self::default();
        if let Some(status) = report.status {
            let stats =
                status.tables.iter().find(|table| table.shard == report.shard && table.collection == *collection);
            totals = match (kind, stats) {
                (IndexKind::Quantized, _) => Self::for_agent_index(&status.quantized_indexes, report.shard, collection),
                (IndexKind::Hnsw | IndexKind::Vchordrq, Some(stats)) => Self::for_hnsw(status, stats),
                (IndexKind::Hnsw | IndexKind::Vchordrq, None) => Self { state: IndexState::Building, ..totals },
                (IndexKind::None, _) => totals,
            };

            if let Some(stats) = stats {
                totals.entries = stats.rows;
                totals.bytes = stats.bytes;
            }
        }

        if kind != IndexKind::None && !report.is_up {
            totals.state = IndexState::Unavailable;
        }
        totals
    }

    fn for_agent_index(indexes: &[AgentIndexStatus], shard: Option<ShardId>, collection: &CollectionName) -> Self {
        let Some(index) = indexes.iter().find(|index| index.shard == shard && index.collection == *collection) else {
            return Self { state: IndexState::Building, ..Self::default() };
        };

        let state = match index.state {
            AgentIndexState::Ready if index.lag_seconds <= MAX_READY_LAG_SECONDS => IndexState::Ready,
            AgentIndexState::Ready | AgentIndexState::Building => IndexState::Building,
            AgentIndexState::Unavailable => IndexState::Unavailable,
        };
        Self { state, indexed_entries: index.rows, index_bytes: index.bytes, ..Self::default() }
    }

    /// A table that is too small for an index counts as indexed, so that a ready HNSW collection
    /// has all its entries indexed.
    fn for_hnsw(status: &AgentStatus, table: &TableStats) -> Self {
        let build =
            status.builds.iter().find(|build| build.shard == table.shard && build.collection == table.collection);
        let is_covered = table.hnsw_ready || (table.rows < HNSW_MIN_ROWS && !status.stats_pending);

        let state = match build {
            Some(build) if build.state == HnswBuildState::Failed && !table.hnsw_ready => IndexState::Unavailable,
            None if is_covered => IndexState::Ready,
            Some(_) | None => IndexState::Building,
        };

        let built_fraction = build.and_then(|build| build.progress).unwrap_or(0.0);
        let indexed_entries = if is_covered { table.rows } else { (table.rows as f64 * built_fraction) as u64 };
        Self { state, indexed_entries, index_bytes: table.vector_index_bytes, ..Self::default() }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use IndexState::{Building, Ready, Unavailable};
    use serde_json::{Value, json};

    fn status(shard: Option<u32>, rows: u64, hnsw_ready: bool, quantized: &[Value], builds: &[Value]) -> AgentStatus {
        let table = json!({"shard": shard, "collection": "c", "rows": rows, "bytes": 70, "vector_index_bytes": 30,
                           "large_namespaces": [], "hnsw_ready": hnsw_ready});
        let status = json!({"name": "w", "postgres_up": true, "bytes": 0, "tables": [table],
                            "stats_pending": false, "moves": [],
                            "quantized_indexes": quantized, "builds": builds});
        serde_json::from_value(status).unwrap()
    }

    fn quantized(shard: Option<u32>, state: &str, lag_seconds: f64) -> AgentStatus {
        let index = json!({
            "shard": shard, "collection": "c", "state": state, "rows": 90, "bytes": 9, "lag_seconds": lag_seconds
        });
        status(shard, 100, false, &[index], &[])
    }

    fn totals(kind: IndexKind, statuses: &[AgentStatus], is_up: bool) -> CollectionTotals {
        let reports =
            statuses.iter().map(|status| TableReport { shard: status.tables[0].shard, status: Some(status), is_up });
        CollectionTotals::from_reports(&"c".parse().unwrap(), kind, &reports.collect::<Vec<_>>())
    }

    #[test]
    fn quantized_state_is_the_worst_of_any_shard() {
        for (second, state) in [
            (quantized(Some(1), "ready", 0.9), Ready),
            (quantized(Some(1), "ready", 1.1), Building),
            (quantized(Some(1), "building", 0.0), Building),
            (status(Some(1), 100, false, &[], &[]), Building),
            (quantized(Some(1), "unavailable", 0.0), Unavailable),
            (quantized(Some(1), "unavailable", 0.0), Unavailable),
        ] {
            let totals = totals(IndexKind::Quantized, &[quantized(Some(0), "ready", 0.0), second], true);
            assert_eq!((totals.state, totals.entries, totals.bytes), (state, 200, 140));
        }
    }

    #[test]
    fn text_index_is_ready_only_after_the_agent_reports_it() {
        let text_index = |status: &AgentStatus, is_up| {
            let report = TableReport { shard: status.tables[0].shard, status: Some(status), is_up };
            let totals = CollectionTotals::default().with_text_index(&"c".parse().unwrap(), &[report]);
            totals.text_index.map(|index| (index.state, index.indexed_entries))
        };
        let without = quantized(Some(0), "ready", 0.0);
        let with = AgentStatus { text_indexes: without.quantized_indexes.clone(), ..without.clone() };
        assert_eq!(text_index(&without, true), Some((Building, Some(0))));
        assert_eq!(text_index(&with, true), Some((Ready, Some(90))));
        assert_eq!(text_index(&with, false), Some((Unavailable, Some(90))));
    }

    #[test]
    fn reference_copies_are_counted_once() {
        let copies = [quantized(None, "ready", 0.0), quantized(None, "building", 0.0)];
        let expected = CollectionTotals {
            entries: 100,
            bytes: 70,
            state: Building,
            indexed_entries: 90,
            index_bytes: 9,
            text_index: None,
            lacks_resharded_rows: false,
        };
        assert_eq!(totals(IndexKind::Quantized, &copies, true), expected);
    }

    #[test]
    fn stopped_primary_makes_an_index_unavailable() {
        let states = [IndexKind::Quantized, IndexKind::Hnsw, IndexKind::None]
            .map(|kind| totals(kind, &[quantized(Some(0), "ready", 0.0)], false).state);
        assert_eq!(states, [Unavailable, Unavailable, Ready]);
    }

    #[test]
    fn hnsw_state_follows_size_and_builds() {
        let build = |state| [json!({"shard": 0, "collection": "c", "rows": 2_000, "state": state, "progress": 0.25})];
        let small = || status(Some(0), 999, false, &[], &[]);
        for (status, expected) in [
            (small(), (Ready, 999)),
            (AgentStatus { stats_pending: true, ..small() }, (Building, 0)),
            (status(Some(0), 2_000, false, &[], &[]), (Building, 0)),
            (status(Some(0), 2_000, false, &[], &build("building")), (Building, 500)),
            (status(Some(0), 2_000, false, &[], &build("failed")), (Unavailable, 500)),
            (status(Some(0), 2_000, true, &[], &build("waiting")), (Building, 2_000)),
            (status(Some(0), 2_000, true, &[], &[]), (Ready, 2_000)),
        ] {
            let totals = totals(IndexKind::Hnsw, &[status], true);
            assert_eq!((totals.state, totals.indexed_entries), expected);
        }
    }
}
