//! Verifies rebalance planning after a worker joins a cluster that has data. A plan lists its moves
//! with reasons and costs, but moves nothing. An unreachable group receives no shards.

#![allow(clippy::unwrap_used)]

use cluster_tests::fixtures::fourth_worker;
use cluster_tests::support::poll;
use cluster_tests::support::processes::signal;
use cluster_tests::{Cluster, ClusterOptions, CommandLine, TestClient};
use rustix::process::Signal;
use serde_json::{Value, json};
use std::time::Duration;

const PLAN: &str = "/v1/admin/rebalance/plan";
const TIMEOUT: Duration = Duration::from_secs(60);

/// Number of plans that a coordinator retains.
const RETAINED_PLANS: usize = 8;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rebalance_plan_explains_moves_to_a_new_group() {
    let mut cluster =
        Cluster::start(ClusterOptions::new("rebalance_plan").workers(3).shards(12).short_intervals()).await;
    let client = cluster.client();
    let atoll = CommandLine::new(client.base_url());
    fourth_worker::populate(&client).await;
    let balanced = wait_for_complete_plan(&client, "count", 3).await;
    assert_eq!(
        (&balanced["report"]["moves"], &balanced["report"]["imbalance_before"]),
        (&json!([]), &json!(0.0)),
        "{balanced}"
    );
    atoll.run(&["rebalance", "plan", "--by", "count"]).await.expect(0).expect_stdout(&[
        "none needed",
        "by number of shards",
        "unmoved: 12 shards of 3 groups within the threshold",
    ]);

    let config = fourth_worker::write_config(&cluster);
    cluster.start_with_config("w4", &config);
    for by in ["count", "rows", "bytes"] {
        let plan = wait_for_complete_plan(&client, by, 4).await;
        assert_new_group_gets_its_share(&plan);
    }
    plans_are_retained_and_move_nothing(&client).await;
    cli_prints_text_and_json(&atoll).await;
    invalid_requests_are_rejected(&client).await;

    // An unreachable group must not be the target of any move.
    signal(cluster.spawned_pid("w4").unwrap(), Signal::TERM);
    cluster.wait_for_clean_exit("w4").await;
    let degraded = poll::until("the fourth group to be unreachable", TIMEOUT, async || {
        let plan = create_plan(&client, "bytes").await;
        let fourth = group(&plan, "g4");
        if fourth["state"] == "unreachable" { Ok(plan) } else { Err(fourth.to_string()) }
    })
    .await;
    let moves = degraded["report"]["moves"].as_array().unwrap();
    assert!(moves.iter().all(|planned| planned["to"] != "g4"), "{degraded}");
    cluster.finish(&["the agent is not responding"]).await;
}

async fn create_plan(client: &TestClient, by: &str) -> Value {
    client.post(PLAN, &json!({"by": by})).await.expect(200).json()
}

/// Returns a plan once `expected_groups` groups are active and all 8,000 rows of the fixture have
/// been counted.
async fn wait_for_complete_plan(client: &TestClient, by: &str, expected_groups: usize) -> Value {
    poll::until("all agents to report their row counts", TIMEOUT, async || {
        let plan = create_plan(client, by).await;
        let loads = plan["report"]["groups"].as_array().unwrap();
        let rows: u64 = loads.iter().map(|group| group["before"]["rows"].as_u64().unwrap()).sum();
        let active = loads.iter().filter(|group| group["state"] == "active").count();
        if active == expected_groups && rows == 8_000 { Ok(plan) } else { Err(plan["report"]["groups"].to_string()) }
    })
    .await
}

fn group<'a>(plan: &'a Value, name: &str) -> &'a Value {
    plan["report"]["groups"].as_array().unwrap().iter().find(|group| group["group"] == name).unwrap()
}

fn assert_new_group_gets_its_share(plan: &Value) {
    let report = &plan["report"];
    let moves = report["moves"].as_array().unwrap();
    assert_eq!(report["imbalance_before"], 1.0, "the new group is empty: {report}");
    assert!(report["imbalance_after"].as_f64().unwrap() <= 0.2, "{report}");
    assert!((1..=6).contains(&moves.len()), "the plan must have no unnecessary moves: {report}");
    for planned in moves {
        let value_of = |name: &str| planned[name].as_f64().unwrap();
        assert!(
            value_of("to_after") < value_of("from_before") && value_of("from_after") > value_of("to_before"),
            "{planned}"
        );
    }
    assert!(moves[0]["detail"].as_str().unwrap().contains("g4 is 100 % below the mean"), "{report}");
    let fourth = group(plan, "g4");
    assert_eq!((&fourth["before"]["shards"], &fourth["obstacle"]), (&json!(0), &Value::Null), "{fourth}");
    let sum = |field: &str| moves.iter().map(|planned| planned[field].as_u64().unwrap()).sum::<u64>();
    let cost = &report["cost"];
    assert_eq!((&cost["rows"], &cost["bytes"]), (&json!(sum("rows")), &json!(sum("bytes"))), "{cost}");
    assert!(sum("rows") > 0 && sum("bytes") > 0 && cost["minutes"].as_f64().unwrap() > 0.0, "{cost}");
    let unmoved: u64 = report["stays"].as_array().unwrap().iter().map(|stay| stay["shards"].as_u64().unwrap()).sum();
    assert_eq!(unmoved + moves.len() as u64, 12, "the report must account for every shard: {report}");
}

async fn plans_are_retained_and_move_nothing(client: &TestClient) {
    let shards = async || client.get("/v1/admin/shards").await.expect(200).json();
    let owners = |shards: &Value| -> Vec<Value> {
        shards["shards"].as_array().unwrap().iter().map(|shard| shard["group"].clone()).collect()
    };
    let before = owners(&shards().await);
    let first = create_plan(client, "bytes").await;
    let version = client.get("/v1/admin/cluster").await.expect(200).json()["catalog_version"].clone();
    assert_eq!(first["catalog_version"], version);
    let path = format!("{PLAN}/{}", first["plan_id"].as_str().unwrap());
    assert_eq!(client.get(&path).await.expect(200).json(), first);
    for _ in 1..RETAINED_PLANS {
        assert_ne!(create_plan(client, "rows").await["plan_id"], first["plan_id"]);
    }
    client.get(&path).await.expect(200);
    create_plan(client, "rows").await;
    client.get(&path).await.expect_problem(404, "operation-not-found");
    assert_eq!(owners(&shards().await), before);
}

async fn cli_prints_text_and_json(atoll: &CommandLine) {
    let text = atoll.run(&["rebalance", "plan"]).await.expect(0);
    text.expect_stdout(&[
        "imbalance     100 % before",
        "20 % allowed",
        "GROUP",
        "UTILIZATION",
        "g4",
        "REASON",
        "below the mean",
        "cost",
    ]);
    let parsed = atoll.json(&["rebalance", "plan", "--by", "rows", "--threshold", "0.5"]).await;
    assert_eq!((&parsed["report"]["by"], &parsed["report"]["threshold"]), (&json!("rows"), &json!(0.5)));
    for invalid in [["--threshold", "2"], ["--threshold", "none"], ["--by", "colour"]] {
        atoll.run(&[&["rebalance", "plan"][..], &invalid].concat()).await.expect(2);
    }
}

async fn invalid_requests_are_rejected(client: &TestClient) {
    for (body, pointer) in [
        (json!({"threshold": 0}), "/threshold"),
        (json!({"threshold": 1.5}), "/threshold"),
        (json!({"by": "colour"}), "/by"),
        (json!({"colour": 1}), "/colour"),
    ] {
        let problem = client.post(PLAN, &body).await.expect_problem(422, "validation-failed");
        assert_eq!(problem["errors"][0]["pointer"], pointer, "{problem}");
    }
    let defaults = client.post(PLAN, &json!({})).await.expect(200).json();
    assert_eq!(
        (&defaults["report"]["by"], &defaults["report"]["threshold"]),
        (&json!("bytes"), &json!(0.2)),
        "{defaults}"
    );
}
