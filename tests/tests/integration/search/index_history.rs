//! Checks a history of writes and indexed searches under every fault that could make an index miss
//! a write.
//!
//! A tracked key is *present* if its vector is near the query. Deleting it and moving it far away
//! both count as deletes, so each change of presence must be seen through the index or through the
//! scan of rows that are not indexed yet (the tail). Only a present key's value has the term `near`,
//! so vector and keyword searches must observe the same history.

#![allow(clippy::unwrap_used)]

use crate::index_files::metrics::AgentMetrics;
use cluster_tests::cluster::logs::WORKER_LOSS_LOGS;
use cluster_tests::cluster::standbys::PRIMARY_LOSS_LOGS;
use cluster_tests::cluster::{moves, sql, standbys};
use cluster_tests::fixtures::quantized::{SEARCH_PATH, far, near};
use cluster_tests::fixtures::{keyword, quantized};
use cluster_tests::history::{
    self, CheckOptions, ObservedValue, Operation, OperationCounts, OperationKind, ReadGuarantee, ReadOperation,
    WriteOperation, WriteOutcome,
};
use cluster_tests::support::poll;
use cluster_tests::{Cluster, ClusterOptions, TestClient};
use http::Method;
use serde_json::json;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

const TIMEOUT: Duration = Duration::from_secs(120);
const TOKEN: &str = "x-session-token";
/// Each session writes one key, in the namespace `n<number>`. Manual SQL writes the last key.
const KEYS: [&str; 4] = ["k0", "k1", "k2", "manual"];
/// The index in `KEYS` of the key that manual SQL writes, and thus the number of API sessions.
const MANUAL: usize = 3;
/// Number of indexed searches that must follow each fault, per mode, on primaries and on standbys.
const SEARCHES_PER_STEP: usize = 20;

/// The kind of a search.
#[derive(Clone, Copy)]
enum Mode {
    Vector,
    Keyword,
}

/// Collects the history of operations, and counts the searches that used the index on every shard.
struct Recorder {
    started: Instant,
    operations: Mutex<Vec<Operation>>,
    next_content: AtomicUsize,
    /// One counter per [`Mode`].
    indexed_on_primaries: [AtomicUsize; 2],
    /// One counter per [`Mode`].
    indexed_on_standbys: [AtomicUsize; 2],
    done: AtomicBool,
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn searches_reflect_every_acknowledged_write() {
    let options =
        ClusterOptions::new("index_history").short_deadline().workers(6).replicas(3).coordinators(2).short_intervals();
    let mut cluster = Cluster::start(ClusterOptions { shards: 4, ..options }).await;
    let clients = [cluster.client_for(1), cluster.client_for(2)];
    let client = &clients[0];
    standbys::wait_until_healthy(client).await;
    quantized::create(client).await;
    keyword::enable(client).await;
    clients[1].wait_until_active("c").await;
    keyword::wait_until_indexed(&clients[1], "c", "filler").await;
    let recorder = Arc::new(Recorder {
        started: Instant::now(),
        operations: Mutex::default(),
        next_content: AtomicUsize::new(1),
        indexed_on_primaries: Default::default(),
        indexed_on_standbys: Default::default(),
        done: AtomicBool::new(false),
    });
    let mut sessions: JoinSet<()> =
        (0..MANUAL).map(|number| run_session(recorder.clone(), clients.clone(), number)).collect();

    let (primary, table) = quantized::table_of_n0(&cluster, client).await;
    let manual = sql::SqlSession::open(&primary.owner_dsn()).await;
    let (content, invoked) = (recorder.next_content_id(), recorder.started.elapsed());
    let set_content = |content| {
        format!("update {table} set value = '{content} near', embedding = '{:?}' where key = 'manual'", near())
    };
    manual.run(&format!("begin; {}; {}", quantized::insert_sql(&table, "manual", &far()), set_content(content))).await;
    recorder.wait_for_searches("an open transaction").await;
    manual.run("commit").await;
    recorder.record_write(MANUAL, invoked, Some(content), WriteOutcome::Acknowledged(vec![1]));
    recorder.wait_for_searches("a late commit").await;

    let content = recorder.next_content_id();
    let move_away =
        format!("update {table} set value = 'far', embedding = '{:?}', version = 2 where key = 'manual'", far());
    for (statement, content, versions) in [(move_away, None, vec![]), (set_content(content), Some(content), vec![2])] {
        let invoked = recorder.started.elapsed();
        manual.run(&statement).await;
        recorder.record_write(MANUAL, invoked, content, WriteOutcome::Acknowledged(versions));
        recorder.wait_for_searches("a manual update").await;
    }

    let metrics = AgentMetrics::of(&cluster, &primary);
    let builds = metrics.builds().await;
    manual.run(&format!("vacuum full {table}")).await;
    recorder.wait_for_searches("VACUUM FULL").await;
    metrics.wait_for_build_after(builds).await;

    // The restarts below reopen saved indexes. The sessions' writes keep the checkpoints frequent.
    metrics.wait_until_saved(async || {}).await;
    cluster.kill(primary.agent_pid).await;
    cluster.start_member(&primary.name);
    recorder.wait_for_searches("an agent restart").await;
    standbys::wait_until_healthy(client).await;
    assert_eq!(metrics.builds().await, 0, "the agent must reuse its saved indexes");

    let (primary, _) = quantized::table_of_n0(&cluster, client).await;
    cluster.kill_postgres(cluster.postmaster(&primary).unwrap()).await;
    recorder.wait_for_searches("a PostgreSQL crash").await;
    standbys::wait_until_healthy(client).await;

    let (shard, group) = moves::shard_of(client, "c", "n0").await;
    let id = moves::start(client, shard, if group == "g1" { "g2" } else { "g1" }).await;
    assert_eq!(moves::wait_until_finished(client, id).await["phase"], "done");
    recorder.wait_for_searches("a move").await;

    let (primary, _) = quantized::table_of_n0(&cluster, client).await;
    cluster.kill_worker(&primary).await;
    recorder.wait_for_searches("a failover").await;
    assert_ne!(standbys::primary(client, &primary.group).await, primary.name);

    recorder.done.store(true, Relaxed);
    while let Some(result) = sessions.join_next().await {
        result.unwrap();
    }
    let min_counts = OperationCounts {
        upserts: 50,
        deletes: 50,
        session_reads: 100,
        final_entries: 100,
        ..OperationCounts::default()
    };
    let violations = history::check(
        &recorder.operations.lock().unwrap(),
        &CheckOptions { grace_period: Duration::from_secs(10), min_counts },
    );
    assert!(violations.is_empty(), "{violations:#?}");
    cluster
        .finish(
            &[&WORKER_LOSS_LOGS[..], &PRIMARY_LOSS_LOGS, &[r#""target":"openraft::"#, r#""code":"shard-unavailable""#]]
                .concat(),
        )
        .await;
}

/// Writes through one coordinator, and then searches through the other.
async fn run_session(recorder: Arc<Recorder>, clients: [TestClient; 2], number: usize) {
    let (path, mut token) = (format!("/v1/collections/c/namespaces/n{number}/entries/{}", KEYS[number]), String::new());
    for step in (0..).take_while(|_| !recorder.done.load(Relaxed)) {
        let (writer, reader) = (&clients[step / 4 % 2], &clients[1 - step / 4 % 2]);
        let content = (step % 2 == 0).then(|| recorder.next_content_id());
        let request = match (content, step % 4) {
            (Some(content), _) => {
                writer.request(Method::PUT, &path).json(&json!({"value": format!("{content} near"), "vector": near()}))
            }
            (None, 1) => writer.request(Method::PUT, &path).json(&json!({"value": "far", "vector": far()})),
            (None, _) => writer.request(Method::DELETE, &path),
        };
        let invoked = recorder.started.elapsed();
        let response = if token.is_empty() { request } else { request.header(TOKEN, &token) }.send().await;
        let outcome = match response.status {
            200..300 => {
                token = response.headers.get(TOKEN).map_or(token, |next| next.to_str().unwrap().to_owned());
                let version = content.map(|_| response.json()["results"][0]["version"].as_i64().unwrap());
                WriteOutcome::Acknowledged(version.into_iter().collect())
            }
            _ => WriteOutcome::Unknown,
        };
        recorder.record_write(number, invoked, content, outcome);
        // Sometimes the search waits long enough for the write to leave the tail.
        tokio::time::sleep(Duration::from_millis(if step % 3 == 0 { 150 } else { 0 })).await;
        // Each mode regularly comes first after each kind of write.
        for mode in if step / 8 % 2 == 0 { [Mode::Vector, Mode::Keyword] } else { [Mode::Keyword, Mode::Vector] } {
            recorder.search(reader, number, mode, ReadGuarantee::Session, &mut token).await;
            recorder.search(reader, number, mode, ReadGuarantee::Latest, &mut String::new()).await;
        }
    }
}

impl Recorder {
    fn next_content_id(&self) -> u64 {
        self.next_content.fetch_add(1, Relaxed) as u64
    }

    fn record(&self, session: usize, invoked: Duration, kind: OperationKind) {
        let operation = Operation { session: session as u64, invoked, ended: self.started.elapsed(), kind };
        self.operations.lock().unwrap().push(operation);
    }

    fn record_write(&self, number: usize, invoked: Duration, content: Option<u64>, outcome: WriteOutcome) {
        self.record(
            number,
            invoked,
            OperationKind::Write(WriteOperation { keys: vec![KEYS[number].to_owned()], content, outcome }),
        );
    }

    async fn search(
        &self,
        client: &TestClient,
        session: usize,
        mode: Mode,
        guarantee: ReadGuarantee,
        token: &mut String,
    ) {
        let (mut body, strategy) = match mode {
            Mode::Vector => (quantized::request(&near()), "quantized"),
            // The fixture's entries with the term `filler` score lower, and fill the remaining hits.
            Mode::Keyword => {
                (keyword::with(&keyword::request(), json!({"text": "near filler", "k": 10})), "text_index")
            }
        };
        body["consistency"] = json!(if guarantee == ReadGuarantee::Session { "session" } else { "primary" });
        let (request, invoked) = (client.request(Method::POST, SEARCH_PATH).json(&body), self.started.elapsed());
        let response = if token.is_empty() { request } else { request.header(TOKEN, &*token) }.send().await;
        if response.status != 200 {
            assert_eq!(response.json()["retryable"], true, "{}", response.text());
            return;
        }
        let response = response.json();
        let hits = response["hits"].as_array().unwrap();
        assert_eq!((hits.len(), &response["complete"]), (10, &json!(true)), "{response}");
        let observe = |key: &str| {
            let hit = hits.iter().find(|hit| hit["key"] == key)?;
            Some(ObservedValue {
                content: hit["value"].as_str().unwrap().strip_suffix(" near").unwrap().parse().unwrap(),
                version: hit["version"].as_i64().unwrap(),
            })
        };
        self.record(
            session,
            invoked,
            OperationKind::Read(ReadOperation {
                guarantee,
                observed: KEYS.map(|key| (key.to_owned(), observe(key))).into(),
            }),
        );
        if let Some(next) = response["session"].as_str() {
            next.clone_into(token);
        }
        let shards = quantized::shards(&response);
        if shards.iter().all(|shard| shard["strategy"] == strategy) {
            let on_standby = shards.iter().any(|shard| shard["role"] == "standby");
            let counters = if on_standby { &self.indexed_on_standbys } else { &self.indexed_on_primaries };
            counters[mode as usize].fetch_add(1, Relaxed);
        }
    }

    async fn wait_for_searches(&self, after: &str) {
        let counters = || self.indexed_on_primaries.iter().chain(&self.indexed_on_standbys);
        for counter in counters() {
            counter.store(0, Relaxed);
        }
        poll::until(&format!("indexed searches after {after}"), TIMEOUT, async || {
            let counts: Vec<usize> = counters().map(|counter| counter.load(Relaxed)).collect();
            if counts.iter().all(|count| *count >= SEARCHES_PER_STEP) { Ok(()) } else { Err(format!("{counts:?}")) }
        })
        .await;
    }
}
