//! Verifies that a move builds the HNSW index, the other indexes and the statistics before the
//! cutover. An interrupted build leaves no duplicate index and no table storage parameters behind.
//!
//! The cutover is the step in which the target takes over the shard. A failpoint is a file that
//! pauses a process at the named step until the file is removed.

#![allow(clippy::unwrap_used)]

use cluster_tests::api::command_line::{CommandLine, path_arg};
use cluster_tests::api::indexes::HNSW_INDEXES_SQL;
use cluster_tests::cluster::moves::{shard_of, start, wait_for_cleanup, wait_for_failpoint, wait_until_finished};
use cluster_tests::cluster::sql;
use cluster_tests::data::wordnet;
use cluster_tests::data::wordnet::SampleEntry;
use cluster_tests::support::poll;
use cluster_tests::{Cluster, ClusterOptions};
use serde_json::json;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(90);
const TERMINATE_MOVE_BACKENDS: &str =
    "select pg_terminate_backend(pid, 10000) from pg_stat_activity where application_name like 'atoll-move-%'";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn move_builds_indexes_and_statistics_before_cutover() {
    let options = ClusterOptions { shards: 2, ..ClusterOptions::new("moves_hnsw_index").workers(2).without_cache() };
    let cluster = Cluster::start(options.short_intervals()).await;
    let (client, command_line) = (cluster.client(), CommandLine::new(cluster.client().base_url()));
    client.put("/v1/collections/c", &json!({"dimensions": 384, "index": {"kind": "hnsw"}})).await.expect(201);
    let large = |entry| SampleEntry { namespace: "large".to_owned(), ..entry };
    let entries: Vec<SampleEntry> = wordnet::sample().into_iter().take(1_500).map(large).collect();
    let file = cluster.scratch_dir().join("entries.jsonl");
    std::fs::write(&file, wordnet::ndjson(&entries)).unwrap();
    command_line.run(&["import", path_arg(&file), "--collection", "c", "--wait-for-index"]).await.expect(0);
    let (shard, from) = shard_of(&client, "c", "large").await;
    let source = cluster.layout().workers.into_iter().find(|worker| worker.group == from).unwrap();
    let target = cluster.layout().workers.into_iter().find(|worker| worker.group != from).unwrap();

    // Pause before the cutover. Once the target owns the shard, its agent would build any missing
    // index automatically.
    let failpoint = cluster.failpoint_dir().join("record-fencing");
    std::fs::write(&failpoint, "").unwrap();
    std::fs::write(cluster.failpoint_dir().join("indexed"), "").unwrap();
    let id = start(&client, shard, &target.group).await;
    wait_for_failpoint(&cluster, "indexed", TIMEOUT).await;
    sql::rows(&target.owner_dsn(), TERMINATE_MOVE_BACKENDS).await;
    std::fs::remove_file(cluster.failpoint_dir().join("indexed")).unwrap();
    wait_for_failpoint(&cluster, "record-fencing", TIMEOUT).await;
    let built = sql::rows(&target.dsn, HNSW_INDEXES_SQL).await;
    assert_eq!(built.len(), 1, "{built:?}");
    let table = format!("'s{shard:04}_g1.c'::regclass");
    let definitions = format!(
        "select regexp_replace(pg_get_indexdef(indexrelid), '_hnsw_[0-9_]+', 'hnsw') from pg_index \
         where indrelid = {table}
         union all select unnest(reloptions) from pg_class where oid = {table} order by 1"
    );
    assert_eq!(sql::rows(&target.dsn, &definitions).await, sql::rows(&source.dsn, &definitions).await);
    let analyzed = format!("select relname from pg_stat_user_tables where relid = {table} and analyze_count > 0");
    assert_eq!(sql::rows(&target.dsn, &analyzed).await, ["c"]);
    std::fs::remove_file(failpoint).unwrap();
    assert_eq!(wait_until_finished(&client, id).await["phase"], "done");

    let (vector, key) = (&entries[7].vector, &entries[7].key);
    let search = json!({"vector": vector, "all": true, "ef": 100});
    poll::until("a search to use the index", TIMEOUT, async || {
        let response = client.post("/v1/collections/c/search", &search).await.expect(200).json();
        assert_eq!(response["hits"][0]["key"], json!(key), "{response}");
        if response["plan"]["strategies"]["hnsw"] == 1 { Ok(()) } else { Err(response.to_string()) }
    })
    .await;
    cluster_tests::api::indexes::wait_until_ready(&client, "c").await;
    assert_eq!(sql::rows(&target.dsn, HNSW_INDEXES_SQL).await, built, "the target's agent keeps the move's index");
    wait_for_cleanup(&cluster, &client).await;
    cluster.finish(&[]).await;
}
