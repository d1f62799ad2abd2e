//! Verifies that other clients cannot take the coordinators' last connections, and that a server
//! without a free connection is reported as such.

#![allow(clippy::unwrap_used)]

use cluster_tests::api::entries::entry_path;
use cluster_tests::api::findings;
use cluster_tests::cluster::logs::WORKER_LOSS_LOGS;
use cluster_tests::cluster::sql::{self, SqlSession};
use cluster_tests::support::poll;
use cluster_tests::{Cluster, ClusterOptions};
use serde_json::json;
use std::time::Duration;
use tokio_postgres::error::SqlState;
use tokio_postgres::{Client, NoTls};

const TIMEOUT: Duration = Duration::from_secs(60);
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

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn server_without_a_free_connection_is_reported() {
    let options = ClusterOptions { shards: 1, pooled: false, ..ClusterOptions::new("connection_limits") }.workers(1);
    let cluster = Cluster::start(options).await;
    let (client, owner_dsn) = (cluster.client(), cluster.layout().workers[0].owner_dsn());
    client.put("/v1/collections/c", &json!({"dimensions": 2})).await.expect(201);
    let path = entry_path("c", "n", "k");
    client.put(&path, &json!({"vector": [1, 2]})).await.expect(201);
    let wait_for_read = async || {
        poll::until("a read to succeed", TIMEOUT, async || match client.get(&path).await {
            response if response.status == 200 => Ok(()),
            response => Err(response.text()),
        })
        .await;
    };
    let can_reserve = sql::rows(&owner_dsn, "show server_version_num").await[0].parse::<u32>().unwrap() >= 160_000;
    let (admin, mut others) = (SqlSession::open(&owner_dsn).await, Vec::new());

    if can_reserve {
        admin.run("create role app login password 'app'; grant connect on database atoll to app").await;
        admin.run(DISCONNECT_COORDINATOR).await;
        fill_server(&format!("postgresql://app:app@{}", owner_dsn.split_once('@').unwrap().1), &mut others).await;
        wait_for_read().await;
    } else {
        cluster_tests::report_skipped("PostgreSQL 15 cannot reserve connections");
    }

    // Superusers can take every connection, so the agent gets none either.
    poll::until("the cause to be reported", TIMEOUT, async || {
        admin.run(DISCONNECT_COORDINATOR).await;
        fill_server(&owner_dsn, &mut others).await;
        let response = client.get(&path).await;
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
    wait_for_read().await;
    findings::wait_for_none(&client).await;
    let allowed = ["too many clients", "connection slots", r#""code":"shard-unavailable""#];
    cluster.finish(&[&allowed[..], &WORKER_LOSS_LOGS].concat()).await;
}
