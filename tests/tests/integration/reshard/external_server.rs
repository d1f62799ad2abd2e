//! Verifies splits to and from an external server whose agent is not a superuser. The agent has only
//! the privileges that `docs/how-to/external-postgresql.md` lists.

#![allow(clippy::unwrap_used)]

use super::data::{self, COLLECTION};
use cluster_tests::cluster::external_postgres::ExternalPostgres;
use cluster_tests::cluster::reshard;
use cluster_tests::support::poll;
use cluster_tests::support::processes::signal;
use cluster_tests::{Cluster, ClusterOptions};
use rustix::process::Signal;
use serde_json::Value;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(90);
/// Lists the retired schemas, the jobs' tables, and the tables that the targets' role may still read.
const LEFTOVERS_SQL: &str = "
    select coalesce(string_agg(name, ', '), '') from (
        select nspname::text from pg_namespace where nspname like 'retired%'
        union all select relname::text from pg_class
                   where relnamespace = 'atoll'::regnamespace and relname ~ '^(move_|.*_[0-9]+$)'
        union all select 'right to ' || c.relname from pg_class c, aclexplode(c.relacl) a
                   where a.grantee = 'atoll_move'::regrole::oid) as leftovers (name)";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn external_server_without_a_superuser_is_a_target_and_a_source() {
    let options = ClusterOptions { shards: 1, ..ClusterOptions::new("reshard_external") };
    let mut cluster = Cluster::start(options.workers(1).without_cache()).await;
    let client = cluster.client();
    data::load(&client).await;
    let server = ExternalPostgres::create_with_limited_user(&cluster, "external", cluster.first_port() + 201).await;
    let config = server.write_agent_config(&cluster, "atoll", &[server.port()]);
    cluster.start_with_config("w2", &config);
    poll::until("the external worker to be up", TIMEOUT, async || {
        let groups = client.get("/v1/admin/groups").await.expect(200).json();
        let is_up = |group: &Value| group["group"] == "g2" && group["members"][0]["up"] == true;
        if groups["groups"].as_array().unwrap().iter().any(is_up) { Ok(()) } else { Err(groups.to_string()) }
    })
    .await;

    let external_shard = reshard::split_and_compare(&client, COLLECTION, 0, "g2").await;
    // The external server is now the source, which its own agent and the other one both read.
    reshard::split_and_compare(&client, COLLECTION, external_shard, "g1").await;
    server.wait_for(LEFTOVERS_SQL, "").await;

    // One metric needs a privilege that is optional. `finish` checks that this is not a warning.
    poll::until("the agent to name the optional privilege", TIMEOUT, async || {
        let log = std::fs::read_to_string(cluster.dev_dir().join("logs/w2.log")).unwrap();
        if log.contains("grant `pg_monitor`") { Ok(()) } else { Err(log) }
    })
    .await;

    // The agent stops before its server, so that it has no outage to report.
    signal(cluster.spawned_pid("w2").unwrap(), Signal::TERM);
    cluster.wait_for_clean_exit("w2").await;
    server.kill().await;
    cluster.finish(&["the agent is not responding"]).await;
}
