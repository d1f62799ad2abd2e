//! Verifies the index kind `vchordrq` on workers with and without VectorChord.

#![allow(clippy::unwrap_used)]

use cluster_tests::api::command_line::path_arg;
use cluster_tests::api::findings;
use cluster_tests::api::indexes::wait_until_ready;
use cluster_tests::cluster::external_postgres::{default_bin_dir, has_extension, require_extension};
use cluster_tests::cluster::{moves, sql, standbys};
use cluster_tests::data::wordnet;
use cluster_tests::data::wordnet::SampleEntry;
use cluster_tests::fixtures::fourth_worker;
use cluster_tests::support::poll;
use cluster_tests::{Cluster, ClusterOptions, TestClient};
use serde_json::{Value, json};
use std::path::PathBuf;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(120);
const INDEXES_SQL: &str = "select relname from pg_class join pg_am on pg_am.oid = relam where amname = 'vchordrq'";
/// The name, metric and vector type of each collection.
const COLLECTIONS: [[&str; 3]; 3] = [["a", "cosine", "float32"], ["b", "l2", "float16"], ["c", "dot", "float32"]];
const ROWS: usize = 2_000;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn vchordrq_is_rejected_if_no_group_has_vectorchord() {
    bin_dir_without_vectorchord();
    let cluster = Cluster::start(ClusterOptions { shards: 1, ..ClusterOptions::new("no_vchord").workers(1) }).await;
    let client = cluster.client();
    let settings = json!({"dimensions": 384, "index": {"kind": "vchordrq"}});
    for collection in ["new", "memory_entries"] {
        let response = client.put(&format!("/v1/collections/{collection}"), &settings).await;
        let problem = response.expect_problem(422, "validation-failed");
        assert!(problem["detail"].as_str().unwrap().contains("VectorChord"), "{problem}");
    }
    cluster.finish(&[]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs VectorChord"]
async fn vchordrq_index_serves_searches_and_follows_its_shard() {
    let bin = require_extension("vchord");
    let plain_bin = bin_dir_without_vectorchord();
    let options = ClusterOptions { shards: 2, ..ClusterOptions::new("vectorchord").workers(2).without_cache() };
    let options = options.env("ATOLL_PG_BIN", path_arg(&bin)).env("ATOLL_AGENT__ALLOW_OLD_PGVECTOR", "true");
    let mut cluster = Cluster::start(options.short_intervals()).await;
    let client = cluster.client();
    let ephemeral = json!({"dimensions": 4, "durability": "ephemeral", "index": {"kind": "vchordrq"}});
    client.put("/v1/collections/e", &ephemeral).await.expect_problem(422, "validation-failed");

    let in_one_namespace = |entry| SampleEntry { namespace: "n".to_owned(), ..entry };
    let sample: Vec<SampleEntry> = wordnet::sample().into_iter().map(in_one_namespace).collect();
    let (entries, queries) = (&sample[..ROWS], &sample[ROWS..ROWS + 10]);
    for [name, metric, vector_type] in COLLECTIONS {
        let settings =
            json!({"dimensions": 384, "metric": metric, "vector_type": vector_type, "index": {"kind": "vchordrq"}});
        client.put(&format!("/v1/collections/{name}"), &settings).await.expect(201);
        assert_eq!(client.import(name, wordnet::ndjson(entries)).await["written"], ROWS);
        assert!(wait_until_ready(&client, name).await["index_status"]["bytes"].as_u64() > Some(0));
    }
    assert_searches_use(&client, "vchordrq", queries).await;
    let explain = json!({"vector": queries[0].vector, "namespaces": ["n"], "pg_plan": true});
    let explained = client.post("/v1/collections/a/search/explain", &explain).await.expect(200).json();
    assert!(explained["shards"][0]["pg_plan"].to_string().contains("_vchordrq_"), "{explained}");
    assert!(!findings::list(&client).await.iter().any(|finding| finding["code"] == "schema-drift"));

    // The target creates the extension and builds the indexes before it owns the shard.
    let (shard, source) = moves::shard_of(&client, "a", "n").await;
    let target = cluster.layout().workers.into_iter().find(|worker| worker.group != source).unwrap();
    let failpoint = cluster.failpoint_dir().join("record-fencing");
    std::fs::write(&failpoint, "").unwrap();
    let id = moves::start(&client, shard, &target.group).await;
    moves::wait_for_failpoint(&cluster, "record-fencing", TIMEOUT).await;
    assert_eq!(sql::rows(&target.dsn, INDEXES_SQL).await.len(), COLLECTIONS.len());
    std::fs::remove_file(failpoint).unwrap();
    assert_eq!(moves::wait_until_finished(&client, id).await["phase"], "done");
    assert_searches_use(&client, "vchordrq", queries).await;

    // A group without the extension scans exactly.
    let config = fourth_worker::write_config(&cluster);
    let text = std::fs::read_to_string(&config).unwrap();
    std::fs::write(&config, text.replace(path_arg(&bin), path_arg(&plain_bin))).unwrap();
    cluster.start_with_config("w4", &config);
    let finding = findings::wait_for(&client, "extension-missing", &["VectorChord"]).await;
    assert_eq!(finding["subject"], "worker w4");
    poll::until("the new group to be active", TIMEOUT, async || {
        let groups = standbys::groups(&client).await;
        let is_active = |group: &Value| group["group"] == "g4" && group["state"] == "active";
        if groups.iter().any(is_active) { Ok(()) } else { Err(format!("{groups:?}")) }
    })
    .await;
    let id = moves::start(&client, shard, "g4").await;
    assert_eq!(moves::wait_until_finished(&client, id).await["phase"], "done");
    assert_searches_use(&client, "exact", queries).await;
    assert_eq!(client.get("/v1/collections/a").await.expect(200).json()["index_status"]["state"], "unavailable");
    cluster.finish(&[]).await;
}

/// Returns the PostgreSQL that agents use by default. Panics if it has VectorChord.
fn bin_dir_without_vectorchord() -> PathBuf {
    let bin = default_bin_dir();
    assert!(!has_extension(&bin, "vchord"), "set ATOLL_PG_BIN to a PostgreSQL without VectorChord");
    bin
}

/// Waits until searches use `strategy`, with and without a filter, and asserts that they find at
/// least 95 % of the hits of exact searches.
async fn assert_searches_use(client: &TestClient, strategy: &str, queries: &[SampleEntry]) {
    let filters = [Value::Null, json!({"must_not": [{"field": "key", "prefix": "n"}]})];
    for [name, ..] in COLLECTIONS {
        let path = format!("/v1/collections/{name}/search");
        for filter in &filters {
            let mut found = 0;
            for query in queries {
                let mut body = json!({"vector": query.vector, "namespaces": ["n"], "filter": filter, "include": []});
                let response = poll::until(strategy, TIMEOUT, async || {
                    let response = client.post(&path, &body).await.expect(200).json();
                    if response["plan"]["strategies"][strategy] == 1 { Ok(response) } else { Err(response.to_string()) }
                })
                .await;
                body["exact"] = json!(true);
                let exact = client.post(&path, &body).await.expect(200).json();
                let (hits, expected) = (response["hits"].as_array().unwrap(), exact["hits"].as_array().unwrap());
                found += hits.iter().filter(|hit| expected.contains(hit)).count();
            }
            assert!(found * 100 >= queries.len() * 10 * 95, "{name} with the filter {filter}: {found} hits");
        }
    }
}
