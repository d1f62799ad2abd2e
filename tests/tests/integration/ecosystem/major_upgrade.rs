//! Follows the major version upgrade in `docs/how-to/upgrade.md`: adds a group on PostgreSQL 18, then
//! drains and removes the group on PostgreSQL 17. No request may fail, and no entry may change.

#![allow(clippy::unwrap_used)]

use cluster_tests::api::command_line::path_arg;
use cluster_tests::api::indexes::{HNSW_INDEXES_SQL, random_entries};
use cluster_tests::cluster::external_postgres::installed_bin_dirs;
use cluster_tests::cluster::{moves, sql, standbys};
use cluster_tests::fixtures::{fourth_worker, keyword};
use cluster_tests::support::poll;
use cluster_tests::support::processes::binary_path;
use cluster_tests::workload::traffic::TrafficGenerator;
use cluster_tests::{Cluster, ClusterOptions, CommandLine, TestClient};
use http::Method;
use serde_json::{Value, json};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(180);
const COLLECTIONS: [&str; 3] = ["text", "hnsw", "reference"];
const NAMESPACES: u64 = 16;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs PostgreSQL 17"]
async fn draining_upgrades_postgres_17_to_18_without_a_failed_request() {
    let old_bin = installed_bin_dirs().iter().find_map(|bin| find_postgres("17", Some(bin)));
    let old_bin = old_bin.expect("this test needs PostgreSQL 17 with pgvector in ATOLL_TEST_PG_BINS");
    let new_bin = find_postgres("18", None).expect("the agent finds or downloads PostgreSQL 18");
    let options = ClusterOptions { shards: 2, ..ClusterOptions::new("major_upgrade").workers(1).without_cache() };
    // The bug in old pgvector versions needs a VACUUM of deleted rows, and this test deletes none.
    let options = options.env("ATOLL_PG_BIN", path_arg(&old_bin)).env("ATOLL_AGENT__ALLOW_OLD_PGVECTOR", "true");
    let mut cluster = Cluster::start(options.short_intervals()).await;
    let (client, atoll) = (cluster.client(), CommandLine::new(cluster.client().base_url()));
    let old = cluster.layout().workers.remove(0);
    let [old_port, new_port] = [200, 203].map(|offset| format!(":{}/", cluster.first_port() + offset));
    let new_dsn = old.dsn.replace(&old_port, &new_port);
    populate(&client).await;
    wait_for_server(&old.dsn, "17").await;
    let before = initial_entries(&client).await;
    let (writer, reader) = (start_writer(&client), start_reader(&client));

    let config = fourth_worker::write_config(&cluster);
    let text = std::fs::read_to_string(&config).unwrap();
    std::fs::write(&config, text.replace(path_arg(&old_bin), path_arg(&new_bin))).unwrap();
    cluster.start_with_config("w4", &config);
    poll::until("the new worker to be up", TIMEOUT, async || {
        let groups = standbys::groups(&client).await;
        let is_up = |group: &Value| group["group"] == "g4" && group["members"][0]["up"] == true;
        if groups.iter().any(is_up) { Ok(()) } else { Err(format!("{groups:?}")) }
    })
    .await;

    // Move one shard first, so that searches span both versions.
    atoll.run(&["group", "drain", "g1", "--no-apply"]).await.expect(0);
    let moved = moves::wait_until_finished(&client, moves::start(&client, 0, "g4").await).await;
    assert_eq!(moved["phase"], "done", "{moved}");
    assert_keyword_search_finds_every_namespace(&client).await;
    reader.wait_for_successes(20, TIMEOUT).await;
    atoll.run(&["group", "drain", "g1"]).await.expect(0);
    poll::until("the old group to be removed", TIMEOUT, async || match atoll.run(&["group", "remove", "g1"]).await {
        run if run.code == 0 => Ok(()),
        run => Err(run.stderr),
    })
    .await;
    wait_for_requests(&writer, &reader).await;
    cluster.kill_worker(&old).await;
    wait_for_requests(&writer, &reader).await;

    let (writes, reads) = (writer.stop().await, reader.stop().await);
    let failed: Vec<_> = writes.iter().chain(&reads).filter(|request| !request.succeeded()).collect();
    assert!(failed.is_empty(), "{failed:?}");
    assert!(initial_entries(&client).await == before, "the upgrade changed entries");
    for collection in COLLECTIONS {
        let keys = writes.iter().map(|write| write.number).filter(|number| collection_of(*number) == collection);
        let entries = client.export(collection, Some("written")).await;
        let mut stored: Vec<u64> =
            entries.iter().map(|entry| entry["key"].as_str().unwrap().parse().unwrap()).collect();
        stored.sort_unstable();
        assert_eq!(stored, keys.collect::<Vec<_>>(), "{collection}");
    }
    wait_for_server(&new_dsn, "18").await;
    assert_keyword_search_finds_every_namespace(&client).await;
    cluster.finish(&["was removed from the cluster, where it was in group g1"]).await;
}

/// Returns the `bin` directory of a PostgreSQL `major` with pgvector. Without `candidate`, the agent
/// searches for one.
fn find_postgres(major: &str, candidate: Option<&Path>) -> Option<PathBuf> {
    let mut command = Command::new(binary_path("atoll-agent"));
    command.args(["pg", "--allow-old-pgvector", "--major", major]);
    if let Some(candidate) = candidate {
        command.arg("--pg-bin").arg(candidate);
    }
    let output = command.output().unwrap();
    output.status.success().then(|| PathBuf::from(String::from_utf8_lossy(&output.stdout).trim()))
}

async fn populate(client: &TestClient) {
    let settings = [
        json!({"dimensions": 4, "text_index": {"language": "english"}}),
        json!({"dimensions": 4, "index": {"kind": "hnsw"}}),
        json!({"dimensions": 4, "distribution": "reference"}),
    ];
    // PostgreSQL 17 stems "added" to "ad", and PostgreSQL 18 to "add".
    let entry = |number: u64| {
        json!({
            "namespace": format!("n{number}"), "key": "first", "vector": [1, number, 0.1, -1e-7],
            "value": "added Größe", "tags": ["a b", "é"], "metadata": {"ratio": 0.1, "city": "İzmir"},
        })
    };
    let lines: String = (0..NAMESPACES).map(entry).map(|entry| format!("{entry}\n")).collect();
    for (collection, settings) in COLLECTIONS.iter().zip(&settings) {
        client.put(&format!("/v1/collections/{collection}"), settings).await.expect(201);
        assert_eq!(client.import(collection, lines.clone()).await["written"], NAMESPACES);
    }
    assert_eq!(client.import("hnsw", random_entries("large", 1_500, 4)).await["written"], 1_500);
}

/// Waits until the server has the HNSW index, and asserts its major version.
async fn wait_for_server(dsn: &str, major: &str) {
    assert_eq!(sql::rows(dsn, "select current_setting('server_version_num')::int / 10000").await, [major]);
    poll::until("an HNSW index", TIMEOUT, async || match sql::try_rows(dsn, HNSW_INDEXES_SQL).await? {
        indexes if indexes.is_empty() => Err("there is none".to_owned()),
        _ => Ok(()),
    })
    .await;
}

/// Returns the sorted entries that [`populate`] wrote, with all their fields.
async fn initial_entries(client: &TestClient) -> Vec<String> {
    let mut entries = Vec::new();
    for collection in COLLECTIONS {
        let exported = client.export(collection, None).await;
        let initial = exported.iter().filter(|entry| entry["namespace"] != "written");
        entries.extend(initial.map(|entry| format!("{collection} {entry}")));
    }
    entries.sort();
    entries
}

async fn assert_keyword_search_finds_every_namespace(client: &TestClient) {
    keyword::wait_until_indexed(client, "text", "added").await;
    let body = json!({"mode": "keyword", "text": "added", "all": true, "k": 50});
    let response = keyword::search(client, "text", &body).await;
    assert_eq!(response["hits"].as_array().unwrap().len() as u64, NAMESPACES, "{response}");
}

fn collection_of(number: u64) -> &'static str {
    COLLECTIONS[(number % 3) as usize]
}

fn start_writer(client: &TestClient) -> TrafficGenerator {
    TrafficGenerator::start(client.clone(), |client, number| {
        let path = format!("/v1/collections/{}/namespaces/written/entries/{number}", collection_of(number));
        client.request(Method::PUT, &path).json(&json!({"vector": [1, number, 1, 1], "value": "running"}))
    })
}

/// Alternates between reads and vector searches of each collection, and keyword searches.
fn start_reader(client: &TestClient) -> TrafficGenerator {
    TrafficGenerator::start(client.clone(), |client, number| {
        let collection = format!("/v1/collections/{}", collection_of(number));
        let entry = format!("{collection}/namespaces/n{}/entries/first", number % NAMESPACES);
        let by_vector = json!({"vector": [1, number, 1, 1], "all": true});
        let by_keyword = json!({"mode": "keyword", "text": "added", "all": true});
        match number / 3 % 3 {
            0 => client.request(Method::GET, &entry),
            1 => client.request(Method::POST, &format!("{collection}/search")).json(&by_vector),
            _ => client.request(Method::POST, "/v1/collections/text/search").json(&by_keyword),
        }
    })
}

async fn wait_for_requests(writer: &TrafficGenerator, reader: &TrafficGenerator) {
    writer.wait_for_successes(20, TIMEOUT).await;
    reader.wait_for_successes(20, TIMEOUT).await;
}
