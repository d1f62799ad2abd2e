//! A server lacks a shard that had moved to it, as after it was put back to a backup from before. It serves an empty one, and not in silence.

#![allow(clippy::unwrap_used)]

use cluster_tests::moves::{begin, shard_of, wait_nothing_left, wait_over};
use cluster_tests::{Cluster, ClusterOptions, CommandLine, poll, sql};
use serde_json::json;
use std::time::Duration;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn until_an_operator_has_seen_to_it() {
    let cluster = Cluster::start(ClusterOptions { shards: 2, ..ClusterOptions::new("emptied_shard") }.workers(2)).await;
    let client = cluster.client();
    let atoll = CommandLine::new(client.base());
    let (shard, from) = shard_of(&client, "memory_entries", "n").await;
    let target = cluster.layout().workers.into_iter().find(|worker| worker.group != from).unwrap();
    let id = begin(&client, shard, &target.group).await;
    assert_eq!(wait_over(&client, id).await["phase"], "done");
    wait_nothing_left(&cluster, &client).await;
    let ending = format!("comment on schema s{shard:04}_g2 is null");
    let until_told = async |is_so: bool| {
        poll::until("the doctor to say whether a shard was made anew", Duration::from_secs(60), async || {
            let told = atoll.run(&["doctor"]).await.out;
            if told.contains(&ending) == is_so { Ok(()) } else { Err(told) }
        })
        .await;
    };

    sql::rows(&target.owner_dsn(), &format!("drop schema s{shard:04}_g2 cascade")).await;
    // Any change of the catalog has the agent look at what is there.
    client.put("/v1/collections/c", &json!({"dimensions": 3})).await.expect(201);
    until_told(true).await;
    sql::rows(&target.owner_dsn(), &ending).await;
    until_told(false).await;
    cluster.finish(&["recreated empty", "does not exist"]).await;
}
