//! Verifies Raft membership changes. A coordinator can join a running cluster and serve requests,
//! and the cluster keeps serving after a coordinator is removed, even the leader.

#![allow(clippy::unwrap_used)]

use cluster_tests::support::poll;
use cluster_tests::{Cluster, ClusterOptions, TestClient};
use http::Method;
use serde_json::{Value, json};
use std::time::Duration;

const POLL_TIMEOUT: Duration = Duration::from_secs(30);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cluster_keeps_serving_as_coordinators_join_and_leave() {
    let mut cluster =
        Cluster::start(ClusterOptions::new("coordinator_membership").short_deadline().coordinators(3).workers(2)).await;
    let first = cluster.client();
    first.put("/v1/collections/c", &json!({"dimensions": 3})).await.expect(201);
    first.put("/v1/collections/c/namespaces/n/entries/k", &json!({"vector": [1, 2, 3]})).await.expect(201);

    // The coordinators' internal listeners start 50 above the first port.
    let peers = [50, 51].map(|offset| format!("http://127.0.0.1:{}", cluster.first_port() + offset));
    let config = write_coordinator_config(&cluster, 4, &peers);
    cluster.start_with_config("coordinator-4", &config);
    cluster.wait_until_ready(4).await;
    let fourth = cluster.client_for(4);
    let joined = poll::until("the fourth coordinator to become a voter", POLL_TIMEOUT, async || {
        let list = coordinators(&first).await;
        let member = list.iter().find(|coordinator| coordinator["http"] == fourth.base_url()).cloned();
        match member {
            Some(member) if member["role"] == "voter" && member["up"] == true && list.len() == 4 => Ok(member),
            _ => Err(json!(list).to_string()),
        }
    })
    .await;
    assert_serves(&fourth, "created_on_fourth").await;

    // A removed coordinator leaves the membership and exits with status 3 (`EXIT_REMOVED`).
    let id = joined["id"].as_u64().unwrap();
    first.delete(&format!("/v1/admin/coordinators/{id}")).await.expect(200);
    poll::until("3 voters to remain", POLL_TIMEOUT, async || {
        let list = coordinators(&first).await;
        let is_removed =
            list.len() == 3 && list.iter().all(|coordinator| coordinator["role"] == "voter" && coordinator["id"] != id);
        if is_removed { Ok(()) } else { Err(json!(list).to_string()) }
    })
    .await;
    let status = cluster.wait_for_exit("coordinator-4").await;
    assert_eq!(status.code(), Some(3), "{status}");
    assert_serves(&first, "created_with_three").await;
    first.delete("/v1/admin/coordinators/4711").await.expect_problem(404, "operation-not-found");

    // Remove the leader too, through another coordinator.
    let number = cluster.leader().await;
    let leader = cluster.layout().coordinators[usize::from(number - 1)].id;
    let other = cluster.client_for(if number == 1 { 2 } else { 1 });
    other.delete(&format!("/v1/admin/coordinators/{leader}")).await.expect(200);
    poll::until("2 coordinators to remain and elect a leader", POLL_TIMEOUT, async || {
        let info = other.get("/v1/admin/cluster").await.expect(200).json();
        let is_removed = info["coordinators"].as_array().unwrap().len() == 2;
        if is_removed && info["leader"].is_u64() && info["leader"] != leader { Ok(()) } else { Err(info.to_string()) }
    })
    .await;
    assert_serves(&other, "created_with_two").await;

    unjoined_coordinator_reports_not_ready(&mut cluster).await;
    let allowed_logs = [
        "\"target\":\"openraft::",
        "cannot join the cluster yet",
        "was removed from the cluster",
        // The removed leader also exits, so the agents have to find another coordinator.
        "the coordinator is unreachable",
        "not registered",
    ];
    cluster.finish(&allowed_logs).await;
}

/// A coordinator that cannot join still responds to HTTP requests, and reports why it is not ready.
async fn unjoined_coordinator_reports_not_ready(cluster: &mut Cluster) {
    let unused_url = format!("http://127.0.0.1:{}", cluster.first_port() + 55);
    let config = write_coordinator_config(cluster, 5, &[unused_url]);
    cluster.start_with_config("coordinator-5", &config);
    let fifth = cluster.client_for(5);
    let readiness = poll::until("a response from /readyz", POLL_TIMEOUT, async || {
        fifth.request(Method::GET, "/readyz").try_send().await
    })
    .await;
    let readiness = readiness.expect(503).json();
    assert!(
        readiness["ready"] == false && readiness["reasons"][0].as_str().unwrap().contains("not joined"),
        "{readiness}"
    );
    fifth.get("/healthz").await.expect(200);
    fifth.get("/v1/collections").await.expect_problem(503, "no-leader");
}

/// Writes a copy of coordinator 2's configuration with its own ports, data directory and `join`
/// list. Returns the file's path.
fn write_coordinator_config(cluster: &Cluster, number: u16, join: &[String]) -> std::path::PathBuf {
    let dev_dir = cluster.dev_dir();
    let text = std::fs::read_to_string(dev_dir.join("config/coordinator-2.toml")).unwrap();
    let (port, offset) = (cluster.first_port(), number - 1);
    let mut text = text.replace("/coordinator-2\"", &format!("/coordinator-{number}\""));
    for (old_port, new_port) in [(port + 1, port + offset), (port + 51, port + 50 + offset)] {
        let changed =
            text.replace(&format!("listen = \"127.0.0.1:{old_port}\""), &format!("listen = \"127.0.0.1:{new_port}\""));
        assert_ne!(changed, text);
        text = changed;
    }
    let join_line = text.lines().find(|line| line.starts_with("join")).unwrap().to_owned();
    text = text.replace(&join_line, &format!("join = {join:?}"));
    let path = dev_dir.join(format!("config/coordinator-{number}.toml"));
    std::fs::write(&path, text).unwrap();
    path
}

async fn coordinators(client: &TestClient) -> Vec<Value> {
    client.get("/v1/admin/cluster").await.expect(200).json()["coordinators"].as_array().unwrap().clone()
}

/// Asserts that the coordinator serves reads, writes, searches and catalog changes.
async fn assert_serves(client: &TestClient, collection: &str) {
    let search = json!({"vector": [1, 2, 3], "all": true});
    let response = client.post("/v1/collections/c/search", &search).await.expect(200).json();
    assert!(!response["hits"].as_array().unwrap().is_empty(), "{response}");
    let path = format!("/v1/collections/c/namespaces/n/entries/{collection}");
    client.put(&path, &json!({"vector": [3, 2, 1]})).await.expect(201);
    client.get(&path).await.expect(200);
    poll::until("the collection to be created", POLL_TIMEOUT, async || {
        let response = client.put(&format!("/v1/collections/{collection}"), &json!({"dimensions": 2})).await;
        if [200, 201].contains(&response.status) { Ok(()) } else { Err(response.text()) }
    })
    .await;
    client
        .put(&format!("/v1/collections/{collection}/namespaces/n/entries/k"), &json!({"vector": [1, 2]}))
        .await
        .expect(201);
}
