//! Verifies that re-embedding fails no request, loses no write, and never compares the vectors of 2 models.
//!
//! The models' vectors are unrelated, so a search for an entry's text has the score 1 only if the query and
//! the entry were embedded by the same model.

use super::{stored_vector, to_ndjson};
use cluster_tests::api::command_line::{CommandLine, path_arg};
use cluster_tests::api::entries::{entry_path, statuses};
use cluster_tests::api::findings;
use cluster_tests::cluster::moves;
use cluster_tests::cluster::sql::{self, SqlSession};
use cluster_tests::fixtures::embedding_server::{EmbeddingServer, POISON, Reply, vector_by};
use cluster_tests::support::poll;
use cluster_tests::{Cluster, ClusterOptions, TestClient};
use futures::future::{join, join_all};
use http::Method;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(120);
const DOCS: &str = "/v1/collections/docs";
const NAMESPACES: usize = 8;
/// Few enough that one call of the embedder `c` covers all texts of a shard.
const STABLE_ENTRIES: usize = 500;

/// The texts and versions of entries, by namespace and key.
type Expected = BTreeMap<(String, String), (String, u64)>;

struct Fixture {
    cluster: Cluster,
    client: TestClient,
    cli: CommandLine,
    /// Serves the models `a-16` and `b-16`.
    server: EmbeddingServer,
    /// Serves the model `c-24`.
    other_server: EmbeddingServer,
}

impl Fixture {
    async fn start(options: ClusterOptions) -> Self {
        let server = EmbeddingServer::start().await;
        let other_server = EmbeddingServer::start().await;
        let options = options
            .workers(2)
            .env("ATOLL__EMBEDDERS__A__URL", server.url())
            .env("ATOLL__EMBEDDERS__A__MODEL", "a-16")
            .env("ATOLL__EMBEDDERS__B__URL", server.url())
            .env("ATOLL__EMBEDDERS__B__MODEL", "b-16")
            .env("ATOLL__EMBEDDERS__C__URL", other_server.url())
            .env("ATOLL__EMBEDDERS__C__MODEL", "c-24")
            .env("ATOLL__EMBEDDERS__C__BATCH_SIZE", "512")
            .env("ATOLL__EMBEDDERS__C__TIMEOUT_MS", "600000");

        let cluster = Cluster::start(options).await;
        let client = cluster.client();
        let cli = CommandLine::new(client.base_url()).with_timeout(TIMEOUT);
        Self { cluster, client, cli, server, other_server }
    }

    async fn create_docs(&self, settings: &Value) {
        self.client.put(DOCS, settings).await.expect(201);

        let entry = |i: usize| {
            json!({"namespace": format!("n{}", i % NAMESPACES), "key": format!("stable{i}"), "value": format!("stable {i}"),
                   "metadata": {"i": i}, "tags": ["t"], "ttl_seconds": 86_400})
        };
        let entries: Vec<Value> = (0..STABLE_ENTRIES).map(entry).collect();
        assert_eq!(self.client.import("docs", to_ndjson(&entries)).await["written"], STABLE_ENTRIES);
    }

    /// Returns some entries with all fields but their vectors.
    async fn stable_entries(&self) -> Value {
        let id = |i: usize| json!({"namespace": format!("n{}", i % NAMESPACES), "key": format!("stable{i}")});
        let request = json!({"ids": (0..50).map(id).collect::<Value>(), "include": ["value", "metadata", "tags"]});
        self.client.post(&format!("{DOCS}/entries/get"), &request).await.expect(200).json()["entries"].clone()
    }

    /// Returns the names of the tables of `docs` on the first worker.
    async fn tables(&self) -> Vec<String> {
        let statement = "select distinct relname::text from pg_class where relkind = 'r' and relname like 'docs%'";
        sql::rows(&self.cluster.layout().workers[0].owner_dsn(), statement).await
    }
}

fn text(value: &Value) -> String {
    value.as_str().unwrap().to_owned()
}

/// Checks that a search for an entry's text finds it with the score 1.
async fn assert_found(client: &TestClient, namespace: &str, key: &str, value: &str) {
    let search = json!({"text": value, "mode": "vector", "namespaces": [namespace], "k": 1});
    let found = client.post(&format!("{DOCS}/search"), &search).await.expect(200).json();

    let hit = &found["hits"][0];
    assert!(hit["key"] == key && hit["score"].as_f64().unwrap() > 0.999, "{key} has the text {value:?}: {found}");
}

/// Appends an entry with a fixed idempotency key, and returns the entry's generated key.
async fn append_once(client: &TestClient) -> String {
    let request = client.request(Method::POST, &format!("{DOCS}/entries/append")).header("idempotency-key", "once");
    let body = json!({"namespace": "log", "entries": [{"value": "appended once"}]});

    text(&request.json(&body).send().await.expect(200).json()["results"][0]["key"])
}

/// Sends every kind of write until `stop` is set, checks each result, and returns the entries that remain.
async fn write_until(client: &TestClient, writer: usize, stop: &AtomicBool) -> Expected {
    let mut expected = Expected::new();

    for round in (0..).take_while(|_: &usize| !stop.load(Ordering::Relaxed)) {
        let namespace = |i: usize| format!("n{}", i % NAMESPACES);
        let key = |i: usize| format!("w{writer}-{round}-{i}");
        let value = |i: usize| format!("text {}", key(i));
        let entry = |i: usize| json!({"namespace": namespace(i), "key": key(i), "value": value(i)});
        let path = |i: usize| entry_path("docs", &namespace(i), &key(i));

        // A part that ran twice would report that its entries exist.
        let batch = json!({"entries": (0..NAMESPACES).map(entry).collect::<Value>(), "mode": "insert_only"});
        let written = client.post(&format!("{DOCS}/entries"), &batch).await.expect(200).json();
        assert_eq!(statuses(&written), ["created"; NAMESPACES]);
        assert_found(client, &namespace(round), &key(round % NAMESPACES), &value(round % NAMESPACES)).await;

        let changed = format!("changed {}", key(0));
        client.put(&path(0), &json!({"value": changed})).await.expect(200);
        assert_found(client, &namespace(0), &key(0), &changed).await;
        client.patch(&path(1), &json!({"tags": ["patched"]})).await.expect(200);
        client.delete(&path(2)).await.expect(200);
        client.get(&path(2)).await.expect(404);

        let report = client.import("docs", to_ndjson(&[entry(NAMESPACES)])).await;
        assert_eq!((&report["written"], &report["problem"]), (&json!(1), &Value::Null), "{report}");

        expected.extend((3..=NAMESPACES).map(|i| ((namespace(i), key(i)), (value(i), 1))));
        expected.insert((namespace(0), key(0)), (changed, 2));
        expected.insert((namespace(1), key(1)), (value(1), 2));
    }

    expected
}

async fn search_until(client: &TestClient, stop: &AtomicBool) {
    for round in (0..).take_while(|_: &usize| !stop.load(Ordering::Relaxed)) {
        // The texts repeat, so that the caches are used.
        let i = round % 20;
        assert_found(client, &format!("n{}", i % NAMESPACES), &format!("stable{i}"), &format!("stable {i}")).await;

        let search = json!({"text": format!("stable {i}"), "mode": "hybrid", "all": true, "k": 1});
        let found = client.post(&format!("{DOCS}/search"), &search).await.expect(200).json();
        assert_eq!(found["hits"][0]["key"], format!("stable{i}"), "{found}");
    }
}

/// Returns the text and the version of each entry, after checking that it has the vector of `model`.
async fn read_all(client: &TestClient, model: &str) -> Expected {
    let mut entries = Expected::new();
    let mut request = json!({"all": true, "limit": 500, "include": ["value", "vector"]});

    loop {
        let page = client.post(&format!("{DOCS}/entries/list"), &request).await.expect(200).json();
        for entry in page["entries"].as_array().unwrap() {
            let value = text(&entry["value"]);
            assert_eq!(entry["vector"], vector_by(model, &value), "{entry}");
            entries
                .insert((text(&entry["namespace"]), text(&entry["key"])), (value, entry["version"].as_u64().unwrap()));
        }

        if page["next_cursor"].is_null() {
            return entries;
        }
        request["cursor"] = page["next_cursor"].clone();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reembedding_under_load_fails_no_request_and_mixes_no_models() {
    let fixture = Fixture::start(ClusterOptions::new("reembed_load").coordinators(3)).await;
    fixture.create_docs(&json!({"embedder": "a", "text_index": {"language": "simple"}})).await;
    let before = fixture.stable_entries().await;
    let appended_key = append_once(&fixture.client).await;
    let mut expected = read_all(&fixture.client, "a-16").await;

    // Most requests then span some time between embedding their text and reaching a table.
    fixture.server.script(&[Reply::Slow(Duration::from_millis(40))]);
    let clients: Vec<TestClient> = (1..=3).map(|number| fixture.cluster.client_for(number)).collect();
    for client in &clients {
        client.wait_until_active("docs").await;
    }

    let stop = AtomicBool::new(false);
    let writers = join_all(clients.iter().enumerate().map(|(writer, client)| write_until(client, writer, &stop)));
    let load = join(writers, search_until(&clients[1], &stop));

    // PostgreSQL cannot notice a mix of the first 2 models, which have the same dimensions.
    let jobs = async {
        for (embedder, result) in [("b", "b-16 with 16 dimensions"), ("c", "c-24 with 24 dimensions")] {
            let job = fixture.cli.run(&["collection", "reembed", "docs", "--embedder", embedder]).await;
            job.expect(0).expect_stdout(&[result]);
        }
        stop.store(true, Ordering::Relaxed);
    };
    let ((written, ()), ()) = join(load, jobs).await;

    assert_eq!(append_once(&fixture.client).await, appended_key, "a retry after the switches must be replayed");
    expected.extend(written.into_iter().flatten());
    assert_eq!(read_all(&fixture.client, "c-24").await, expected);
    assert_eq!(fixture.stable_entries().await, before);

    let info = fixture.client.get(DOCS).await.expect(200).json();
    assert_eq!(fixture.tables().await, [text(&info["table"])]);
    findings::wait_for_no_errors(&fixture.client).await;
    fixture.cluster.finish(&[r#""target":"openraft::"#]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn interrupted_job_resumes_and_a_blocked_job_can_be_cancelled() {
    let mut fixture = Fixture::start(ClusterOptions::new("reembed_resume")).await;
    fixture.create_docs(&json!({"text_index": {}})).await;

    let backup = fixture.cluster.scratch_dir().join("backup.gz");
    fixture.cli.run(&["backup", "--output", path_arg(&backup)]).await.expect(0);

    check_interruption(&mut fixture).await;
    check_restore_of_an_earlier_backup(&fixture, &backup).await;
    check_missing_vectors(&fixture).await;
    check_locked_old_table(&fixture).await;

    fixture.client.delete(DOCS).await.expect(200);
    assert_eq!(fixture.tables().await, [""; 0]);
    fixture.cluster.finish(&["re-embedding failed; will retry"]).await;
}

/// Gives a collection without vectors its first ones. The command and the coordinator are killed halfway.
async fn check_interruption(fixture: &mut Fixture) {
    let command = ["collection", "reembed", "docs", "--embedder", "c"];
    let before = fixture.stable_entries().await;

    // The first call returns the dimensions, and the second embeds one shard's texts.
    fixture.other_server.script(&[Reply::Vectors, Reply::Vectors, Reply::Hang]);
    let mut calls = Vec::new();
    let is_halfway = poll::until("the third call", TIMEOUT, async || {
        calls.extend(fixture.other_server.take_calls());
        if calls.len() >= 3 { Ok(()) } else { Err(format!("{} calls", calls.len())) }
    });
    fixture.cli.run_and_interrupt(&command, is_halfway).await;
    let stored: BTreeSet<String> = calls[1].body["input"].as_array().unwrap().iter().map(text).collect();

    let client = &fixture.client;
    client.patch(DOCS, &json!({"ttl_seconds": 60})).await.expect_problem(409, "collection-in-use");
    client.put(&entry_path("docs", "n0", "meanwhile"), &json!({"value": "meanwhile"})).await.expect(201);
    let (shard, group) = moves::shard_of(client, "docs", "n0").await;
    let other_group = fixture.cluster.layout().workers.into_iter().find(|worker| worker.group != group).unwrap().group;
    let waiting_move = moves::start(client, shard, &other_group).await;

    let coordinator = fixture.cluster.layout().coordinators[0].pid;
    fixture.cluster.kill(coordinator).await;
    fixture.other_server.script(&[]);
    fixture.other_server.take_calls();
    fixture.cluster.start_member("coordinator-1");
    fixture.cluster.wait_until_ready(1).await;
    fixture.cli.run(&command).await.expect(0).expect_stdout(&["c-24 with 24 dimensions"]);

    let calls = fixture.other_server.take_calls();
    let mut resent = calls.iter().flat_map(|call| call.body["input"].as_array().unwrap());
    assert!(resent.all(|input| !stored.contains(&text(input))), "stored vectors must not be computed again");

    let client = &fixture.client;
    assert_eq!(moves::wait_until_finished(client, waiting_move).await["phase"], "done");
    assert_eq!(read_all(client, "c-24").await.len(), STABLE_ENTRIES + 1);
    assert_eq!(fixture.stable_entries().await, before);
    assert_found(client, "n0", "meanwhile", "meanwhile").await;

    fixture.other_server.take_calls();
    fixture.cli.run(&command).await.expect(0);
    client.put(&entry_path("docs", "n0", "meanwhile"), &json!({"value": "meanwhile"})).await.expect(200);
    assert!(fixture.other_server.take_calls().is_empty(), "neither a finished job nor its texts are repeated");
    moves::wait_for_cleanup(&fixture.cluster, client).await;
}

/// The backup has no model, and the collection now has one with other dimensions.
async fn check_restore_of_an_earlier_backup(fixture: &Fixture, backup: &Path) {
    let client = &fixture.client;
    let before = fixture.stable_entries().await;
    client.delete(&format!("{DOCS}/namespaces/n1")).await.expect(200);

    fixture.cli.run(&["restore", path_arg(backup), "--collection", "docs"]).await.expect(0);

    assert_eq!(fixture.stable_entries().await, before);
    assert_eq!(read_all(client, "c-24").await.len(), STABLE_ENTRIES + 1);
}

async fn check_missing_vectors(Fixture { client, cli, server, .. }: &Fixture) {
    let command = ["collection", "reembed", "docs", "--embedder", "a"];
    client.put(&entry_path("docs", "n0", "image"), &json!({"vector": vec![1.5; 24]})).await.expect(201);
    client.put(&entry_path("docs", "n0", "long"), &json!({"value": POISON})).await.expect(201);
    client.put(&entry_path("docs", "n0", "empty"), &json!({})).await.expect(201);
    client.put(&entry_path("docs", "n0", "blank"), &json!({"value": "\u{a0}\u{3000}\u{2007}"})).await.expect(201);
    server.script(&[Reply::RejectPoison(400)]);

    let blocked = cli.run(&command).await.expect(1);
    blocked.expect_stderr(&["2 of the entries would have no vector", "\"image\"", "--allow-missing-vectors"]);
    findings::wait_for(client, "reembed-stalled", &["collection docs", "2 of the entries"]).await;

    cli.run(&["collection", "reembed", "docs", "--cancel"]).await.expect(0).expect_stdout(&["c-24"]);
    assert_eq!(stored_vector(client, "docs", "n0", "image").await, json!(vec![1.5; 24]));
    client.put(&entry_path("docs", "n0", "later"), &json!({"value": "later"})).await.expect(201);

    cli.run(&[&command[..], &["--allow-missing-vectors"]].concat()).await.expect(0).expect_stdout(&["a-16"]);
    assert_eq!(stored_vector(client, "docs", "n0", "image").await, Value::Null);
    assert_eq!(stored_vector(client, "docs", "n0", "blank").await, Value::Null);
    assert_found(client, "n0", "later", "later").await;
}

/// A transaction like that of `pg_dump` must not keep the shards from accepting writes after the switch.
async fn check_locked_old_table(Fixture { cluster, client, cli, .. }: &Fixture) {
    let table = text(&client.get(DOCS).await.expect(200).json()["table"]);
    let mut sessions = Vec::new();
    for worker in cluster.layout().workers {
        let list = format!("select string_agg(oid::regclass::text, ',') from pg_class where relname = '{table}'");
        let tables = sql::rows(&worker.owner_dsn(), &list).await.remove(0);

        let session = SqlSession::open(&worker.owner_dsn()).await;
        session.run(&format!("begin; lock table {tables} in access share mode")).await;
        sessions.push(session);
    }

    cli.run(&["collection", "reembed", "docs", "--embedder", "b", "--allow-missing-vectors"]).await.expect(0);

    client.put(&entry_path("docs", "n0", "last"), &json!({"value": "last"})).await.expect(201);
    assert_eq!(stored_vector(client, "docs", "n0", "last").await, vector_by("b-16", "last"));
}
