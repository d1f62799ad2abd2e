//! Verifies lists and counts over several namespaces, and lists that are ordered by metadata.

#![allow(clippy::unwrap_used)]

use cluster_tests::api::keys::create;
use cluster_tests::{Cluster, ClusterOptions, TestClient};
use serde_json::{Value, json};

const LIST: &str = "/v1/collections/c/entries/list";
const COUNT: &str = "/v1/collections/c/entries/count";
const NAMESPACES: [&str; 6] = ["a:1", "a:2", "a:3", "b:1", "b:2", "b:3"];

/// An entry's namespace and key.
type Id = (String, String);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lists_and_counts_span_namespaces() {
    let cluster = Cluster::start(ClusterOptions::new("list_across_namespaces").workers(1)).await;
    let client = cluster.client();
    client.put("/v1/collections/c", &json!({"dimensions": null})).await.expect(201);
    client.put("/v1/collections/shared", &json!({"dimensions": null, "distribution": "reference"})).await.expect(201);

    // The values are in ascending order, and each is stored in 2 namespaces.
    let numbers = json!([-10, -9.5, 0, 1e-7, 2, 10, 9_007_199_254_740_992_u64, 9_007_199_254_740_993_u64]);
    let times = json!(["1969-12-31T23:59:59.5Z", "2026-06-10T00:00:00Z", "2026-06-09T21:30:00-07:00"]);
    let others = json!(["", "2026-02-30T00:00:00Z", "Z", "a", "é", false, true]);
    let values = [numbers, times, others].into_iter().flat_map(|values| values.as_array().unwrap().clone());
    let (mut entries, mut sorted, mut unsorted) = (Vec::new(), Vec::new(), Vec::new());
    let mut add = |ids: &mut Vec<Id>, namespace: &str, key: String, metadata: Value| {
        entries.push(json!({"namespace": namespace, "key": key, "metadata": metadata}));
        ids.push((namespace.to_owned(), key));
    };
    for (i, value) in values.enumerate() {
        for namespace in [NAMESPACES[i % 3], NAMESPACES[3 + i % 3]] {
            add(&mut sorted, namespace, format!("k{}", 99 - i), json!({"at": value}));
        }
    }
    for (namespace, metadata) in NAMESPACES.into_iter().zip([json!({}), json!({"at": null}), json!({"at": [1]})]) {
        add(&mut unsorted, namespace, "missing".to_owned(), metadata);
    }
    for collection in ["c", "shared"] {
        client.post(&format!("/v1/collections/{collection}/entries"), &json!({"entries": entries})).await.expect(200);
    }

    let ascending = [sorted.clone(), unsorted.clone()].concat();
    let descending: Vec<Id> = sorted.into_iter().rev().chain(unsorted.into_iter().rev()).collect();
    let mut by_id = ascending.clone();
    by_id.sort();
    let by_id_descending: Vec<Id> = by_id.iter().rev().cloned().collect();
    let orders = [
        ("metadata.at:asc", ascending),
        ("metadata.at:desc", descending),
        ("key:asc", by_id.clone()),
        ("key:desc", by_id_descending),
    ];
    for (scope, namespaces) in [
        (json!({"all": true}), &NAMESPACES[..]),
        (json!({"prefix": "a:"}), &NAMESPACES[..3]),
        (json!({"namespaces": ["b:1", "a:3", "b:1", "unused"]}), &NAMESPACES[2..4]),
        (json!({"namespace": "a:1"}), &NAMESPACES[..1]),
        (json!({"namespaces": []}), &NAMESPACES[..0]),
    ] {
        let in_scope = |ids: &[Id]| -> Vec<Id> {
            ids.iter().filter(|(namespace, _)| namespaces.contains(&namespace.as_str())).cloned().collect()
        };
        for (order, ids) in &orders {
            assert_eq!(list_all(&client, LIST, &scope, order).await, in_scope(ids), "{scope} by {order}");
        }
        let mut by_time = list_all(&client, LIST, &scope, "created_at:desc").await;
        by_time.sort();
        assert_eq!(by_time, in_scope(&by_id), "{scope}");
        assert_eq!(count(&client, COUNT, &scope).await, by_time.len(), "{scope}");
    }
    assert_eq!(count(&client, COUNT, &json!({})).await, by_id.len());
    assert_eq!(count(&client, COUNT, &json!({"filter": {"must": [{"field": "metadata.at", "eq": 10}]}})).await, 2);

    // A reference collection is read from one copy.
    assert_eq!(count(&client, "/v1/collections/shared/entries/count", &json!({})).await, by_id.len());
    assert_eq!(list_all(&client, "/v1/collections/shared/entries/list", &json!({"all": true}), "key:asc").await, by_id);

    let first = client.post(LIST, &json!({"all": true, "limit": 1})).await.expect(200).json();
    let other_scope = json!({"prefix": "a:", "cursor": first["next_cursor"]});
    client.post(LIST, &other_scope).await.expect_problem(400, "bad-cursor");
    for invalid in [json!({"all": false}), json!({"namespace": "a:1", "all": true}), json!({"prefix": "\0"})] {
        client.post(LIST, &invalid).await.expect(422);
        client.post(COUNT, &invalid).await.expect(422);
    }

    let operator = client.with_key(&create(&client, "admin", &[]).await);
    let tenant = client.with_key(&create(&operator, "read", &["a:*"]).await);
    let granted = by_id.iter().filter(|(namespace, _)| namespace.starts_with("a:")).count();
    assert_eq!(count(&tenant, COUNT, &json!({"prefix": "a:"})).await, granted);
    tenant.post(COUNT, &json!({})).await.expect(403);
    for forbidden in [json!({"all": true}), json!({"prefix": "a"}), json!({"namespaces": ["a:1", "b:1"]})] {
        tenant.post(LIST, &forbidden).await.expect(403);
        tenant.post(COUNT, &forbidden).await.expect(403);
    }
    cluster.finish(&[]).await;
}

async fn count(client: &TestClient, path: &str, body: &Value) -> usize {
    client.post(path, body).await.expect(200).json()["count"].as_u64().unwrap() as usize
}

/// Follows the cursor through all pages. The odd page size splits pairs of equal values.
async fn list_all(client: &TestClient, path: &str, scope: &Value, order: &str) -> Vec<Id> {
    let mut body = scope.clone();
    body["order"] = json!(order);
    body["limit"] = json!(3);
    body["include"] = json!([]);
    let mut ids = Vec::new();
    loop {
        let page = client.post(path, &body).await.expect(200).json();
        for entry in page["entries"].as_array().unwrap() {
            let id = (entry["namespace"].as_str().unwrap().to_owned(), entry["key"].as_str().unwrap().to_owned());
            assert!(!ids.contains(&id), "{id:?} is listed twice for {body}");
            ids.push(id);
        }
        if page["next_cursor"].is_null() {
            return ids;
        }
        body["cursor"] = page["next_cursor"].clone();
    }
}
