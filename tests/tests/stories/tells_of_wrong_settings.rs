//! Mistakes in a configuration that no program can see by itself: the cluster names them.

#![allow(clippy::unwrap_used)]

use cluster_tests::group_faults::{coordinator, coordinator_name, kill};
use cluster_tests::logs::WORKER_LOSS;
use cluster_tests::standbys::{PRIMARY_LOSS, whole_of};
use cluster_tests::{Cluster, ClusterOptions, CommandLine, poll, sql};
use std::time::Duration;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_coordinator_with_another_password_says_so() {
    let mut cluster = Cluster::start(ClusterOptions::new("another_password").workers(1)).await;
    let atoll = CommandLine::new(cluster.client().base());
    let told = atoll.run(&["doctor"]).await.out;
    assert!(!told.contains("gets no connection"), "{told}");

    cluster.kill(coordinator(&cluster, 1)).await;
    // The agent reads it anew only when it is told to.
    std::fs::write(cluster.folder().join("secrets/postgres.password"), "f".repeat(64)).unwrap();
    cluster.start_member(&coordinator_name(1));
    poll::until("the cause to be told", Duration::from_secs(60), async || {
        let told = atoll.run(&["doctor"]).await.out;
        let is_told = told.contains("gets no connection") && told.contains("password authentication failed");
        if is_told { Ok(()) } else { Err(told) }
    })
    .await;
    poll::until("it not to be ready for that", Duration::from_secs(60), async || {
        let ready = cluster.client().get("/readyz").await;
        if ready.status == 503 && ready.text().contains("gets no connection") { Ok(()) } else { Err(ready.text()) }
    })
    .await;
    cluster.finish(&["password authentication failed", r#""code":"no-leader""#]).await;
}

/// It receives all the same, so nothing else shows that it would lock coordinators out when it takes over.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_standby_with_another_password_says_so() {
    let cluster =
        Cluster::start(ClusterOptions::new("standby_password").short_intervals().workers(2).replicas(2)).await;
    let client = cluster.client();
    whole_of(&client, 2).await;
    let file = cluster.folder().join("secrets/postgres.password");
    let right = std::fs::read_to_string(&file).unwrap();
    // The primary's agent reads it anew only when it is told to.
    for (password, is_told) in [("f".repeat(64), true), (right, false)] {
        std::fs::write(&file, password).unwrap();
        poll::until("findings to follow the file", Duration::from_secs(60), async || {
            let found = client.get("/v1/admin/findings").await.expect(200).text();
            if found.contains("another password than its primary") == is_told { Ok(()) } else { Err(found) }
        })
        .await;
    }
    cluster.finish(&[&PRIMARY_LOSS[..], &WORKER_LOSS].concat()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_whose_slots_have_no_bound_says_so() {
    let cluster =
        Cluster::start(ClusterOptions::new("slots_unbounded").short_intervals().coordinators(1).workers(1)).await;
    let (client, dsn) = (cluster.client(), cluster.layout().workers[0].owner_dsn());
    for (bound, is_told) in [("-1", true), ("1GB", false)] {
        sql::rows(&dsn, &format!("alter system set max_slot_wal_keep_size = '{bound}'")).await;
        sql::rows(&dsn, "select pg_reload_conf()").await;
        poll::until("findings to follow the setting", Duration::from_secs(60), async || {
            let found = client.get("/v1/admin/findings").await.expect(200).text();
            if found.contains("slots-unbounded") == is_told { Ok(()) } else { Err(found) }
        })
        .await;
    }
    cluster.finish(&[]).await;
}

/// Else all coordinators that have served nothing yet would leave the load balancer at a failover.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_that_dies_is_not_taken_for_a_wrong_password() {
    let mut cluster = Cluster::start(ClusterOptions::new("no_wrong_password").workers(1)).await;
    let (client, worker) = (cluster.client(), cluster.layout().workers.remove(0));
    kill(&mut cluster, &[&worker]).await;
    poll::until("the worker to be missed", Duration::from_secs(60), async || {
        // That tries the one connection that there was.
        client.get("/v1/admin/findings").await.expect(200);
        let ready = client.get("/readyz").await.text();
        assert!(!ready.contains("gets no connection"), "{ready}");
        if ready.contains("no worker of group g1 answers") { Ok(()) } else { Err(ready) }
    })
    .await;
    cluster.finish(&WORKER_LOSS).await;
}
