//! A shard arrives with its graphs, those of its namespaces and that over all its rows: they are there before the cut-over. So are its other
//! indexes and its statistics, and builds that were cut off leave nothing in the table's settings.

#![allow(clippy::unwrap_used)]

use cluster_tests::command_line::{CommandLine, argument};
use cluster_tests::moves::{begin, shard_of, wait_held, wait_nothing_left, wait_over};
use cluster_tests::wordnet::{self, Sample};
use cluster_tests::{Cluster, ClusterOptions, poll, sql};
use serde_json::json;
use std::time::Duration;

const PATIENCE: Duration = Duration::from_secs(90);
/// What each whole graph is over.
const GRAPHS: &str = "select coalesce(pg_get_expr(indpred, indrelid), 'all rows')
                        from pg_index join pg_class c on c.oid = indexrelid join pg_am on pg_am.oid = relam
                       where amname = 'hnsw' and indisvalid order by indpred is null";
const CUT_OFF: &str =
    "select pg_terminate_backend(pid, 10000) from pg_stat_activity where application_name like 'atoll-move-%'";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn moves_its_graphs() {
    let options = ClusterOptions { shards: 2, ..ClusterOptions::new("moves_its_graphs").workers(2).uncached() };
    let cluster = Cluster::start(options.short_intervals()).await;
    let (client, command_line) = (cluster.client(), CommandLine::new(cluster.client().base()));
    client.put("/v1/collections/c", &json!({"dimensions": 384, "index": {"scope": "both"}})).await.expect(201);
    let large = |entry| Sample { namespace: "large".to_owned(), ..entry };
    let entries: Vec<Sample> = wordnet::sample().into_iter().take(1_500).map(large).collect();
    let file = cluster.scratch().join("entries.jsonl");
    std::fs::write(&file, wordnet::ndjson(&entries)).unwrap();
    command_line.run(&["import", argument(&file), "--collection", "c", "--wait-for-graphs"]).await.expect(0);
    let (shard, from) = shard_of(&client, "c", "large").await;
    let source = cluster.layout().workers.into_iter().find(|worker| worker.group == from).unwrap();
    let target = cluster.layout().workers.into_iter().find(|worker| worker.group != from).unwrap();

    // Until then the shard is not the target's, whose agent would build what is missing by itself.
    let held = cluster.pauses().join("record-fencing");
    std::fs::write(&held, "").unwrap();
    std::fs::write(cluster.pauses().join("indexed"), "").unwrap();
    let id = begin(&client, shard, &target.group).await;
    wait_held(&cluster, "indexed", PATIENCE).await;
    sql::rows(&target.owner_dsn(), CUT_OFF).await;
    std::fs::remove_file(cluster.pauses().join("indexed")).unwrap();
    wait_held(&cluster, "record-fencing", PATIENCE).await;
    assert_eq!(sql::rows(&target.dsn, GRAPHS).await, ["(namespace = 'large'::text)", "all rows"]);
    let table = format!("'s{shard:04}_g1.c'::regclass");
    let shape = format!(
        "select pg_get_indexdef(indexrelid) from pg_index where indrelid = {table}
         union all select unnest(reloptions) from pg_class where oid = {table} order by 1"
    );
    assert_eq!(sql::rows(&target.dsn, &shape).await, sql::rows(&source.dsn, &shape).await);
    let analyzed = format!("select relname from pg_stat_user_tables where relid = {table} and analyze_count > 0");
    assert_eq!(sql::rows(&target.dsn, &analyzed).await, ["c"]);
    std::fs::remove_file(held).unwrap();
    assert_eq!(wait_over(&client, id).await["phase"], "done");

    let (vector, key) = (&entries[7].vector, &entries[7].key);
    for search in [json!({"vector": vector, "namespaces": ["large"]}), json!({"vector": vector, "all": true})] {
        poll::until("the graph to be walked", PATIENCE, async || {
            let answer = client.post("/v1/collections/c/search", &search).await.expect(200).json();
            assert_eq!(answer["hits"][0]["key"], json!(key), "{answer}");
            if answer["plan"]["strategies"]["hnsw"] == 1 { Ok(()) } else { Err(answer.to_string()) }
        })
        .await;
    }
    wait_nothing_left(&cluster, &client).await;
    cluster.finish(&[]).await;
}
