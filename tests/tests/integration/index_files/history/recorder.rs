//! Runs client sessions against the collection of the [`quantized`] fixture, and records their history.
//!
//! A tracked key is *present* if its vector is near the query. Deleting it and moving it far away
//! both count as deletes, so each change of presence must be seen through the index or through the
//! scan of rows that are not indexed yet (the tail). Only a present key's value has the term `near`,
//! so vector and keyword searches must observe the same history.

use cluster_tests::TestClient;
use cluster_tests::fixtures::quantized::{SEARCH_PATH, far, near};
use cluster_tests::fixtures::{keyword, quantized};
use cluster_tests::history::{
    self, CheckOptions, ObservedValue, Operation, OperationCounts, OperationKind, ReadGuarantee, ReadOperation,
    WriteOperation, WriteOutcome,
};
use cluster_tests::support::poll;
use http::Method;
use serde_json::json;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::sync::{RwLock, RwLockWriteGuard};
use tokio::task::JoinSet;

const TIMEOUT: Duration = Duration::from_secs(120);
const TOKEN: &str = "x-session-token";
/// Each session writes one key, in the namespace `n<number>`. Manual SQL writes the last key.
const KEYS: [&str; 4] = ["k0", "k1", "k2", "manual"];
/// The index in `KEYS` of the key that manual SQL writes, and thus the number of API sessions.
const MANUAL: usize = 3;
/// Number of indexed searches that must follow each fault, per mode and role.
const SEARCHES_PER_STEP: usize = 20;

/// The running sessions.
pub(super) struct Sessions {
    recorder: Arc<Recorder>,
    tasks: JoinSet<()>,
    roles: &'static [Role],
}

/// The role of the members that serve a search.
#[derive(Clone, Copy)]
pub(super) enum Role {
    Primary,
    Standby,
}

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
    next_content: AtomicU64,
    /// One counter per [`Role`] and [`Mode`].
    indexed_searches: [[AtomicUsize; 2]; 2],
    /// A session holds a read lock during each of its steps.
    pause: RwLock<()>,
    done: AtomicBool,
}

impl Sessions {
    /// Starts sessions that alternate between the clients. Members of each of the `roles` must serve
    /// searches.
    pub(super) fn start(clients: [TestClient; 2], roles: &'static [Role]) -> Self {
        let recorder = Arc::new(Recorder {
            started: Instant::now(),
            operations: Mutex::default(),
            next_content: AtomicU64::new(1),
            indexed_searches: Default::default(),
            pause: RwLock::default(),
            done: AtomicBool::new(false),
        });

        let tasks = (0..MANUAL).map(|number| run_session(Arc::clone(&recorder), clients.clone(), number)).collect();
        Self { recorder, tasks, roles }
    }

    /// Stops the sessions until the guard is dropped. A write that is lost before then must leave no trace
    /// in the history.
    pub(super) async fn pause(&self) -> RwLockWriteGuard<'_, ()> {
        self.recorder.pause.write().await
    }

    /// Makes the row `manual` present with a new value. `execute` must commit the statement.
    pub(super) async fn put_manually(&self, table: &str, execute: impl AsyncFnOnce(&str)) {
        let content = self.recorder.next_content_id();
        let statement =
            format!("update {table} set value = '{content} near', embedding = '{:?}' where key = 'manual'", near());

        let invoked = self.recorder.started.elapsed();
        execute(&statement).await;
        self.recorder.record_write(MANUAL, invoked, Some(content), WriteOutcome::Acknowledged(Vec::new()));
    }

    /// Makes the row `manual` absent. `execute` must commit the statement.
    pub(super) async fn remove_manually(&self, table: &str, execute: impl AsyncFnOnce(&str)) {
        let invoked = self.recorder.started.elapsed();
        execute(&remove_sql(table)).await;
        self.recorder.record_write(MANUAL, invoked, None, WriteOutcome::Acknowledged(Vec::new()));
    }

    /// Waits until the sessions have run further searches that used the indexes.
    pub(super) async fn wait_for_searches(&self, after: &str) {
        let counters = || self.roles.iter().flat_map(|role| &self.recorder.indexed_searches[*role as usize]);
        for counter in counters() {
            counter.store(0, Relaxed);
        }

        poll::until(&format!("indexed searches after {after}"), TIMEOUT, async || {
            let counts: Vec<usize> = counters().map(|counter| counter.load(Relaxed)).collect();
            if counts.iter().all(|count| *count >= SEARCHES_PER_STEP) { Ok(()) } else { Err(format!("{counts:?}")) }
        })
        .await;
    }

    /// Stops the sessions, and asserts that their history has no violation.
    pub(super) async fn check(mut self) {
        self.recorder.done.store(true, Relaxed);
        while let Some(result) = self.tasks.join_next().await {
            result.unwrap();
        }

        let min_counts = OperationCounts {
            upserts: 20,
            deletes: 20,
            session_reads: 100,
            final_entries: 100,
            ..OperationCounts::default()
        };
        let options = CheckOptions { grace_period: Duration::from_secs(10), min_counts };

        let violations = history::check(&self.recorder.operations.lock().unwrap(), &options);
        assert!(violations.is_empty(), "{} violations, first {:#?}", violations.len(), violations.first());
    }
}

/// Returns SQL that inserts the row `manual`, as absent.
pub(super) fn insert_sql(table: &str) -> String {
    quantized::insert_sql(table, KEYS[MANUAL], &far())
}

/// Returns SQL that makes the row `manual` absent.
pub(super) fn remove_sql(table: &str) -> String {
    format!("update {table} set value = 'far', embedding = '{:?}' where key = 'manual'", far())
}

/// Writes through one coordinator, and then searches through the other.
async fn run_session(recorder: Arc<Recorder>, clients: [TestClient; 2], number: usize) {
    let path = format!("/v1/collections/c/namespaces/n{number}/entries/{}", KEYS[number]);
    let mut token = String::new();

    for step in (0..).take_while(|_| !recorder.done.load(Relaxed)) {
        let _running = recorder.pause.read().await;
        let writer = &clients[step / 4 % 2];
        let reader = &clients[1 - step / 4 % 2];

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
        self.next_content.fetch_add(1, Relaxed)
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

        let request = client.request(Method::POST, SEARCH_PATH).json(&body);
        let invoked = self.started.elapsed();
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
            let role = if on_standby { Role::Standby } else { Role::Primary };
            self.indexed_searches[role as usize][mode as usize].fetch_add(1, Relaxed);
        }
    }
}
