//! Verifies that a backup from before or during a split restores the entries of its moment, and that
//! an export returns each entry once although the layout changes while its client reads nothing.

#![allow(clippy::unwrap_used)]

use super::data::{self, COLLECTION, LARGE, assert_same, stored_entries};
use cluster_tests::api::command_line::path_arg;
use cluster_tests::cluster::moves::wait_for_phase;
use cluster_tests::cluster::reshard::{self, ReshardRequest, namespace_shards};
use cluster_tests::faults::injectors::Failpoint;
use cluster_tests::workload::slow_export::SlowExport;
use cluster_tests::{Cluster, ClusterOptions, CommandLine, TestClient};
use serde_json::{Value, json};
use std::time::Duration;

const FAILPOINT_TIMEOUT: Duration = Duration::from_secs(60);
/// A failpoint in each of the phases `copying`, `verifying`, `fencing` and `switching`.
const FAILPOINTS: [&str; 4] = ["after-copy_rows", "before-checksum_source", "after-fence", "record-cleaning"];
/// The collection that stalls an export.
const BALLAST: &str = "ballast";
/// With 10 kB each, these entries exceed the connection buffers.
const BALLAST_ENTRIES: usize = 2_000;

/// A backup, and the entries that it must restore.
struct Backup {
    name: &'static str,
    lines: Vec<Value>,
    expected: Vec<Value>,
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backups_and_exports_stay_consistent_while_shards_split() {
    let options = ClusterOptions { shards: 2, ..ClusterOptions::new("reshard_backup").workers(2) };
    // On a busy machine, the jobs take longer than the default idle timeout of a stream.
    let cluster = Cluster::start(options.env("ATOLL__LIMITS__IDLE_MS", "600000")).await;
    let client = cluster.client();
    data::load(&client).await;

    let mut backups = vec![take_backup(&client, "before the split").await];
    let failpoints = FAILPOINTS.map(|name| Failpoint::arm(&cluster, name));
    let shard = namespace_shards(&client, COLLECTION, LARGE).await[0];
    let id = ReshardRequest::split(shard).start(&client).await;
    for (name, failpoint) in FAILPOINTS.into_iter().zip(failpoints) {
        failpoint.wait_until_reached(FAILPOINT_TIMEOUT).await.unwrap();
        // The change makes the sources differ from the copies. The fence would block it.
        if name != "after-fence" {
            change_entries(&client, name).await;
        }
        backups.push(take_backup(&client, name).await);
        failpoint.release();
    }
    reshard::wait_until_done(&client, id).await;

    backups.push(stream_across_cutovers(&cluster, &client).await);
    reshard::wait_for_cleanup(&cluster, &client).await;
    let (atoll, file) = (CommandLine::new(client.base_url()), cluster.scratch_dir().join("backup.jsonl"));
    for Backup { name, lines, expected } in backups {
        std::fs::write(&file, lines.iter().map(|line| format!("{line}\n")).collect::<String>()).unwrap();
        // A restore skips a duplicate, so the restored entries would not reveal it.
        let counts = atoll.json(&["restore", path_arg(&file), "--check"]).await;
        assert_eq!(counts[COLLECTION], expected.len(), "{name}");
        client.delete(&data::path("")).await.expect(200);
        atoll.run(&["restore", path_arg(&file), "--collection", COLLECTION]).await.expect(0);
        assert_same(&stored_entries(&client).await, &expected, name);
    }
    cluster.finish(&[]).await;
}

/// Stalls a backup and an export while one shard splits and a namespace leaves another. Checks the
/// export, and returns the backup.
async fn stream_across_cutovers(cluster: &Cluster, client: &TestClient) -> Backup {
    client.put(&format!("/v1/collections/{BALLAST}"), &json!({})).await.expect(201);
    let (namespaces, value) = (data::namespaces(), "long ".repeat(2_000));
    let key = |number: usize| format!("k{number:04}");
    let entry =
        |number: usize| json!({"namespace": namespaces[number % namespaces.len()], "key": key(number), "value": value});
    let lines: String = (0..BALLAST_ENTRIES).map(|number| format!("{}\n", entry(number))).collect();
    assert_eq!(client.import(BALLAST, lines).await["written"], BALLAST_ENTRIES);
    let mut on_first_shard = None;
    for namespace in &namespaces {
        if namespace_shards(client, COLLECTION, namespace).await == [0] {
            on_first_shard = Some(namespace);
        }
    }

    let expected = stored_entries(client).await;
    let failpoint = Failpoint::arm(cluster, "backup-read");
    let backup = SlowExport::start_backup(client).await;
    let export = SlowExport::open(client, &format!("/v1/collections/{BALLAST}/export")).await;
    // The export has begun with shard 0, whose rows the spread puts on shards that it has not read.
    // Shard 2 is the last one that it reads.
    let mut jobs = Vec::new();
    for request in [ReshardRequest::spread(on_first_shard.unwrap(), 2), ReshardRequest::split(2)] {
        jobs.push(request.start(client).await);
    }
    for id in &jobs {
        let status = wait_for_phase(client, *id, &["cleaning", "done", "failed"]).await;
        assert_eq!(status["phase"], "cleaning", "the backup must keep the retired schemas: {status}");
    }
    change_entries(client, "after the backup").await;

    let mut exported: Vec<Value> = export.finish().await.unwrap().iter().map(|entry| entry["key"].clone()).collect();
    exported.sort_by_cached_key(Value::to_string);
    let written: Vec<Value> = (0..BALLAST_ENTRIES).map(|number| json!(key(number))).collect();
    assert_same(&exported, &written, "the stalled export");
    failpoint.release();
    let lines = backup.finish().await.unwrap();
    assert_eq!(lines.last().unwrap()["end"]["entries"], BALLAST_ENTRIES + expected.len());
    for id in jobs {
        reshard::wait_until_done(client, id).await;
    }
    Backup { name: "across the cutover", lines, expected }
}

async fn take_backup(client: &TestClient, name: &'static str) -> Backup {
    let lines = client.get("/v1/admin/backup").await.expect(200).lines();
    Backup { name, lines, expected: stored_entries(client).await }
}

/// Replaces one entry of every namespace, and deletes one entry.
async fn change_entries(client: &TestClient, value: &str) {
    let entry = |namespace: &String| json!({"namespace": namespace, "key": format!("{namespace}-000"), "value": value});
    let entries: Vec<Value> = data::namespaces().iter().map(entry).collect();
    data::post(client, "/entries", &json!({"entries": entries})).await;
    let filter = json!({"must": [{"field": "key", "prefix": "large-1"}]});
    let delete = json!({"namespace": LARGE, "filter": filter, "limit": 1});
    assert_eq!(data::post(client, "/entries/delete", &delete).await["deleted"], 1);
}
