//! Inspects the shard and the workers after a move.

use crate::cluster::layout::WorkerLayout;
use crate::cluster::{moves, sql};
use crate::data::wordnet::SampleEntry;
use crate::faults::harness::Harness;
use crate::history::{ObservedValue, Operation, OperationKind, ReadGuarantee, ReadOperation};
use crate::support::poll;
use crate::workload::recorded::single_namespace::{COLLECTION, IDEMPOTENT_PREFIX, NAMESPACE, entry_path};
use serde_json::Value;
use std::collections::BTreeMap;
use std::time::Duration;

const FINDINGS_TIMEOUT: Duration = Duration::from_secs(90);

/// The location of the workload's shard.
pub(super) struct Placement {
    pub(super) shard: Value,
    /// The schema-qualified name of the workload's table.
    pub(super) table: String,
    pub(super) owner: WorkerLayout,
    /// The target of the next move.
    pub(super) next_owner: WorkerLayout,
}

impl Placement {
    pub(super) async fn fetch(harness: &Harness) -> Self {
        let path = format!("/v1/collections/{COLLECTION}/namespaces/{NAMESPACE}");
        let shard = harness.client.get(&path).await["shard"].clone();
        let shards = harness.client.get("/v1/admin/shards").await;
        let listed = shards["shards"].as_array().into_iter().flatten().find(|listed| listed["shard"] == shard);
        let listed = listed.expect("every shard is listed");
        let workers = harness.cluster.layout().workers;
        let index = workers.iter().position(|worker| listed["group"] == worker.group.as_str());
        let index = index.expect("every group has a worker");
        Self {
            shard,
            table: format!("{}.{COLLECTION}", listed["schema"].as_str().expect("every shard has a schema")),
            owner: workers[index].clone(),
            next_owner: workers[(index + 1) % workers.len()].clone(),
        }
    }
}

/// Exports the namespace, and returns the workload's entries as a read for the history checker.
///
/// Fails if `owner` does not own the shard, a key is duplicated, a preloaded entry is missing or
/// changed, or the table and its index disagree.
pub(super) async fn read_shard(
    harness: &Harness,
    owner: &WorkerLayout,
    preloaded: &[SampleEntry],
    history: &[Operation],
) -> Result<Operation, String> {
    let placement = Placement::fetch(harness).await;
    if placement.owner.group != owner.group {
        return Err(format!("shard {} is on {} instead of {}", placement.shard, placement.owner.group, owner.group));
    }
    let (client, invoked) = (harness.cluster.client(), harness.now());
    let exported = client.export(COLLECTION, Some(NAMESPACE)).await;
    let mut values = BTreeMap::new();
    for entry in &exported {
        let pair = entry["key"].as_str().zip(entry["value"].as_str());
        let (key, value) = pair.ok_or_else(|| format!("an entry has no key or value: {entry}"))?;
        if values.insert(key, value).is_some() {
            return Err(format!("the key {key} is duplicated"));
        }
    }
    for entry in preloaded {
        let value = values.remove(entry.key.as_str());
        if value != Some(entry.value.as_str()) {
            return Err(format!("the preloaded entry {} has the value {value:?}", entry.key));
        }
    }

    // A key that was written but not exported must appear in the read as absent.
    let mut observed = BTreeMap::new();
    for operation in history {
        if let OperationKind::Write(write) = &operation.kind {
            observed.extend(write.keys.iter().map(|key| (key.clone(), None)));
        }
    }
    for (key, value) in values {
        let content = value.parse().map_err(|_| format!("the workload did not write {value:?} to {key}"))?;
        // The checker ignores the versions of keys whose writes were recorded without one.
        let mut version = 0;
        if key.starts_with(IDEMPOTENT_PREFIX) {
            let entry = client.get(&entry_path(key)).await.expect(200).json();
            version = entry["version"].as_i64().expect("every entry has a version");
        }
        observed.insert(key.to_owned(), Some(ObservedValue { content, version }));
    }
    check_row_counts(&placement, exported.len()).await?;
    Ok(harness.read_operation(invoked, ReadOperation { guarantee: ReadGuarantee::Latest, observed }))
}

async fn check_row_counts(placement: &Placement, exported: usize) -> Result<(), String> {
    let rows = format!("{} where namespace = '{NAMESPACE}'", placement.table);
    let queries = format!(
        "set enable_indexscan = off; set enable_indexonlyscan = off; set enable_bitmapscan = off;
         select count(*) from {rows};
         select count(distinct key) from {rows};
         reset enable_indexscan; reset enable_indexonlyscan; reset enable_bitmapscan; set enable_seqscan = off;
         select count(*) from {rows}"
    );
    let counts = sql::rows(&placement.owner.owner_dsn(), &queries).await;
    if counts == vec![exported.to_string(); 3] {
        return Ok(());
    }
    Err(format!("{exported} entries were exported, but the heap rows, distinct keys and index rows are {counts:?}"))
}

/// Waits until no worker has a leftover of a move, and no finding mentions one. Panics on a
/// timeout.
pub(super) async fn wait_for_cleanup(harness: &Harness) {
    moves::wait_for_cleanup(&harness.cluster, &harness.cluster.client()).await;
    poll::until("all findings about moves to clear", FINDINGS_TIMEOUT, async || {
        let response = harness.client.get("/v1/admin/findings").await;
        let is_about_move =
            |finding: &&Value| finding["subject"].as_str().is_some_and(|text| text.starts_with("move "));
        let findings = response["findings"].as_array().into_iter().flatten();
        let remaining: Vec<String> = findings.filter(is_about_move).map(Value::to_string).collect();
        if remaining.is_empty() { Ok(()) } else { Err(remaining.join(" ")) }
    })
    .await;
}
