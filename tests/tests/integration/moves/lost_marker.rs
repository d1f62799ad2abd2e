//! Verifies a move whose source loses the marker from which the target follows its changes. The move
//! fails and reports the lost marker, no data is lost, nothing is left behind, and a second move
//! succeeds.

#![allow(clippy::unwrap_used)]

use cluster_tests::cluster::moves::{shard_of, start, wait_for_cleanup, wait_for_phase, wait_until_finished};
use cluster_tests::cluster::sql;
use cluster_tests::cluster::standbys::{assert_no_lost_writes, write_entries};
use cluster_tests::{Cluster, ClusterOptions};
use serde_json::json;
use std::collections::BTreeSet;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn move_fails_cleanly_when_a_marker_is_lost() {
    let options = ClusterOptions { shards: 2, ..ClusterOptions::new("move_lost_marker").short_intervals() };
    let cluster = Cluster::start(options.coordinators(1).workers(2)).await;
    let (client, mut written) = (cluster.client(), BTreeSet::new());
    client.put("/v1/collections/c", &json!({"dimensions": 3})).await.expect(201);
    write_entries(&client, "c", &mut written).await;
    let (shard, from) = shard_of(&client, "c", "n").await;
    let workers = cluster.layout().workers;
    let [source, target] =
        [true, false].map(|is_source| workers.iter().find(|worker| (worker.group == from) == is_source).unwrap());
    // While this file exists, the move pauses after its index builds.
    let failpoint = cluster.failpoint_dir().join("warm");
    std::fs::write(&failpoint, "").unwrap();
    let id = start(&client, shard, &target.group).await;
    wait_for_phase(&client, id, &["indexing"]).await;

    // The next marker reuses the first one's number, so only its snapshot and time reveal the loss.
    write_entries(&client, "c", &mut written).await;
    sql::rows(&source.owner_dsn(), &format!("delete from atoll.move_{id}")).await;
    std::fs::remove_file(failpoint).unwrap();

    let finished = wait_until_finished(&client, id).await;
    assert_eq!(finished["phase"], "failed", "{finished}");
    assert!(finished["error"].as_str().unwrap().contains("has lost a marker"), "{finished}");
    assert_eq!(shard_of(&client, "c", "n").await, (shard, from));
    wait_for_cleanup(&cluster, &client).await;

    let retry_id = start(&client, shard, &target.group).await;
    assert_eq!(wait_until_finished(&client, retry_id).await["phase"], "done");
    assert_no_lost_writes(&client, "c", &written).await;
    cluster.finish(&[]).await;
}
