//! Verifies the advice for a skewed cluster. The plan and the doctor name an oversized namespace,
//! and a plan by query load separates two hot shards.

#![allow(clippy::unwrap_used)]

use cluster_tests::support::poll;
use cluster_tests::{Cluster, ClusterOptions, CommandLine, TestClient};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(120);
const POLICY: &str = "/v1/admin/rebalance/policy";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn skewed_cluster_gets_advice_and_is_balanced_by_load() {
    let cluster =
        Cluster::start(ClusterOptions::new("rebalance_advice").workers(3).shards(12).short_intervals().without_cache())
            .await;
    let client = cluster.client();
    client.put("/v1/collections/points", &json!({"dimensions": 2})).await.expect(201);
    poll::until("an idle cluster's plan by load", TIMEOUT, async || {
        let report = plan(&client, json!({"by": "load"})).await;
        let is_idle = |stay: &Value| stay["detail"].as_str().unwrap().contains("idle");
        let is_empty = report["moves"] == json!([]) && report["stays"].as_array().unwrap().iter().all(is_idle);
        if is_empty { Ok(()) } else { Err(report.to_string()) }
    })
    .await;

    let [large, neighbour, other] = choose_namespaces(&client).await;
    for (tenant, rows) in [(&large, 3_000), (&neighbour, 1_000), (&other, 1_000)] {
        let line = |key: u32| json!({"namespace": tenant.name, "key": key.to_string(), "vector": [1, key], "value": "v".repeat(500)});
        let lines: Vec<String> = (0..rows).map(|key| line(key).to_string()).collect();
        assert_eq!(client.import("points", lines.join("\n")).await["written"], rows);
    }
    oversized_namespace_is_named(&client, &large).await;
    hot_shards_are_separated(&client, &large, &neighbour, &other).await;
    cluster.finish(&[]).await;
}

/// A namespace and its shard.
#[derive(Clone)]
struct Tenant {
    name: String,
    shard: u64,
}

/// Returns two namespaces of one shard, and a third on another shard of the same group.
async fn choose_namespaces(client: &TestClient) -> [Tenant; 3] {
    let mut by_group: BTreeMap<String, Vec<Tenant>> = BTreeMap::new();
    for name in (0..200).map(|number| format!("tenant-{number}")) {
        let path = format!("/v1/collections/points/namespaces/{name}");
        let info = client.get(&path).await.expect(200).json();
        let tenants = by_group.entry(info["group"].to_string()).or_default();
        tenants.push(Tenant { name, shard: info["shard"].as_u64().unwrap() });
        let (first, rest) = tenants.split_first().unwrap();
        let find = |is_neighbour: bool| rest.iter().find(|tenant| (tenant.shard == first.shard) == is_neighbour);
        if let (Some(neighbour), Some(other)) = (find(true), find(false)) {
            return [first.clone(), neighbour.clone(), other.clone()];
        }
    }
    panic!("no group has 3 suitable namespaces");
}

async fn plan(client: &TestClient, body: Value) -> Value {
    client.post("/v1/admin/rebalance/plan", &body).await.expect(200).json()["report"].clone()
}

/// Sets a limit of 90 % of the size of the shard, of which `large` has 75 %.
async fn oversized_namespace_is_named(client: &TestClient, large: &Tenant) {
    let atoll = CommandLine::new(client.base_url());
    let command = format!("atoll namespace isolate {}", large.name);
    // The limit follows the shard's size, which changes until the import has been counted and vacuumed.
    poll::until("the plan and the doctor to suggest the isolation", TIMEOUT, async || {
        let shards = client.get("/v1/admin/shards").await.expect(200).json();
        let shard = shards["shards"].as_array().unwrap().iter().find(|shard| shard["shard"] == large.shard).unwrap();
        let limit = shard["bytes"].as_u64().unwrap_or(0) * 9 / 10 + 1;
        let suggestions = plan(client, json!({"max_shard_bytes": limit})).await["suggestions"].clone();
        client.put(POLICY, &json!({"max_shard_bytes": limit})).await.expect(200);
        let findings = client.get("/v1/admin/findings").await.expect(200).json();
        let names_tenant = |finding: &Value| {
            finding["code"] == "namespace-oversized"
                && finding["subject"] == format!("namespace {}", large.name)
                && finding["action"].as_str().unwrap().contains(&command)
        };
        let is_advised = shard["rows"] == 4_000
            && suggestions[0]["kind"] == "isolate"
            && suggestions[0]["shard"] == large.shard
            && suggestions[0]["command"] == command
            && findings["findings"].as_array().unwrap().iter().any(names_tenant);
        if is_advised { Ok(()) } else { Err(format!("{shard} {suggestions} {findings}")) }
    })
    .await;
    atoll.run(&["rebalance", "plan"]).await.expect(0).expect_stdout(&["atoll namespace ", "over the limit of"]);

    client.put(POLICY, &json!({})).await.expect(200);
    assert_eq!(plan(client, json!({})).await["suggestions"], json!([]), "a small cluster needs no resharding");
    let findings = client.get("/v1/admin/findings").await.expect(200).json().to_string();
    assert!(!findings.contains("namespace-oversized"), "{findings}");
}

/// Scans equally many rows of both shards until they have similar loads. The import alone loaded
/// them 4 to 1, so only measured searches can bring the moved share above 35 %.
async fn hot_shards_are_separated(client: &TestClient, large: &Tenant, neighbour: &Tenant, other: &Tenant) {
    poll::until("a plan by load to move one hot shard", TIMEOUT, async || {
        for number in 0..50 {
            let namespaces = if number % 5 == 0 { json!([large.name, neighbour.name]) } else { json!([other.name]) };
            let body = json!({"vector": [1, 7], "namespaces": namespaces, "exact": true, "k": 5});
            client.post("/v1/collections/points/search", &body).await.expect(200);
        }
        let report = plan(client, json!({"by": "load"})).await;
        let is_separated = match report["moves"].as_array().unwrap().as_slice() {
            [planned] => {
                let share = planned["to_after"].as_f64().unwrap() / planned["from_before"].as_f64().unwrap();
                (planned["shard"] == large.shard || planned["shard"] == other.shard) && share > 0.35
            }
            _ => false,
        };
        if is_separated { Ok(()) } else { Err(report.to_string()) }
    })
    .await;
}
