//! A coordinator hears nothing of a move, and goes on with the statements that it has prepared. Once the shard is gone it neither writes nor reads
//! there: not while the old copy is kept, and not when the shard has come back. What it acknowledged until then has moved along.

#![allow(clippy::unwrap_used)]

use cluster_tests::entries::entry_path;
use cluster_tests::moves::{begin, shard_of, wait_for_phase, wait_nothing_left, wait_over};
use cluster_tests::standbys::holds;
use cluster_tests::traffic::Traffic;
use cluster_tests::{Answer, Client, Cluster, ClusterOptions, poll};
use http::Method;
use serde_json::json;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

const PATIENCE: Duration = Duration::from_secs(60);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn fences_an_old_view() {
    let options = ClusterOptions { shards: 2, ..ClusterOptions::new("fences_an_old_view") };
    let cluster = Cluster::start(options.coordinators(3).workers(2).uncached()).await;
    let leader = cluster.leader().await;
    let follower = leader % 3 + 1;
    let (client, behind) = (cluster.client_of(leader), cluster.client_of(follower));
    client.put("/v1/collections/c", &json!({"dimensions": 3})).await.expect(201);
    behind.wait_until_active("c").await;
    let (shard, from) = shard_of(&client, "c", "n").await;
    let to = cluster.layout().workers.into_iter().find(|worker| worker.group != from).unwrap().group;

    let writer = Traffic::begin(behind.clone(), |client, number| {
        client.request(Method::PUT, &entry_path("c", "n", &number.to_string())).json(&json!({"vector": [1, 2, 3]}))
    });
    // Beside the writer, so that every connection has every statement.
    for _ in 0..10 {
        serves(&behind).await.unwrap();
    }
    let pid = cluster.layout().coordinators[usize::from(follower) - 1].pid;
    let [view, old_copy] = [&format!("apply-{pid}"), "record-cleaning"].map(|step| cluster.pauses().join(step));
    for held in [&view, &old_copy] {
        std::fs::write(held, "").unwrap();
    }

    let id = begin(&client, shard, &to).await;
    wait_for_phase(&client, id, &["switching"]).await;
    refuses(&behind).await;
    writer.wait_for_a_failure_since(Instant::now(), PATIENCE).await;
    let acknowledged = writer.end().await.into_iter().filter(|asked| asked.succeeded());
    let acknowledged: BTreeSet<String> = acknowledged.map(|asked| asked.number.to_string()).collect();
    assert!(!acknowledged.is_empty());
    holds(&client, "c", &acknowledged).await;

    std::fs::remove_file(old_copy).unwrap();
    assert_eq!(wait_over(&client, id).await["phase"], "done");
    let back = begin(&client, shard, &from).await;
    assert_eq!(wait_over(&client, back).await["phase"], "done");
    refuses(&behind).await;

    std::fs::remove_file(view).unwrap();
    wait_over(&behind, back).await;
    poll::until("it to serve by the new view", PATIENCE, async || serves(&behind).await).await;
    holds(&behind, "c", &acknowledged).await;
    wait_nothing_left(&cluster, &client).await;
    cluster.finish(&[r#""target":"openraft::"#, r#""code":"shard-unavailable""#]).await;
}

async fn ask_all_kinds(client: &Client) -> [Answer; 5] {
    let path = entry_path("c", "n", "k");
    [
        client.put(&path, &json!({"vector": [1, 2, 3]})).await,
        client.get(&path).await,
        client.post("/v1/collections/c/search", &json!({"vector": [1, 2, 3], "namespaces": ["n"]})).await,
        client.patch(&path, &json!({"value": "v"})).await,
        client.delete(&path).await,
    ]
}

async fn serves(client: &Client) -> Result<(), String> {
    ask_all_kinds(client).await.iter().find(|answer| answer.status >= 300).map_or(Ok(()), |answer| Err(answer.text()))
}

async fn refuses(client: &Client) {
    for answer in ask_all_kinds(client).await {
        let problem = answer.expect_problem(503, "shard-unavailable");
        assert_eq!(problem["failures"][0]["reason"], "stale", "{problem}");
    }
}
