//! Verifies that a shard moves to and from an external server while a client writes. The server has
//! `wal_level = replica`, and Atoll's roles have no privilege for replication.

#![allow(clippy::unwrap_used)]

use cluster_tests::api::entries::entry_path;
use cluster_tests::cluster::external_postgres::ExternalPostgres;
use cluster_tests::cluster::{moves, reshard, sql, standbys};
use cluster_tests::faults::injectors::Failpoint;
use cluster_tests::support::poll;
use cluster_tests::support::processes::signal;
use cluster_tests::workload::traffic::TrafficGenerator;
use cluster_tests::{Cluster, ClusterOptions};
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

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shard_moves_to_and_from_a_server_without_replication_privileges() {
    let options = ClusterOptions::new("move_external").workers(1).shards(1).without_cache();
    let mut cluster = Cluster::start(options).await;
    let client = cluster.client();
    client.put("/v1/collections/c", &json!({"dimensions": 2})).await.expect(201);

    let server = ExternalPostgres::create_with_limited_user(&cluster, "external", cluster.first_port() + 201).await;
    let config = server.write_agent_config(&cluster, "atoll", &[server.port()]);
    let agent_pid = cluster.start_with_config("w2", &config);
    poll::until("the external worker to be up", TIMEOUT, async || {
        let groups = standbys::groups(&client).await;
        let is_up = |group: &Value| group["group"] == "g2" && group["members"][0]["up"] == true;
        if groups.iter().any(is_up) { Ok(()) } else { Err(format!("{groups:?}")) }
    })
    .await;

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
