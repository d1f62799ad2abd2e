//! Verifies that a link gives the right rows or an error, whatever has changed in the cluster.

use super::super::{ACCESS_RETRY_LOG, Login, TIMEOUT, wait_for_rows};
use super::{COUNT, UserDatabase, WORDS, create_labels};
use atoll_proto::internal::sql_access::WATCHDOG_APPLICATION_NAME;
use cluster_tests::cluster::logs::WORKER_LOSS_LOGS;
use cluster_tests::cluster::moves;
use cluster_tests::cluster::reshard::{self, ReshardRequest};
use cluster_tests::cluster::sql::{self, SqlSession};
use cluster_tests::cluster::standbys::{self, PRIMARY_LOSS_LOGS};
use cluster_tests::support::poll;
use cluster_tests::support::processes::signal;
use cluster_tests::{Cluster, ClusterOptions};
use rustix::process::Signal;
use serde_json::json;

/// Pauses a job after its cutover, while the source still has the old rows.
const BEFORE_CLEANUP: &str = "before-drop_retired_schema";
const LABELS: &str = "select value from atoll.labels order by value";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs postgres_fdw"]
async fn link_equals_a_single_table_before_and_after_a_split() {
    let options = ClusterOptions { shards: 2, ..ClusterOptions::new("link_split") };
    let cluster = Cluster::start(options.workers(2).short_intervals()).await;
    let client = cluster.client();
    let database = UserDatabase::start(&cluster).await;

    database.link(&[]).await.expect(0).expect_stdout(&["on 2 shards"]);
    database.assert_equals_single_table().await;

    let plan = database.rows("explain verbose select value from atoll.notes where namespace = 'n1'").await;
    let is_filtered_remotely = |line: &&String| line.contains("Remote SQL") && line.contains("namespace = 'n1'");
    assert_eq!(plan.iter().filter(is_filtered_remotely).count(), 2, "{plan:#?}");

    // Half of the shard keeps its ID and its server.
    let failpoint = cluster.failpoint_dir().join(BEFORE_CLEANUP);
    std::fs::write(&failpoint, "").unwrap();
    let id = ReshardRequest::split(0).to(&reshard::placements(&client).await[&1].group).start(&client).await;
    moves::wait_for_failpoint(&cluster, BEFORE_CLEANUP, TIMEOUT).await;
    database.write_batch(1).await;
    database.assert_fails(COUNT, "s0000_g1.notes").await;

    database.link(&[]).await.expect(0).expect_stdout(&["on 3 shards"]);
    database.assert_equals_single_table().await;

    std::fs::remove_file(failpoint).unwrap();
    reshard::wait_until_done(&client, id).await;
    database.assert_equals_single_table().await;

    database.server.kill().await;
    cluster.finish(&[ACCESS_RETRY_LOG]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs postgres_fdw"]
async fn stale_link_fails_after_a_move_while_the_old_rows_exist() {
    let options = ClusterOptions { shards: 2, ..ClusterOptions::new("link_move") };
    let cluster = Cluster::start(options.workers(2).short_intervals()).await;
    let client = cluster.client();
    let database = UserDatabase::start(&cluster).await;
    database.link(&[]).await.expect(0);

    let group = reshard::placements(&client).await[&0].group.clone();
    let (source, target): (Vec<_>, Vec<_>) =
        cluster.layout().workers.into_iter().partition(|worker| worker.group == group);

    let failpoint = cluster.failpoint_dir().join(BEFORE_CLEANUP);
    std::fs::write(&failpoint, "").unwrap();
    let id = moves::start(&client, 0, &target[0].group).await;
    moves::wait_for_failpoint(&cluster, BEFORE_CLEANUP, TIMEOUT).await;
    database.write_batch(1).await;

    let old_rows = format!("select count(*) from retired_{id}_s0000_g1.notes");
    assert_ne!(sql::rows(&source[0].owner_dsn(), &old_rows).await, ["0"]);
    database.assert_fails(COUNT, "s0000_g1.notes").await;

    database.link(&[]).await.expect(0);
    database.assert_equals_single_table().await;

    std::fs::remove_file(failpoint).unwrap();
    reshard::wait_until_done(&client, id).await;
    database.server.kill().await;
    cluster.finish(&[ACCESS_RETRY_LOG]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs postgres_fdw"]
async fn stale_link_fails_after_a_switchover_while_the_old_primary_is_readable() {
    let options = ClusterOptions { shards: 1, ..ClusterOptions::new("link_switchover") };
    let cluster = Cluster::start(options.replicas(3)).await;
    let client = cluster.client();
    standbys::wait_until_healthy(&client).await;
    let database = UserDatabase::start(&cluster).await;
    create_labels(&client).await;
    database.link(&[]).await.expect(0);

    let old = standbys::primary(&client, "g1").await;
    database.atoll.run(&["group", "failover", "g1"]).await.expect(0);
    standbys::wait_until_healthy(&client).await;
    database.write_batch(1).await;

    let standby = cluster.layout().workers.into_iter().find(|worker| worker.name == old).unwrap();
    wait_for_rows(&standby.socket_dsn(), "select pg_is_in_recovery() from s0000_g1.notes limit 1", &["t"]).await;
    database.assert_fails(COUNT, "hot standby").await;
    database.assert_fails(LABELS, "hot standby").await;

    database.link(&[]).await.expect(0);
    database.assert_equals_single_table().await;
    assert_eq!(database.rows(LABELS).await, WORDS);

    database.server.kill().await;
    let other_logs = [ACCESS_RETRY_LOG, "PostgreSQL is unavailable", "desired state"];
    cluster.finish(&[&WORKER_LOSS_LOGS[..], &PRIMARY_LOSS_LOGS[..], &other_logs[..]].concat()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs postgres_fdw"]
async fn stale_link_fails_after_a_failover_while_the_old_primarys_agent_is_frozen() {
    let options = ClusterOptions { shards: 1, ..ClusterOptions::new("link_frozen_agent") };
    let cluster = Cluster::start(options.replicas(3)).await;
    let client = cluster.client();
    standbys::wait_until_healthy(&client).await;
    let database = UserDatabase::start(&cluster).await;
    database.link(&[]).await.expect(0);
    database.assert_equals_single_table().await;

    let old = standbys::primary(&client, "g1").await;
    let frozen = cluster.layout().workers.into_iter().find(|worker| worker.name == old).unwrap();
    signal(frozen.agent_pid, Signal::STOP);
    poll::until("the failover", TIMEOUT, async || {
        let group = standbys::group(&client, "g1").await;
        let has_failed_over = group["primary"] != *old && group["phase"] == "steady";
        if has_failed_over { Ok(()) } else { Err(group.to_string()) }
    })
    .await;
    database.write_batch(1).await;

    assert_eq!(sql::rows(&frozen.socket_dsn(), "select pg_is_in_recovery()").await, ["f"]);
    database.assert_fails(COUNT, "has no running agent").await;
    database.assert_fails("select key from atoll.notes where namespace = 'n1' limit 1", "has no running agent").await;

    database.link(&[]).await.expect(0);
    database.assert_equals_single_table().await;

    signal(frozen.agent_pid, Signal::CONT);
    standbys::wait_until_healthy(&client).await;
    database.server.kill().await;
    let other_logs = [ACCESS_RETRY_LOG, "PostgreSQL is unavailable", "desired state"];
    cluster.finish(&[&WORKER_LOSS_LOGS[..], &PRIMARY_LOSS_LOGS[..], &other_logs[..]].concat()).await;
}

/// The agent reconnects after every change of its server's state, such as a promotion. A query on a
/// current link would fail if it found no session meanwhile.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn agent_has_a_session_at_all_times_while_it_reconnects() {
    let cluster = Cluster::start(ClusterOptions { shards: 1, ..ClusterOptions::new("link_reconnect") }).await;
    let dsn = cluster.layout().workers[0].owner_dsn();
    Login::grant(&cluster.client(), "link").await;

    let sessions = format!("pg_stat_activity where starts_with(application_name, '{WATCHDOG_APPLICATION_NAME}')");
    wait_for_rows(&dsn, &format!("select count(*) from {sessions}"), &["1"]).await;

    // The state changes when the health check loses its connection. One read of `pg_stat_activity` is not atomic,
    // so only 2 empty reads in a row count.
    let timeout_ms = TIMEOUT.as_millis();
    let watch_reconnection = format!(
        "set statement_timeout = {timeout_ms};
         do $$
         declare
             old_pid constant int := (select pid from {sessions});
             pids int[];
             previous_pids int[];
         begin
             perform pg_terminate_backend(pid) from pg_stat_activity where application_name = 'atoll-agent';

             loop
                 perform pg_stat_clear_snapshot();
                 previous_pids := pids;
                 pids := array(select pid from {sessions});

                 assert pids <> '{{}}' or previous_pids is distinct from '{{}}', 'the agent has no session';
                 exit when pids <> '{{}}' and old_pid <> all (pids);
             end loop;
         end $$"
    );
    sql::rows(&dsn, &watch_reconnection).await;

    cluster.finish(&[ACCESS_RETRY_LOG, "PostgreSQL is unavailable", "desired state"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs postgres_fdw"]
async fn reference_view_reads_the_serving_copy_on_a_group_without_shards() {
    let options = ClusterOptions { shards: 2, ..ClusterOptions::new("link_reference") };
    let cluster = Cluster::start(options.workers(2).short_intervals()).await;
    let client = cluster.client();
    let database = UserDatabase::start(&cluster).await;
    create_labels(&client).await;

    let location = client.get("/v1/collections/labels/namespaces/all").await.expect(200).json();
    let serving = location["group"].as_str().unwrap();
    let other = cluster.layout().workers.into_iter().find(|worker| worker.group != serving).unwrap();
    let placement = reshard::placements(&client).await.into_values().find(|shard| shard.group == serving).unwrap();
    reshard::wait_until_done(&client, moves::start(&client, placement.shard, &other.group).await).await;

    let changed = sql::rows(&other.dsn, "update atoll_reference.labels set value = 'stale' returning key").await;
    assert_eq!(changed.len(), WORDS.len());

    database.link(&[]).await.expect(0);
    assert_eq!(database.rows(LABELS).await, WORDS);
    let join = "select count(*) from atoll.notes n join atoll.labels l on l.value = n.value";
    assert_eq!(database.rows(join).await, ["120"]);

    database.server.kill().await;
    cluster.finish(&[ACCESS_RETRY_LOG]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs postgres_fdw"]
async fn stale_link_fails_once_the_group_with_the_serving_copy_is_removed() {
    let options = ClusterOptions { shards: 2, ..ClusterOptions::new("link_removal") };
    let cluster = Cluster::start(options.workers(2).short_intervals()).await;
    let client = cluster.client();
    let database = UserDatabase::start(&cluster).await;
    create_labels(&client).await;

    let location = client.get("/v1/collections/labels/namespaces/all").await.expect(200).json();
    let serving = location["group"].as_str().unwrap();
    let removed = cluster.layout().workers.into_iter().find(|worker| worker.group == serving).unwrap();
    database.atoll.run(&["group", "drain", serving]).await.expect(0);
    database.link(&[]).await.expect(0);
    assert_eq!(database.rows(LABELS).await, WORDS);

    // The removal is rejected until the drain's cleanup has ended.
    poll::until("the removal", TIMEOUT, async || match database.atoll.run(&["group", "remove", serving]).await {
        run if run.code == 0 => Ok(()),
        run => Err(run.stderr),
    })
    .await;
    database.assert_fails(LABELS, "could not connect").await;

    let entries = json!({"entries": [{"namespace": "all", "key": "new", "value": "new"}]});
    client.post("/v1/collections/labels/entries", &entries).await.expect(200);
    let old_count = sql::rows(&removed.owner_dsn(), "select count(*) from atoll_reference.labels").await;
    assert_eq!(old_count, [WORDS.len().to_string()]);

    database.link(&[]).await.expect(0);
    assert_eq!(database.rows(LABELS).await.len(), WORDS.len() + 1);

    database.server.kill().await;
    cluster.finish(&[ACCESS_RETRY_LOG, "registration rejected"]).await;
}

/// A group in this state could be removed without its agent's knowledge.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs postgres_fdw"]
async fn reference_view_fails_while_its_agent_reaches_no_coordinator_in_the_quorum() {
    let options = ClusterOptions { shards: 1, ..ClusterOptions::new("link_isolated") };
    let cluster = Cluster::start(options.coordinators(3)).await;
    let database = UserDatabase::start(&cluster).await;
    create_labels(&cluster.client()).await;
    database.link(&[]).await.expect(0);
    assert_eq!(database.rows(LABELS).await, WORDS);

    // The remaining coordinator still accepts registrations.
    let majority = &cluster.layout().coordinators[1..];
    majority.iter().for_each(|coordinator| signal(coordinator.pid, Signal::STOP));
    poll::until("the view to fail", TIMEOUT, async || match sql::try_rows(&database.url, LABELS).await {
        Err(error) if error.contains("that reaches the coordinators") => Ok(()),
        other => Err(format!("{other:?}")),
    })
    .await;
    database.assert_equals_single_table().await;

    majority.iter().for_each(|coordinator| signal(coordinator.pid, Signal::CONT));
    wait_for_rows(&database.url, LABELS, &WORDS).await;

    database.server.kill().await;
    let other_logs = [ACCESS_RETRY_LOG, r#""target":"openraft::"#, "not registered"];
    cluster.finish(&[&WORKER_LOSS_LOGS[..], &other_logs[..]].concat()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs postgres_fdw"]
async fn view_omits_expired_rows_that_are_still_stored() {
    let cluster = Cluster::start(ClusterOptions { shards: 1, ..ClusterOptions::new("link_ttl") }).await;
    let database = UserDatabase::start(&cluster).await;
    database.link(&[]).await.expect(0);

    // The row lock keeps the agent from deleting the expired row.
    let dsn = cluster.layout().workers[0].owner_dsn();
    let session = SqlSession::open(&dsn).await;
    session.run("update s0000_g1.notes set expires_at = now() + interval '1 day' where key = 'k2'").await;
    session.run("update s0000_g1.notes set expires_at = now() + interval '1 second' where key = 'k1'").await;
    session.run("begin; select from s0000_g1.notes where key = 'k1' for update").await;

    wait_for_rows(&database.url, "select key from atoll.notes where expires_at is not null", &["k2"]).await;
    assert_eq!(database.rows(COUNT).await, ["119"]);
    assert_eq!(sql::rows(&dsn, "select count(*) from s0000_g1.notes").await, ["120"]);

    drop(session);
    database.server.kill().await;
    cluster.finish(&[ACCESS_RETRY_LOG]).await;
}
