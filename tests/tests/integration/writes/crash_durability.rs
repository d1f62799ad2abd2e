//! Verifies that acknowledged writes survive when every process is killed at once, in three rounds.
//!
//! The workload covers batch writes, puts, patches, deletes, and the progress that an import
//! reports.

#![allow(clippy::unwrap_used)]

use cluster_tests::api::client::TestRequest;
use cluster_tests::support::poll;
use cluster_tests::workload::slow_import::SlowImport;
use cluster_tests::workload::traffic::{RequestRecord, TrafficGenerator};
use cluster_tests::{Cluster, ClusterOptions, TestClient};
use http::Method;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

const WRITERS: u64 = 4;
const ROUNDS: u64 = 3;
/// The number of acknowledged writes that each writer needs before the kill.
const WRITES_PER_ROUND: usize = 150;
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// The warnings that coordinators and agents log while the killed servers recover.
const EXPECTED_LOGS: [&str; 11] = [
    "the agent is not responding",
    "killing leftover processes of a dead PostgreSQL server",
    r#""code":"shard-unavailable""#,
    r#""code":"write-outcome-unknown""#,
    r#""code":"deadline-exceeded""#,
    "failed to write a batch to a shard",
    "import ended early",
    "PostgreSQL exited unexpectedly, restarting",
    "desired state not applied",
    "the agent could not apply the desired state; will retry",
    "PostgreSQL is unavailable",
];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acknowledged_writes_survive_killing_all_processes() {
    let mut cluster = Cluster::start(ClusterOptions::new("crash_durability").workers(2).short_deadline()).await;
    let client = cluster.client();
    for collection in ["c", "imported"] {
        client.put(&format!("/v1/collections/{collection}"), &json!({"dimensions": 3})).await.expect(201);
    }
    let mut model = PossibleValues::default();
    let mut acknowledged = 0;
    for round in 0..ROUNDS {
        let start_writer = |number| {
            let writer = CyclingWriter { round, number };
            (writer, TrafficGenerator::start(cluster.client(), move |client, step| writer.request(client, step)))
        };
        let writers: Vec<(CyclingWriter, TrafficGenerator)> = (0..WRITERS).map(start_writer).collect();
        let import = SlowImport::start(&cluster.client(), "imported");
        for (_, traffic) in &writers {
            traffic.wait_for_successes(WRITES_PER_ROUND, WAIT_TIMEOUT).await;
        }
        let sent = send_until_progress(&import, round).await;
        // Kill everything while the writers and the import are active.
        let (killed_at, written) = (Instant::now(), import.written());
        cluster.kill_all().await;
        for (writer, traffic) in writers {
            // A failure proves that the writer was active at the time of the kill.
            traffic.wait_for_failure_since(killed_at, WAIT_TIMEOUT).await;
            let requests = traffic.stop().await;
            acknowledged += requests.iter().filter(|request| request.succeeded()).count();
            model.record(writer, &requests);
        }
        let import_result = import.finish().await;
        assert!(import_result.is_err(), "an interrupted import must not appear complete: {import_result:?}");
        cluster.start_all().await;
        model.assert_matches(&client.export("c", None).await);
        assert_import_survived(&client, round, written, sent).await;
    }
    println!("{acknowledged} acknowledged writes survived {ROUNDS} kills");
    cluster.finish(&EXPECTED_LOGS).await;
}

/// One of the concurrent writers. Each writes only to its own entries.
#[derive(Clone, Copy)]
struct CyclingWriter {
    round: u64,
    number: u64,
}

impl CyclingWriter {
    /// Builds the request for `step`. Each cycle of four steps creates two entries in a batch, puts
    /// the first, patches the first, and deletes the second.
    fn request(self, client: &TestClient, step: u64) -> TestRequest<'_> {
        let (cycle, ids) = (step / 4, self.ids(step));
        let vector = [1.0 + cycle as f32, self.number as f32, 0.5];
        let [first, second] = ids.map(|(namespace, key)| {
            (format!("/v1/collections/c/namespaces/{namespace}/entries/{key}"), namespace, key)
        });
        match step % 4 {
            0 => {
                let entry = |namespace: &str, key: &str| {
                    json!({
                        "namespace": namespace, "key": key, "value": "created", "vector": vector
                    })
                };
                let entries = [entry(&first.1, &first.2), entry(&second.1, &second.2)];
                client.request(Method::POST, "/v1/collections/c/entries").json(&json!({"entries": entries}))
            }
            1 => client.request(Method::PUT, &first.0).json(&json!({"value": "put", "vector": vector})),
            2 => client.request(Method::PATCH, &first.0).json(&json!({"value": "patched"})),
            _ => client.request(Method::DELETE, &second.0),
        }
    }

    /// Returns the namespace and key of the step's two entries. Namespaces vary, so that every
    /// shard receives writes.
    fn ids(self, step: u64) -> [(String, String); 2] {
        let Self { round, number } = self;
        let cycle = step / 4;
        ["a", "b"].map(|suffix| (format!("r{round}-w{number}-{suffix}{}", cycle % 20), cycle.to_string()))
    }

    /// Returns each entry's value after the step is applied. `None` means deleted.
    fn effects(self, step: u64) -> Vec<((String, String), Option<&'static str>)> {
        let [first, second] = self.ids(step);
        match step % 4 {
            0 => vec![(first, Some("created")), (second, Some("created"))],
            1 => vec![(first, Some("put"))],
            2 => vec![(first, Some("patched"))],
            _ => vec![(second, None)],
        }
    }
}

/// The values that each entry may have, where `None` means absent. After a write with an unknown
/// outcome, both the old and the new value are possible.
#[derive(Default)]
struct PossibleValues(BTreeMap<(String, String), BTreeSet<Option<&'static str>>>);

impl PossibleValues {
    fn record(&mut self, writer: CyclingWriter, requests: &[RequestRecord]) {
        for request in requests {
            for (index, (id, value)) in writer.effects(request.number).into_iter().enumerate() {
                let possible = self.0.entry(id).or_insert_with(|| BTreeSet::from([None]));
                if request.is_entry_acknowledged(index) {
                    possible.clear();
                }
                possible.insert(value);
            }
        }
    }

    fn assert_matches(&self, stored: &[Value]) {
        let text = |entry: &Value, field: &str| entry[field].as_str().unwrap().to_owned();
        let mut found = BTreeMap::new();
        for entry in stored {
            let id = (text(entry, "namespace"), text(entry, "key"));
            assert!(self.0.contains_key(&id), "found an entry that was never written: {entry}");
            assert!(found.insert(id, text(entry, "value")).is_none(), "duplicate entry: {entry}");
        }
        for (id, possible) in &self.0 {
            let found = found.get(id).map(String::as_str);
            assert!(possible.contains(&found), "{id:?} is {found:?}, expected one of {possible:?}");
        }
    }
}

#[test]
fn partial_batch_confirms_only_its_written_entries() {
    let writer = CyclingWriter { round: 0, number: 0 };
    let (now, body) = (Instant::now(), r#"{"results":[{"status":"created"},{"status":"failed"}]}"#.to_owned());
    let batch = RequestRecord { number: 0, sent_at: now, ended_at: now, outcome: Ok(207), body };
    let mut model = PossibleValues::default();
    model.record(writer, &[batch]);
    let [first, second] = writer.ids(0);
    assert_eq!(model.0[&first], BTreeSet::from([Some("created")]));
    assert_eq!(model.0[&second], BTreeSet::from([None, Some("created")]));
}

/// Sends lines until the import reports progress, then sends more to keep it busy. Returns the
/// number of lines sent.
async fn send_until_progress(import: &SlowImport, round: u64) -> u64 {
    let mut sent = 0;
    let mut send = async |count| {
        import.send(import_lines(round, sent..sent + count)).await;
        sent += count;
        sent
    };
    poll::until("an import to write", WAIT_TIMEOUT, async || {
        let sent = send(250).await;
        if import.written() > 0 { Ok(()) } else { Err(format!("{sent} lines sent")) }
    })
    .await;
    send(5_000).await
}

/// Builds NDJSON lines for one namespace. They all go to one shard, so batches fill quickly.
fn import_lines(round: u64, numbers: std::ops::Range<u64>) -> String {
    let line = |i: u64| {
        format!(
            "{}\n",
            json!({"namespace": format!("r{round}"), "key": i.to_string(), "value": "imported", "vector": [1, i, 2]})
        )
    };
    numbers.map(line).collect()
}

async fn assert_import_survived(client: &TestClient, round: u64, written: u64, sent: u64) {
    let count = async || {
        let body = json!({"namespace": format!("r{round}")});
        let response = client.post("/v1/collections/imported/entries/count", &body).await.expect(200).json();
        response["count"].as_u64().unwrap()
    };
    let stored = count().await;
    assert!((written..=sent).contains(&stored), "{stored} entries stored, {written} reported as written, {sent} sent");
    println!("import: {written} entries reported as written, {stored} stored");
    // Repeating the import is safe.
    assert_eq!(client.import("imported", import_lines(round, 0..sent)).await["written"], sent);
    assert_eq!(count().await, sent);
}
