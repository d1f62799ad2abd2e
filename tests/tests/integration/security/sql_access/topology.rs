//! Verifies that grants follow moves, splits, new collections and failovers, and block none of them.

use super::{ACCESS_RETRY_LOG, Login, NO_TIMEOUTS, load, wait_for_no_sessions, wait_for_rows};
use atoll_proto::api::sql::SQL_LOGINS_PATH;
use cluster_tests::cluster::logs::WORKER_LOSS_LOGS;
use cluster_tests::cluster::moves;
use cluster_tests::cluster::reshard::{self, ReshardRequest};
use cluster_tests::cluster::sql::{self, SqlSession};
use cluster_tests::cluster::standbys::{self, PRIMARY_LOSS_LOGS};
use cluster_tests::{Cluster, ClusterOptions, CommandLine};

const ALL: [&str; 8] = ["a:1", "a:2", "a:3", "a:4", "b:1", "b:2", "b:3", "b:4"];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn grants_follow_a_move_and_a_split_that_an_open_session_cannot_stall() {
    let options = ClusterOptions { shards: 2, ..ClusterOptions::new("sql_moves") };
    let cluster = Cluster::start(options.workers(2).short_intervals()).await;
    let client = cluster.client();
    // The collection is newer than the login.
    let ada = Login::grant(&client, "ada").await;
    load(&client, &ALL).await;
    ada.wait_for_namespaces(&client, &ALL).await;

    let (shard, group) = moves::shard_of(&client, "notes", "a:1").await;
    let (source, target): (Vec<_>, Vec<_>) =
        cluster.layout().workers.into_iter().partition(|worker| worker.group == group);
    let reader = SqlSession::open(&ada.dsn(&source[0])).await;
    reader.run(NO_TIMEOUTS).await;
    reader.run(&format!("begin; select from s{shard:04}_g1.notes")).await;
    let id = moves::start(&client, shard, &target[0].group).await;
    assert_eq!(moves::wait_until_finished(&client, id).await["phase"], "done");
    moves::wait_for_cleanup(&cluster, &client).await;
    ada.wait_for_namespaces(&client, &ALL).await;

    ReshardRequest::split(shard).to(&group).run(&client).await;
    reshard::wait_for_cleanup(&cluster, &client).await;
    ada.wait_for_namespaces(&client, &ALL).await;

    let reader = SqlSession::open(&ada.dsn(&target[0])).await;
    let schema = sql::rows(&target[0].dsn, "select min(nspname::text) from pg_namespace where nspname ~ '^s0'").await;
    reader.run(NO_TIMEOUTS).await;
    reader.run(&format!("begin; select from {}.notes", schema[0])).await;
    client.delete("/v1/collections/notes").await.expect(200);
    cluster.finish(&[ACCESS_RETRY_LOG]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn grants_survive_a_failover_and_revoke_reaches_standbys() {
    let options = ClusterOptions { shards: 1, ..ClusterOptions::new("sql_failover") };
    let cluster = Cluster::start(options.workers(3).replicas(3)).await;
    let client = cluster.client();
    standbys::wait_until_healthy(&client).await;
    load(&client, &ALL).await;
    let ada = Login::grant(&client, "ada").await;
    ada.wait_for_namespaces(&client, &ALL).await;

    let old = standbys::primary(&client, "g1").await;
    CommandLine::new(client.base_url()).run(&["group", "failover", "g1"]).await.expect(0);
    standbys::wait_until_healthy(&client).await;
    assert_ne!(standbys::primary(&client, "g1").await, old);
    ada.wait_for_namespaces(&client, &ALL).await;

    let standby = cluster.layout().workers.into_iter().find(|worker| worker.name == old).unwrap();
    wait_for_rows(&ada.dsn(&standby), "select namespace from s0000_g1.notes order by 1", &ALL).await;
    let session = SqlSession::open(&ada.dsn(&standby)).await;
    client.delete(&format!("{SQL_LOGINS_PATH}/ada")).await.expect(200);
    wait_for_no_sessions(&standby.socket_dsn()).await;
    drop(session);
    let other_logs = [ACCESS_RETRY_LOG, "PostgreSQL is unavailable", "desired state"];
    cluster.finish(&[&WORKER_LOSS_LOGS[..], &PRIMARY_LOSS_LOGS[..], &other_logs[..]].concat()).await;
}
