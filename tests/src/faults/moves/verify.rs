//! Inspects the shards and the workers after a job.

use super::placement::Placement;
use crate::cluster::{moves, sql};
use crate::data::wordnet::SampleEntry;
use crate::faults::harness::Harness;
use crate::history::{ObservedValue, Operation, OperationKind, ReadGuarantee, ReadOperation};
use crate::support::poll;
use crate::workload::recorded::single_namespace::{COLLECTION, IDEMPOTENT_PREFIX, NAMESPACE, entry_path};
use atoll_proto::api::moves::{MoveInfo, MovePhase};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::time::Duration;

const FINDINGS_TIMEOUT: Duration = Duration::from_secs(90);
/// At most 1,000, which is the limit of one get.
const BYSTANDERS: usize = 900;
const BYSTANDER_PREFIX: &str = "bystander-";

/// Returns the IDs of the entries that share the shards with the workload, one in each namespace.
/// They give a resharding job rows for both sides of its ranges.
pub(super) fn bystander_ids() -> Vec<Value> {
    (0..BYSTANDERS).map(|number| json!({"namespace": format!("{BYSTANDER_PREFIX}{number}"), "key": "k"})).collect()
}

/// Checks that a finished job has replaced its sources by its targets if it is done, and has changed
/// nothing otherwise. Every bystander must be stored once, on the shard that requests route it to.
pub(super) async fn check_layout(harness: &Harness, before: &Placement, job: &MoveInfo) -> Result<(), String> {
    let mut expected = before.groups();
    if job.phase == MovePhase::Done {
        expected.retain(|shard, _| job.sources.iter().all(|source| u64::from(source.shard.0) != *shard));
        expected.extend(job.targets.iter().map(|target| (u64::from(target.shard.0), target.group.clone())));
    }
    let actual = Placement::fetch(harness).await.groups();
    if actual != expected {
        return Err(format!("the shards are on {actual:?} instead of {expected:?}"));
    }
    let path = format!("/v1/collections/{COLLECTION}/entries");
    let (by_id, by_prefix) = (json!({"ids": bystander_ids(), "include": []}), json!({"prefix": BYSTANDER_PREFIX}));
    let found = harness.client.post(&format!("{path}/get"), &by_id).await.expect(200).json();
    let found = found["entries"].as_array().map_or(0, Vec::len);
    let counted = harness.client.post(&format!("{path}/count"), &by_prefix).await.expect(200).json();
    if found == BYSTANDERS && counted["count"] == BYSTANDERS {
        return Ok(());
    }
    Err(format!("of {BYSTANDERS} bystanders, a get found {found} and a count returned {counted}"))
}

/// Exports the namespace, and returns the workload's entries as a read for the history checker.
///
/// Fails if a key is duplicated, a preloaded entry is missing or changed, or the tables and their
/// indexes disagree.
pub(super) async fn read_namespace(
    harness: &Harness,
    preloaded: &[SampleEntry],
    history: &[Operation],
) -> Result<Operation, String> {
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
    check_row_counts(harness, exported.len()).await?;
    Ok(harness.read_operation(invoked, ReadOperation { guarantee: ReadGuarantee::Latest, observed }))
}

/// Counts the namespace's rows in all shards, so that rows that stayed behind in one are noticed.
async fn check_row_counts(harness: &Harness, exported: usize) -> Result<(), String> {
    let shards = Placement::fetch(harness).await.shards;
    let mut totals = [0; 3];
    for worker in harness.cluster.layout().workers {
        let mut queries = String::new();
        for shard in shards.values().filter(|shard| shard.group == worker.group) {
            let rows = format!("{}.{COLLECTION} where namespace = '{NAMESPACE}'", shard.schema);
            queries.push_str(&format!(
                "set enable_indexscan = off; set enable_indexonlyscan = off; set enable_bitmapscan = off;
                 select count(*) from {rows};
                 select count(distinct key) from {rows};
                 reset all; set enable_seqscan = off;
                 select count(*) from {rows};
                 reset all;"
            ));
        }
        for (index, count) in sql::rows(&worker.owner_dsn(), &queries).await.iter().enumerate() {
            totals[index % 3] += count.parse::<usize>().expect("a count is a number");
        }
    }
    if totals == [exported; 3] {
        return Ok(());
    }
    Err(format!("{exported} entries were exported, but the heap rows, distinct keys and index rows are {totals:?}"))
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
