//! Follows `docs/how-to/migrate-from-ruvector.md`: imports a RuVector table that has an HNSW index.

#![allow(clippy::unwrap_used)]

use cluster_tests::api::command_line::path_arg;
use cluster_tests::cluster::external_postgres::require_extension;
use cluster_tests::cluster::sql;
use cluster_tests::{Cluster, ClusterOptions, CommandLine};
use serde_json::json;

/// With the index, a plain `select count(*)` returns 0.
const SOURCE_SQL: &str = "create extension ruvector;
    create table memories (id bigint primary key, tenant text, content text, embedding ruvector(3), metadata jsonb);
    insert into memories
        select n, 't' || n % 2, 'note ' || n, format('[%s,0.1,-1e-7]', n)::ruvector, jsonb_build_object('n', n)
          from generate_series(1, 500) n;
    insert into memories (id, tenant) values (0, 't0');
    create index on memories using hnsw (embedding ruvector_l2_ops);
    analyze memories";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs RuVector"]
async fn import_copies_an_indexed_ruvector_table() {
    let bin = require_extension("ruvector");
    let options = ClusterOptions { shards: 1, ..ClusterOptions::new("ruvector").workers(1) };
    let options = options.env("ATOLL_PG_BIN", path_arg(&bin)).env("ATOLL_AGENT__ALLOW_OLD_PGVECTOR", "true");
    let cluster = Cluster::start(options).await;
    let (client, atoll) = (cluster.client(), CommandLine::new(cluster.client().base_url()));
    // The source needs its own database, because both extensions define the access method `hnsw`.
    let worker = cluster.layout().workers[0].owner_dsn();
    sql::rows(&worker, "create database source").await;
    let source = format!("{}/source", worker.rsplit_once('/').unwrap().0);
    sql::rows(&source, SOURCE_SQL).await;

    atoll.run(&["collection", "create", "memories", "--dimensions", "3", "--metric", "l2"]).await.expect(0);
    let import = ["import", &source, "--table", "memories", "--namespace-column", "tenant", "--collection", "memories"];
    atoll.run(&import).await.expect(0).expect_stdout(&["501 rows, 501 imported (1 without a vector)"]);

    let search = json!({"vector": [7, 0, 0], "namespaces": ["t1"], "include": ["value", "metadata", "vector"]});
    let response = client.post("/v1/collections/memories/search", &search).await.expect(200).json();
    let hit = &response["hits"][0];
    assert_eq!([&hit["key"], &hit["value"], &hit["metadata"]], [&json!("7"), &json!("note 7"), &json!({"n": 7})]);
    assert_eq!(serde_json::from_value::<Vec<f32>>(hit["vector"].clone()).unwrap(), [7.0, 0.1, -1e-7]);
    cluster.finish(&[]).await;
}
