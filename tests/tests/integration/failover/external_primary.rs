//! Verifies failover of a worker in external mode, whose two PostgreSQL servers are replicated by
//! another tool. The agent has both endpoints and must use the one that accepts writes.
//!
//! The test promotes the standby under load, restarts the old primary (split brain), replaces it
//! with a server of another PostgreSQL cluster, and finally demotes the last server to a standby.

#![allow(clippy::unwrap_used)]

use cluster_tests::api::client::TestRequest;
use cluster_tests::cluster::external_postgres::{ExternalPostgres, SUPERUSER};
use cluster_tests::cluster::sql;
use cluster_tests::support::poll;
use cluster_tests::workload::traffic::{RequestRecord, TrafficGenerator, longest_gap};
use cluster_tests::{Cluster, ClusterOptions, CommandLine, TestClient};
use http::Method;
use serde_json::{Value, json};
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(90);
const ENDPOINT_REJECTED: &str = "rejected an endpoint that is not this worker's server";
const SECOND_PRIMARY: &str = "ignoring an additional endpoint that accepts writes";
const NO_USABLE_ENDPOINT: &str = "no usable PostgreSQL endpoint";
const ALLOWED_LOG_LINES: [&str; 15] = [
    "\"target\":\"openraft::",
    ENDPOINT_REJECTED,
    SECOND_PRIMARY,
    NO_USABLE_ENDPOINT,
    r#""code":"shard-unavailable""#,
    r#""code":"write-outcome-unknown""#,
    r#""code":"deadline-exceeded""#,
    "failed to write a batch to a shard",
    "PostgreSQL is unavailable",
    "desired state not applied",
    "the agent could not apply the desired state; will retry",
    // Background tasks that were running on a server when it was killed.
    "failed to count",
    "failed to delete expired rows",
    "failed to maintain the namespace directory",
    "failed to collect some PostgreSQL metrics",
];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn external_worker_follows_the_promoted_standby() {
    let options = ClusterOptions {
        shards: 10,
        ..ClusterOptions::new("external_primary_failover").short_deadline().short_intervals()
    };
    let mut cluster = Cluster::start(options.coordinators(2).workers(1).without_cache()).await;
    let client = cluster.client();
    client.put("/v1/collections/c", &json!({"dimensions": 2})).await.expect(201);
    client.wait_until_active("c").await;
    let ports = [201, 202].map(|offset| cluster.first_port() + offset);
    let first = ExternalPostgres::create(&cluster, "first", ports[0]).await;
    let second = first.create_standby(&cluster, "second", ports[1]);
    let synchronous = "alter system set synchronous_standby_names = 'second'";
    sql::rows(&first.dsn("postgres"), synchronous).await;
    sql::rows(&first.dsn("postgres"), "select pg_reload_conf()").await;
    first.wait_for("select sync_state from pg_stat_replication", "sync").await;

    // List the standby first, so that the agent cannot simply use the first endpoint.
    let config = first.write_agent_config(&cluster, SUPERUSER, &[ports[1], ports[0]]);
    let agent_pid = cluster.start_with_config("w2", &config);
    wait_for_group(&client, |group| group["members"][0]["up"] == true).await;
    CommandLine::new(client.base_url()).run(&["group", "drain", "g1"]).await.expect(0);
    let drained = wait_for_group(&client, |group| group["shards"] == 10).await;
    assert_eq!(drained["generation"], 1);

    // Promote the standby while clients write.
    let writers = [1, 2].map(|writer| {
        TrafficGenerator::start(cluster.client_for(writer), move |client, number| write_request(client, writer, number))
    });
    for writer in &writers {
        writer.wait_for_successes(30, TIMEOUT).await;
    }
    first.kill().await;
    second.promote();
    for writer in &writers {
        writer.wait_for_successes(30, TIMEOUT).await;
    }
    wait_for_group(&client, |group| group["generation"] == 2).await;
    for (coordinator, writer) in (1..).zip(writers) {
        let requests = writer.stop().await;
        println!("coordinator {coordinator}: longest gap between writes {:?}", longest_gap(&requests));
        assert_acknowledged_writes_exist(&cluster.client_for(3 - coordinator), coordinator, &requests).await;
    }
    assert_eq!(cluster.spawned_pid("w2"), Some(agent_pid));

    // The old primary restarts and still accepts writes. The agent must ignore it.
    first.start();
    wait_for_log(&cluster, SECOND_PRIMARY).await;
    assert_write_succeeds(&client, "with the old primary").await;
    assert_eq!(wait_for_group(&client, |_| true).await["generation"], 2);
    first.kill().await;

    // A server of another PostgreSQL cluster is rejected, even when no other endpoint is up.
    drop(first);
    let foreign = ExternalPostgres::create(&cluster, "foreign", ports[0]).await;
    wait_for_log(&cluster, ENDPOINT_REJECTED).await;
    assert_write_succeeds(&client, "with a foreign server").await;
    second.kill().await;
    wait_for_group(&client, |group| group["members"][0]["up"] == false).await;
    wait_for_log(&cluster, NO_USABLE_ENDPOINT).await;
    let rejected = client.put("/v1/collections/c/namespaces/n/entries/rejected", &json!({"vector": [1, 1]})).await;
    assert_eq!(rejected.status, 503, "{}", rejected.text());
    let atoll_schemas = "select count(*)::text from pg_namespace where nspname ~ '^(atoll|s[0-9])'";
    assert_eq!(sql::rows(&foreign.dsn("atoll"), atoll_schemas).await, ["0"]);
    second.start();
    poll::until("writes to resume", TIMEOUT, async || {
        let put = client.put("/v1/collections/c/namespaces/n/entries/back", &json!({"vector": [1, 1]})).await;
        if put.status < 300 { Ok(()) } else { Err(put.text()) }
    })
    .await;
    assert_eq!(wait_for_group(&client, |_| true).await["generation"], 2);

    // Demote the last server. A standby may be stale, so it must not serve reads in place of a
    // primary.
    second.kill().await;
    second.start_as_standby();
    let read = client.get("/v1/collections/c/namespaces/n/entries/back").await;
    assert_eq!(read.status, 503, "{}", read.text());
    let search = json!({"vector": [1, 1], "namespaces": ["n"]});
    client.post("/v1/collections/c/search", &search).await.expect_problem(503, "shard-unavailable");
    // A count reads 10 shards in batches.
    client.post("/v1/collections/c/entries/count", &json!({})).await.expect_problem(503, "shard-unavailable");
    second.kill().await;
    foreign.kill().await;
    cluster.finish(&ALLOWED_LOG_LINES).await;
}

fn writer_entry_path(writer: u16, number: u64) -> String {
    format!("/v1/collections/c/namespaces/n{writer}-{}/entries/{number}", number % 20)
}

fn write_request(client: &TestClient, writer: u16, number: u64) -> TestRequest<'_> {
    client.request(Method::PUT, &writer_entry_path(writer, number)).json(&json!({"vector": [1, number % 10]}))
}

/// Asserts that a write succeeds on the first attempt.
async fn assert_write_succeeds(client: &TestClient, key: &str) {
    let path = format!("/v1/collections/c/namespaces/n/entries/{}", key.replace(' ', "-"));
    client.put(&path, &json!({"vector": [1, 1]})).await.expect(201);
}

async fn assert_acknowledged_writes_exist(client: &TestClient, writer: u16, requests: &[RequestRecord]) {
    let acknowledged: Vec<&RequestRecord> = requests.iter().filter(|request| request.succeeded()).collect();
    assert!(acknowledged.len() >= 60);
    for request in acknowledged {
        client.get(&writer_entry_path(writer, request.number)).await.expect(200);
    }
}

/// Waits until the external group satisfies `predicate`, and returns the group.
async fn wait_for_group(client: &TestClient, predicate: impl Fn(&Value) -> bool) -> Value {
    poll::until("the external group to reach the expected state", TIMEOUT, async || {
        let groups = client.get("/v1/admin/groups").await.expect(200).json();
        let group = groups["groups"].as_array().unwrap().iter().find(|group| group["group"] == "g2").cloned();
        match group {
            Some(group) if predicate(&group) => Ok(group),
            Some(_) | None => Err(groups.to_string()),
        }
    })
    .await
}

async fn wait_for_log(cluster: &Cluster, text: &str) {
    let path = cluster.dev_dir().join("logs/w2.log");
    poll::until(text, TIMEOUT, async || {
        let log = std::fs::read_to_string(&path).unwrap_or_default();
        if log.contains(text) { Ok(()) } else { Err(log) }
    })
    .await;
}
