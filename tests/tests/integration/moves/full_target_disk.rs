//! Verifies a move to a target whose disk is full. The move fails with the cause and no client
//! write fails. Once space is freed, the move is cleaned up and the shard can move.

#![allow(clippy::unwrap_used)]

use cluster_tests::cluster::logs::WORKER_LOSS_LOGS;
use cluster_tests::cluster::moves::{shard_of, start, wait_for_cleanup, wait_until_finished};
use cluster_tests::cluster::small_disk::{BALLAST_RELEASED_LOG, INDEX_STORAGE_LOGS, SmallDisk};
use cluster_tests::data::wordnet;
use cluster_tests::data::wordnet::SampleEntry;
use cluster_tests::support::poll;
use cluster_tests::workload::traffic::{RequestRecord, TrafficGenerator};
use cluster_tests::{Cluster, ClusterOptions};
use http::Method;
use serde_json::json;
use std::time::Duration;

const ENTRIES: usize = 2_000;
/// Slightly more than a newly initialized server needs.
const DISK_MB: u32 = 300;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root to mount a disk"]
async fn move_fails_cleanly_when_the_target_disk_is_full() {
    let disk = SmallDisk::mount(DISK_MB);
    let options = ClusterOptions::new("move_full_target_disk").short_intervals().workers(2).without_cache();
    let mut cluster = Cluster::start(options).await;
    let client = cluster.client();
    client.wait_until_active("memory_entries").await;
    let in_one_namespace = |entry| SampleEntry { namespace: "moving".to_owned(), ..entry };
    let entries: Vec<SampleEntry> = wordnet::sample().into_iter().take(ENTRIES).map(in_one_namespace).collect();
    assert_eq!(client.import("memory_entries", wordnet::ndjson(&entries)).await["written"], ENTRIES);
    let (shard, from) = shard_of(&client, "memory_entries", "moving").await;
    let target = cluster.layout().workers.into_iter().find(|worker| worker.group != from).unwrap();
    cluster.kill_worker(&target).await;
    let check_down = async |is_down: bool| {
        let workers = client.get("/v1/admin/workers").await.text();
        if workers.contains(r#""up":false"#) == is_down { Ok(()) } else { Err(workers) }
    };
    // Wait for the outage to be detected. Otherwise a stale status could be mistaken for the
    // restart.
    poll::until("the target to be reported as down", Duration::from_secs(60), async || check_down(true).await).await;
    disk.move_directory(&target.data_dir);
    cluster.start_member(&target.name);
    poll::until("the target to be reported as up", Duration::from_secs(60), async || check_down(false).await).await;

    let vector = entries[3].vector.clone();
    let writer = TrafficGenerator::start(client.clone(), move |client, number| {
        let path = format!("/v1/collections/memory_entries/namespaces/moving/entries/written-{}", number % 100);
        client.request(Method::PUT, &path).json(&json!({"value": number.to_string(), "vector": vector}))
    });
    writer.wait_for_successes(100, Duration::from_secs(60)).await;
    let filler = disk.fill();
    let id = start(&client, shard, &target.group).await;
    let finished = wait_until_finished(&client, id).await;
    println!("on a full disk: {finished}");
    assert_eq!(finished["phase"], "failed", "{finished}");
    // The error must point an operator to the cause. If the full disk crashed the server, the agent
    // can report only that the server is unavailable.
    let error = finished["error"].as_str().unwrap_or_default();
    let reported = ["No space left on device", "below its disk reserve", "the server is unavailable"]
        .iter()
        .any(|reason| error.contains(reason));
    assert!(reported, "{finished}");
    assert_eq!(shard_of(&client, "memory_entries", "moving").await, (shard, from));

    std::fs::remove_file(filler).unwrap();
    wait_for_cleanup(&cluster, &client).await;
    let id = poll::until("a new move of the shard to be accepted", Duration::from_secs(60), async || {
        let response = client.post("/v1/admin/moves", &json!({"shard": shard, "to": target.group})).await;
        if response.status == 200 { Ok(response.json()["id"].as_u64().unwrap()) } else { Err(response.text()) }
    })
    .await;
    assert_eq!(wait_until_finished(&client, id).await["phase"], "done");
    let requests = writer.stop().await;
    let failed: Vec<&RequestRecord> = requests.iter().filter(|request| !request.succeeded()).collect();
    assert!(failed.is_empty(), "{} of {} writes failed: {:?}", failed.len(), requests.len(), failed[0]);
    assert_eq!(client.export("memory_entries", Some("moving")).await.len(), ENTRIES + 100);
    wait_for_cleanup(&cluster, &client).await;
    cluster
        .finish(
            &[
                &WORKER_LOSS_LOGS[..],
                &INDEX_STORAGE_LOGS,
                &["No space left on device", "below its disk reserve", "not registered", BALLAST_RELEASED_LOG],
            ]
            .concat(),
        )
        .await;
}
