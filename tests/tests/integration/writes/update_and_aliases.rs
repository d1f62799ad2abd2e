//! Verifies updates by filter, and aliases.

#![allow(clippy::unwrap_used)]

use atoll_proto::types::limits::MAX_METADATA_BYTES;
use cluster_tests::cluster::sql;
use cluster_tests::{Cluster, ClusterOptions, TestClient};
use http::Method;
use serde_json::{Value, json};

const ALIAS: &str = "/v1/aliases/live";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn update_by_filter_is_atomic_and_aliases_switch_collections() {
    let cluster = Cluster::start(ClusterOptions::new("update_and_aliases").workers(2)).await;
    let client = cluster.client();
    for (name, distribution) in [("sharded", "hash"), ("copied", "reference")] {
        let path = format!("/v1/collections/{name}");
        client.put(&path, &json!({"dimensions": 2, "distribution": distribution})).await.expect(201);
        update_patches_only_matches(&client, &path).await;
        rejected_update_changes_nothing(&client, &path).await;
    }
    for worker in cluster.layout().workers {
        let count = "select count(*) from atoll_reference.copied where metadata ? 'seen' and tags = '{new}'";
        assert_eq!(sql::rows(&worker.dsn, count).await, ["600"], "the copy in {}", worker.group);
    }
    alias_follows_its_collection(&client).await;
    alias_never_collides_or_dangles(&client).await;
    cluster.finish(&[]).await;
}

fn update(patch: Value) -> Value {
    json!({"namespace": "n", "filter": {"must": [{"field": "metadata.doc", "eq": "a"}]}, "patch": patch})
}

async fn entry(client: &TestClient, collection: &str, namespace: &str, key: &str) -> Value {
    client.get(&format!("{collection}/namespaces/{namespace}/entries/{key}")).await.expect(200).json()
}

async fn seen_hits(client: &TestClient, collection: &str) -> usize {
    let filter = json!({"must": [{"field": "metadata.seen", "eq": true}]});
    let search = json!({"namespaces": ["n"], "vector": [1, 0], "k": 3, "filter": filter});
    client.post(&format!("{collection}/search"), &search).await.expect(200).json()["hits"].as_array().unwrap().len()
}

async fn update_patches_only_matches(client: &TestClient, collection: &str) {
    let new_entry = |namespace: &str, key: &str, doc: &str| {
        json!({"namespace": namespace, "key": key, "value": "v", "vector": [1, 0], "tags": ["t"],
            "metadata": {"doc": doc, "draft": true}})
    };
    // The 600 matches span two of the coordinator's chunks.
    let mut entries: Vec<Value> = (0..600).map(|i| new_entry("n", &format!("k{i:03}"), "a")).collect();
    entries.extend([new_entry("n", "other", "b"), new_entry("m", "k000", "a")]);
    client.post(&format!("{collection}/entries"), &json!({"entries": entries})).await.expect(200);
    assert_eq!(seen_hits(client, collection).await, 0);

    let path = format!("{collection}/entries/update");
    let mark = update(json!({"metadata": {"seen": true, "draft": null}}));
    for _ in 0..2 {
        let request = client.request(Method::POST, &path).header("Idempotency-Key", collection).json(&mark);
        assert_eq!(request.send().await.expect(200).json(), json!({"updated": 600}));
    }
    assert_eq!(client.post(&path, &mark).await.expect(200).json(), json!({"updated": 0}));
    assert_eq!(seen_hits(client, collection).await, 3, "the cached result must be invalidated");
    let marked = entry(client, collection, "n", "k599").await;
    assert_eq!(
        json!([marked["metadata"], marked["value"], marked["tags"], marked["vector"], marked["version"]]),
        json!([{"doc": "a", "seen": true}, "v", ["t"], [1.0, 0.0], 2])
    );

    assert_eq!(client.post(&path, &update(json!({"tags": ["new"]}))).await.expect(200).json()["updated"], 600);
    let tagged = entry(client, collection, "n", "k599").await;
    assert_eq!((&tagged["metadata"], &tagged["tags"]), (&marked["metadata"], &json!(["new"])));
    for (namespace, key) in [("n", "other"), ("m", "k000")] {
        assert_eq!(entry(client, collection, namespace, key).await["version"], 1);
    }
    let all = json!({"must": [{"field": "created_at", "range": {"lt": "9999-01-01T00:00:00Z"}}]});
    let all = json!({"namespace": "m", "filter": all, "patch": {"tags": []}});
    assert_eq!(client.post(&path, &all).await.expect(200).json()["updated"], 1);
}

async fn rejected_update_changes_nothing(client: &TestClient, collection: &str) {
    // The last entry has no room for the patch, so the first chunk must be rolled back.
    let large = json!({"metadata": {"large": "x".repeat(MAX_METADATA_BYTES - 100)}});
    let last = format!("{collection}/namespaces/n/entries/k599");
    client.request(Method::PATCH, &last).json(&large).send().await.expect(200);
    for (body, pointer) in [
        (update(json!({"metadata": {"more": "x".repeat(100)}})), "/patch/metadata"),
        (update(json!({"tags": [""]})), "/patch/tags"),
        (update(json!({"value": "w"})), "/patch/value"),
        (update(json!({})), "/patch"),
        (json!({"namespace": "n", "filter": {}, "patch": {"tags": []}}), "/filter"),
    ] {
        let response = client.post(&format!("{collection}/entries/update"), &body).await;
        let problem = response.expect_problem(422, "validation-failed");
        assert!(problem["errors"][0]["pointer"].as_str().unwrap().starts_with(pointer), "{problem}");
    }
    assert_eq!(entry(client, collection, "n", "k000").await["version"], 3);
}

async fn alias_follows_its_collection(client: &TestClient) {
    let live = "/v1/collections/live";
    client.put("/v1/collections/next", &json!({"dimensions": 2})).await.expect(201);
    client.put(ALIAS, &json!({"collection": "sharded"})).await.expect(200);
    assert_eq!(client.get(live).await.expect(200).json()["name"], "sharded");
    assert_eq!(seen_hits(client, live).await, 3);

    let alias = json!({"name": "live", "collection": "next"});
    assert_eq!(client.put(ALIAS, &json!({"collection": "next"})).await.expect(200).json(), alias);
    assert_eq!(client.get(ALIAS).await.expect(200).json(), alias);
    assert_eq!(client.get("/v1/aliases").await.expect(200).json(), json!({"aliases": [alias]}));
    // A write under either name invalidates the results that were cached under the other.
    let seen = json!({"vector": [1, 0], "metadata": {"seen": true}});
    let next = "/v1/collections/next";
    for (before, (written, searched)) in [(live, next), (next, live)].into_iter().enumerate() {
        assert_eq!(seen_hits(client, searched).await, before);
        client.put(&format!("{written}/namespaces/n/entries/{before}"), &seen).await.expect(201);
        assert_eq!(seen_hits(client, searched).await, before + 1);
    }
}

async fn alias_never_collides_or_dangles(client: &TestClient) {
    client.put("/v1/collections/live", &json!({"dimensions": 2})).await.expect_problem(409, "already-exists");
    client.put("/v1/aliases/copied", &json!({"collection": "next"})).await.expect_problem(409, "already-exists");
    client.put(ALIAS, &json!({"collection": "missing"})).await.expect_problem(404, "collection-not-found");
    client.put("/v1/aliases/chain", &json!({"collection": "live"})).await.expect_problem(422, "validation-failed");
    client.delete("/v1/collections/live").await.expect_problem(422, "validation-failed");
    client.delete("/v1/collections/next").await.expect_problem(409, "collection-in-use");

    client.delete(ALIAS).await.expect(200);
    client.delete(ALIAS).await.expect_problem(404, "alias-not-found");
    client.get("/v1/collections/live").await.expect_problem(404, "collection-not-found");
    client.delete("/v1/collections/next").await.expect(200);
}
