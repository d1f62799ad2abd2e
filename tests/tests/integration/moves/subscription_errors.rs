//! Verifies that a stuck move reports PostgreSQL's own reason, and continues once that is removed.

#![allow(clippy::unwrap_used)]

use cluster_tests::cluster::{moves, sql};
use cluster_tests::support::poll;
use cluster_tests::{Cluster, ClusterOptions, TestClient};
use serde_json::json;
use std::time::Duration;

/// Leaves one slot, which the move takes. The initial copy of each table needs another.
const OCCUPY_SLOTS_SQL: &str = "select pg_create_physical_replication_slot('other_' || number)
    from generate_series(2, current_setting('max_replication_slots')::int) as number";
const FREE_SLOTS_SQL: &str =
    "select pg_drop_replication_slot(slot_name) from pg_replication_slots where slot_name ~ '^other_'";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stuck_move_names_the_missing_worker_process_or_replication_slot() {
    let options = ClusterOptions { shards: 2, ..ClusterOptions::new("move_subscription_errors") };
    let cluster = Cluster::start(options.workers(2).short_intervals()).await;
    let client = cluster.client();
    client.put("/v1/collections/c", &json!({})).await.expect(201);
    let (shard, group) = moves::shard_of(&client, "c", "n").await;
    let (source, target): (Vec<_>, Vec<_>) =
        cluster.layout().workers.into_iter().partition(|worker| worker.group == group);
    let on_target = async |statement: &str| {
        sql::rows(&target[0].owner_dsn(), statement).await;
        sql::rows(&target[0].owner_dsn(), "select pg_reload_conf()").await;
    };

    sql::rows(&source[0].owner_dsn(), OCCUPY_SLOTS_SQL).await;
    on_target("alter system set max_sync_workers_per_subscription = 0").await;
    let id = moves::start(&client, shard, &target[0].group).await;
    wait_for_reason(&client, id, "starts no worker process").await;

    on_target("alter system reset max_sync_workers_per_subscription").await;
    wait_for_reason(&client, id, "all replication slots are in use").await;

    sql::rows(&source[0].owner_dsn(), FREE_SLOTS_SQL).await;
    assert_eq!(moves::wait_until_finished(&client, id).await["phase"], "done");
    cluster.finish(&[]).await;
}

async fn wait_for_reason(client: &TestClient, id: u64, reason: &str) {
    poll::until(&format!("the move to report {reason:?}"), Duration::from_secs(60), async || {
        let found = client.get(&format!("/v1/admin/moves/{id}")).await.expect(200).json();
        if found["waits"].to_string().contains(reason) { Ok(()) } else { Err(found.to_string()) }
    })
    .await;
}
