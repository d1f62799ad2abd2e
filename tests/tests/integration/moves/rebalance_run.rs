//! Verifies that rebalancing moves shards to a new fourth worker without failing any concurrent
//! write or search, and that a run can be paused, resumed and cancelled.

#![allow(clippy::unwrap_used)]

use cluster_tests::cluster::moves::wait_for_cleanup;
use cluster_tests::fixtures::fourth_worker;
use cluster_tests::support::poll;
use cluster_tests::{Cluster, ClusterOptions, CommandLine, TestClient};
use serde_json::{Value, json};
use std::time::Duration;

const WAIT_TIMEOUT: Duration = Duration::from_secs(180);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rebalance_fills_new_worker_without_failed_requests() {
    let mut cluster = Cluster::start(ClusterOptions::new("rebalance_run").workers(3).shards(12).without_cache()).await;
    let client = cluster.client();
    let atoll = CommandLine::new(client.base_url());
    fourth_worker::populate(&client).await;
    assert_eq!(rebalance_request(&client, "status").await["state"], "none");
    client.post("/v1/admin/rebalance/resume", &json!({})).await.expect_problem(404, "operation-not-found");
    cluster.start_with_config("w4", &fourth_worker::write_config(&cluster));
    let plan = wait_for_plan(&client, "bytes", |plan| plan["report"]["moves"].as_array().unwrap().len() >= 2).await;
    let old_plan_id = plan["plan_id"].clone();

    let clients = fourth_worker::BackgroundClients::start(&client);
    invalid_apply_requests_are_rejected(&client, &old_plan_id).await;

    // Start a run through the API, pause it after its first move, and cancel it.
    let plan = wait_for_plan(&client, "bytes", |_| true).await;
    // The failpoint holds the current move, so that the run cannot finish before it is interrupted.
    let failpoint = cluster.failpoint_dir().join("warm");
    std::fs::write(&failpoint, "").unwrap();
    apply(&client, &plan["plan_id"]).await.expect(200);
    apply(&client, &old_plan_id).await.expect_problem(409, "move-in-progress");
    rebalance_request(&client, "pause").await;
    std::fs::remove_file(&failpoint).unwrap();
    let paused = wait_for_status(&client, |status| status["counts"]["in_progress"] == 0).await;
    assert!(paused["state"] == "paused" && paused["counts"]["waiting"].as_u64().unwrap() > 0, "{paused}");
    tokio::time::sleep(Duration::from_secs(2)).await;
    assert_eq!(rebalance_request(&client, "status").await, paused, "a paused run must not advance");
    atoll.run(&["rebalance", "status"]).await.expect(0).expect_stdout(&["paused", "waiting", "g4"]);
    std::fs::write(&failpoint, "").unwrap();
    atoll.run(&["rebalance", "resume"]).await.expect(0).expect_stdout(&["running"]);
    wait_for_status(&client, |status| status["counts"]["in_progress"] == 1).await;
    atoll.run(&["rebalance", "cancel"]).await.expect(0);
    std::fs::remove_file(failpoint).unwrap();
    let cancelled = wait_for_status(&client, |status| status["state"] == "cancelled").await;
    println!("cancelled: {}", cancelled["counts"]);
    apply(&client, &old_plan_id).await.expect_problem(409, "stale-plan");

    // Apply the remaining moves with the CLI. Balance by shard count, because only that measure has
    // a predictable result: the size of a small table depends on how it was loaded.
    let remaining = wait_for_plan(&client, "count", |plan| plan["report"]["moves"] != json!([])).await;
    assert!(
        remaining["report"]["moves"].as_array().unwrap().len()
            >= 2 - cancelled["counts"]["moved"].as_u64().unwrap() as usize
    );
    atoll.run(&["rebalance", "apply"]).await.expect(2);
    let run = atoll.run(&["rebalance", "apply", "--by", "count", "--yes", "--max-parallel-moves", "2"]).await.expect(0);
    run.expect_stdout(&["done: ", "moved", "g4"]);
    wait_for_plan(&client, "count", |plan| plan["report"]["moves"] == json!([]) && shard_count(plan, "g4") == 3).await;
    atoll.run(&["rebalance", "apply", "--by", "count", "--yes"]).await.expect(0).expect_stdout(&["none needed"]);

    clients.finish().await;
    wait_for_cleanup(&cluster, &client).await;
    cluster.finish(&[]).await;
}

async fn invalid_apply_requests_are_rejected(client: &TestClient, plan_id: &Value) {
    let body = json!({"plan_id": plan_id, "max_parallel_moves": 101});
    let problem = client.post("/v1/admin/rebalance/apply", &body).await.expect_problem(422, "validation-failed");
    assert_eq!(problem["errors"][0]["pointer"], "/max_parallel_moves", "{problem}");
    apply(client, &json!("unknown")).await.expect_problem(404, "operation-not-found");
}

async fn apply(client: &TestClient, plan_id: &Value) -> cluster_tests::api::client::TestResponse {
    client.post("/v1/admin/rebalance/apply", &json!({"plan_id": plan_id, "max_parallel_moves": 1})).await
}

/// Sends `status`, `pause` or another rebalance action, and returns the run's status.
async fn rebalance_request(client: &TestClient, action: &str) -> Value {
    let path = format!("/v1/admin/rebalance/{action}");
    match action {
        "status" => client.get(&path).await.expect(200).json(),
        _ => client.post(&path, &json!({})).await.expect(200).json(),
    }
}

async fn wait_for_status(client: &TestClient, condition: impl Fn(&Value) -> bool) -> Value {
    poll::until("the expected rebalance status", WAIT_TIMEOUT, async || {
        let status = rebalance_request(client, "status").await;
        if condition(&status) { Ok(status) } else { Err(status.to_string()) }
    })
    .await
}

/// Waits for a plan that satisfies `condition`, has four active groups and counts all loaded rows.
async fn wait_for_plan(client: &TestClient, by: &str, condition: impl Fn(&Value) -> bool) -> Value {
    poll::until("the expected plan", WAIT_TIMEOUT, async || {
        let plan = client.post("/v1/admin/rebalance/plan", &json!({"by": by})).await.expect(200).json();
        let groups = plan["report"]["groups"].as_array().unwrap();
        let rows: u64 = groups.iter().map(|group| group["before"]["rows"].as_u64().unwrap()).sum();
        let active = groups.iter().filter(|group| group["state"] == "active").count();
        if active == 4 && rows >= 8_000 && condition(&plan) { Ok(plan) } else { Err(plan["report"].to_string()) }
    })
    .await
}

/// Returns the number of shards that the group owns before the plan is applied.
fn shard_count(plan: &Value, name: &str) -> u64 {
    let groups = plan["report"]["groups"].as_array().unwrap();
    groups.iter().find(|group| group["group"] == name).unwrap()["before"]["shards"].as_u64().unwrap()
}
