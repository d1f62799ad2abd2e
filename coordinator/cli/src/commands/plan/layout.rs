//! Chooses the numbers of shards and groups for a collection. The functions do no I/O.

use super::sizes::{EntryShape, IDEMPOTENCY_RECORD_BYTES};
use atoll_proto::IndexKind;
use atoll_proto::types::limits::{MAX_MOVES_PER_GROUP, MAX_SHARDS};
use serde::Serialize;

/// With fewer shards, a new server would need a split before it could take any load.
pub(super) const MIN_SHARDS: u64 = 4;
/// Bounds the duration of a move, a split and an index build.
pub(super) const MAX_SHARD_ENTRIES: u64 = 3_000_000;
/// An agent builds inverted lists from this many rows on.
const MIN_LIST_ENTRIES: u64 = 16_384;
/// The default size above which the rebalancer proposes a split.
pub(super) const MAX_SHARD_BYTES: u64 = 50 << 30;
/// The allowance for dead rows and uneven shards.
pub(super) const SLACK_PERCENT: u64 = 25;
/// Each concurrent move or resharding job can put one more shard on a server.
pub(super) const HEADROOM_SHARDS: u64 = MAX_MOVES_PER_GROUP as u64;
/// A managed server's `max_wal_size` plus its `max_slot_wal_keep_size`.
pub(super) const WAL_BYTES: u64 = 6 << 30;
/// `atoll doctor` warns if less of a disk is free.
pub(super) const FREE_DISK_PERCENT: u64 = 10;
/// The share of a server's memory that is assumed to cache vector indexes.
pub(super) const CACHE_PERCENT: u64 = 50;
/// Agents delete an idempotency record at this age.
pub(super) const IDEMPOTENCY_HOURS: u64 = 24;

/// The collection to plan for, and the size of each server.
#[derive(Debug, Clone, Copy, Serialize)]
pub(super) struct PlanInput {
    pub(super) entries: u64,
    #[serde(flatten)]
    pub(super) shape: EntryShape,
    pub(super) index_kind: IndexKind,
    pub(super) text_index: bool,
    /// The daily average of write requests with an idempotency key.
    pub(super) writes_per_second: u32,
    /// The number of workers per group, including the primary.
    pub(super) replicas: u64,
    pub(super) server_memory_bytes: u64,
    pub(super) server_disk_bytes: u64,
}

impl PlanInput {
    /// Returns the disk space of a server that shards may use.
    pub(super) fn usable_disk_bytes(&self) -> u64 {
        (self.server_disk_bytes / 100 * (100 - FREE_DISK_PERCENT)).saturating_sub(WAL_BYTES)
    }
}

/// An amount of each resource that a server can run out of.
#[derive(Debug, Clone, Copy, Serialize)]
pub(super) struct Footprint {
    /// Tables and all indexes, including `idempotency_bytes`, `index_file_bytes` and `hnsw_bytes`.
    pub(super) disk_bytes: u64,
    /// The idempotency records and their indexes.
    pub(super) idempotency_bytes: u64,
    /// The files of the quantized and text indexes, including `scanned_bytes`.
    pub(super) index_file_bytes: u64,
    /// The 1-bit codes of the quantized indexes, whose scans are fast only while they are cached.
    pub(super) scanned_bytes: u64,
    /// The HNSW indexes, which are fast only while they are cached.
    pub(super) hnsw_bytes: u64,
}

/// A cluster that can hold the collection.
#[derive(Debug, Clone, Serialize)]
pub(super) struct CapacityPlan {
    pub(super) shards: u64,
    pub(super) groups: u64,
    pub(super) workers: u64,
    /// The number of shards on the fullest group.
    pub(super) shards_per_group: u64,
    /// The resource that a server runs out of first. `None` if one group suffices.
    pub(super) limited_by: Option<&'static str>,
    /// One copy of the collection directly after a load.
    pub(super) data: Footprint,
    /// The fullest server, with slack.
    pub(super) server: Footprint,
    /// The fullest server during moves and resharding jobs.
    pub(super) server_peak: Footprint,
    /// The share of a server that shards may use.
    pub(super) server_limit: Footprint,
}

impl CapacityPlan {
    /// Returns the plan with the fewest shards, or `None` if the servers are too small for any
    /// permitted number of shards.
    pub(super) fn new(input: &PlanInput) -> Option<Self> {
        let table_bytes = input.shape.table_bytes();
        let min_shards = input.entries.div_ceil(MAX_SHARD_ENTRIES).max(MIN_SHARDS);
        (min_shards..=u64::from(MAX_SHARDS)).find_map(|shards| Self::with_shards(input, table_bytes, shards))
    }

    fn with_shards(input: &PlanInput, table_bytes: f64, shards: u64) -> Option<Self> {
        let data = data_footprint(input, table_bytes, input.entries.div_ceil(shards));
        let shard = data.map(|bytes| bytes.div_ceil(shards).saturating_mul(100 + SLACK_PERCENT) / 100);

        let cache_bytes = input.server_memory_bytes / 100 * CACHE_PERCENT;
        let server_limit = Footprint {
            disk_bytes: input.usable_disk_bytes(),
            idempotency_bytes: input.usable_disk_bytes(),
            index_file_bytes: input.usable_disk_bytes(),
            scanned_bytes: cache_bytes,
            hnsw_bytes: cache_bytes,
        };

        let capacities = [
            ("disk", server_limit.disk_bytes.checked_div(shard.disk_bytes)),
            ("scan cache", server_limit.scanned_bytes.checked_div(shard.scanned_bytes)),
            ("HNSW cache", server_limit.hnsw_bytes.checked_div(shard.hnsw_bytes)),
        ];
        let used = capacities.into_iter().filter_map(|(resource, capacity)| Some((resource, capacity?)));
        let (limited_by, capacity) = used.min_by_key(|(_, capacity)| *capacity)?;

        let postgres_bytes = shard.disk_bytes.saturating_sub(shard.index_file_bytes);
        if postgres_bytes > MAX_SHARD_BYTES || capacity <= HEADROOM_SHARDS {
            return None;
        }

        let groups = shards.div_ceil(capacity - HEADROOM_SHARDS);
        let shards_per_group = shards.div_ceil(groups);
        debug_assert!(shards_per_group + HEADROOM_SHARDS <= capacity, "the fullest server keeps its headroom");

        Some(Self {
            shards,
            groups,
            workers: groups * input.replicas,
            shards_per_group,
            limited_by: (groups > 1).then_some(limited_by),
            data,
            server: shard.map(|bytes| bytes * shards_per_group),
            server_peak: shard.map(|bytes| bytes * (shards_per_group + HEADROOM_SHARDS)),
            server_limit,
        })
    }
}

impl Footprint {
    fn map(self, change: impl Fn(u64) -> u64) -> Self {
        Self {
            disk_bytes: change(self.disk_bytes),
            idempotency_bytes: change(self.idempotency_bytes),
            index_file_bytes: change(self.index_file_bytes),
            scanned_bytes: change(self.scanned_bytes),
            hnsw_bytes: change(self.hnsw_bytes),
        }
    }
}

/// Returns the size of all entries. `table_bytes` is the size of one without its vector index.
fn data_footprint(input: &PlanInput, table_bytes: f64, shard_rows: u64) -> Footprint {
    let shape = &input.shape;
    let total = |entry_bytes: f64| (entry_bytes * input.entries as f64) as u64;
    let total_if = |is_present: bool, entry_bytes: f64| if is_present { total(entry_bytes) } else { 0 };

    // The command does not accept `vchordrq`.
    let is_quantized = input.index_kind == IndexKind::Quantized;
    let hnsw_bytes = total_if(input.index_kind == IndexKind::Hnsw, shape.hnsw_bytes(shard_rows));
    let list_bytes = total_if(is_quantized && input.entries >= MIN_LIST_ENTRIES, shape.list_bytes());
    let index_file_bytes = total_if(is_quantized || input.text_index, shape.shared_index_bytes())
        + total_if(is_quantized, shape.quantized_bytes())
        + list_bytes
        + total_if(input.text_index, shape.text_index_bytes(shard_rows));

    let records = u64::from(input.writes_per_second) * IDEMPOTENCY_HOURS * 3_600;
    let idempotency_bytes = records * IDEMPOTENCY_RECORD_BYTES;

    Footprint {
        disk_bytes: total(table_bytes) + idempotency_bytes + hnsw_bytes + index_file_bytes,
        idempotency_bytes,
        index_file_bytes,
        scanned_bytes: total_if(is_quantized, shape.scanned_bytes()),
        hnsw_bytes,
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::commands::plan::sizes::tests::shape;

    fn input(entries: u64) -> PlanInput {
        PlanInput {
            entries,
            shape: shape(768),
            index_kind: IndexKind::Quantized,
            text_index: false,
            writes_per_second: 0,
            replicas: 3,
            server_memory_bytes: 64 << 30,
            server_disk_bytes: 1 << 40,
        }
    }

    #[test]
    fn shards_hold_at_most_3_million_entries() {
        for (entries, shards) in [(1, 4), (100_000_000, 34), (1_000_000_000, 334)] {
            assert_eq!(CapacityPlan::new(&input(entries)).unwrap().shards, shards);
        }
    }

    #[test]
    fn groups_keep_headroom_for_resharding() {
        // A server can cache the 1-bit codes of 10 shards, at 393 MiB each. 2 of them are headroom.
        let plan = CapacityPlan::new(&PlanInput { server_memory_bytes: 8 << 30, ..input(100_000_000) }).unwrap();
        assert_eq!((plan.groups, plan.workers, plan.shards_per_group), (5, 15, 7));
        assert_eq!(plan.limited_by, Some("scan cache"));
        assert_eq!(CapacityPlan::new(&input(1)).unwrap().limited_by, None);
    }

    #[test]
    fn index_files_count_as_disk() {
        let data = |index_kind| CapacityPlan::new(&PlanInput { index_kind, ..input(1_000_000) }).unwrap().data;
        let indexed = data(IndexKind::Quantized);
        let unindexed = data(IndexKind::None);

        assert_eq!(unindexed.index_file_bytes, 0);
        assert!(indexed.index_file_bytes > indexed.scanned_bytes);
        assert_eq!(indexed.disk_bytes, unindexed.disk_bytes + indexed.index_file_bytes);
    }

    #[test]
    fn idempotency_records_of_one_day_count_as_disk() {
        let plan = |writes_per_second| CapacityPlan::new(&PlanInput { writes_per_second, ..input(1_000) }).unwrap();
        let idle = plan(0).data;
        let busy = plan(1_000).data;

        assert_eq!(busy.idempotency_bytes, 21_600_000_000);
        assert_eq!(busy.disk_bytes, idle.disk_bytes + busy.idempotency_bytes);
        assert!(plan(20_000).shards > MIN_SHARDS, "the records count towards a shard's size limit");
    }

    #[test]
    fn small_servers_get_smaller_shards() {
        let plan = CapacityPlan::new(&PlanInput { server_disk_bytes: 20 << 30, ..input(100_000_000) }).unwrap();
        assert!(plan.shards > 34 && plan.limited_by == Some("disk"), "{plan:?}");
        assert!(plan.server_peak.disk_bytes <= plan.server_limit.disk_bytes, "{plan:?}");
    }

    #[test]
    fn impossible_input_has_no_plan() {
        assert!(CapacityPlan::new(&input(u64::MAX)).is_none());
        assert!(CapacityPlan::new(&PlanInput { server_disk_bytes: WAL_BYTES, ..input(1_000) }).is_none());
    }
}
