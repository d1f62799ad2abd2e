//! Verifies that a group can be drained (its shards moved away) and removed under client traffic
//! without a failed request. The removed worker logs that it must be stopped, and can rejoin only
//! with an empty data directory. A scheduled rebalance then moves shards back to it.

#![allow(clippy::unwrap_used)]

use cluster_tests::api::findings;
use cluster_tests::cluster::moves::wait_for_cleanup;
use cluster_tests::fixtures::fourth_worker;
use cluster_tests::support::poll;
use cluster_tests::{Cluster, ClusterOptions, CommandLine, TestClient};
use serde_json::{Value, json};
use std::time::Duration;

const POLL_TIMEOUT: Duration = Duration::from_secs(180);
const WORKER_REMOVED_LOG: &str = "was removed from the cluster, where it was in group g3";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn drained_and_removed_group_rejoins_only_when_empty() {
    let mut cluster = Cluster::start(ClusterOptions::new("group_drain").workers(3).shards(12).without_cache()).await;
    let client = cluster.client();
    let atoll = CommandLine::new(client.base_url());
    fourth_worker::populate(&client).await;
    cluster.start_with_config("w4", &fourth_worker::write_config(&cluster));
    wait_for_groups(&client, |groups| {
        groups.len() == 4 && groups.iter().all(|group| group["members"][0]["up"] == true)
    })
    .await;

    let clients = fourth_worker::BackgroundClients::start(&client);
    check_drain_and_removal_preconditions(&client, &atoll).await;

    let run = atoll.run(&["group", "drain", "g3", "--max-parallel-moves", "2"]).await.expect(0);
    run.expect_stdout(&["g3 is draining", "done: ", "group g3 is empty: run `atoll group remove g3`"]);
    wait_for_cleanup(&cluster, &client).await;
    let drained = wait_for_groups(&client, |groups| groups.len() == 4).await;
    let shards = |name: &str| drained.iter().find(|group| group["group"] == name).unwrap()["shards"].as_u64().unwrap();
    assert_eq!((shards("g3"), shards("g1") + shards("g2") + shards("g4")), (0, 12), "{drained:?}");
    assert_eq!(drained.iter().filter(|group| group["state"] == "draining").count(), 1);
    atoll.run(&["rebalance", "plan"]).await.expect(0).expect_stdout(&["none needed", "draining"]);

    atoll.run(&["group", "remove", "g3"]).await.expect(0).expect_stdout(&["stop the agent of w3"]);
    assert_group_removed(&client, &atoll).await;
    clients.finish().await;

    // The removed worker is rejected while it keeps running, and again after a restart.
    wait_for_removal_log(&cluster, 1).await;
    let w3 = cluster.layout().workers.into_iter().find(|worker| worker.name == "w3").unwrap();
    cluster.kill_worker(&w3).await;
    cluster.start_member("w3");
    wait_for_removal_log(&cluster, 2).await;
    assert_group_removed(&client, &atoll).await;

    // With an empty data directory w3 joins as a new worker, and the scheduled rebalance gives it
    // shards.
    let enable_schedule = ["rebalance", "policy", "--enable", "--schedule", "* * * * *", "--by", "count"];
    atoll.run(&enable_schedule).await.expect(0).expect_stdout(&["* * * * * (UTC), next at 20", "number of shards"]);
    let mut restarted = w3.clone();
    (restarted.agent_pid, restarted.postgres_pid) =
        (cluster.spawned_pid("w3").unwrap(), cluster.postmaster(&w3).unwrap());
    cluster.kill_worker(&restarted).await;
    std::fs::remove_dir_all(&w3.data_dir).unwrap();
    cluster.start_member("w3");
    wait_for_groups(&client, |groups| groups.iter().any(|group| group["group"] == "g3" && group["state"] == "active"))
        .await;
    scheduled_rebalance_fills_the_group(&client, &atoll).await;
    // The PostgreSQL server of w3 is killed twice, and restarted before the operating system has
    // cleaned up after it.
    cluster.finish(&[WORKER_REMOVED_LOG, "PostgreSQL exited unexpectedly, restarting"]).await;
}

async fn check_drain_and_removal_preconditions(client: &TestClient, atoll: &CommandLine) {
    client.post("/v1/admin/groups/g9/drain", &json!({})).await.expect_problem(404, "group-not-found");
    atoll.run(&["group", "remove", "g3"]).await.expect(1).expect_stderr(&["atoll group drain g3"]);
    let marked = atoll.run(&["group", "drain", "g3", "--no-apply"]).await.expect(0);
    marked.expect_stdout(&["draining", "run `atoll rebalance plan` to preview the moves"]);
    client.delete("/v1/admin/groups/g3").await.expect_problem(409, "group-in-use");
    let g1_shard = client.get("/v1/admin/shards?group=g1").await.expect(200).json()["shards"][0]["shard"].clone();
    let move_to_g3 = client.post("/v1/admin/moves", &json!({"shard": g1_shard, "to": "g3"})).await;
    let problem = move_to_g3.expect_problem(422, "validation-failed");
    assert!(problem["errors"][0]["detail"].as_str().unwrap().contains("atoll group activate g3"), "{problem}");
    let plan = client.post("/v1/admin/rebalance/plan", &json!({"threshold": 1})).await.expect(200).json();
    let metrics = client.get("/metrics").await.expect(200).text();
    for series in ["atoll_group_capacity{group=\"g3\"} 0", "atoll_group_shards{group=\"g3\"} 4", "atoll_moves_active 0"]
    {
        assert!(metrics.lines().any(|line| line == series), "no {series} in {metrics}");
    }
    let drains = plan["report"]["moves"]
        .as_array()
        .unwrap()
        .iter()
        .filter(|planned_move| planned_move["reason"] == "drain")
        .count();
    assert_eq!(drains, 4, "{plan}");
    atoll.run(&["group", "activate", "g3"]).await.expect(0).expect_stdout(&["active"]);
    client.delete("/v1/admin/groups/g3").await.expect_problem(409, "group-in-use");
}

/// Asserts that g3 and w3 no longer appear in the API, the status or the metrics, and that the
/// cluster is healthy.
async fn assert_group_removed(client: &TestClient, atoll: &CommandLine) {
    client.delete("/v1/admin/groups/g3").await.expect_problem(404, "group-not-found");
    let workers = client.get("/v1/admin/workers").await.expect(200).json();
    let names: Vec<&Value> = workers["workers"].as_array().unwrap().iter().map(|worker| &worker["worker"]).collect();
    assert_eq!(names, ["w1", "w2", "w4"]);
    client.get("/readyz").await.expect(200);
    let status = atoll.run(&["status"]).await.expect(0);
    assert!(
        status.expect_stdout(&["ready         yes"]).stdout.contains("12 of 12 shards placed")
            && !status.stdout.contains("w3")
    );
    let metrics = client.get("/metrics").await.expect(200).text();
    assert!(metrics.contains(r#"worker="w4""#) && !metrics.contains(r#"worker="w3""#), "{metrics}");
    assert!(
        metrics.contains(r#"atoll_group_size_bytes{group="g4"}"#) && !metrics.contains(r#"group="g3""#),
        "{metrics}"
    );
    findings::wait_for_none(client).await;
}

/// Waits until the agent of w3 has logged `times` times that it was removed and must be stopped.
async fn wait_for_removal_log(cluster: &Cluster, times: usize) {
    let path = cluster.dev_dir().join("logs/w3.log");
    poll::until("the worker to log its removal", POLL_TIMEOUT, async || {
        let log = std::fs::read_to_string(&path).unwrap();
        let lines = log.lines().filter(|line| line.contains(WORKER_REMOVED_LOG) && line.contains("stop its agent"));
        if lines.count() >= times { Ok(()) } else { Err(log.lines().last().unwrap_or_default().to_owned()) }
    })
    .await;
}

async fn scheduled_rebalance_fills_the_group(client: &TestClient, atoll: &CommandLine) {
    let before = client.get("/v1/admin/rebalance/status").await.expect(200).json();
    let started = poll::until("the schedule to start a rebalance", POLL_TIMEOUT, async || {
        let status = client.get("/v1/admin/rebalance/status").await.expect(200).json();
        let moved = status["counts"]["moved"].as_u64().unwrap() > 0;
        if status["plan_id"] != before["plan_id"] && moved { Ok(status) } else { Err(status["counts"].to_string()) }
    })
    .await;
    assert!(started["moves"].as_array().unwrap().iter().all(|planned_move| planned_move["to"] == "g3"), "{started}");
    atoll.run(&["rebalance", "policy", "--disable"]).await.expect(0).expect_stdout(&["off: "]);
    let finished = atoll.run(&["rebalance", "status", "--wait"]).await.expect(0);
    finished.expect_stdout(&["done: 3 of 3 moves done"]);
}

async fn wait_for_groups(client: &TestClient, condition: impl Fn(&[Value]) -> bool) -> Vec<Value> {
    poll::until("the groups to meet the condition", POLL_TIMEOUT, async || {
        let groups = client.get("/v1/admin/groups").await.expect(200).json();
        let list = groups["groups"].as_array().unwrap().clone();
        if condition(&list) { Ok(list) } else { Err(groups.to_string()) }
    })
    .await
}
