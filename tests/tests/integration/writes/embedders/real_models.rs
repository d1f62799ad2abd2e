//! Verifies that Atoll copes with the ways of real embedding services: they reject single texts, limit
//! their rate, start slowly, charge for each text, and get replaced by other models.

use super::{stored_vector, to_ndjson};
use cluster_tests::api::command_line::{CommandLine, path_arg};
use cluster_tests::api::entries::{entry_path, statuses};
use cluster_tests::api::{findings, mcp};
use cluster_tests::fixtures::embedding_server::{EmbeddingServer, POISON, Reply, vector_by};
use cluster_tests::{Cluster, ClusterOptions, TestClient};
use http::Method;
use serde_json::{Value, json};
use std::io::Write;
use std::path::Path;
use std::time::Duration;

const DOCS: &str = "/v1/collections/docs";
const ENTRIES: &str = "/v1/collections/docs/entries";
const SEARCH: &str = "/v1/collections/docs/search";
const DEFAULT_DEADLINE: Duration = Duration::from_secs(5);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failures_costs_and_changes_of_a_model_are_contained() {
    let server = EmbeddingServer::start().await;
    let mut key_file = tempfile::NamedTempFile::new().unwrap();
    writeln!(key_file, "secret").unwrap();
    let options = ClusterOptions::new("real_models")
        .shards(2)
        .env("ATOLL__LIMITS__DEADLINE_MS", DEFAULT_DEADLINE.as_millis().to_string())
        .env("ATOLL__EMBEDDERS__A__URL", server.url())
        .env("ATOLL__EMBEDDERS__A__MODEL", "a-16")
        .env("ATOLL__EMBEDDERS__A__API_KEY_FILE", path_arg(key_file.path()))
        .env("ATOLL__EMBEDDERS__A__API_KEY_HEADER", "api-key")
        .env("ATOLL__EMBEDDERS__A__HEADERS__TEAM", "search")
        .env("ATOLL__EMBEDDERS__B__URL", server.url())
        .env("ATOLL__EMBEDDERS__B__MODEL", "b-16");
    let mut cluster = Cluster::start(options).await;
    let client = cluster.client();
    let cli = CommandLine::new(client.base_url());

    check_creation(&client, &cli, &server).await;
    check_rejected_texts(&client, &cli, &server, cluster.scratch_dir()).await;
    check_rate_limited_import(&cli, &server).await;
    check_unchanged_texts(&client, &server).await;
    check_slow_and_absent_embedder(&client, &server).await;
    check_export_to_another_model(&client).await;
    check_parquet_export_to_another_model(&client, &cli, cluster.scratch_dir()).await;

    let backup = cluster.scratch_dir().join("backup.gz");
    cli.run(&["backup", "--output", path_arg(&backup)]).await.expect(0);
    check_change_of_embedder(&client, &server).await;
    check_restore_into_another_model(&client, &cli, &backup).await;
    check_restart_with_another_model(&mut cluster, &server).await;

    cluster.finish(&["failed to embed text"]).await;
}

fn notes(namespace: &str, count: usize) -> Vec<Value> {
    (0..count).map(|i| json!({"namespace": namespace, "key": format!("k{i}"), "value": format!("note {i}")})).collect()
}

fn take_text_count(server: &EmbeddingServer) -> usize {
    server.take_calls().iter().map(|call| call.body["input"].as_array().unwrap().len()).sum()
}

async fn check_creation(client: &TestClient, cli: &CommandLine, server: &EmbeddingServer) {
    let wrong = cli.run(&["collection", "create", "docs", "--embedder", "a", "--dimensions", "768"]).await;
    wrong.expect(1).expect_stderr(&["returns 16 dimensions, not 768"]);

    cli.run(&["collection", "create", "docs", "--text-index", "--embedder", "a"]).await.expect(0);
    let created = client.get(DOCS).await.expect(200).json();
    assert_eq!((&created["dimensions"], &created["model"]), (&json!(16), &json!("a-16")));

    let call = server.take_calls().pop().unwrap();
    assert_eq!((call.headers["api-key"].as_str(), call.headers["team"].as_str()), ("secret", "search"));
    assert_eq!(call.authorization, "");

    client.put(DOCS, &json!({"embedder": "a", "text_index": {}})).await.expect(200);
    assert_eq!(take_text_count(server), 0, "a repeated PUT must not depend on the embedder");
}

async fn check_rejected_texts(client: &TestClient, cli: &CommandLine, server: &EmbeddingServer, directory: &Path) {
    for status in [400, 413, 500] {
        server.script(&[Reply::RejectPoison(status)]);
        let namespace = format!("rejected{status}");
        let mut entries = notes(&namespace, 40);
        entries[27]["value"] = json!(POISON);

        let problem = client.post(ENTRIES, &json!({"entries": entries})).await.expect_problem(422, "text-rejected");
        assert_eq!(problem["errors"].as_array().unwrap().len(), 1, "{problem}");
        assert_eq!(problem["errors"][0]["pointer"], "/entries/27/value");

        let input = directory.join(format!("{namespace}.jsonl"));
        let rejects = directory.join(format!("{namespace}.rejects"));
        std::fs::write(&input, to_ndjson(&entries)).unwrap();
        let import = ["import", path_arg(&input), "--collection", "docs", "--rejects", path_arg(&rejects)];
        cli.run(&import).await.expect(1).expect_stderr(&["28: ", "rejected the text"]);

        let rejected = std::fs::read_to_string(&rejects).unwrap();
        assert!(rejected.lines().count() == 1 && rejected.contains("k27"), "{rejected}");
        assert_eq!(client.export("docs", Some(&namespace)).await.len(), 39);
        assert_eq!(stored_vector(client, "docs", &namespace, "k28").await, vector_by("a-16", "note 28"));
    }

    server.script(&[]);
    server.take_calls();
}

async fn check_rate_limited_import(cli: &CommandLine, server: &EmbeddingServer) {
    server.script(&[Reply::Vectors, Reply::RateLimited(3), Reply::Vectors]);

    let import = cli.run_with_input(&["import", "-", "--collection", "docs"], to_ndjson(&notes("limited", 96))).await;

    import.expect(0).expect_stderr(&["s for the embedder"]);
    assert_eq!(take_text_count(server), 96 + 32, "only the rate-limited call is repeated");
}

async fn check_unchanged_texts(client: &TestClient, server: &EmbeddingServer) {
    let mut entries = notes("sync", 5);
    client.post(ENTRIES, &json!({"entries": entries})).await.expect(200);
    assert_eq!(take_text_count(server), 5);

    let path = |key| entry_path("docs", "sync", key);
    let again = client.post(ENTRIES, &json!({"entries": entries})).await.expect(200).json();
    assert_eq!(statuses(&again), ["unchanged"; 5]);
    assert_eq!(client.import("docs", to_ndjson(&entries)).await["written"], 5);
    assert_eq!(client.import("docs", to_ndjson(&notes("limited", 96))).await["written"], 96);
    client.patch(&path("k0"), &json!({"tags": ["t"]})).await.expect(200);
    client.patch(&path("k0"), &json!({"value": "note 0"})).await.expect(200);
    client.put(&path("k0"), &json!({"value": "note 0", "metadata": {"a": 1}})).await.expect(200);
    assert_eq!(take_text_count(server), 0);

    // Neither a caller's vector nor that of another text may be reused.
    client.put(&path("k1"), &json!({"value": "note 1", "vector": vec![1; 16]})).await.expect(200);
    entries[2]["value"] = json!("changed");
    client.post(ENTRIES, &json!({"entries": entries})).await.expect(200);
    assert_eq!(server.take_inputs(), json!([["note 1", "changed"]]));
}

async fn check_slow_and_absent_embedder(client: &TestClient, server: &EmbeddingServer) {
    let mut search = json!({"text": "changed", "mode": "hybrid", "namespaces": ["sync"], "explain": true});
    server.script(&[Reply::Slow(DEFAULT_DEADLINE + Duration::from_millis(100))]);
    let found = client.post(SEARCH, &search).await.expect(200).json();
    assert_eq!((&found["complete"], &found["embedder_error"]), (&json!(true), &Value::Null));
    assert_eq!(found["explain"]["phases"][0]["phase"], "embed");

    search["analyze"] = json!(true);
    let explained = client.post(&format!("{SEARCH}/explain"), &search).await.expect(200).json();
    assert_eq!(explained["phases"][0]["phase"], "embed");

    server.script(&[Reply::RateLimited(3_600)]);
    let mut search = json!({"text": "it changed", "mode": "hybrid", "namespaces": ["sync"]});
    client.post(SEARCH, &search).await.expect_problem(503, "embedder-unavailable");

    search["partial"] = json!({"allow": true});
    let found = client.post(SEARCH, &search).await.expect(200).json();
    assert_eq!((&found["hits"][0]["key"], &found["complete"]), (&json!("k2"), &json!(false)));
    assert!(found["embedder_error"].as_str().unwrap().contains("status 429"), "{found}");

    let mut arguments = json!({"text": "it changed", "collection": "docs", "namespace": "sync"});
    let result = mcp::call(client, "search_memories", &arguments).await.unwrap();
    assert!(result.contains("k2") && result.contains("embedder_error"), "{result}");
    arguments["mode"] = json!("hybrid");
    mcp::call(client, "search_memories", &arguments).await.unwrap_err();

    server.script(&[Reply::Hang]);
    let request = client.request(Method::POST, SEARCH).header("x-timeout-ms", "5000");
    assert_eq!(request.json(&search).send().await.expect(200).json()["hits"][0]["key"], "k2");

    server.script(&[]);
}

async fn check_export_to_another_model(client: &TestClient) {
    client.put(&entry_path("docs", "sync", "image"), &json!({"vector": vec![1; 16]})).await.expect(201);
    client.put("/v1/collections/other", &json!({"embedder": "b"})).await.expect(201);
    let exported = to_ndjson(&client.export("docs", Some("sync")).await);

    let report = client.import("other", exported).await;

    assert_eq!((&report["written"], &report["failed"]), (&json!(5), &json!(1)), "{report}");
    assert_eq!(report["first_failures"][0]["problem"]["errors"][0]["pointer"], "/vector_model");
    assert_eq!(stored_vector(client, "other", "sync", "k3").await, vector_by("b-16", "note 3"));
}

async fn check_parquet_export_to_another_model(client: &TestClient, cli: &CommandLine, directory: &Path) {
    let file = directory.join("limited.parquet");
    cli.run(&["export", "--collection", "docs", "--namespace", "limited", "--output", path_arg(&file)]).await.expect(0);

    cli.run(&["import", path_arg(&file), "--collection", "other"]).await.expect(0);

    assert_eq!(stored_vector(client, "other", "limited", "k3").await, vector_by("b-16", "note 3"));
}

async fn check_change_of_embedder(client: &TestClient, server: &EmbeddingServer) {
    let other = "/v1/collections/other";
    let change = json!({"embedder": "a"});
    client.put(other, &change).await.expect_problem(409, "collection-settings-conflict");
    client.patch(other, &json!({"embedder": null})).await.expect(200);
    let problem = client.patch(other, &change).await.expect_problem(409, "collection-settings-conflict");
    assert!(problem["detail"].as_str().unwrap().contains("atoll collection reembed"), "{problem}");

    let forced = client.patch(&format!("{other}?force=true"), &change).await.expect(200).json();
    assert_eq!(forced["model"], "a-16");

    server.take_calls();
    client.put(&entry_path("other", "sync", "k3"), &json!({"value": "note 3"})).await.expect(200);
    assert_eq!(server.take_inputs(), json!([["note 3"]]), "the old model's vector must not be reused");
}

async fn check_restore_into_another_model(client: &TestClient, cli: &CommandLine, backup: &Path) {
    client.delete(&entry_path("other", "sync", "k4")).await.expect(200);

    let restore = cli.run(&["restore", path_arg(backup), "--collection", "other"]).await;
    restore.expect(0).expect_stderr(&["are embedded again"]);
    assert_eq!(stored_vector(client, "other", "sync", "k4").await, vector_by("a-16", "note 4"));

    cli.run(&["restore", path_arg(backup), "--collection", "docs"]).await.expect(0);
}

async fn check_restart_with_another_model(cluster: &mut Cluster, server: &EmbeddingServer) {
    server.take_calls();
    cluster.kill(cluster.layout().coordinators[0].pid).await;
    cluster.set_env("ATOLL__EMBEDDERS__A__MODEL", "c-16");
    cluster.start_member("coordinator-1");
    cluster.wait_until_ready(1).await;
    let client = cluster.client();

    findings::wait_for(&client, "embedder-mismatch", &["collection docs", "a-16", "c-16"]).await;
    client.post(SEARCH, &json!({"text": "new", "all": true})).await.expect_problem(502, "embedder-failed");
    client.put(&entry_path("docs", "n", "k"), &json!({"value": "new"})).await.expect_problem(502, "embedder-failed");
    client.patch(DOCS, &json!({"ttl_seconds": 3_600})).await.expect(200);
    assert_eq!(take_text_count(server), 0);
}
