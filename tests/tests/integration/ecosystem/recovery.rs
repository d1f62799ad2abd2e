//! Verifies that a destroyed cluster is restored to a time, although its shards moved and split after
//! the base backups.

#![allow(clippy::unwrap_used)]

use cluster_tests::api::entries::entry_path;
use cluster_tests::api::{findings, keys};
use cluster_tests::cluster::moves;
use cluster_tests::cluster::recovery::{namespace, other_group, read_entries, wait_until_archived, write_entries};
use cluster_tests::cluster::reshard::{self, ReshardRequest};
use cluster_tests::workload::traffic::TrafficGenerator;
use cluster_tests::{Cluster, ClusterOptions, TestClient};
use http::Method;
use jiff::Timestamp;
use serde_json::json;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

const WRITE_TIMEOUT: Duration = Duration::from_secs(60);
const WRITERS: u64 = 2;

/// A time during concurrent writes to the collection `stream`.
struct NotedTime {
    target: String,
    acknowledged_before: BTreeSet<String>,
    started_after: BTreeSet<String>,
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs pgBackRest"]
async fn restore_to_a_time_has_exactly_the_earlier_writes() {
    let options = ClusterOptions { shards: 2, ..ClusterOptions::new("recovery").workers(2).archived() };
    let mut cluster = Cluster::start(options).await;
    let original = wait_until_archived(&cluster.client()).await;
    let client = cluster.client().with_key(&keys::create(&cluster.client(), "admin", &[]).await);
    fill(&client).await;
    let (notes, countries) = (read_entries(&client, "notes").await, read_entries(&client, "countries").await);
    assert_eq!((notes.len(), &notes["k25"]["version"], countries.len()), (60, &json!(2), 10));
    let placements = reshard::placements(&client).await;

    let noted = note_time_during_writes(&client).await;
    let later_key = damage(&client).await;
    wait_until_archived(&client).await;
    cluster.destroy(&[]).await;
    cluster.restore(&noted.target).await;

    assert_eq!(read_entries(&client, "notes").await, notes);
    assert_eq!(read_entries(&client, "countries").await, countries);
    assert_eq!(reshard::placements(&client).await, placements);
    let stream = client.export("stream", None).await;
    let stream: BTreeSet<String> = stream.iter().map(|entry| entry["key"].as_str().unwrap().to_owned()).collect();
    assert_eq!(&noted.acknowledged_before - &stream, BTreeSet::new(), "acknowledged writes are lost");
    assert_eq!(&noted.started_after & &stream, BTreeSet::new(), "writes from after the target are restored");
    client.get("/v1/collections/later").await.expect(404);
    client.with_key(&later_key).get("/v1/collections").await.expect(401);
    let search = json!({"vector": [1, 3], "all": true, "k": 1});
    assert_eq!(client.post("/v1/collections/live/search", &search).await.expect(200).json()["hits"][0]["key"], "k3");
    findings::wait_for_no_errors(&client).await;

    write_entries(&client, "notes", 50..70, "restored").await;
    write_entries(&client, "countries", 0..10, "restored").await;
    move_shard(&client, 0).await;
    reshard::wait_for_cleanup(&cluster, &client).await;
    let notes = read_entries(&client, "notes").await;
    assert_eq!((notes.len(), &notes["k55"]["version"]), (70, &json!(2)));
    let restored = wait_until_archived(&client).await;
    assert_ne!(restored.cluster_id, original.cluster_id);
    let cluster_id = restored.cluster_id.unwrap();
    for group in restored.groups {
        let stanza = group.status.unwrap().stanza.unwrap();
        assert!(stanza.starts_with(&cluster_id), "{stanza}");
    }
    cluster.finish(&[]).await;
}

/// Writes before and after a move and a split.
async fn fill(client: &TestClient) {
    for name in ["notes", "stream"] {
        client.put(&format!("/v1/collections/{name}"), &json!({"dimensions": 2})).await.expect(201);
    }
    write_entries(client, "notes", 0..40, "first").await;
    move_shard(client, 0).await;
    ReshardRequest::split(1).to(other_group(client, 1).await).run(client).await;
    write_entries(client, "notes", 20..60, "second").await;
    client.put("/v1/aliases/live", &json!({"collection": "notes"})).await.expect(200);
    // This response follows the storing of the catalog, which includes the alias, on every group.
    client.put("/v1/collections/countries", &json!({"dimensions": 2, "distribution": "reference"})).await.expect(201);
    write_entries(client, "countries", 0..10, "first").await;
}

async fn note_time_during_writes(client: &TestClient) -> NotedTime {
    let start_writer = |writer: u64| {
        TrafficGenerator::start(client.clone(), move |client, number| {
            let path = entry_path("stream", &namespace(number), &stream_key(writer, number));
            client.request(Method::PUT, &path).json(&json!({"vector": [1, number]}))
        })
    };
    let writers: Vec<TrafficGenerator> = (0..WRITERS).map(start_writer).collect();
    wait_for_writes(&writers).await;
    let (before, time, after) = (Instant::now(), Timestamp::now(), Instant::now());
    wait_for_writes(&writers).await;
    let mut noted =
        NotedTime { target: time.to_string(), acknowledged_before: BTreeSet::new(), started_after: BTreeSet::new() };
    for (writer, traffic) in (0..).zip(writers) {
        for request in traffic.stop().await {
            if request.succeeded() && request.ended_at < before {
                noted.acknowledged_before.insert(stream_key(writer, request.number));
            } else if request.sent_at > after {
                noted.started_after.insert(stream_key(writer, request.number));
            }
        }
    }
    noted
}

/// Makes the changes that the restore must undo. Returns a new API key.
async fn damage(client: &TestClient) -> String {
    write_entries(client, "notes", 40..80, "too late").await;
    for number in 0..5 {
        client.delete(&entry_path("notes", &namespace(number), &format!("k{number}"))).await.expect(200);
    }
    let key = keys::create(client, "read", &[]).await;
    client.delete("/v1/aliases/live").await.expect(200);
    for name in ["notes", "countries"] {
        client.delete(&format!("/v1/collections/{name}")).await.expect(200);
    }
    client.put("/v1/collections/later", &json!({"dimensions": 2})).await.expect(201);
    key
}

async fn move_shard(client: &TestClient, shard: u64) {
    let id = moves::start(client, shard, other_group(client, shard).await).await;
    reshard::wait_until_done(client, id).await;
}

async fn wait_for_writes(writers: &[TrafficGenerator]) {
    for writer in writers {
        writer.wait_for_successes(30, WRITE_TIMEOUT).await;
    }
}

fn stream_key(writer: u64, number: u64) -> String {
    format!("{writer}-{number}")
}
