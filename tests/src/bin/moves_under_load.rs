//! A benchmark that moves every shard off one group while 3 clients write and 1 client searches.
//!
//! Reports each move's throughput and write pause, both as the coordinator measured the pause and
//! as clients experienced it. Fails if a request fails or an entry is lost or duplicated. Needs a
//! running `atoll dev` cluster that already contains the entries of `--entries`.

use atoll_proto::types::limits;
use clap::Parser;
use cluster_tests::TestClient;
use cluster_tests::cluster::layout::ClusterLayout;
use cluster_tests::cluster::moves::{start, wait_for_phase, wait_until_finished};
use cluster_tests::data::wordnet;
use cluster_tests::data::wordnet::SampleEntry;
use cluster_tests::workload::traffic::{RequestRecord, TrafficGenerator, longest_gap};
use http::Method;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::{Duration, Instant};

const COLLECTION: &str = "memory_entries";
const WRITERS: u64 = 3;
/// The number of keys that each writer cycles through in each namespace.
const KEYS_PER_WRITER: u64 = 20;

/// Moves all shards off a group under load, and reports the impact on clients.
#[derive(Debug, Parser)]
struct Arguments {
    /// The `cluster.json` file that `atoll dev` wrote.
    #[arg(long, value_name = "FILE")]
    cluster: PathBuf,
    /// The entries that the cluster contains, one per line.
    #[arg(long, value_name = "FILE", default_value = "coordinator/cli/src/dev/sample/wordnet.jsonl.gz")]
    entries: PathBuf,
    /// The entries' vectors, in f16bin format.
    #[arg(long, value_name = "FILE", default_value = "coordinator/cli/src/dev/sample/wordnet.f16bin")]
    vectors: PathBuf,
    /// The group to move the shards off.
    #[arg(long, default_value = "g1")]
    group: String,
}

/// A namespace on the source group, and the shard that stores it.
struct NamespaceShard {
    namespace: String,
    shard: u64,
}

/// The measurements of one move.
struct MoveMeasurement {
    shard: u64,
    to: String,
    bytes: u64,
    started_at: Instant,
    /// The time until the cleanup started or the move ended.
    duration: Duration,
    /// The move's final status, as the API returned it.
    status: Value,
}

/// A write request, and the shard that it addressed.
struct ShardWrite {
    shard: u64,
    request: RequestRecord,
}

#[tokio::main(flavor = "multi_thread", worker_threads = 2)]
async fn main() -> Result<ExitCode, Box<dyn Error>> {
    let arguments = Arguments::parse();
    let entries = wordnet::read(&arguments.entries, &arguments.vectors);
    let layout: ClusterLayout = serde_json::from_slice(&std::fs::read(&arguments.cluster)?)?;
    let client = TestClient::new(&layout.coordinators.first().ok_or("cluster.json lists no coordinator")?.http);
    let targets = Arc::new(group_namespaces(&client, &entries, &arguments.group).await);
    if targets.is_empty() {
        return Err(format!("group {} stores no namespace", arguments.group).into());
    }
    let before: BTreeSet<(String, String)> = export_entries(&client, &targets).await.iter().map(entry_id).collect();
    println!("{} namespaces with {} entries are on group {}", targets.len(), before.len(), arguments.group);

    let vectors = Arc::new(entries.iter().step_by(37).map(|entry| entry.vector.clone()).collect::<Vec<_>>());
    let writers: Vec<TrafficGenerator> =
        (0..WRITERS).map(|writer| start_writer(&client, writer, targets.clone(), vectors.clone())).collect();
    let searcher = start_searcher(&client, targets.clone(), vectors);
    for traffic in writers.iter().chain([&searcher]) {
        traffic.wait_for_successes(50, Duration::from_secs(60)).await;
    }
    let moves = move_all_shards(&client, &arguments.group).await;
    for traffic in writers.iter().chain([&searcher]) {
        traffic.wait_for_successes(50, Duration::from_secs(60)).await;
    }
    let searches = searcher.stop().await;
    let mut shard_writes = Vec::new();
    let mut last_writes: BTreeMap<(String, String), u64> = BTreeMap::new();
    for (writer, traffic) in (0..).zip(writers) {
        for request in traffic.stop().await {
            let target = &targets[request.number as usize % targets.len()];
            last_writes
                .insert((target.namespace.clone(), writer_key(writer, request.number, targets.len())), request.number);
            shard_writes.push(ShardWrite { shard: target.shard, request });
        }
    }
    print_moves(&moves, &shard_writes);
    let mut failures = summarize_requests("search", &searches);
    let writes: Vec<RequestRecord> = shard_writes.into_iter().map(|write| write.request).collect();
    failures.extend(summarize_requests("write", &writes));
    failures.extend(
        moves
            .iter()
            .filter(|measurement| measurement.status["phase"] != "done")
            .map(|measurement| measurement.status.to_string()),
    );
    failures.extend(find_differences(&before, &last_writes, &export_entries(&client, &targets).await));
    failures.iter().for_each(|failure| println!("FAILURE: {failure}"));
    delete_entries(&client, &last_writes).await;
    Ok(if failures.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Returns the namespaces of `entries` that are stored on `group`.
async fn group_namespaces(client: &TestClient, entries: &[SampleEntry], group: &str) -> Vec<NamespaceShard> {
    let namespaces: BTreeSet<&str> = entries.iter().map(|entry| entry.namespace.as_str()).collect();
    let mut targets = Vec::new();
    for namespace in namespaces {
        let info = client.get(&format!("/v1/collections/{COLLECTION}/namespaces/{namespace}")).await.expect(200).json();
        if info["group"] == group {
            targets.push(NamespaceShard {
                namespace: namespace.to_owned(),
                shard: info["shard"].as_u64().unwrap_or_default(),
            });
        }
    }
    targets
}

/// Exports the namespaces, and returns each entry with the name of its namespace.
async fn export_entries(client: &TestClient, targets: &[NamespaceShard]) -> Vec<(String, Value)> {
    let mut exported = Vec::new();
    for NamespaceShard { namespace, .. } in targets {
        let entries = client.export(COLLECTION, Some(namespace)).await;
        exported.extend(entries.into_iter().map(|entry| (namespace.clone(), entry)));
    }
    exported
}

fn entry_id((namespace, entry): &(String, Value)) -> (String, String) {
    (namespace.clone(), entry["key"].as_str().unwrap_or_default().to_owned())
}

/// Returns the key of a writer's request `number`. Requests cycle through the namespaces, and
/// advance to the next key after each cycle.
fn writer_key(writer: u64, number: u64, namespace_count: usize) -> String {
    format!("moved-{writer}-{}", number / namespace_count as u64 % KEYS_PER_WRITER)
}

fn start_writer(
    client: &TestClient,
    writer: u64,
    targets: Arc<Vec<NamespaceShard>>,
    vectors: Arc<Vec<Vec<f32>>>,
) -> TrafficGenerator {
    TrafficGenerator::start(client.clone(), move |client, number| {
        let namespace = &targets[number as usize % targets.len()].namespace;
        let key = writer_key(writer, number, targets.len());
        let path = format!("/v1/collections/{COLLECTION}/namespaces/{namespace}/entries/{key}");
        let vector = &vectors[number as usize % vectors.len()];
        client.request(Method::PUT, &path).json(&json!({"value": number.to_string(), "vector": vector}))
    })
}

/// Deletes the entries that the benchmark wrote, because the namespaces also hold other data.
async fn delete_entries(client: &TestClient, last_writes: &BTreeMap<(String, String), u64>) {
    let ids = last_writes.keys().map(|(namespace, key)| json!({"namespace": namespace, "key": key}));
    for ids in ids.collect::<Vec<Value>>().chunks(limits::MAX_BATCH_ENTRIES) {
        client.post(&format!("/v1/collections/{COLLECTION}/entries/delete"), &json!({"ids": ids})).await.expect(200);
    }
}

fn start_searcher(
    client: &TestClient,
    targets: Arc<Vec<NamespaceShard>>,
    vectors: Arc<Vec<Vec<f32>>>,
) -> TrafficGenerator {
    TrafficGenerator::start(client.clone(), move |client, number| {
        let namespace = &targets[number as usize % targets.len()].namespace;
        let body = json!({"namespaces": [namespace], "vector": vectors[number as usize % vectors.len()], "k": 10});
        client.request(Method::POST, &format!("/v1/collections/{COLLECTION}/search")).json(&body)
    })
}

/// Moves the group's shards one at a time, assigning them round-robin to the other groups.
async fn move_all_shards(client: &TestClient, group: &str) -> Vec<MoveMeasurement> {
    let shards = client.get("/v1/admin/shards").await.expect(200).json();
    let list = shards["shards"].as_array().cloned().unwrap_or_default();
    let others: BTreeSet<&str> =
        list.iter().filter_map(|shard| shard["group"].as_str()).filter(|name| *name != group).collect();
    let mut moves = Vec::new();
    for (shard, to) in list.iter().filter(|shard| shard["group"] == group).zip(others.iter().cycle()) {
        let number = shard["shard"].as_u64().expect("every shard has an ID");
        let started_at = Instant::now();
        let id = start(client, number, to).await;
        // In the `cleaning` phase the target already owns the shard, so that time is not counted.
        wait_for_phase(client, id, &["cleaning", "done", "cancelled", "failed"]).await;
        let duration = started_at.elapsed();
        let status = wait_until_finished(client, id).await;
        let bytes = shard["bytes"].as_u64().unwrap_or_default();
        moves.push(MoveMeasurement { shard: number, to: (*to).to_owned(), bytes, started_at, duration, status });
    }
    moves
}

fn print_moves(moves: &[MoveMeasurement], writes: &[ShardWrite]) {
    println!("{:<7}{:<6}{:>8}{:>8}{:>8}{:>12}{:>16}", "SHARD", "TO", "MB", "S", "MB/S", "PAUSE MS", "SLOWEST WRITE");
    for measurement in moves {
        let (megabytes, seconds) = (measurement.bytes as f64 / 1e6, measurement.duration.as_secs_f64());
        let during = writes.iter().filter(|write| {
            let sent_at = write.request.sent_at;
            write.shard == measurement.shard
                && sent_at >= measurement.started_at
                && sent_at <= measurement.started_at + measurement.duration
        });
        let slowest = during.map(|write| write.request.ended_at - write.request.sent_at).max().unwrap_or_default();
        let pause = measurement.status["write_pause_ms"].to_string();
        let rate = megabytes / seconds;
        let slowest = slowest.as_millis();
        println!(
            "{:<7}{:<6}{megabytes:>8.1}{seconds:>8.1}{rate:>8.1}{pause:>12}{slowest:>16}",
            measurement.shard, measurement.to
        );
    }
    let bytes: u64 = moves.iter().map(|measurement| measurement.bytes).sum();
    let seconds: f64 = moves.iter().map(|measurement| measurement.duration.as_secs_f64()).sum();
    let mut pauses: Vec<u64> =
        moves.iter().filter_map(|measurement| measurement.status["write_pause_ms"].as_u64()).collect();
    pauses.sort_unstable();
    let median = pauses.get(pauses.len() / 2);
    println!(
        "{:.1} MB/s overall; median write pause {median:?} ms, maximum {:?} ms",
        bytes as f64 / 1e6 / seconds,
        pauses.last()
    );
}

/// Prints latency figures for one kind of request, and returns a message for each failed request.
fn summarize_requests(kind: &str, requests: &[RequestRecord]) -> Vec<String> {
    let slowest = requests.iter().map(|request| request.ended_at - request.sent_at).max().unwrap_or_default();
    println!("{}: {} requests, slowest {slowest:.1?}, longest gap {:.1?}", kind, requests.len(), longest_gap(requests));
    let failed = requests.iter().filter(|request| !request.succeeded());
    failed.map(|request| format!("a {kind} failed: {:?} {}", request.outcome, request.body)).collect()
}

/// Compares the entries after the moves with the IDs that existed `before` and with the last write
/// to each key. Returns a message for each wrong, unexpected, duplicated or lost entry.
fn find_differences(
    before: &BTreeSet<(String, String)>,
    last_writes: &BTreeMap<(String, String), u64>,
    after: &[(String, Value)],
) -> Vec<String> {
    let mut differences = Vec::new();
    let mut seen = BTreeSet::new();
    for entry in after {
        let id = entry_id(entry);
        let value = &entry.1["value"];
        match last_writes.get(&id) {
            Some(number) if value.as_str() != Some(&number.to_string()) => {
                differences.push(format!("{id:?} has the value {value} instead of {number}"));
            }
            None if !before.contains(&id) => differences.push(format!("{id:?} was never written")),
            Some(_) | None => {}
        }
        if let Some(duplicate) = seen.replace(id) {
            differences.push(format!("{duplicate:?} is duplicated"));
        }
    }
    let lost = before.iter().chain(last_writes.keys()).filter(|id| !seen.contains(*id));
    differences.extend(lost.map(|id| format!("{id:?} was lost")));
    differences
}
