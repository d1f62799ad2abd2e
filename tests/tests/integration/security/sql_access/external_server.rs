//! Verifies SQL logins on an external server that joins later, and whose agent is not a superuser.

use super::{ACCESS_RETRY_LOG, Login, NO_TIMEOUTS, expect_termination, load, wait_for_no_sessions, wait_for_rows};
use atoll_proto::api::sql::SQL_LOGINS_PATH;
use cluster_tests::api::findings;
use cluster_tests::cluster::external_postgres::ExternalPostgres;
use cluster_tests::cluster::reshard::ReshardRequest;
use cluster_tests::cluster::sql::SqlSession;
use cluster_tests::support::poll;
use cluster_tests::support::processes::signal;
use cluster_tests::{Cluster, ClusterOptions};
use rustix::process::Signal;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn login_reaches_an_external_server_and_is_watched_there() {
    let options = ClusterOptions { shards: 1, ..ClusterOptions::new("sql_external") };
    let mut cluster = Cluster::start(options.workers(1)).await;
    let client = cluster.client();
    load(&client, &["a:1", "b:1"]).await;
    let ada = Login::grant(&client, "ada").await;
    let server = ExternalPostgres::create_with_limited_user(&cluster, "external", cluster.first_port() + 201).await;
    let config = server.write_agent_config(&cluster, "atoll", &[server.port()]);
    cluster.start_with_config("w2", &config);

    poll::until("the external server to register", super::TIMEOUT, async || {
        let workers = client.get("/v1/admin/workers").await.expect(200).json();
        let is_up = |worker: &serde_json::Value| worker["worker"] == "w2" && worker["up"] == true;
        if workers["workers"].as_array().unwrap().iter().any(is_up) { Ok(()) } else { Err(workers.to_string()) }
    })
    .await;
    ReshardRequest::isolate("b:1").to("g2").run(&client).await;
    ada.wait_for_namespaces(&client, &["a:1", "b:1"]).await;
    findings::wait_for(&client, "sql-access-incomplete", &["atoll_sql_no_ddl"]).await;

    // This server lets everybody create temporary objects and take advisory locks.
    let admin = server.dsn("atoll");
    let dsn = format!("postgresql://{}:{}@127.0.0.1:{}/atoll", ada.role, ada.password, server.port());
    let session = SqlSession::open(&dsn).await;
    session.run(&format!("{NO_TIMEOUTS}; select pg_advisory_lock(1, 2)")).await;
    wait_for_no_sessions(&admin).await;
    // A temporary view would block a drop or a move.
    expect_termination(&dsn, "begin; create temp view v as select; commit; select pg_sleep(1e6)").await;

    client.delete(&format!("{SQL_LOGINS_PATH}/ada")).await.expect(200);
    wait_for_rows(&admin, "select rolname from pg_roles where rolname ~ '^atoll_sql_'", &[]).await;
    signal(cluster.spawned_pid("w2").unwrap(), Signal::TERM);
    cluster.wait_for_clean_exit("w2").await;
    server.kill().await;
    cluster.finish(&[ACCESS_RETRY_LOG, "the agent is not responding"]).await;
}
