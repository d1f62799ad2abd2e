//! Verifies moves to and from external servers.

#![allow(clippy::unwrap_used)]

use cluster_tests::api::entries::entry_path;
use cluster_tests::cluster::external_postgres::ExternalPostgres;
use cluster_tests::cluster::replication_client::ReplicationClient;
use cluster_tests::cluster::{moves, reshard, sql, standbys};
use cluster_tests::faults::injectors::Failpoint;
use cluster_tests::support::poll;
use cluster_tests::support::processes::signal;
use cluster_tests::workload::traffic::TrafficGenerator;
use cluster_tests::{Cluster, ClusterOptions, TestClient};
use http::Method;
use rustix::process::Signal;
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(90);
const WRITES_PER_STEP: usize = 30;
const UNPRIVILEGED_ROLES_SQL: &str = "
    select rolname from pg_roles
     where rolname in ('atoll', 'atoll_move')
       and not (rolsuper or rolreplication or pg_has_role(oid, 'pg_create_subscription', 'member'))
     order by 1";
/// Lists the shards' schemas, the moves' tables, and the tables that the targets' role may still read.
const LEFTOVERS_SQL: &str = "
    select coalesce(string_agg(name, ', '), '') from (
        select nspname::text from pg_namespace where nspname ~ 's[0-9]{4}_g'
        union all select relname::text from pg_class where relname ~ '^move_[0-9]'
        union all select 'right to ' || c.relname from pg_class c, aclexplode(c.relacl) a
                   where a.grantee = 'atoll_move'::regrole::oid) as leftovers (name)";

/// The server has `wal_level = replica`, and a client writes throughout.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shard_moves_to_and_from_a_server_without_replication_privileges() {
    let options = ClusterOptions::new("move_external").workers(1).shards(1).without_cache();
    let mut cluster = Cluster::start(options).await;
    let client = cluster.client();
    client.put("/v1/collections/c", &json!({"dimensions": 2})).await.expect(201);

    let server = ExternalPostgres::create_with_limited_user(&cluster, "external", cluster.first_port() + 201).await;
    let config = server.write_agent_config(&cluster, "atoll", &[server.port()]);
    let agent_pid = cluster.start_with_config("w2", &config);
    wait_for_external_worker(&client).await;

    let writer = TrafficGenerator::start(client.clone(), |client, number| {
        client.request(Method::PUT, &entry_path("c", "n", &number.to_string())).json(&json!({"vector": [1, number]}))
    });
    writer.wait_for_successes(WRITES_PER_STEP, TIMEOUT).await;

    for group in ["g2", "g1"] {
        // The failpoint ensures that some writes follow the initial copy.
        let failpoint = Failpoint::arm(&cluster, "warm");
        let id = moves::start(&client, 0, group).await;
        failpoint.wait_until_reached(TIMEOUT).await.unwrap();
        writer.wait_for_successes(WRITES_PER_STEP, TIMEOUT).await;

        assert_eq!(sql::rows(&server.dsn("atoll"), "show wal_level").await, ["replica"]);
        assert_eq!(sql::rows(&server.dsn("atoll"), UNPRIVILEGED_ROLES_SQL).await, ["atoll", "atoll_move"]);

        failpoint.release();
        reshard::wait_until_done(&client, id).await;
        assert_eq!(moves::shard_of(&client, "c", "n").await.1, group);
        writer.wait_for_successes(WRITES_PER_STEP, TIMEOUT).await;
    }

    let requests = writer.stop().await;
    let failed = requests.iter().find(|request| !request.succeeded());
    assert!(failed.is_none(), "{failed:?}");

    let acknowledged: BTreeSet<String> = requests.iter().map(|request| request.number.to_string()).collect();
    standbys::assert_no_lost_writes(&client, "c", &acknowledged).await;

    server.wait_for(LEFTOVERS_SQL, "").await;
    moves::wait_for_cleanup(&cluster, &client).await;

    // The agent stops before its server, so that it has no outage to report.
    signal(agent_pid, Signal::TERM);
    cluster.wait_for_clean_exit("w2").await;
    server.kill().await;
    cluster.finish(&["the agent is not responding"]).await;
}

/// The target's only standby is asynchronous and down, so its promotion would lose the shard.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn source_keeps_its_rows_until_a_standby_of_the_target_has_them() {
    let mut cluster = Cluster::start(ClusterOptions::new("move_disconnected_standby").workers(1).shards(1)).await;
    let client = cluster.client();
    client.put("/v1/collections/c", &json!({"dimensions": 2})).await.expect(201);
    client.put(&entry_path("c", "n", "k"), &json!({"vector": [1, 2]})).await.expect(201);

    let ports = [201, 202].map(|offset| cluster.first_port() + offset);
    let primary = ExternalPostgres::create_with_limited_user(&cluster, "primary", ports[0]).await;
    let standby = primary.create_standby(&cluster, "standby", ports[1]);
    sql::rows(&primary.dsn("atoll"), "select pg_create_physical_replication_slot('absent', true)::text").await;

    let config = primary.write_agent_config(&cluster, "atoll", &ports);
    let agent_pid = cluster.start_with_config("w2", &config);
    wait_for_external_worker(&client).await;
    primary.wait_for("select count(*)::text from atoll.known_standbys", "1").await;
    standby.kill().await;

    // A replication slot, a second endpoint and an earlier connection each indicate a standby.
    let id = moves::start(&client, 0, "g2").await;
    wait_for_reason(&client, id, "replication slot `absent`").await;
    sql::rows(&primary.dsn("atoll"), "select pg_drop_replication_slot('absent')::text").await;
    wait_for_reason(&client, id, "postgres.endpoints").await;

    signal(agent_pid, Signal::TERM);
    cluster.wait_for_clean_exit("w2").await;
    let config = primary.write_agent_config(&cluster, "atoll", &ports[..1]);
    let agent_pid = cluster.start_with_config("w2", &config);
    wait_for_reason(&client, id, "atoll.known_standbys").await;

    let retired_keys = format!("select key from retired_{id}_s0000_g1.c");
    assert_eq!(sql::rows(&cluster.layout().workers[0].dsn, &retired_keys).await, ["k"]);
    assert_eq!(moves::shard_of(&client, "c", "n").await.1, "g2");
    client.get(&entry_path("c", "n", "k")).await.expect(200);

    standby.start();
    confirm_standbys(&primary, 1).await;
    reshard::wait_until_done(&client, id).await;
    moves::wait_for_cleanup(&cluster, &client).await;

    // The agent stops before its server, so that it has no outage to report.
    signal(agent_pid, Signal::TERM);
    cluster.wait_for_clean_exit("w2").await;
    primary.kill().await;
    standby.promote();

    let shards = client.get("/v1/admin/shards").await.expect(200).json();
    let keys = format!("select key from {}.c", shards["shards"][0]["schema"].as_str().unwrap());
    assert_eq!(sql::rows(&standby.dsn("atoll"), &keys).await, ["k"]);

    standby.kill().await;
    cluster.finish(&["the agent is not responding"]).await;
}

/// The standby has no replication slot, and the agent's configuration does not list it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn move_finishes_once_the_record_of_a_removed_standby_is_deleted() {
    let mut cluster = Cluster::start(ClusterOptions::new("move_removed_standby").workers(1).shards(1)).await;
    let client = cluster.client();
    let (primary, agent_pid) = prepare_move_to_external_primary(&mut cluster).await;

    let standby = primary.create_standby(&cluster, "standby", cluster.first_port() + 202);
    primary.wait_for("select count(*)::text from atoll.known_standbys", "1").await;
    standby.kill().await;

    let id = moves::start(&client, 0, "g2").await;
    wait_for_reason(&client, id, "delete from atoll.known_standbys").await;
    confirm_standbys(&primary, 0).await;

    reshard::wait_until_done(&client, id).await;
    moves::wait_for_cleanup(&cluster, &client).await;
    client.get(&entry_path("c", "n", "k")).await.expect(200);

    signal(agent_pid, Signal::TERM);
    cluster.wait_for_clean_exit("w2").await;
    primary.kill().await;
    cluster.finish(&["the agent is not responding"]).await;
}

/// The other standby has the shard throughout. The lagging one has a slot, so its return ends the wait.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn source_keeps_its_rows_while_one_of_two_standbys_lacks_them() {
    let mut cluster = Cluster::start(ClusterOptions::new("move_two_standbys").workers(1).shards(1)).await;
    let client = cluster.client();
    let (primary, agent_pid) = prepare_move_to_external_primary(&mut cluster).await;

    let current = primary.create_standby(&cluster, "current", cluster.first_port() + 202);
    let with_slot = ["--create-slot", "--slot=lagging"];
    let lagging = primary.create_standby_with(&cluster, "lagging", cluster.first_port() + 203, &with_slot);
    primary.wait_for("select count(*)::text from atoll.known_standbys", "2").await;

    let receiver = sql::rows(&lagging.dsn("atoll"), "select pid::text from pg_stat_wal_receiver").await;
    let receiver_pid = receiver[0].parse().unwrap();
    signal(receiver_pid, Signal::STOP);

    let id = moves::start(&client, 0, "g2").await;
    wait_for_reason(&client, id, "every standby of the target has the shard: check").await;
    lagging.kill().await;
    wait_for_reason(&client, id, "replication slot `lagging`").await;

    let retired_keys = format!("select key from retired_{id}_s0000_g1.c");
    assert_eq!(sql::rows(&cluster.layout().workers[0].dsn, &retired_keys).await, ["k"]);

    lagging.start();
    reshard::wait_until_done(&client, id).await;
    moves::wait_for_cleanup(&cluster, &client).await;

    signal(agent_pid, Signal::TERM);
    cluster.wait_for_clean_exit("w2").await;
    for server in [primary, current, lagging] {
        server.kill().await;
    }
    cluster.finish(&["the agent is not responding"]).await;
}

/// All 3 standbys have one name and one address, and no slot. At most 2 were connected at once.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn source_keeps_its_rows_for_a_standby_that_shares_its_name() {
    let mut cluster = Cluster::start(ClusterOptions::new("move_same_name").workers(1).shards(1)).await;
    let client = cluster.client();
    let (primary, agent_pid) = prepare_move_to_external_primary(&mut cluster).await;

    let source = format!("--dbname={}", primary.dsn("postgres"));
    let count_sql = "select count(*)::text from atoll.known_standbys";
    let current = primary.create_standby_with(&cluster, "current", cluster.first_port() + 202, &[&source]);
    let stopped = primary.create_standby_with(&cluster, "stopped", cluster.first_port() + 203, &[&source]);
    primary.wait_for(count_sql, "2").await;

    // The agent can record a standby before PostgreSQL shows its name, so the records may lack the names.
    let names_sql = "select string_agg(application_name, ' ') from pg_stat_replication";
    primary.wait_for(names_sql, "walreceiver walreceiver").await;
    stopped.kill().await;

    let later = primary.create_standby_with(&cluster, "later", cluster.first_port() + 204, &[&source]);
    primary.wait_for(count_sql, "3").await;

    let id = moves::start(&client, 0, "g2").await;
    wait_for_reason(&client, id, "atoll.known_standbys").await;
    let retired_keys = format!("select key from retired_{id}_s0000_g1.c");
    assert_eq!(sql::rows(&cluster.layout().workers[0].dsn, &retired_keys).await, ["k"]);

    stopped.start();
    confirm_standbys(&primary, 3).await;
    reshard::wait_until_done(&client, id).await;
    moves::wait_for_cleanup(&cluster, &client).await;

    signal(agent_pid, Signal::TERM);
    cluster.wait_for_clean_exit("w2").await;
    for server in [primary, current, stopped, later] {
        server.kill().await;
    }
    cluster.finish(&["the agent is not responding"]).await;
}

/// A second record would make every later move to the server wait for an operator.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn standby_that_has_released_its_slot_is_not_recorded_again() {
    let mut cluster = Cluster::start(ClusterOptions::new("move_released_slot").workers(1).shards(1)).await;
    let (primary, agent_pid) = prepare_move_to_external_primary(&mut cluster).await;
    primary.trust_replication_clients().await;
    sql::rows(&primary.dsn("atoll"), "select pg_create_physical_replication_slot('first', true)::text").await;

    let names_sql = "select application_name from atoll.known_standbys order by 1";
    let mut first = ReplicationClient::start(&primary, "first", Some("first")).await;
    primary.wait_for(names_sql, "first").await;

    first.stop_streaming();
    primary.wait_for("select active::text from pg_replication_slots", "false").await;

    // The record of a second standby shows that the agent has checked again.
    let _second = ReplicationClient::start(&primary, "second", None).await;
    primary.wait_for("select count(*)::text from atoll.known_standbys where application_name = 'second'", "1").await;
    assert_eq!(sql::rows(&primary.dsn("atoll"), names_sql).await, ["first", "second"]);

    signal(agent_pid, Signal::TERM);
    cluster.wait_for_clean_exit("w2").await;
    primary.kill().await;
    cluster.finish(&["the agent is not responding"]).await;
}

/// Writes the entry `k`, and adds an external worker without standbys. Returns its server and its agent's PID.
async fn prepare_move_to_external_primary(cluster: &mut Cluster) -> (ExternalPostgres, u32) {
    let client = cluster.client();
    client.put("/v1/collections/c", &json!({"dimensions": 2})).await.expect(201);
    client.put(&entry_path("c", "n", "k"), &json!({"vector": [1, 2]})).await.expect(201);

    let primary = ExternalPostgres::create_with_limited_user(cluster, "primary", cluster.first_port() + 201).await;
    let config = primary.write_agent_config(cluster, "atoll", &[primary.port()]);
    let agent_pid = cluster.start_with_config("w2", &config);
    wait_for_external_worker(&client).await;

    (primary, agent_pid)
}

/// Deletes the records of earlier connections once `count` standbys are connected, as the runbook advises.
async fn confirm_standbys(primary: &ExternalPostgres, count: usize) {
    primary.wait_for("select count(replay_lsn)::text from pg_stat_replication", &count.to_string()).await;
    sql::rows(&primary.dsn("atoll"), "delete from atoll.known_standbys returning standby").await;
}

async fn wait_for_reason(client: &TestClient, id: u64, reason: &str) {
    poll::until(&format!("the move to wait because of {reason}"), TIMEOUT, async || {
        let status = client.get(&format!("/v1/admin/moves/{id}")).await.expect(200).json();
        let is_reported = status["waits"].as_str().is_some_and(|waits| waits.contains(reason));
        if is_reported { Ok(()) } else { Err(status.to_string()) }
    })
    .await;
}

async fn wait_for_external_worker(client: &TestClient) {
    poll::until("the external worker to be up", TIMEOUT, async || {
        let groups = standbys::groups(client).await;
        let is_up = |group: &Value| group["group"] == "g2" && group["members"][0]["up"] == true;
        if groups.iter().any(is_up) { Ok(()) } else { Err(format!("{groups:?}")) }
    })
    .await;
}
