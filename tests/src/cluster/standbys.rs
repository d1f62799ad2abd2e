//! Helpers for tests of groups with standbys: reading a group's state, waiting for it to change,
//! and verifying that no acknowledged write is lost.

use crate::api::client::TestClient;
use crate::cluster::layout::WorkerLayout;
use crate::cluster::{Cluster, sql};
use crate::support::poll;
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

/// Long enough for a member to take a new base backup.
const HEALTHY_TIMEOUT: Duration = Duration::from_secs(90);
const STATE_CHANGE_TIMEOUT: Duration = Duration::from_secs(60);

/// Warnings and errors that are expected when a primary is lost, in addition to
/// [`WORKER_LOSS_LOGS`](super::logs::WORKER_LOSS_LOGS). They come from in-flight writes, from
/// interrupted background tasks, and from members that are changing roles.
pub const PRIMARY_LOSS_LOGS: [&str; 9] = [
    r#""code":"write-outcome-unknown""#,
    r#""code":"deadline-exceeded""#,
    "failed to write a batch to a shard",
    "failed to count a table, will retry",
    "failed to count rows and bytes, will retry",
    "failed to delete expired rows; will retry",
    "failed to maintain the namespace directory; will retry",
    "failed to collect some PostgreSQL metrics",
    "failed to apply the group's replication state; retrying",
];

/// Returns all groups from the admin API.
pub async fn groups(client: &TestClient) -> Vec<Value> {
    let list = client.get("/v1/admin/groups").await.expect(200).json();
    list["groups"].as_array().expect("the response lists groups").clone()
}

/// Returns the group with this name.
pub async fn group(client: &TestClient, name: &str) -> Value {
    let found = groups(client).await.into_iter().find(|group| group["group"] == name);
    found.unwrap_or_else(|| panic!("group {name} not found"))
}

/// Returns the name of the group's primary.
pub async fn primary(client: &TestClient, name: &str) -> String {
    group(client, name).await["primary"].as_str().expect("a group has a primary").to_owned()
}

/// Returns true if the group is steady (not failing over), `workers` members are up and in sync,
/// and the standbys stream from the primary.
///
/// The in-sync set alone is not sufficient. A member that is being rewound stays in the set,
/// because it may hold the only copy of an acknowledged write, but it is unavailable.
pub fn is_healthy(group: &Value, workers: u16) -> bool {
    let members = group["members"].as_array().into_iter().flatten();
    let streaming = members.filter(|member| member["up"] == true && member["lag_bytes"].is_u64()).count();
    let in_sync = group["in_sync"].as_array().map_or(0, Vec::len);
    group["phase"] == "steady" && in_sync == usize::from(workers) && streaming == usize::from(workers)
}

/// Waits until every group is healthy with 3 workers. See [`is_healthy`].
pub async fn wait_until_healthy(client: &TestClient) {
    wait_until_healthy_with(client, 3).await;
}

/// Waits until every group is healthy with `workers` workers.
pub async fn wait_until_healthy_with(client: &TestClient, workers: u16) {
    poll::until("all groups to be healthy", HEALTHY_TIMEOUT, async || {
        let groups = groups(client).await;
        if groups.iter().all(|group| is_healthy(group, workers)) { Ok(()) } else { Err(format!("{groups:?}")) }
    })
    .await;
}

/// Waits until the group's in-sync set has exactly `workers` members, for example until a lost
/// worker has been removed from it.
pub async fn wait_for_in_sync_count(client: &TestClient, name: &str, workers: usize) {
    poll::until("the in-sync set to change", STATE_CHANGE_TIMEOUT, async || {
        let group = group(client, name).await;
        if group["in_sync"].as_array().map_or(0, Vec::len) == workers { Ok(()) } else { Err(group.to_string()) }
    })
    .await;
}

/// Waits until `worker` is the group's primary and the group is steady.
pub async fn wait_for_primary(client: &TestClient, name: &str, worker: &str) {
    poll::until("the worker to become the primary", STATE_CHANGE_TIMEOUT, async || {
        let group = group(client, name).await;
        let is_primary = group["primary"] == worker && group["phase"] == "steady";
        if is_primary { Ok(()) } else { Err(group.to_string()) }
    })
    .await;
}

/// Writes 20 new entries to a 3-dimensional collection, and adds their keys to `acknowledged`.
pub async fn write_entries(client: &TestClient, collection: &str, acknowledged: &mut BTreeSet<String>) {
    for number in acknowledged.len()..acknowledged.len() + 20 {
        let key = number.to_string();
        let path = format!("/v1/collections/{collection}/namespaces/n/entries/{key}");
        client.put(&path, &json!({"vector": [1, number, 1]})).await.expect(201);
        acknowledged.insert(key);
    }
}

/// Asserts that the collection contains every acknowledged key, and that no key is duplicated.
pub async fn assert_no_lost_writes(client: &TestClient, collection: &str, acknowledged: &BTreeSet<String>) {
    let mut found = BTreeSet::new();
    for entry in client.export(collection, None).await {
        let key = entry["key"].as_str().expect("an entry has a key").to_owned();
        assert!(found.insert(key), "duplicate entry: {entry}");
    }
    let lost: Vec<&String> = acknowledged.difference(&found).collect();
    assert!(lost.is_empty(), "{} of {} acknowledged writes are lost: {lost:?}", lost.len(), acknowledged.len());
}

/// Returns the path of the file, next to the data directory, in which the agent persists its member
/// state.
pub fn member_state_file(worker: &WorkerLayout) -> PathBuf {
    PathBuf::from(format!("{}.group", worker.data_dir.display()))
}

/// Returns the number of restore nonces that the worker's replica generated before its current one.
/// A restore nonce is a periodically renewed random value that reveals a restored data directory.
pub fn restore_nonce_count(worker: &WorkerLayout) -> u64 {
    let bytes = std::fs::read(member_state_file(worker)).expect("a member has a state file");
    let state: Value = serde_json::from_slice(&bytes).expect("the state file is written atomically");
    state["restore_nonces"]["current"]["count"].as_u64().expect("the state file has restore nonces")
}

/// Returns an owner DSN for each standby of a cluster with one group. Standbys are physical copies, so
/// the primary's password applies.
pub fn owner_dsns(cluster: &Cluster, primary: &str) -> Vec<String> {
    let workers = cluster.layout().workers;
    let owner = workers.iter().find(|worker| worker.name == primary).expect("the primary is a worker").owner_dsn();
    let (user, _) = owner.split_once('@').expect("a DSN has a user");

    let dsn_for = |dsn: &str| format!("{user}@{}", dsn.split_once('@').expect("a DSN has a user").1);
    workers.iter().filter(|worker| worker.name != primary).map(|worker| dsn_for(&worker.dsn)).collect()
}

/// Pauses a standby's WAL replay. The standby keeps receiving and acknowledging WAL.
pub async fn pause_replay(standby_dsn: &str) {
    sql::rows(standby_dsn, "select pg_wal_replay_pause()").await;

    poll::until("replay to pause", Duration::from_secs(60), async || {
        let state = sql::rows(standby_dsn, "select pg_get_wal_replay_pause_state()").await;
        if state == ["paused"] { Ok(()) } else { Err(format!("{state:?}")) }
    })
    .await;
}
