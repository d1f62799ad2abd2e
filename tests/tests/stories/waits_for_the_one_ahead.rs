//! A group of three loses at once its primary and the standby that had confirmed the last writes. The other standby lacks them, though it has
//! a vote, and does not take over alone. When the one that has them is back, that one does.

#![allow(clippy::unwrap_used)]

use cluster_tests::group_faults::kill;
use cluster_tests::layout::WorkerPlace;
use cluster_tests::logs::WORKER_LOSS;
use cluster_tests::processes::signal;
use cluster_tests::standbys::{self, PRIMARY_LOSS, group, holds, takes_over, whole, write};
use cluster_tests::{Cluster, ClusterOptions, poll, sql};
use rustix::process::Signal;
use serde_json::json;
use std::collections::BTreeSet;
use std::time::Duration;

const PATIENCE: Duration = Duration::from_secs(60);
/// Where it may, a standby takes over in a few seconds.
const LONG_ENOUGH: Duration = Duration::from_secs(10);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn waits_for_the_one_ahead() {
    let mut cluster = Cluster::start(ClusterOptions::new("waits_for_the_one_ahead").workers(3).replicas(3)).await;
    let client = cluster.client();
    client.put("/v1/collections/c", &json!({"dimensions": 3})).await.expect(201);
    whole(&client).await;
    let mut acknowledged = BTreeSet::new();
    write(&client, "c", &mut acknowledged).await;
    let before = acknowledged.clone();

    let name = standbys::primary(&client, "g1").await;
    let (primaries, standbys): (Vec<_>, Vec<_>) =
        cluster.layout().workers.into_iter().partition(|worker| worker.name == name);
    let (primary, behind, ahead) = (&primaries[0], &standbys[0], &standbys[1]);
    // The process that sends to it can't notice that it is dead. So the primary takes it for there, and it keeps its vote.
    let sender = format!("select pid from pg_stat_replication where application_name like 'w{}\\_i%'", behind.id);
    signal(sql::rows(&primary.owner_dsn(), &sender).await[0].parse().unwrap(), Signal::STOP);
    kill(&mut cluster, &[behind]).await;
    write(&client, "c", &mut acknowledged).await;
    let voters = group(&client, "g1").await["in_sync"].clone();
    assert!(voters.as_array().unwrap().contains(&json!(behind.name)), "{voters}");
    kill(&mut cluster, &[primary, ahead]).await;

    cluster.start_member(&behind.name);
    let held = poll::until("the one behind to answer", PATIENCE, async || keys(behind).await).await;
    assert!(acknowledged.difference(&before).all(|key| !held.contains(key)), "it is not behind: {held:?}");
    let taken_over = poll::within("it to take over", LONG_ENOUGH, async || {
        let group = group(&client, "g1").await;
        let is_chosen = group["phase"] == "promoting" || group["primary"] == behind.name.as_str();
        if is_chosen { Ok(group) } else { Err(group.to_string()) }
    })
    .await;
    assert!(taken_over.is_err(), "it lacks acknowledged writes: {taken_over:?}");

    cluster.start_member(&ahead.name);
    takes_over(&client, "g1", &ahead.name).await;
    cluster.start_member(&primary.name);
    whole(&client).await;
    holds(&client, "c", &acknowledged).await;
    cluster.finish(&[&PRIMARY_LOSS[..], &WORKER_LOSS].concat()).await;
}

/// The keys of all entries that a server has, whatever it is in its group.
async fn keys(worker: &WorkerPlace) -> Result<BTreeSet<String>, String> {
    let all = "select string_agg(format('select key from %I.c', schemaname), ' union all ')
                 from pg_tables where tablename = 'c'";
    let all = sql::try_rows(&worker.dsn, all).await?.pop().ok_or("it has no such table")?;
    Ok(sql::try_rows(&worker.dsn, &all).await?.into_iter().collect())
}
