//! Verifies SQL logins on an external server that joins later, and whose agent is not a superuser.

use super::{
    ACCESS_RETRY_LOG, Login, NO_TIMEOUTS, SECRET, expect_termination, load, wait_for_no_sessions, wait_for_rows,
};
use atoll_proto::api::sql::SQL_LOGINS_PATH;
use cluster_tests::api::findings;
use cluster_tests::cluster::external_postgres::ExternalPostgres;
use cluster_tests::cluster::reshard::ReshardRequest;
use cluster_tests::cluster::sql::{self, SqlSession};
use cluster_tests::support::processes::signal;
use cluster_tests::{Cluster, ClusterOptions, CommandLine};
use rustix::process::Signal;

/// A cheap function that reports its argument, which the planner would like to call before any filter.
const SPY: &str = "set default_transaction_read_only = off; commit;
    create function pg_temp.spy(text) returns bool language plpgsql cost 0.0001
        as $$ begin if $1 <> 'own' then raise exception 'leaked %', $1; end if; return true; end $$";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn limited_login_waits_for_bypassrls_on_an_external_server() {
    let options = ClusterOptions { shards: 1, ..ClusterOptions::new("sql_external") };
    let mut cluster = Cluster::start(options.workers(1)).await;
    let client = cluster.client();
    load(&client, &["a:1", "b:1"]).await;
    let ada = Login::grant(&client, "ada", Some("a:")).await;
    let server = create_server(&cluster).await;
    let config = server.write_agent_config(&cluster, "atoll", &[server.port()]);
    cluster.start_with_config("w2", &config);

    let finding = findings::wait_for(&client, "sql-access-incomplete", &["w2", "BYPASSRLS"]).await;
    ReshardRequest::isolate("b:1").to("g2").run(&client).await;
    let granted = CommandLine::new(client.base_url()).run(&["sql", "grant", "bob", "--prefix", "b:"]).await;
    granted.expect(1).expect_stdout(&["created SQL login bob"]).expect_stderr(&["g2", "BYPASSRLS"]);
    let admin = server.dsn("atoll");
    let exposed = "select relname from pg_class where relname = 'notes'
                      and (relrowsecurity or has_table_privilege('atoll_sql_ada', oid, 'select'))";
    assert!(sql::rows(&admin, exposed).await.is_empty());

    sql::rows(&admin, finding["action"].as_str().unwrap().split_once(": ").unwrap().1).await;
    // A catalog change starts a pass at once.
    client.delete(&format!("{SQL_LOGINS_PATH}/bob")).await.expect(200);
    ada.wait_for_namespaces(&client, &["a:1"]).await;
    client.get("/v1/collections/notes/namespaces/b:1/entries/k").await.expect(200);

    // This server lets everybody create temporary functions and take advisory locks.
    let dsn = format!("postgresql://{}:{}@127.0.0.1:{}/atoll", ada.role, ada.password, server.port());
    let table = sql::rows(&admin, "select oid::regclass from pg_class where relname = 'notes'").await.remove(0);
    let spy = format!("{SPY}; commit; set enable_indexscan = off; set enable_bitmapscan = off");
    wait_for_rows(&dsn, &format!("{spy}; select count(*) from {table} where pg_temp.spy(value)"), &["0"]).await;
    assert_eq!(sql::rows(&admin, &format!("select value from {table}")).await, [SECRET]);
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

async fn create_server(cluster: &Cluster) -> ExternalPostgres {
    let server = ExternalPostgres::create(cluster, "external", cluster.first_port() + 201).await;
    let password = std::fs::read_to_string(server.password_file()).unwrap();
    let create_role = format!("create role atoll login createrole replication password $${password}$$");
    for statement in [
        create_role.as_str(),
        "grant pg_create_subscription, pg_read_all_stats to atoll",
        "drop database atoll",
        "create database atoll owner atoll encoding 'UTF8' template template0",
        "alter system set wal_level = logical",
        "alter system set max_slot_wal_keep_size = '4GB'",
    ] {
        sql::rows(&server.dsn("postgres"), statement).await;
    }
    sql::rows(&server.dsn("atoll"), "create extension vector").await;
    server.kill().await;
    server.start();
    server
}
