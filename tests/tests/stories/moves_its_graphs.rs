//! A shard arrives with its graphs, those of its namespaces and that over all its rows: they are there before the cut-over.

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

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn moves_its_graphs() {
    let options = ClusterOptions { shards: 2, ..ClusterOptions::new("moves_its_graphs").workers(2).uncached() };
    let cluster = Cluster::start(options.environment("ATOLL_AGENT__STATS__INTERVAL_SECONDS", "1")).await;
    let (client, command_line) = (cluster.client(), CommandLine::new(cluster.client().base()));
    client.put("/v1/collections/c", &json!({"dimensions": 384, "index": {"scope": "both"}})).await.expect(201);
    let large = |entry| Sample { namespace: "large".to_owned(), ..entry };
    let entries: Vec<Sample> = wordnet::sample().into_iter().take(1_500).map(large).collect();
    let file = cluster.scratch().join("entries.jsonl");
    std::fs::write(&file, wordnet::ndjson(&entries)).unwrap();
    command_line.run(&["import", argument(&file), "--collection", "c", "--wait-for-graphs"]).await.expect(0);
    let (shard, from) = shard_of(&client, "c", "large").await;
    let target = cluster.layout().workers.into_iter().find(|worker| worker.group != from).unwrap();

    // Until then the shard is not the target's, whose agent would build what is missing by itself.
    let held = cluster.pauses().join("record-fencing");
    std::fs::write(&held, "").unwrap();
    let id = begin(&client, shard, &target.group).await;
    wait_held(&cluster, "record-fencing", PATIENCE).await;
    assert_eq!(sql::rows(&target.dsn, GRAPHS).await, ["(namespace = 'large'::text)", "all rows"]);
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
