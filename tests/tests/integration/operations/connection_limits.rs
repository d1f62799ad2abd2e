//! Verifies that other clients cannot take the coordinators' last connections, and that a server
//! without a free connection is reported as such.

#![allow(clippy::unwrap_used)]

use cluster_tests::api::findings;
use cluster_tests::cluster::logs::WORKER_LOSS_LOGS;
use cluster_tests::cluster::sql::SqlSession;
use cluster_tests::support::poll;
use cluster_tests::{Cluster, ClusterOptions, TestClient};
use serde_json::json;
use std::time::Duration;
use tokio_postgres::error::SqlState;
use tokio_postgres::{Client, NoTls};

const TIMEOUT: Duration = Duration::from_secs(60);
const ENTRY_PATH: &str = "/v1/collections/c/namespaces/n/entries/k";
const FULL_SERVER_LOGS: [&str; 3] = ["too many clients", "connection slots", r#""code":"shard-unavailable""#];
const DISCONNECT_COORDINATOR: &str =
    "select pg_terminate_backend(pid, 10000) from pg_stat_activity where usename = 'atoll_rw'";

/// Opens connections until the server rejects one.
async fn fill_server(dsn: &str, clients: &mut Vec<Client>) {
    loop {
        match tokio_postgres::connect(dsn, NoTls).await {
            Ok((client, connection)) => {
                tokio::spawn(connection);
                clients.push(client);
            }
            Err(error) => return assert_eq!(error.code(), Some(&SqlState::TOO_MANY_CONNECTIONS), "{error:?}"),
        }
    }
}

/// Starts a cluster with one entry, at [`ENTRY_PATH`].
async fn start_cluster(name: &'static str) -> Cluster {
    let options = ClusterOptions { pooled: false, ..ClusterOptions::new(name) };
    let cluster = Cluster::start(options.workers(1).shards(1)).await;

    let client = cluster.client();
    client.put("/v1/collections/c", &json!({"dimensions": 2})).await.expect(201);
    client.put(ENTRY_PATH, &json!({"vector": [1, 2]})).await.expect(201);
    cluster
}

async fn wait_for_read(client: &TestClient) {
    poll::until("a read to succeed", TIMEOUT, async || match client.get(ENTRY_PATH).await {
        response if response.status == 200 => Ok(()),
        response => Err(response.text()),
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs PostgreSQL 16 or newer as the default"]
async fn other_roles_cannot_take_the_reserved_connections() {
    let cluster = start_cluster("reserved_connections").await;
    let owner_dsn = cluster.layout().workers[0].owner_dsn();
    let admin = SqlSession::open(&owner_dsn).await;
    admin.run("create role app login password 'app'; grant connect on database atoll to app").await;
    admin.run(DISCONNECT_COORDINATOR).await;

    let mut others = Vec::new();
    fill_server(&format!("postgresql://app:app@{}", owner_dsn.split_once('@').unwrap().1), &mut others).await;
    wait_for_read(&cluster.client()).await;

    drop((admin, others));
    cluster.finish(&[&FULL_SERVER_LOGS[..], &WORKER_LOSS_LOGS].concat()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn server_without_a_free_connection_is_reported() {
    let cluster = start_cluster("connection_limits").await;
    let client = cluster.client();
    let owner_dsn = cluster.layout().workers[0].owner_dsn();
    let admin = SqlSession::open(&owner_dsn).await;
    let mut others = Vec::new();

    // Superusers can take every connection, so the agent gets none either.
    poll::until("the cause to be reported", TIMEOUT, async || {
        admin.run(DISCONNECT_COORDINATOR).await;
        fill_server(&owner_dsn, &mut others).await;
        let response = client.get(ENTRY_PATH).await;
        let found = findings::list(&client).await;
        let has = |code, detail| found.iter().any(|finding| findings::matches(finding, code, &[detail]));
        let is_reported = response.status == 503
            && response.text().contains("no free connection")
            && has("worker-unreachable", "no connection is free")
            && has("no-free-connection", "too many clients");
        if is_reported { Ok(()) } else { Err(format!("{} {found:#?}", response.text())) }
    })
    .await;

    drop((admin, others));
    wait_for_read(&client).await;
    findings::wait_for_none(&client).await;
    cluster.finish(&[&FULL_SERVER_LOGS[..], &WORKER_LOSS_LOGS].concat()).await;
}
