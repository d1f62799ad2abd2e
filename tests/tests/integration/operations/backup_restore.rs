//! Verifies backup and restore. A restore brings back entries with their versions and timestamps,
//! never overwrites existing entries, and can be limited to some namespaces. A backup is a
//! point-in-time snapshot, even if it is read slowly or shards move meanwhile.

#![allow(clippy::unwrap_used)]

use cluster_tests::api::command_line::path_arg;
use cluster_tests::api::entries::entry_path;
use cluster_tests::cluster::moves::{shard_of, start, wait_for_cleanup, wait_until_finished};
use cluster_tests::faults::injectors::Failpoint;
use cluster_tests::support::poll;
use cluster_tests::workload::slow_export::SlowExport;
use cluster_tests::{Cluster, ClusterOptions, CommandLine, TestClient};
use http::Method;
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::time::Duration;

const NAMESPACES: usize = 10;
const ENTRIES_PER_COLLECTION: usize = 20;
const LONG_ENTRIES: usize = 2_000;
const MOVE_WAIT_TIMEOUT: Duration = Duration::from_secs(50);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restore_recreates_lost_entries_and_keeps_existing_ones() {
    let options = ClusterOptions { shards: 4, ..ClusterOptions::new("backup_restore") };
    let cluster = Cluster::start(options.workers(2)).await;
    let client = cluster.client();
    client.wait_until_active("memory_entries").await;
    for (name, settings) in [
        ("countries", json!({"dimensions": 2, "distribution": "reference"})),
        ("notes", json!({"dimensions": 2})),
        ("words", json!({"ttl_seconds": 3_600})),
    ] {
        client.put(&format!("/v1/collections/{name}"), &settings).await.expect(201);
        write_entries(&client, name, ENTRIES_PER_COLLECTION, "new").await;
        write_entries(&client, name, ENTRIES_PER_COLLECTION / 2, "changed").await;
    }
    client.put("/v1/collections/memory_entries", &json!({"dimensions": 384, "ttl_seconds": 600})).await.expect(200);
    let (mut expected, expected_expiring) = (stored_entries(&client).await, expiring_entries(&client).await);
    assert_eq!((expected.len(), expected_expiring.len()), (3 * ENTRIES_PER_COLLECTION, ENTRIES_PER_COLLECTION));
    let backed_up = expected.clone();

    let atoll = CommandLine::new(client.base_url());
    let backup = cluster.scratch_dir().join("backup.jsonl.gz");
    let backup = path_arg(&backup);
    atoll.run(&["backup", "--output", backup]).await.expect(0).expect_stderr(&["60 entries backed up"]);
    let counts = json!({
        "countries": ENTRIES_PER_COLLECTION, "memory_entries": 0, "notes": ENTRIES_PER_COLLECTION,
        "words": ENTRIES_PER_COLLECTION
    });
    assert_eq!(atoll.json(&["restore", backup, "--check"]).await, counts);

    let (lost, overwritten) = (entry_path("notes", "n0", "k0"), entry_path("notes", "n1", "k1"));
    let etag = client.get(&lost).await.expect(200).header("etag").to_owned();
    client.delete(&lost).await.expect(200);
    let lost_in_n2 = entry_path("countries", "n2", "k2");
    client.delete(&lost_in_n2).await.expect(200);
    client.delete("/v1/collections/words").await.expect(200);
    client.patch(&overwritten, &json!({"value": "later"})).await.expect(200);
    expected[ENTRIES_PER_COLLECTION + 1] = client.get(&overwritten).await.expect(200).json();

    let restore_n2 = ["restore", backup, "--namespace", "n2"];
    let per_namespace = ENTRIES_PER_COLLECTION / NAMESPACES;
    let counts = json!({"countries": per_namespace, "notes": per_namespace, "words": per_namespace});
    assert_eq!(atoll.json(&[&restore_n2[..], &["--check"]].concat()).await, counts);
    atoll.run(&restore_n2).await.expect(0);
    client.get(&lost_in_n2).await.expect(200);
    client.get(&lost).await.expect(404);
    atoll.run(&["restore", backup, "--namespace", "nobody"]).await.expect(2);

    for attempt in ["once", "again"] {
        atoll.run(&["restore", backup]).await.expect(0).expect_stdout(&["countries", "notes", "words"]);
        assert_eq!(stored_entries(&client).await, expected, "restored {attempt}");
    }
    assert_eq!(expiring_entries(&client).await, expected_expiring, "restored entries keep their expiry times");
    client.put("/v1/collections/words", &json!({"ttl_seconds": 7_200})).await.expect(200);
    atoll
        .run(&["restore", backup])
        .await
        .expect(0)
        .expect_stderr(&["words keeps its settings", "\"ttl_seconds\":3600"]);
    assert_eq!(client.get("/v1/collections/words").await.expect(200).json()["ttl_seconds"], 7_200);
    // An ETag that was read before the entry was lost is still valid.
    let next = json!({"value": "next", "vector": [1, 1]});
    let response = client.request(Method::PUT, &lost).header("if-match", &etag).json(&next).send().await.expect(200);
    assert_eq!(response.json()["results"][0]["version"], 3);
    let file = std::fs::read(backup).unwrap();
    cluster.finish(&[]).await;
    assert_eq!(
        restore_into_new_cluster(&file).await,
        (backed_up, expected_expiring),
        "restore with a different shard count"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backup_stays_consistent_while_a_shard_moves() {
    let options = ClusterOptions { shards: 4, ..ClusterOptions::new("backup_during_move") };
    let cluster = Cluster::start(options.workers(2)).await;
    let client = cluster.client();
    client.put("/v1/collections/notes", &json!({})).await.expect(201);
    let long_value = "long ".repeat(2_000);
    assert_eq!(client.import("notes", import_lines(&long_value)).await["written"], LONG_ENTRIES);
    let mut placements = Vec::new();
    for number in 0..NAMESPACES {
        placements.push(shard_of(&client, "notes", &format!("n{number}")).await);
    }
    // Pick the highest shard, which the backup reads last.
    let (shard, from) = placements.into_iter().max().unwrap();
    let to = cluster.layout().workers.into_iter().find(|worker| worker.group != from).unwrap().group;

    let failpoint = Failpoint::arm(&cluster, "backup-read");
    let backup = SlowExport::start_backup(&client).await;
    let move_id = start(&client, shard, &to).await;
    poll::until("the move to wait only for the backup", MOVE_WAIT_TIMEOUT, async || {
        let move_info = client.get(&format!("/v1/admin/moves/{move_id}")).await.expect(200).json();
        let wait_reason = move_info["waits"].as_str().unwrap_or_default();
        if move_info["phase"] == "cleaning" && wait_reason.contains("backups") {
            Ok(())
        } else {
            Err(move_info.to_string())
        }
    })
    .await;
    assert_eq!(client.import("notes", import_lines("short")).await["written"], LONG_ENTRIES);

    failpoint.release();
    let backup = backup.finish().await.unwrap();
    assert_eq!(backup.last().unwrap(), &json!({"end": {"entries": LONG_ENTRIES}}));
    let mut keys = BTreeSet::new();
    for line in backup.iter().filter(|line| line["entry"].is_object()) {
        let (entry, written) = (&line["entry"], &line["written"]);
        assert!(
            entry["value"] == long_value && written["version"] == 1,
            "{} was written after the backup started: {written}",
            entry["key"]
        );
        keys.insert(entry["key"].as_str().unwrap());
    }
    assert_eq!(keys.len(), LONG_ENTRIES);
    assert_eq!(wait_until_finished(&client, move_id).await["phase"], "done");
    wait_for_cleanup(&cluster, &client).await;
    cluster.finish(&[]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backup_fails_when_a_collection_is_dropped() {
    let options = ClusterOptions { shards: 1, ..ClusterOptions::new("backup_during_drop") };
    let cluster = Cluster::start(options.workers(1)).await;
    let client = cluster.client();
    for name in ["notes", "later"] {
        client.put(&format!("/v1/collections/{name}"), &json!({})).await.expect(201);
    }
    assert_eq!(client.import("notes", import_lines(&"long ".repeat(2_000))).await["written"], LONG_ENTRIES);
    let failpoint = Failpoint::arm(&cluster, "backup-read");
    let backup = SlowExport::start_backup(&client).await;
    client.delete("/v1/collections/later").await.expect(200);
    failpoint.release();
    let problem = backup.finish().await.map(|lines| lines.len()).unwrap_err();
    assert!(problem.contains("collection later was dropped during the backup"), "{problem}");
    cluster.finish(&["export ended early"]).await;
}

/// Restores `backup` into a new cluster with a different shard count. Returns that cluster's stored
/// entries and its expiring entries.
async fn restore_into_new_cluster(backup: &[u8]) -> (Vec<Value>, Vec<Value>) {
    let options = ClusterOptions { shards: 7, ..ClusterOptions::new("restore_into_new_cluster") };
    let cluster = Cluster::start(options.workers(2)).await;
    let client = cluster.client();
    client.wait_until_active("memory_entries").await;
    let file = cluster.scratch_dir().join("backup.jsonl.gz");
    std::fs::write(&file, backup).unwrap();
    CommandLine::new(client.base_url()).run(&["restore", path_arg(&file)]).await.expect(0);
    let default_collection = client.get("/v1/collections/memory_entries").await.expect(200).json();
    assert_eq!(
        default_collection["ttl_seconds"], 600,
        "the default collection must get the backup's settings: {default_collection}"
    );
    let restored = (stored_entries(&client).await, expiring_entries(&client).await);
    cluster.finish(&[]).await;
    restored
}

fn entry_id(number: usize) -> Value {
    json!({"namespace": format!("n{}", number % NAMESPACES), "key": format!("k{number}")})
}

/// Writes the first `entries` entries of a collection.
async fn write_entries(client: &TestClient, collection: &str, entries: usize, value: &str) {
    let entry = |number| {
        let mut entry = entry_id(number);
        entry["value"] = json!(value);
        entry["metadata"] = json!({"number": number});
        entry["tags"] = json!([value, "any"]);
        if collection != "words" {
            entry["vector"] = json!([number, 0.1]);
        }
        entry
    };
    let batch = json!({"entries": (0..entries).map(entry).collect::<Vec<Value>>()});
    let response = client.post(&format!("/v1/collections/{collection}/entries"), &batch).await.expect(200).json();
    assert_eq!(response["written"], entries, "{response}");
}

/// Returns all entries with all their fields.
async fn stored_entries(client: &TestClient) -> Vec<Value> {
    let ids: Vec<Value> = (0..ENTRIES_PER_COLLECTION).map(entry_id).collect();
    let request = json!({"ids": ids, "include": ["value", "metadata", "tags", "vector"]});
    let mut all = Vec::new();
    for collection in ["countries", "notes", "words"] {
        let path = format!("/v1/collections/{collection}/entries/get");
        let response = client.post(&path, &request).await.expect(200).json();
        all.extend_from_slice(response["entries"].as_array().unwrap());
    }
    all
}

/// Returns the backup lines of the entries that have an expiry time, which only a backup exposes.
/// The lines are sorted, because a backup's order depends on the shard count.
async fn expiring_entries(client: &TestClient) -> Vec<Value> {
    let mut lines = client.get("/v1/admin/backup").await.expect(200).lines();
    lines.retain(|line| line["written"]["expires_at"].is_string());
    lines.sort_by_key(Value::to_string);
    lines
}

/// Returns `LONG_ENTRIES` entries with the given value, as NDJSON.
fn import_lines(value: &str) -> String {
    let entry = |number| {
        let mut entry = entry_id(number);
        entry["value"] = json!(value);
        format!("{entry}\n")
    };
    (0..LONG_ENTRIES).map(entry).collect()
}
