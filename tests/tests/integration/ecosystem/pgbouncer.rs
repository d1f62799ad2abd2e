//! Coordinators that connect to their workers through PgBouncer in transaction mode.

#![allow(clippy::unwrap_used)]

use cluster_tests::api::entries::entry_path;
use cluster_tests::api::findings;
use cluster_tests::cluster::external_postgres::{ExternalPostgres, SUPERUSER};
use cluster_tests::cluster::pgbouncer::PgBouncerSetup;
use cluster_tests::cluster::{moves, sql};
use cluster_tests::support::poll;
use cluster_tests::support::processes::signal;
use cluster_tests::workload::traffic::TrafficGenerator;
use cluster_tests::{Cluster, ClusterOptions, TestClient};
use http::Method;
use rustix::process::Signal;
use serde_json::json;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

const TIMEOUT: Duration = Duration::from_secs(60);
const FAILED_REQUEST_LOG: &str = r#""code":"shard-unavailable""#;

async fn wait_for_write(client: &TestClient, vector: &[f32]) {
    poll::until("a write to succeed", TIMEOUT, async || {
        let response = client.put(&entry_path("c", "n", "probe"), &json!({"vector": vector})).await;
        if [200, 201].contains(&response.status) { Ok(()) } else { Err(response.text()) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs PgBouncer"]
async fn writes_survive_a_move_and_a_pgbouncer_restart() {
    let options = ClusterOptions { shards: 2, ..ClusterOptions::new("pgbouncer_writes") }.workers(2).pooled();
    let mut cluster = Cluster::start(options.without_cache()).await;
    let client = cluster.client();
    client.put("/v1/collections/c", &json!({"dimensions": 2})).await.expect(201);
    let writer = TrafficGenerator::start(cluster.client(), |client, number| {
        client.request(Method::PUT, &entry_path("c", "n", &number.to_string())).json(&json!({"vector": [1, number]}))
    });
    writer.wait_for_successes(20, TIMEOUT).await;

    let (shard, source) = moves::shard_of(&client, "c", "n").await;
    let workers = cluster.layout().workers;
    let target = workers.iter().position(|worker| worker.group != source).unwrap();
    let id = moves::start(&client, shard, &workers[target].group).await;
    assert_eq!(moves::wait_until_finished(&client, id).await["phase"], "done");
    moves::wait_for_cleanup(&cluster, &client).await;

    // Writes fail without PgBouncer, so they pass through it.
    let pgbouncer = cluster.pgbouncer(target + 1);
    pgbouncer.kill();
    writer.wait_for_failure_since(Instant::now(), TIMEOUT).await;
    pgbouncer.restart_with(&pgbouncer.setup.clone()).await;
    writer.wait_for_successes(writer.successes() + 20, TIMEOUT).await;
    let records = writer.stop().await;
    let entries = client.export("c", Some("n")).await;
    let stored: BTreeSet<&str> = entries.iter().map(|entry| entry["key"].as_str().unwrap()).collect();
    for record in records.iter().filter(|record| record.succeeded()) {
        assert!(stored.contains(record.number.to_string().as_str()), "write {} was lost", record.number);
    }

    row_security_is_off(&client, &workers[target].owner_dsn()).await;
    recreated_collection_is_readable(&client).await;
    cluster.finish(&[FAILED_REQUEST_LOG, "outcome", findings::DRIFT_CORRECTED_LOG]).await;
}

/// With `row_security = on`, a policy would hide the rows, and the count would succeed with 0.
async fn row_security_is_off(client: &TestClient, owner_dsn: &str) {
    let namespace = client.get("/v1/collections/c/namespaces/n").await.expect(200).json();
    let table = format!("{}.c", namespace["schema"].as_str().unwrap());
    poll::until("a read to be rejected", TIMEOUT, async || {
        // The agent may repair the table at any time.
        sql::rows(owner_dsn, &format!("alter table {table} enable row level security")).await;
        let response = client.post("/v1/collections/c/entries/count", &json!({"namespace": "n"})).await;
        assert_ne!(response.json()["count"], 0);
        if response.status == 503 { Ok(()) } else { Err(response.text()) }
    })
    .await;
    sql::rows(owner_dsn, &format!("alter table {table} disable row level security")).await;
}

/// PgBouncer keeps the statements that were prepared for the old table, whose result type differs.
async fn recreated_collection_is_readable(client: &TestClient) {
    let get = json!({"ids": [{"namespace": "n", "key": "probe"}], "include": ["vector"]});
    for vector in [&[1.0, 2.0, 3.0][..], &[1.0, 2.0, 3.0, 4.0]] {
        let dropped = client.delete("/v1/collections/c").await;
        assert!(dropped.status < 300, "{}", dropped.text());
        client.put("/v1/collections/c", &json!({"dimensions": vector.len()})).await.expect(201);
        wait_for_write(client, vector).await;
        let mut successes = 0;
        poll::until("reads on every server connection", TIMEOUT, async || {
            let response = client.post("/v1/collections/c/entries/get", &get).await;
            successes = if response.status == 200 { successes + 1 } else { 0 };
            if successes == 8 { Ok(()) } else { Err(response.text()) }
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs PgBouncer"]
async fn each_wrong_pgbouncer_setup_is_named() {
    let options = ClusterOptions { shards: 2, ..ClusterOptions::new("pgbouncer_setups") }.workers(2).pooled();
    let mut cluster = Cluster::start(options).await;
    let (client, workers) = (cluster.client(), cluster.layout().workers);
    client.put("/v1/collections/c", &json!({"dimensions": 2})).await.expect(201);
    let (_, group) = moves::shard_of(&client, "c", "n").await;
    let index = workers.iter().position(|worker| worker.group == group).unwrap();
    sql::rows(&workers[index].owner_dsn(), "create database other").await;
    let correct = cluster.pgbouncer(index + 1).setup.clone();
    let other_port = cluster.pgbouncer(2 - index).setup.server_port;
    let log = cluster.dev_dir().join("logs/coordinator-1.log");
    for (setup, message) in [
        (PgBouncerSetup { pool_mode: "statement", ..correct.clone() }, "does not keep a transaction"),
        (PgBouncerSetup { max_prepared_statements: 0, ..correct.clone() }, "does not track prepared statements"),
        (PgBouncerSetup { password: "wrong".to_owned(), ..correct.clone() }, "rejected the login"),
        (PgBouncerSetup { server_port: other_port, ..correct.clone() }, "leads to the server of worker"),
        (PgBouncerSetup { server_database: "other", ..correct.clone() }, "leads to the database other"),
    ] {
        cluster.pgbouncer(index + 1).restart_with(&setup).await;
        findings::wait_for(&client, "worker-unreachable", &[message]).await;
        assert!(std::fs::read_to_string(&log).unwrap().contains(message), "{message}");
        client.put(&entry_path("c", "n", "k"), &json!({"vector": [1, 2]})).await.expect(503);
    }
    cluster.pgbouncer(index + 1).restart_with(&correct).await;
    wait_for_write(&client, &[1.0, 2.0]).await;
    cluster.finish(&[FAILED_REQUEST_LOG, "connection pooler is misconfigured"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs PgBouncer"]
async fn agent_that_is_pointed_at_pgbouncer_names_the_setting() {
    let options = ClusterOptions { shards: 1, ..ClusterOptions::new("pgbouncer_agent") }.workers(1).pooled();
    let mut cluster = Cluster::start(options).await;
    // PgBouncer rejects the startup options before it looks at the user or the server.
    let server = ExternalPostgres::create(&cluster, "external", cluster.first_port() + 201).await;
    let port = cluster.pgbouncer(1).port;
    let config = server.write_agent_config(&cluster, SUPERUSER, &[port]);
    let agent = cluster.start_with_config("w2", &config);
    let log = cluster.dev_dir().join("logs/w2.log");
    poll::until("the agent to name the setting", TIMEOUT, async || {
        let text = std::fs::read_to_string(&log).unwrap();
        if text.contains("postgres.pooler_port") { Ok(()) } else { Err(text) }
    })
    .await;
    assert!(!std::fs::read_to_string(&log).unwrap().contains("PostgreSQL is unavailable"));
    signal(agent, Signal::TERM);
    cluster.wait_for_clean_exit("w2").await;
    server.kill().await;
    cluster.finish(&["postgres.pooler_port"]).await;
}
