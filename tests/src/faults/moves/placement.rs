//! The shards' locations, from which a case derives its request and the layout after its job.

use super::case::JobKind;
use crate::cluster::layout::WorkerLayout;
use crate::cluster::reshard::{self, ReshardRequest, ShardPlacement};
use crate::faults::harness::Harness;
use crate::workload::recorded::single_namespace::{COLLECTION, NAMESPACE};
use serde_json::json;
use std::collections::BTreeMap;

/// The layout at one moment.
pub(super) struct Placement {
    /// All shards, by ID.
    pub(super) shards: BTreeMap<u64, ShardPlacement>,
    /// The shards of the workload's namespace.
    pub(super) workload_shards: Vec<u64>,
    /// The owner of the first of `workload_shards`, which is a source of every kind of job.
    pub(super) owner: WorkerLayout,
    /// The target of the next move or split.
    pub(super) next_owner: WorkerLayout,
}

impl Placement {
    pub(super) async fn fetch(harness: &Harness) -> Self {
        let namespace = harness.client.get(&format!("/v1/collections/{COLLECTION}/namespaces/{NAMESPACE}")).await;
        let workload_shards = reshard::parse_namespace_shards(&namespace);
        let shards = reshard::parse_placements(&harness.client.get("/v1/admin/shards").await);
        let workers = harness.cluster.layout().workers;
        let index = workers.iter().position(|worker| worker.group == shards[&workload_shards[0]].group);
        let index = index.expect("every group has a worker");
        let (owner, next_owner) = (workers[index].clone(), workers[(index + 1) % workers.len()].clone());
        Self { shards, workload_shards, owner, next_owner }
    }

    /// Returns the request that starts a job of this kind.
    pub(super) fn request(&self, kind: JobKind) -> ReshardRequest {
        let (shard, to) = (self.workload_shards[0], &self.next_owner.group);
        match kind {
            JobKind::Move => ReshardRequest::new("/v1/admin/moves".to_owned(), json!({"shard": shard, "to": to})),
            JobKind::Split => ReshardRequest::split(shard).to(to),
            JobKind::Spread => ReshardRequest::spread(NAMESPACE, if self.workload_shards.len() == 2 { 3 } else { 2 }),
            JobKind::Merge => ReshardRequest::spread(NAMESPACE, 1),
        }
    }

    /// Returns the schema-qualified name of the workload's table in its first shard.
    pub(super) fn table(&self) -> String {
        format!("{}.{COLLECTION}", self.shards[&self.workload_shards[0]].schema)
    }

    /// Returns each shard's group.
    pub(super) fn groups(&self) -> BTreeMap<u64, String> {
        self.shards.iter().map(|(shard, placement)| (*shard, placement.group.clone())).collect()
    }
}
