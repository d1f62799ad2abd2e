//! The disk of a standby is lost, and an empty one takes its place: it is filled from the primary, and has a vote again. When the others are
//! lost too, one after the other, it is the primary, with all that was acknowledged.

#![allow(clippy::unwrap_used)]

use cluster_tests::group_faults::kill;
use cluster_tests::logs::WORKER_LOSS;
use cluster_tests::standbys::{self, PRIMARY_LOSS, holds, in_sync, takes_over, whole, whole_of, write};
use cluster_tests::{Cluster, ClusterOptions, poll};
use serde_json::json;
use std::collections::BTreeSet;
use std::time::Duration;

/// Ten starts in vain, and a copy.
const PATIENCE: Duration = Duration::from_secs(120);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn refills_a_lost_disk() {
    let mut cluster = Cluster::start(ClusterOptions::new("refills_a_lost_disk").workers(3).replicas(3)).await;
    let client = cluster.client();
    client.put("/v1/collections/c", &json!({"dimensions": 3})).await.expect(201);
    whole(&client).await;
    let mut acknowledged = BTreeSet::new();
    write(&client, "c", &mut acknowledged).await;

    let name = standbys::primary(&client, "g1").await;
    let (primaries, standbys): (Vec<_>, Vec<_>) =
        cluster.layout().workers.into_iter().partition(|worker| worker.name == name);
    let (primary, refilled, other) = (&primaries[0], &standbys[0], &standbys[1]);
    kill(&mut cluster, &[refilled]).await;
    std::fs::remove_dir_all(cluster.folder().join(&refilled.name)).unwrap();
    // Nobody takes its place as long as it is counted on.
    in_sync(&client, "g1", 2).await;
    write(&client, "c", &mut acknowledged).await;
    cluster.start_member(&refilled.name);
    whole(&client).await;
    write(&client, "c", &mut acknowledged).await;

    kill(&mut cluster, &[other]).await;
    in_sync(&client, "g1", 2).await;
    write(&client, "c", &mut acknowledged).await;
    kill(&mut cluster, &[primary]).await;
    takes_over(&client, "g1", &refilled.name).await;
    // What they know more than it does, they give up.
    cluster.start_member(&other.name);
    cluster.start_member(&primary.name);
    whole(&client).await;
    assert_eq!(standbys::primary(&client, "g1").await, refilled.name);
    holds(&client, "c", &acknowledged).await;
    cluster.finish(&[&PRIMARY_LOSS[..], &WORKER_LOSS].concat()).await;
}

/// Of two nobody can leave the in-sync set, so it is copied while it is a voter.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_only_standby_is_copied_anew_when_its_data_is_damaged() {
    let mut cluster =
        Cluster::start(ClusterOptions::new("refills_a_damaged_disk").short_intervals().workers(2).replicas(2)).await;
    let client = cluster.client();
    client.put("/v1/collections/c", &json!({"dimensions": 3})).await.expect(201);
    whole_of(&client, 2).await;
    let mut acknowledged = BTreeSet::new();
    write(&client, "c", &mut acknowledged).await;

    let primary = standbys::primary(&client, "g1").await;
    let standby = cluster.layout().workers.into_iter().find(|worker| worker.name != primary).unwrap();
    kill(&mut cluster, &[&standby]).await;
    let control = standby.data_dir.join("global/pg_control");
    let mut damaged = std::fs::read(&control).unwrap();
    damaged[64] ^= 0xff;
    std::fs::write(&control, &damaged).unwrap();
    cluster.start_member(&standby.name);
    poll::until("other data", PATIENCE, async || match std::fs::read(&control) {
        Ok(now) if now != damaged => Ok(()),
        Ok(_) | Err(_) => Err("it is as it was".to_owned()),
    })
    .await;
    whole_of(&client, 2).await;
    write(&client, "c", &mut acknowledged).await;
    holds(&client, "c", &acknowledged).await;
    cluster.finish(&[&["its data seems to be damaged"][..], &PRIMARY_LOSS, &WORKER_LOSS].concat()).await;
}
