//! Verifies that `atoll coordinator recover` rebuilds coordinators that have lost all their data.

#![allow(clippy::unwrap_used)]

use cluster_tests::api::{findings, keys};
use cluster_tests::cluster::coordinators::{self, OUTDATED_CATALOG_LOGS};
use cluster_tests::cluster::logs::WORKER_LOSS_LOGS;
use cluster_tests::cluster::moves::{shard_of, start, wait_until_finished};
use cluster_tests::cluster::reshard::{ReshardRequest, placements};
use cluster_tests::cluster::standbys::{
    self, PRIMARY_LOSS_LOGS, assert_no_lost_writes, wait_for_primary, wait_until_healthy_with, write_entries,
};
use cluster_tests::faults::injectors::coordinator_name;
use cluster_tests::support::poll;
use cluster_tests::{Cluster, ClusterOptions, TestClient};
use http::Method;
use serde_json::json;
use std::collections::BTreeSet;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(60);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_command_recovers_a_cluster_after_a_move_a_split_and_a_failover() {
    let options = ClusterOptions::new("lost_coordinators").coordinators(3).workers(4).replicas(2).shards(2);
    let mut cluster = Cluster::start(options).await;
    let key = keys::create(&cluster.client(), "admin", &[]).await;
    let client = cluster.client().with_key(&key);
    let workers = cluster.layout().workers;

    wait_until_healthy_with(&client, 2).await;
    client.put("/v1/collections/c", &json!({"dimensions": 3})).await.expect(201);
    client.put("/v1/aliases/current", &json!({"collection": "c"})).await.expect(200);
    let mut acknowledged = BTreeSet::new();
    write_entries(&client, "c", &mut acknowledged).await;

    let (shard, source) = shard_of(&client, "c", "n").await;
    let target = workers.iter().find(|worker| worker.group != source).unwrap().group.clone();
    let id = start(&client, shard, &target).await;
    assert_eq!(wait_until_finished(&client, id).await["phase"], "done");
    ReshardRequest::split(shard).to(&target).run(&client).await;

    let old_primary = standbys::primary(&client, &target).await;
    let (lost, survivors): (Vec<_>, Vec<_>) =
        workers.iter().filter(|worker| worker.group == target).partition(|worker| worker.name == old_primary);
    cluster.kill_worker(lost[0]).await;
    wait_for_primary(&client, &target, &survivors[0].name).await;
    cluster.start_member(&old_primary);
    wait_until_healthy_with(&client, 2).await;
    write_entries(&client, "c", &mut acknowledged).await;
    let placed = placements(&client).await;

    // The revocation is the last change, so only its own request can have waited for a copy.
    let revoked = keys::create(&client, "read", &[]).await;
    client.delete(&keys::key_path(&revoked)).await.expect(200);
    cluster.kill_all().await;
    for number in 1..=3 {
        coordinators::delete(&cluster, number);
        cluster.start_member(&coordinator_name(number));
    }
    for worker in &workers {
        cluster.start_member(&worker.name);
    }
    wait_for_status(&cluster.client(), "/v1/aliases", 503, "atoll coordinator recover").await;

    let output = coordinators::recover(&cluster, &[]).await.expect(0);
    output.expect_stdout(&["4 workers, 3 shards, 2 collections, 1 alias and 1 API key"]);

    for number in 1..=3 {
        let anonymous = cluster.client_for(number);
        wait_for_status(&anonymous.with_key(&key), "/v1/aliases", 200, "current").await;
        anonymous.get("/v1/collections").await.expect(401);
        anonymous.with_key(&revoked).get("/v1/collections").await.expect(401);
    }
    wait_until_healthy_with(&client, 2).await;
    assert_eq!(placements(&client).await, placed);
    assert_no_lost_writes(&client, "current", &acknowledged).await;

    // The recovered cluster accepts writes and changes, and a second recovery does nothing.
    write_entries(&client, "c", &mut acknowledged).await;
    let id = start(&client, shard, &source).await;
    assert_eq!(wait_until_finished(&client, id).await["phase"], "done");
    coordinators::recover(&cluster, &[]).await.expect(0).expect_stdout(&["kept the catalog"]);
    assert_no_lost_writes(&client, "c", &acknowledged).await;
    findings::wait_for_no_errors(&client).await;
    let raft = [r#""target":"openraft::"#];
    cluster.finish(&[&raft[..], &OUTDATED_CATALOG_LOGS, &PRIMARY_LOSS_LOGS, &WORKER_LOSS_LOGS].concat()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recovery_names_a_missing_worker_and_proceeds_only_on_request() {
    let mut cluster = Cluster::start(ClusterOptions::new("recover_missing_worker").workers(2).shards(2)).await;
    let client = cluster.client();
    client.put("/v1/collections/c", &json!({"dimensions": 3})).await.expect(201);
    let mut acknowledged = BTreeSet::new();
    write_entries(&client, "c", &mut acknowledged).await;

    cluster.kill_all().await;
    coordinators::delete(&cluster, 1);
    cluster.start_member(&coordinator_name(1));
    cluster.start_member("w1");
    wait_for_status(&client, "/v1/aliases", 503, "worker w1").await;

    let refused = coordinators::recover(&cluster, &["--wait", "0"]).await.expect(1);
    refused.expect_stderr(&["may have a newer catalog: w2", "--allow-missing"]);
    let recovered = coordinators::recover(&cluster, &["--allow-missing"]).await.expect(0);
    recovered.expect_stdout(&["did not respond: w2"]);

    cluster.start_member("w2");
    cluster.wait_until_ready(1).await;
    assert_no_lost_writes(&client, "c", &acknowledged).await;
    cluster.finish(&[&OUTDATED_CATALOG_LOGS[..], &WORKER_LOSS_LOGS].concat()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recovery_uses_the_copy_in_the_database_if_the_file_is_missing() {
    let mut cluster = Cluster::start(ClusterOptions::new("recover_from_database").workers(1).shards(1)).await;
    let client = cluster.client();
    client.put("/v1/collections/c", &json!({"dimensions": 3})).await.expect(201);
    let mut acknowledged = BTreeSet::new();
    write_entries(&client, "c", &mut acknowledged).await;

    cluster.kill_all().await;
    coordinators::delete(&cluster, 1);
    std::fs::remove_file(cluster.dev_dir().join("w1/postgres.identity.catalog")).unwrap();
    cluster.start_member(&coordinator_name(1));
    cluster.start_member("w1");
    wait_for_status(&client, "/v1/aliases", 503, "worker w1").await;

    coordinators::recover(&cluster, &[]).await.expect(0);

    cluster.wait_until_ready(1).await;
    client.wait_until_active("c").await;
    assert_no_lost_writes(&client, "c", &acknowledged).await;
    cluster.finish(&[&OUTDATED_CATALOG_LOGS[..], &WORKER_LOSS_LOGS].concat()).await;
}

/// Waits until a `GET` of `path` returns `status`, with `text` in its body.
async fn wait_for_status(client: &TestClient, path: &str, status: u16, text: &str) {
    poll::until(&format!("{path} to return {status} with `{text}`"), TIMEOUT, async || {
        let response = client.request(Method::GET, path).try_send().await?;
        if response.status == status && response.text().contains(text) { Ok(()) } else { Err(response.text()) }
    })
    .await;
}
