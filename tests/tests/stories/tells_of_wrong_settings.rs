//! Mistakes in a configuration that no program can see by itself: the cluster names them.

#![allow(clippy::unwrap_used)]

use cluster_tests::group_faults::{coordinator, coordinator_name};
use cluster_tests::{Cluster, ClusterOptions, CommandLine, poll};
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
    cluster.finish(&["password authentication failed", r#""code":"no-leader""#, "not registered"]).await;
}
