//! Verifies the health endpoints, the lists of members, and request IDs.

#![allow(clippy::unwrap_used)]

use cluster_tests::SharedCluster;
use http::Method;
use serde_json::json;
use std::collections::BTreeSet;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn service_endpoints_respond() {
    let cluster = SharedCluster::join().await;
    let client = &cluster.client();

    assert_eq!(client.get("/healthz").await.expect(200).text(), "ok\n");
    assert_eq!(client.get("/readyz").await.expect(200).json(), json!({"ready": true, "reasons": []}));
    let version = client.get("/version").await.expect(200).json();
    assert_eq!(version, json!({"name": "atoll", "version": env!("CARGO_PKG_VERSION")}));
    assert_eq!(client.get("/v1/admin/cluster").await.expect(200).json()["build"], version["version"]);
    let rejected = client.post("/healthz", &json!({})).await;
    assert_eq!(rejected.header("allow").replace("HEAD", "").replace(',', ""), "GET", "{:?}", rejected.headers);
    rejected.expect_problem(405, "method-not-allowed");
    cluster.finish();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_are_listed() {
    let cluster = SharedCluster::join().await;
    let client = &cluster.client();

    let list =
        async |path: &str, field: &str| client.get(path).await.expect(200).json()[field].as_array().unwrap().clone();
    let groups = list("/v1/admin/groups", "groups").await;
    let shards: u64 = groups.iter().map(|group| group["shards"].as_u64().unwrap()).sum();
    assert_eq!((groups.len(), shards), (2, 4), "{groups:?}");
    let g1_shards = list("/v1/admin/shards?group=g1", "shards").await;
    assert!(g1_shards.len() == 2 && g1_shards.iter().all(|shard| shard["group"] == "g1"), "{g1_shards:?}");
    let workers = list("/v1/admin/workers", "workers").await;
    assert_eq!(workers.len(), 2, "{workers:?}");
    for worker in workers {
        let actual = (&worker["up"], &worker["mode"], &worker["role"]);
        assert_eq!(actual, (&json!(true), &json!("managed"), &json!("primary")), "{worker}");
        assert!(["postgres", "pgvector"].iter().all(|component| worker[*component].as_str() > Some("")), "{worker}");
    }
    let info = client.get("/v1/admin/cluster").await.expect(200).json();
    assert_eq!((&info["leader"], &info["shard_count"]), (&info["served_by"], &json!(4)), "{info}");
    cluster.finish();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_response_has_a_request_id() {
    let cluster = SharedCluster::join().await;
    let client = &cluster.client();

    let longest = "r".repeat(128);
    let ids = ["a-7", longest.as_str()];
    for (path, status) in [("/healthz", 200), ("/v1/collections", 200), ("/v1/collections/none", 404), ("/none", 404)] {
        for id in ids {
            let trace = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";
            let request = client.request(Method::GET, path).header("X-Request-Id", id).header("traceparent", trace);
            let response = request.send().await.expect(status);
            assert_eq!((response.header("x-request-id"), response.header("traceparent")), (id, trace), "{path}");
            if status != 200 {
                assert_eq!((&response.json()["request_id"], &response.json()["instance"]), (&json!(id), &json!(path)));
            }
        }
        let too_long = "r".repeat(129);
        let mut generated_ids = BTreeSet::new();
        for id in [None, None, Some(too_long.as_str()), Some("")] {
            let mut request = client.request(Method::GET, path);
            if let Some(id) = id {
                request = request.header("X-Request-Id", id);
            }
            let response = request.send().await.expect(status);
            let generated_id = response.header("x-request-id").to_owned();
            assert!(
                generated_id.len() == 32 && generated_id.bytes().all(|byte| byte.is_ascii_hexdigit()),
                "{path}: {generated_id}"
            );
            assert!(generated_ids.insert(generated_id), "{path}: a request ID was generated twice");
            assert_eq!(response.header("traceparent"), "", "{path}");
        }
    }
    cluster.finish();
}
