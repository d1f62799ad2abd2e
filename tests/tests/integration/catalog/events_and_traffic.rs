//! Verifies that every coordinator reports the whole cluster's traffic, and that the events survive a
//! leader change and a restart.

#![allow(clippy::unwrap_used)]

use cluster_tests::api::command_line::CommandLine;
use cluster_tests::support::poll;
use cluster_tests::{Cluster, ClusterOptions, TestClient};
use serde_json::{Value, json};
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(60);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn traffic_covers_all_coordinators_and_events_outlive_them() {
    let mut cluster = Cluster::start(ClusterOptions::new("events").coordinators(3).shards(1)).await;
    cluster.client().put("/v1/collections/c", &json!({"dimensions": 2})).await.expect(201);
    check_traffic(&cluster).await;

    let leader = cluster.leader().await;
    let survivor = cluster.client_for(if leader == 1 { 2 } else { 1 });
    let leader_id = survivor.get("/v1/admin/cluster").await.expect(200).json()["leader"].clone();
    wait_for_event(&survivor, &format!("coordinator {leader_id} became the leader")).await;

    let pid = cluster.layout().coordinators[usize::from(leader - 1)].pid;
    cluster.kill(pid).await;
    let before = wait_for_event(&survivor, &format!("coordinator {leader_id} is down")).await;
    let traffic = survivor.get("/v1/admin/traffic").await.expect(200).json();
    assert!(traffic["unresponsive_coordinators"].as_array().unwrap().contains(&leader_id), "{traffic}");

    cluster.kill_all().await;
    cluster.start_all().await;
    let after = wait_for_event(&survivor, &format!("coordinator {leader_id} is up again")).await;
    assert!(after.ends_with(&before), "{before:#?} {after:#?}");

    let atoll = CommandLine::new(survivor.base_url());
    atoll.run(&["events"]).await.expect(0).expect_stdout(&["collection c was created", "became the leader"]);
    let listed = atoll.json(&["events", "--kind", "cluster", "--limit", "1"]).await;
    assert_eq!(listed["events"], json!([after.last()]));
    assert_eq!(listed["events"][0]["detail"], "the cluster was created");

    let expected = ["\"target\":\"openraft::", "the coordinator is unreachable", "not registered", "is not responding"];
    cluster.finish(&expected).await;
}

/// Sends a write, a search and a read of a missing entry to each coordinator.
async fn check_traffic(cluster: &Cluster) {
    for number in 1..=3 {
        let client = cluster.client_for(number);
        client.wait_until_active("c").await;
        client
            .put(&format!("/v1/collections/c/namespaces/n/entries/{number}"), &json!({"vector": [1, 2]}))
            .await
            .expect(201);
        client.post("/v1/collections/c/search", &json!({"vector": [1, 2], "all": true})).await.expect(200);
        client.get("/v1/collections/c/namespaces/n/entries/missing").await.expect(404);
    }

    let traffic = poll::until("all coordinators to report", TIMEOUT, async || {
        let traffic = cluster.client().get("/v1/admin/traffic").await.expect(200).json();
        if traffic["unresponsive_coordinators"] == json!([]) { Ok(traffic) } else { Err(traffic.to_string()) }
    })
    .await;

    for (operation, client_errors) in [("search", 0), ("write", 0), ("read", 3)] {
        let total = &traffic[operation]["total"];
        let counts = json!([total["requests"], total["errors"], total["client_errors"]]);
        assert_eq!(counts, json!([3, 0, client_errors]), "{operation}");
        assert!(total["p99_ms"].as_f64() > Some(0.0), "{operation}: {total}");
    }
}

/// Waits for an event with this detail, and returns all events.
async fn wait_for_event(client: &TestClient, detail: &str) -> Vec<Value> {
    poll::until(detail, TIMEOUT, async || {
        let response = client.get("/v1/admin/events").await;
        let events = response.json()["events"].as_array().cloned().unwrap_or_default();
        if events.iter().any(|event| event["detail"] == detail) { Ok(events) } else { Err(response.text()) }
    })
    .await
}
