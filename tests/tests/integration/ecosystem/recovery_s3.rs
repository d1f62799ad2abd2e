//! Verifies that a group with standbys archives to S3 across a failover, and is restored to a restore
//! point.

#![allow(clippy::unwrap_used)]

use cluster_tests::cluster::logs::WORKER_LOSS_LOGS;
use cluster_tests::cluster::recovery::{read_entries, wait_until_archived, write_entries};
use cluster_tests::cluster::seaweedfs::S3Server;
use cluster_tests::cluster::standbys::{self, PRIMARY_LOSS_LOGS};
use cluster_tests::support::{poll, programs};
use cluster_tests::{Cluster, ClusterOptions, CommandLine, TestClient};
use serde_json::json;
use std::time::Duration;

const FAILOVER_TIMEOUT: Duration = Duration::from_secs(120);

#[tokio::test]
#[ignore = "needs pgBackRest and SeaweedFS"]
async fn replicated_group_is_restored_from_s3_to_a_point_after_a_failover() {
    programs::require("pgbackrest");
    let weed = programs::require("weed");
    let s3 = S3Server::start(&weed).await;
    let options = ClusterOptions { shards: 1, ..ClusterOptions::new("recovery_s3").workers(3).replicas(3) };
    // Every member retains each heartbeat's 16 MiB of WAL, so they are less frequent than in other tests.
    let mut cluster = Cluster::start(s3.configure(options).env("ATOLL_AGENT__ARCHIVE__TIMEOUT_SECONDS", "10")).await;
    let (client, allowed) = (cluster.client(), [&PRIMARY_LOSS_LOGS[..], &WORKER_LOSS_LOGS].concat());
    let atoll = CommandLine::new(client.base_url());
    client.put("/v1/collections/c", &json!({"dimensions": 2})).await.expect(201);
    standbys::wait_until_healthy(&client).await;
    wait_until_archived(&client).await;
    write_entries(&client, "c", 0..20, "first primary").await;
    kill_primary(&mut cluster, &client).await;
    write_entries(&client, "c", 10..30, "second primary").await;
    let entries = read_entries(&client, "c").await;
    wait_until_archived(&client).await;

    atoll.run(&["backup", "point", "before-upgrade"]).await.expect(0).expect_stdout(&["-before-upgrade created"]);
    write_entries(&client, "c", 20..40, "too late").await;
    wait_until_archived(&client).await;
    atoll.run(&["backup", "status"]).await.expect(0).expect_stdout(&["before-upgrade"]);
    cluster.destroy(&allowed).await;
    cluster.restore("before-upgrade").await;

    standbys::wait_until_healthy(&client).await;
    assert_eq!(read_entries(&client, "c").await, entries);
    write_entries(&client, "c", 25..50, "restored").await;
    let entries = read_entries(&client, "c").await;
    // A base backup that is killed would leave pgBackRest running without its agent.
    wait_until_archived(&client).await;
    let killed = kill_primary(&mut cluster, &client).await;
    assert_eq!(read_entries(&client, "c").await, entries);
    cluster.start_member(&killed);
    standbys::wait_until_healthy(&client).await;
    wait_until_archived(&client).await;
    cluster.finish(&allowed).await;
}

/// Kills the primary, waits until another member accepts writes, and returns the killed worker's name.
async fn kill_primary(cluster: &mut Cluster, client: &TestClient) -> String {
    let name = standbys::primary(client, "g1").await;
    let worker = cluster.layout().workers.into_iter().find(|worker| worker.name == name).unwrap();
    cluster.kill_worker(&worker).await;
    poll::until("a failover", FAILOVER_TIMEOUT, async || {
        let group = standbys::group(client, "g1").await;
        let has_failed_over = group["primary"] != name.as_str() && group["phase"] == "steady";
        if has_failed_over { Ok(()) } else { Err(group.to_string()) }
    })
    .await;
    cluster.wait_until_ready(1).await;
    name
}
