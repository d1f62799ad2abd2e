//! Verifies that a lagging standby is not promoted, even if it is in the in-sync set (the
//! replicas whose acknowledgements count towards the write quorum).
//!
//! A three-worker group loses both its primary and the standby that confirmed the latest writes.
//! The failover must wait until that standby returns, and then promote it.

#![allow(clippy::unwrap_used)]

use cluster_tests::cluster::layout::WorkerLayout;
use cluster_tests::cluster::logs::WORKER_LOSS_LOGS;
use cluster_tests::cluster::standbys::{
    PRIMARY_LOSS_LOGS, assert_no_lost_writes, group, wait_for_primary, wait_until_healthy, write_entries,
};
use cluster_tests::cluster::{sql, standbys};
use cluster_tests::faults::injectors::kill_workers;
use cluster_tests::support::poll;
use cluster_tests::support::processes::signal;
use cluster_tests::{Cluster, ClusterOptions};
use rustix::process::Signal;
use serde_json::json;
use std::collections::BTreeSet;
use std::time::Duration;

const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
/// The time for which no promotion may happen. A permitted promotion takes only a few seconds.
const NO_PROMOTION_WINDOW: Duration = Duration::from_secs(10);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failover_waits_for_standby_with_latest_writes() {
    let mut cluster =
        Cluster::start(ClusterOptions::new("lagging_standby_promotion").short_deadline().workers(3).replicas(3)).await;
    let client = cluster.client();
    client.put("/v1/collections/c", &json!({"dimensions": 3})).await.expect(201);
    wait_until_healthy(&client).await;
    let mut acknowledged = BTreeSet::new();
    write_entries(&client, "c", &mut acknowledged).await;
    let early_keys = acknowledged.clone();

    let primary_name = standbys::primary(&client, "g1").await;
    let (primaries, standbys): (Vec<_>, Vec<_>) =
        cluster.layout().workers.into_iter().partition(|worker| worker.name == primary_name);
    let (primary, lagging, caught_up) = (&primaries[0], &standbys[0], &standbys[1]);
    // Stop the WAL sender, so that it cannot notice the standby's death. The primary then considers
    // the standby connected, and it stays in the in-sync set.
    let wal_sender_sql =
        format!("select pid from pg_stat_replication where application_name like 'w{}\\_i%'", lagging.id);
    signal(sql::rows(&primary.owner_dsn(), &wal_sender_sql).await[0].parse().unwrap(), Signal::STOP);
    kill_workers(&mut cluster, &[lagging]).await;
    write_entries(&client, "c", &mut acknowledged).await;
    let in_sync = group(&client, "g1").await["in_sync"].clone();
    assert!(in_sync.as_array().unwrap().contains(&json!(lagging.name)), "{in_sync}");
    kill_workers(&mut cluster, &[primary, caught_up]).await;

    cluster.start_member(&lagging.name);
    let stored =
        poll::until("the lagging standby to accept queries", WAIT_TIMEOUT, async || stored_keys(lagging).await).await;
    assert!(
        acknowledged.difference(&early_keys).all(|key| !stored.contains(key)),
        "the standby is not lagging: {stored:?}"
    );
    let promotion = poll::try_until("the lagging standby to be promoted", NO_PROMOTION_WINDOW, async || {
        let group = group(&client, "g1").await;
        let is_chosen = group["phase"] == "promoting" || group["primary"] == lagging.name.as_str();
        if is_chosen { Ok(group) } else { Err(group.to_string()) }
    })
    .await;
    assert!(promotion.is_err(), "promoted a standby that lacks acknowledged writes: {promotion:?}");

    cluster.start_member(&caught_up.name);
    wait_for_primary(&client, "g1", &caught_up.name).await;
    cluster.start_member(&primary.name);
    wait_until_healthy(&client).await;
    assert_no_lost_writes(&client, "c", &acknowledged).await;
    cluster.finish(&[&PRIMARY_LOSS_LOGS[..], &WORKER_LOSS_LOGS].concat()).await;
}

/// Returns the keys of all entries on a worker's server, regardless of its role.
async fn stored_keys(worker: &WorkerLayout) -> Result<BTreeSet<String>, String> {
    let sql_text = "select string_agg(format('select key from %I.c', schemaname), ' union all ')
                 from pg_tables where tablename = 'c'";
    let sql_text =
        sql::try_rows(&worker.dsn, sql_text).await?.pop().ok_or("the server has no table for the collection")?;
    Ok(sql::try_rows(&worker.dsn, &sql_text).await?.into_iter().collect())
}
