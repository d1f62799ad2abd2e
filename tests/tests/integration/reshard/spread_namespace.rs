//! Verifies that a spread namespace behaves like one on a single shard. Each read returns the same
//! response before and after a job, cursors stay valid, and idempotent writes replay their outcome
//! under every later layout.

#![allow(clippy::unwrap_used)]

use super::data::{self, COLLECTION, DIMENSIONS, LARGE, assert_same, list_to_end, post};
use cluster_tests::api::entries::{entry_path, statuses};
use cluster_tests::cluster::reshard::{self, ReshardRequest, namespace_shards};
use cluster_tests::data::wordnet;
use cluster_tests::{Cluster, ClusterOptions, TestClient};
use http::Method;
use serde_json::{Value, json};
use std::collections::BTreeMap;

const ORDERS: [&str; 8] = [
    "key:asc",
    "key:desc",
    "created_at:asc",
    "created_at:desc",
    "updated_at:asc",
    "updated_at:desc",
    "metadata.doc:asc",
    "metadata.doc:desc",
];
const VECTOR: [f32; DIMENSIONS] = [0.25; DIMENSIONS];

/// A write with an idempotency key, and its first response.
struct KeyedWrite {
    key: String,
    method: Method,
    path: String,
    /// Null for a request without a body.
    body: Value,
    response: Value,
}

/// Changes the layout, and keeps the writes that it replays after each change.
struct Driver {
    client: TestClient,
    writes: Vec<KeyedWrite>,
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn spread_namespace_behaves_like_one_shard() {
    let options = ClusterOptions { shards: 2, ..ClusterOptions::new("spread_namespace") };
    let cluster = Cluster::start(options.workers(2).without_cache()).await;
    let client = cluster.client();
    let loaded = data::load(&client).await;
    let mut driver = Driver { client: client.clone(), writes: Vec::new() };

    driver.write_each_kind("shared").await;
    let shared = namespace_shards(&client, COLLECTION, LARGE).await;
    driver.reshard(ReshardRequest::split(shared[0]), 1).await;
    driver.reshard(ReshardRequest::spread(LARGE, 4), 4).await;
    driver.write_each_kind("spread").await;
    let dedicated = namespace_shards(&client, COLLECTION, LARGE).await;
    driver.reshard(ReshardRequest::split(dedicated[0]), 5).await;

    let stored = count(&client).await;
    let response = driver.write(Method::DELETE, &format!("/namespaces/{LARGE}"), Value::Null).await;
    assert_eq!((response["deleted"].as_u64(), count(&client).await), (Some(stored), 0));
    assert_eq!(client.import(COLLECTION, wordnet::ndjson(&loaded)).await["written"], loaded.len());
    driver.write_each_kind("refilled").await;
    driver.reshard(ReshardRequest::spread(LARGE, 1), 1).await;
    reshard::wait_for_cleanup(&cluster, &client).await;
    cluster.finish(&[]).await;
}

impl Driver {
    /// Runs a job that leaves the namespace on `shards` shards, and checks that clients cannot notice it.
    async fn reshard(&self, request: ReshardRequest, shards: usize) {
        let client = &self.client;
        let before = read_everything(client).await;
        let mut first_pages = Vec::new();
        for order in ORDERS {
            first_pages.push(post(client, "/entries/list", &list_request(order)).await);
        }
        request.run(client).await;
        assert_eq!(namespace_shards(client, COLLECTION, LARGE).await.len(), shards);

        for write in &self.writes {
            let replayed = write.send(client).await;
            assert_eq!(data::outcome(&replayed), data::outcome(&write.response), "{} after {request:?}", write.body);
        }
        for (name, after) in read_everything(client).await {
            assert!(!after.is_empty(), "{name}");
            assert_same(&after, &before[&name], &format!("{name} after {request:?}"));
        }
        for (order, page) in ORDERS.into_iter().zip(first_pages) {
            let (mut entries, mut next) = (items(&page, "entries"), list_request(order));
            next["cursor"] = page["next_cursor"].clone();
            entries.extend(list_to_end(client, next).await);
            assert_same(&entries, &before[order], &format!("an old cursor in {order} after {request:?}"));
        }
    }

    /// Sends each kind of write to new keys that start with `prefix`, and checks its effect.
    async fn write_each_kind(&mut self, prefix: &str) {
        let stored = count(&self.client).await;
        let id = |namespace: &str, number: usize| json!({"namespace": namespace, "key": format!("{prefix}-{number}")});
        let mut entries: Vec<Value> = (0..24).map(|number| id(LARGE, number)).collect();
        entries.extend(data::namespaces()[1..13].iter().map(|namespace| id(namespace, 0)));
        entries.iter_mut().for_each(|entry| entry["vector"] = json!(vec![50; DIMENSIONS]));
        assert_eq!(statuses(&self.write(Method::POST, "/entries", json!({"entries": entries})).await), ["created"; 36]);

        let ids: Vec<Value> = (0..6).map(|number| id(LARGE, number)).collect();
        assert_eq!(self.write(Method::POST, "/entries/delete", json!({"ids": ids})).await["deleted"], 6);
        let filter = json!({"must": [{"field": "key", "prefix": prefix}]});
        let update = json!({"namespace": LARGE, "filter": filter, "patch": {"metadata": {"doc": 3}}});
        assert_eq!(self.write(Method::POST, "/entries/update", update).await["updated"], 18);
        // The limit applies to the namespace, not to each of its shards.
        let delete = json!({"namespace": LARGE, "filter": filter, "limit": 7});
        assert_eq!(self.write(Method::POST, "/entries/delete", delete).await["deleted"], 7);

        let path = entry_path(COLLECTION, LARGE, &format!("{prefix}-single"));
        self.client.put(&path, &json!({"value": "put", "vector": vec![50; DIMENSIONS]})).await.expect(201);
        self.client.patch(&path, &json!({"value": "patched"})).await.expect(200);
        assert_eq!(self.client.get(&path).await.expect(200).json()["value"], "patched");
        assert_eq!(count(&self.client).await, stored + 24 - 6 - 7 + 1);
    }

    async fn write(&mut self, method: Method, suffix: &str, body: Value) -> Value {
        let key = format!("write-{}", self.writes.len());
        let write = KeyedWrite { key, method, path: data::path(suffix), body, response: Value::Null };
        let response = write.send(&self.client).await;
        self.writes.push(KeyedWrite { response: response.clone(), ..write });
        response
    }
}

impl KeyedWrite {
    async fn send(&self, client: &TestClient) -> Value {
        let request = client.request(self.method.clone(), &self.path).header("idempotency-key", &self.key);
        let request = if self.body.is_null() { request } else { request.json(&self.body) };
        request.send().await.expect(200).json()
    }
}

/// Returns the results of each kind of read, by a name for the read.
async fn read_everything(client: &TestClient) -> BTreeMap<String, Vec<Value>> {
    let mut results = BTreeMap::new();
    for order in ORDERS {
        results.insert(order.to_owned(), list_to_end(client, list_request(order)).await);
    }
    for search in searches() {
        // Scores are rounded, because the order of a floating-point sum depends on the layout.
        let summarize = |hit: &Value| json!([hit["key"], format!("{:.3}", hit["score"].as_f64().unwrap())]);
        let hits = items(&post(client, "/search", &search).await, "hits");
        results.insert(search.to_string(), hits.iter().map(summarize).collect());
    }
    let id = |entry: &Value| json!({"namespace": LARGE, "key": entry["key"]});
    let ids: Vec<Value> = results["key:desc"].iter().map(id).collect();
    let mut exported = client.export(COLLECTION, Some(LARGE)).await;
    exported.sort_by_cached_key(|entry| entry["key"].to_string());
    let info = client.get(&data::path(&format!("/namespaces/{LARGE}"))).await.expect(200).json();
    let namespaces = client.get(&data::path("/namespaces?counts=true&limit=100")).await.expect(200).json();
    let others = [
        ("get", items(&post(client, "/entries/get", &json!({"ids": ids})).await, "entries")),
        ("export", exported),
        ("counts", vec![json!(count(client).await), info["count"].clone(), namespaces]),
        ("all entries", data::stored_entries(client).await),
    ];
    results.extend(others.map(|(name, result)| (name.to_owned(), result)));
    results
}

fn searches() -> [Value; 8] {
    let like = json!({"namespace": LARGE, "key": "large-007"});
    [
        json!({"vector": VECTOR, "namespaces": [LARGE], "exact": true, "k": 20, "offset": 5}),
        json!({"like": like, "namespaces": [LARGE], "exact": true}),
        json!({"vector": VECTOR, "namespaces": [LARGE], "exact": true, "group_by": "metadata.doc", "group_size": 2}),
        json!({"vector": VECTOR, "all": true, "exact": true, "group_by": "namespace", "group_size": 2, "k": 20}),
        json!({"vector": VECTOR, "prefix": "lar", "exact": true}),
        json!({"vector": VECTOR, "all": true, "exclude": [LARGE], "exact": true}),
        json!({"text": "coral", "mode": "keyword", "namespaces": [LARGE], "k": 20}),
        json!({"text": "coral", "vector": VECTOR, "mode": "hybrid", "namespaces": [LARGE], "exact": true}),
    ]
}

fn list_request(order: &str) -> Value {
    json!({"namespace": LARGE, "order": order, "limit": 70})
}

async fn count(client: &TestClient) -> u64 {
    post(client, "/entries/count", &json!({"namespace": LARGE})).await["count"].as_u64().unwrap()
}

fn items(response: &Value, field: &str) -> Vec<Value> {
    response[field].as_array().unwrap().clone()
}
