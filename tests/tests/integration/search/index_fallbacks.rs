//! Verifies that a search without a usable index is exact, or fails with a retryable error that
//! names the cause.

#![allow(clippy::unwrap_used)]

use cluster_tests::api::indexes::random_entries;
use cluster_tests::cluster::logs::WORKER_LOSS_LOGS;
use cluster_tests::cluster::sql;
use cluster_tests::data::seeded::SeededRng;
use cluster_tests::fixtures::quantized::{SEARCH_PATH, foreground_keys, near};
use cluster_tests::fixtures::{keyword, quantized};
use cluster_tests::support::poll;
use cluster_tests::support::processes::signal;
use cluster_tests::{Cluster, ClusterOptions, TestClient};
use http::Method;
use rustix::process::Signal;
use serde_json::{Value, json};
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(60);
/// Makes each distance take 5 ms, so that a scan of a table exceeds any deadline.
const SLOW_DISTANCE: &str = "
    create or replace function public.cosine_distance(public.vector, public.vector) returns float8
        language plpgsql immutable strict cost 1 as
        $$ begin
            perform pg_sleep(0.005);
            return 1 - public.inner_product($1, $2) / (public.vector_norm($1) * public.vector_norm($2));
        end $$";

/// Asserts that a default search returns the hits of an exact one, and that every shard reports
/// `cause` as the reason for its fallback. Returns the response.
async fn assert_exact_fallback(client: &TestClient, collection: &str, vector: &[f32], cause: &str) -> Value {
    let path = format!("/v1/collections/{collection}/search");
    let response = client.post(&path, &quantized::request(vector)).await.expect(200).json();
    let exact = client.post(&path, &json!({"vector": vector, "all": true, "exact": true})).await.expect(200).json();
    assert_eq!((&response["hits"], &response["complete"]), (&exact["hits"], &json!(true)));
    assert!(quantized::shards(&response).iter().all(|shard| shard["run"]["fallback"] == cause), "{response}");
    response
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn search_falls_back_to_exact_scan_if_agent_hangs_or_dies() {
    let mut cluster =
        Cluster::start(ClusterOptions { shards: 2, ..ClusterOptions::new("index_agent_down").workers(1) }).await;
    let client = cluster.client();
    quantized::create(&client).await;
    keyword::enable(&client).await;
    let (worker, table) = quantized::table_of_n0(&cluster, &client).await;
    // The planner assumes that an exact scan is large until the table's rows have been counted.
    sql::rows(
        &worker.owner_dsn(),
        &format!(
            "insert into {table} (namespace, key, embedding, version, created_at, updated_at) \
             select namespace, key || '-' || copy, embedding + embedding * embedding, 1, now(), now() \
             from {table}, generate_series(1, 3) as copy"
        ),
    )
    .await;
    poll::until("the rows to be counted", TIMEOUT, async || {
        let response = quantized::search(&client).await;
        let rows: u64 = quantized::shards(&response).iter().filter_map(|shard| shard["rows"].as_u64()).sum();
        if rows > 7_000 { Ok(()) } else { Err(rows.to_string()) }
    })
    .await;

    signal(worker.agent_pid, Signal::STOP);
    quantized::put(&client, "while-hung", &near()).await;
    assert_eq!(
        foreground_keys(&assert_exact_fallback(&client, "c", &near(), "agent_unavailable").await),
        ["while-hung"]
    );
    // A search waits for a hung agent for a share of its deadline, so this deadline is short.
    let hung = client.request(Method::POST, SEARCH_PATH).header("X-Timeout-Ms", "15000").json(&keyword::request());
    let response = hung.send().await.expect(200).json();
    assert_eq!(keyword::compare(&response, &keyword::documents(&client).await), Ok(()));
    cluster.kill(worker.agent_pid).await;
    quantized::put(&client, "while-dead", &near()).await;
    assert_eq!(
        foreground_keys(&assert_exact_fallback(&client, "c", &near(), "agent_unavailable").await),
        ["while-dead", "while-hung"]
    );
    let response = keyword::assert_current(&client).await;
    let shards = quantized::shards(&response);
    assert!(shards.iter().all(|shard| shard["run"]["fallback"] == "agent_unavailable"), "{response}");

    sql::rows(&worker.owner_dsn(), SLOW_DISTANCE).await;
    let too_slow =
        client.request(Method::POST, SEARCH_PATH).header("X-Timeout-Ms", "500").json(&quantized::request(&near()));
    let problem = too_slow.send().await.expect_problem(503, "shard-unavailable");
    assert_eq!((&problem["retryable"], &problem["failures"][0]["reason"]), (&json!(true), &json!("index_unavailable")));
    assert!(problem["detail"].as_str().unwrap().contains("agent_unavailable"), "{problem}");

    cluster.start_member(&worker.name);
    assert_eq!(
        foreground_keys(&quantized::wait_until_indexed(&client, "c", &near()).await),
        ["while-dead", "while-hung"]
    );
    keyword::assert_indexed(&client).await;
    cluster.finish(&[&WORKER_LOSS_LOGS[..], &["could not use its index"]].concat()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn table_is_scanned_until_its_index_is_built() {
    let cluster = Cluster::start(ClusterOptions::new("index_not_built").workers(1).shards(1)).await;
    let client = cluster.client();
    quantized::create(&client).await;

    quantized::pause(&cluster).await;
    client.put("/v1/collections/new", &json!({"dimensions": 16})).await.expect(201);
    assert_eq!(client.import("new", random_entries("n", 1_500, 16)).await["written"], 1_500);

    let query = SeededRng::new(3).vector(16);
    assert_exact_fallback(&client, "new", &query, "index_building").await;
    assert!(quantized::is_fully_indexed(&quantized::search(&client).await), "the other collection keeps its index");

    quantized::resume(&cluster);
    quantized::wait_until_indexed(&client, "new", &query).await;
    cluster.finish(&[]).await;
}

/// The training sample is the first result with a `vector` column on its connection, and is large.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn index_of_existing_wide_vectors_is_built_on_a_new_connection() {
    let cluster = Cluster::start(ClusterOptions::new("index_new_connection").workers(1).shards(1)).await;
    let client = cluster.client();
    let settings = |kind: &str| json!({"dimensions": 768, "index": {"kind": kind}});
    client.put("/v1/collections/c", &settings("none")).await.expect(201);
    assert_eq!(client.import("c", random_entries("n", 1_500, 768)).await["written"], 1_500);

    // The default collection's index would otherwise use each connection first.
    client.delete("/v1/collections/memory_entries").await.expect(200);
    sql::rows(&cluster.layout().workers[0].owner_dsn(), quantized::TERMINATE_CONNECTIONS).await;

    client.put("/v1/collections/c", &settings("quantized")).await.expect(200);
    quantized::wait_until_indexed(&client, "c", &SeededRng::new(3).vector(768)).await;
    cluster.finish(&[]).await;
}
