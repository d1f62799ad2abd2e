//! Verifies that a group with a nearly full disk rejects only the writes that add data, and that
//! Atoll's own commands can free the space.

#![allow(clippy::unwrap_used)]

use cluster_tests::api::entries::entry_path;
use cluster_tests::api::findings;
use cluster_tests::cluster::layout::WorkerLayout;
use cluster_tests::cluster::logs::WORKER_LOSS_LOGS;
use cluster_tests::cluster::small_disk::{BALLAST_RELEASED_LOG, INDEX_STORAGE_LOGS, SmallDisk};
use cluster_tests::cluster::standbys::{self, PRIMARY_LOSS_LOGS};
use cluster_tests::cluster::{moves, sql};
use cluster_tests::support::poll;
use cluster_tests::{Cluster, ClusterOptions, TestClient, TestResponse};
use http::Method;
use serde_json::json;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(60);
const DISK_MB: u32 = 200;
/// Less than one WAL segment.
const FREE_MB: u64 = 15;
const RESERVE_ERROR: &str = "the target is below its disk reserve";
const FULL_DISK_LOGS: [&str; 4] = [BALLAST_RELEASED_LOG, RESERVE_ERROR, "out of disk space", "No space left on device"];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root to mount a disk"]
async fn full_primary_rejects_writes_but_serves_reads_deletes_drops_and_moves() {
    let disk = SmallDisk::mount(DISK_MB);
    let options = ClusterOptions { shards: 2, ..ClusterOptions::new("disk_reserve") };
    let mut cluster = Cluster::start(options.workers(2)).await;
    let client = cluster.client();
    client.put("/v1/collections/c", &json!({})).await.expect(201);
    client.put("/v1/collections/r", &json!({"distribution": "reference"})).await.expect(201);
    client.put(&entry_path("c", "n", "gone"), &json!({})).await.expect(201);

    let (shard, group) = moves::shard_of(&client, "c", "n").await;
    let (mut full, others): (Vec<_>, Vec<_>) =
        cluster.layout().workers.into_iter().partition(|worker| worker.group == group);
    let full = full.remove(0);
    restart_on(&mut cluster, &full, &disk).await;
    wait_for_put_status(&client, 200).await;
    assert_eq!(sql::rows(&full.owner_dsn(), "show max_wal_size").await, ["32MB"]);

    keyed(&client, Method::PUT, "before").await.expect(201);

    disk.fill_leaving(FREE_MB);
    wait_for_put_status(&client, 507).await;
    findings::wait_for(&client, "disk-filling", &[&full.name, "only reads and deletes"]).await;
    writes_that_add_data_are_rejected(&client).await;
    retries_are_replayed_and_empty_deletes_leave_no_record(&client, &full).await;

    let id = moves::start(&client, 1 - shard, &full.group).await;
    let incoming = moves::wait_until_finished(&client, id).await;
    assert!(incoming["error"].as_str().is_some_and(|error| error.contains(RESERVE_ERROR)), "{incoming}");

    // The next WAL segment fits only into the ballast's space.
    sql::rows(&full.owner_dsn(), "select pg_switch_wal()").await;
    client.delete(&entry_path("c", "n", "gone")).await.expect(200);
    client.get(&entry_path("c", "n", "k")).await.expect(200);
    client.delete("/v1/collections/r").await.expect(200);

    let id = moves::start(&client, shard, &others[0].group).await;
    assert_eq!(moves::wait_until_finished(&client, id).await["phase"], "done");
    client.put(&entry_path("c", "n", "k"), &json!({})).await.expect(200);
    cluster.finish(&[&WORKER_LOSS_LOGS[..], &FULL_DISK_LOGS, &INDEX_STORAGE_LOGS].concat()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root to mount a disk"]
async fn full_standby_that_the_quorum_needs_rejects_writes_until_space_is_freed() {
    let disk = SmallDisk::mount(DISK_MB * 2);
    let options = ClusterOptions { shards: 1, ..ClusterOptions::new("disk_reserve_standby") };
    let mut cluster = Cluster::start(options.workers(2).replicas(2)).await;
    let client = cluster.client();
    standbys::wait_until_healthy_with(&client, 2).await;
    client.put("/v1/collections/c", &json!({})).await.expect(201);

    let primary = standbys::primary(&client, "g1").await;
    let standby = cluster.layout().workers.into_iter().find(|worker| worker.name != primary).unwrap();
    restart_on(&mut cluster, &standby, &disk).await;
    standbys::wait_until_healthy_with(&client, 2).await;
    wait_for_put_status(&client, 200).await;

    let filler = disk.fill_leaving(FREE_MB);
    wait_for_put_status(&client, 507).await;
    client.delete(&entry_path("c", "n", "k")).await.expect(200);

    std::fs::remove_file(filler).unwrap();
    wait_for_put_status(&client, 200).await;
    cluster.finish(&[&WORKER_LOSS_LOGS[..], &PRIMARY_LOSS_LOGS, &FULL_DISK_LOGS, &INDEX_STORAGE_LOGS].concat()).await;
}

async fn restart_on(cluster: &mut Cluster, worker: &WorkerLayout, disk: &SmallDisk) {
    cluster.kill_worker(worker).await;
    disk.move_directory(&cluster.dev_dir().join(&worker.name));
    cluster.start_member(&worker.name);
    poll::until("the server to start", TIMEOUT, async || sql::try_rows(&worker.socket_dsn(), "select 1").await).await;
}

async fn wait_for_put_status(client: &TestClient, status: u16) {
    poll::until(&format!("a put to return {status}"), TIMEOUT, async || {
        let response = client.put(&entry_path("c", "n", "k"), &json!({})).await;
        if response.status == status { Ok(()) } else { Err(response.text()) }
    })
    .await;
}

/// Sends a request for the entry `key`, with an idempotency key.
async fn keyed(client: &TestClient, method: Method, key: &str) -> TestResponse {
    let idempotency_key = format!("{method}-{key}");
    let has_body = method == Method::PUT;

    let request = client.request(method, &entry_path("c", "n", key)).header("idempotency-key", &idempotency_key);
    if has_body { request.json(&json!({})).send().await } else { request.send().await }
}

async fn retries_are_replayed_and_empty_deletes_leave_no_record(client: &TestClient, worker: &WorkerLayout) {
    keyed(client, Method::PUT, "before").await.expect(201);
    keyed(client, Method::PUT, "after").await.expect_problem(507, "disk-full");

    for _ in 0..2 {
        keyed(client, Method::DELETE, "before").await.expect(200);
        keyed(client, Method::DELETE, "missing").await.expect(404);
    }

    let schema = client.get("/v1/collections/c/namespaces/n").await.expect(200).json()["schema"].clone();
    let count = format!("select count(*) from {}._idempotency", schema.as_str().unwrap());
    assert_eq!(sql::rows(&worker.owner_dsn(), &count).await, ["2"]);
}

async fn writes_that_add_data_are_rejected(client: &TestClient) {
    let entry = json!({"namespace": "n", "key": "new"});
    let update = json!({"namespace": "n", "filter": {"must": [{"field": "key", "eq": "k"}]}, "patch": {"tags": ["t"]}});
    for response in [
        client.patch(&entry_path("c", "n", "k"), &json!({"value": "v"})).await,
        client.post("/v1/collections/c/entries", &json!({"entries": [entry]})).await,
        client.post("/v1/collections/c/entries/update", &update).await,
        client.put(&entry_path("r", "n", "k"), &json!({})).await,
    ] {
        response.expect_problem(507, "disk-full");
    }

    let summary = client.import("c", entry.to_string()).await;
    assert_eq!(summary["problem"]["code"], "disk-full", "{summary}");
}
