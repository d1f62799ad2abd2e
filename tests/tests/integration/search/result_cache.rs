//! Verifies the search result cache. A repeated search is a cache hit until any kind of write could
//! change its result, and the invalidation takes effect immediately.

#![allow(clippy::unwrap_used)]

use cluster_tests::api::entries::entry_path;
use cluster_tests::support::poll;
use cluster_tests::{Cluster, ClusterOptions, TestClient};
use http::Method;
use serde_json::{Value, json};
use std::time::Duration;

const EXPIRY_TIMEOUT: Duration = Duration::from_secs(60);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn search_results_are_cached_until_invalidated() {
    // The TTL is longer than the test, so no cached result expires.
    let options = ClusterOptions::new("result_cache").workers(2).env("ATOLL__CACHE__TTL_SECONDS", "3600");
    let cluster = Cluster::start(options).await;
    let client = cluster.client();
    client.put("/v1/collections/c", &json!({"dimensions": 2})).await.expect(201);
    hits_are_served_and_counted(&client).await;
    every_kind_of_write_invalidates(&client).await;
    write_to_another_namespace_does_not_invalidate(&client).await;
    like_entry_is_read_on_every_search(&client).await;
    expired_entry_leaves_cached_results(&client).await;
    recreated_collection_does_not_reuse_results(&client).await;
    explain_is_uncached_and_options_are_part_of_the_key(&client).await;
    cluster.finish(&[]).await;
}

fn search_in(namespace: &str) -> Value {
    json!({"vector": [1, 0], "k": 3, "namespaces": [namespace]})
}

async fn search(client: &TestClient, collection: &str, body: &Value) -> Value {
    client.post(&format!("/v1/collections/{collection}/search"), body).await.expect(200).json()
}

fn hit_keys(response: &Value) -> Vec<String> {
    let hits = response["hits"].as_array().unwrap_or_else(|| panic!("no hits: {response}"));
    hits.iter().map(|hit| hit["key"].as_str().unwrap().to_owned()).collect()
}

fn to_strings(values: &[&str]) -> Vec<String> {
    values.iter().map(ToString::to_string).collect()
}

async fn write(client: &TestClient, collection: &str, namespace: &str, key: &str, vector: [f32; 2]) {
    let path = entry_path(collection, namespace, key);
    let response = client.put(&path, &json!({"vector": vector, "value": key})).await;
    assert!([200, 201].contains(&response.status), "{}", response.text());
}

/// Searches twice and asserts that the second search is a cache hit. Retrying would hide a bug,
/// such as a write that is wrongly left with an unknown outcome and blocks caching.
async fn warm_cache(client: &TestClient, collection: &str, body: &Value) -> Value {
    let first = search(client, collection, body).await;
    let second = search(client, collection, body).await;
    assert_eq!(second["cache"], "hit", "{second}");
    assert_eq!((&second["hits"], &second["plan"]), (&first["hits"], &first["plan"]));
    second
}

async fn hits_are_served_and_counted(client: &TestClient) {
    write(client, "c", "counted", "k", [1.0, 0.0]).await;
    let (hits, misses) = (client.metric("cache_hits_total").await, client.metric("cache_misses_total").await);
    let body = search_in("counted");
    assert_eq!(search(client, "c", &body).await["cache"], "miss");
    let hit = search(client, "c", &body).await;
    assert_eq!((&hit["cache"], &hit["complete"], hit_keys(&hit)), (&json!("hit"), &json!(true), vec!["k".to_owned()]));
    assert_eq!((&hit["timings"]["fanout_ms"], &hit["session"]), (&json!(0.0), &Value::Null));
    assert_eq!(client.metric("cache_hits_total").await, hits + 1);
    assert_eq!(client.metric("cache_misses_total").await, misses + 1);
    assert!(client.metric("cache_bytes").await > 0);
    // A search that bypasses the cache neither reads nor fills it.
    let mut bypass = body.clone();
    bypass["cache"] = json!("bypass");
    assert_eq!(search(client, "c", &bypass).await["cache"], "bypass");
    bypass["k"] = json!(2);
    search(client, "c", &bypass).await;
    bypass["cache"] = json!("use");
    assert_eq!(search(client, "c", &bypass).await["cache"], "miss");
    assert_eq!(client.metric("cache_hits_total").await, hits + 1);
}

/// Every write to a namespace is visible in the next search of that namespace, and in the next
/// all-namespace search.
async fn every_kind_of_write_invalidates(client: &TestClient) {
    let (namespace_search, all_search) =
        (search_in("n"), json!({"vector": [1, 0], "k": 3, "all": true, "exclude": ["counted"]}));
    let entries = "/v1/collections/c/entries";
    let batch = json!({"entries": [{"namespace": "n", "key": "batch", "vector": [1, 0.2]}]});
    let ids = json!({"ids": [{"namespace": "n", "key": "put"}]});
    let by_filter = json!({"namespace": "n", "filter": {"must": [{"field": "key", "eq": "batch"}]}});
    let writes = [
        (Method::PUT, entry_path("c", "n", "put"), json!({"vector": [1, 0.1]}), to_strings(&["put"])),
        (Method::POST, entries.to_owned(), batch, to_strings(&["put", "batch"])),
        (Method::PATCH, entry_path("c", "n", "put"), json!({"vector": [1, 0.3]}), to_strings(&["batch", "put"])),
        (Method::PATCH, entry_path("c", "n", "put"), json!({"metadata": {"a": 1}}), to_strings(&["batch", "put"])),
        (Method::POST, format!("{entries}/delete"), ids, to_strings(&["batch"])),
        (Method::POST, format!("{entries}/delete"), by_filter, to_strings(&[])),
        (Method::PUT, entry_path("c", "n", "one"), json!({"vector": [1, 0]}), to_strings(&["one"])),
        (Method::DELETE, entry_path("c", "n", "one"), Value::Null, to_strings(&[])),
        (Method::PUT, entry_path("c", "n", "two"), json!({"vector": [1, 0]}), to_strings(&["two"])),
        (Method::DELETE, "/v1/collections/c/namespaces/n".to_owned(), Value::Null, to_strings(&[])),
    ];
    for (number, (method, path, body, expected)) in writes.into_iter().enumerate() {
        warm_cache(client, "c", &namespace_search).await;
        warm_cache(client, "c", &all_search).await;
        let label = format!("{number}: {method} {path}");
        // The idempotency key allows the request to be replayed.
        let request = || client.request(method.clone(), &path).header("idempotency-key", &label).json(&body);
        let response = request().send().await;
        assert!([200, 201].contains(&response.status), "{label}: {}", response.text());
        for search_body in [&namespace_search, &all_search] {
            let response = search(client, "c", search_body).await;
            assert_eq!((&response["cache"], hit_keys(&response)), (&json!("miss"), expected.clone()), "{label}");
        }
        // A replay writes nothing but still invalidates, because its client may have missed the
        // first response.
        warm_cache(client, "c", &namespace_search).await;
        request().send().await.expect(response.status);
        assert_eq!(search(client, "c", &namespace_search).await["cache"], "miss", "{label}");
    }
    warm_cache(client, "c", &namespace_search).await;
    client.import("c", "{\"namespace\":\"n\",\"key\":\"imported\",\"vector\":[1,0]}\n").await;
    let response = search(client, "c", &namespace_search).await;
    assert_eq!((&response["cache"], hit_keys(&response)), (&json!("miss"), vec!["imported".to_owned()]));
}

async fn write_to_another_namespace_does_not_invalidate(client: &TestClient) {
    let (namespace_search, prefix_search) = (search_in("quiet"), json!({"vector": [1, 0], "k": 3, "prefix": "qui"}));
    write(client, "c", "quiet", "k", [1.0, 0.0]).await;
    warm_cache(client, "c", &namespace_search).await;
    warm_cache(client, "c", &prefix_search).await;
    write(client, "c", "loud", "k", [1.0, 0.0]).await;
    assert_eq!(search(client, "c", &namespace_search).await["cache"], "hit");
    assert_eq!(search(client, "c", &prefix_search).await["cache"], "miss");
}

async fn like_entry_is_read_on_every_search(client: &TestClient) {
    for (key, vector) in [("east", [1.0, 0.1]), ("north", [0.1, 1.0])] {
        write(client, "c", "compass", key, vector).await;
    }
    write(client, "c", "hand", "needle", [1.0, 0.0]).await;
    let body = json!({"like": {"namespace": "hand", "key": "needle"}, "k": 1, "namespaces": ["compass"]});
    assert_eq!(hit_keys(&warm_cache(client, "c", &body).await), ["east"]);
    // The `like` entry is in a namespace outside the scope of the search.
    write(client, "c", "hand", "needle", [0.0, 1.0]).await;
    assert_eq!(hit_keys(&search(client, "c", &body).await), ["north"]);
    client.delete(&entry_path("c", "hand", "needle")).await.expect(200);
    client.post("/v1/collections/c/search", &body).await.expect_problem(404, "entry-not-found");
}

async fn expired_entry_leaves_cached_results(client: &TestClient) {
    client.put("/v1/collections/brief", &json!({"dimensions": 2, "ttl_seconds": 10})).await.expect(201);
    write(client, "brief", "n", "k", [1.0, 0.0]).await;
    for body in [search_in("n"), json!({"vector": [1, 0], "k": 3, "all": true})] {
        assert_eq!(hit_keys(&warm_cache(client, "brief", &body).await), ["k"]);
    }
    for body in [search_in("n"), json!({"vector": [1, 0], "k": 3, "all": true})] {
        poll::until("the entry to expire", EXPIRY_TIMEOUT, async || {
            let response = search(client, "brief", &body).await;
            if hit_keys(&response).is_empty() { Ok(()) } else { Err(response.to_string()) }
        })
        .await;
    }
}

async fn recreated_collection_does_not_reuse_results(client: &TestClient) {
    let path = "/v1/collections/recreated";
    client.put(path, &json!({"dimensions": 2})).await.expect(201);
    write(client, "recreated", "n", "old", [1.0, 0.0]).await;
    warm_cache(client, "recreated", &search_in("n")).await;
    client.delete(path).await.expect(200);
    client.post(&format!("{path}/search"), &search_in("n")).await.expect_problem(404, "collection-not-found");
    client.put(path, &json!({"dimensions": 2})).await.expect(201);
    let response = search(client, "recreated", &search_in("n")).await;
    assert_eq!((&response["cache"], hit_keys(&response).len()), (&json!("miss"), 0), "{response}");
}

async fn explain_is_uncached_and_options_are_part_of_the_key(client: &TestClient) {
    write(client, "c", "odd", "k", [1.0, 0.0]).await;
    let mut explained = search_in("odd");
    explained["explain"] = json!(true);
    for _ in 0..2 {
        let response = search(client, "c", &explained).await;
        assert!(response["cache"] == "miss" && response["explain"].is_object(), "{response}");
    }
    let mut other = search_in("odd");
    warm_cache(client, "c", &other).await;
    other["min_score"] = json!(0.5);
    assert_eq!(search(client, "c", &other).await["cache"], "miss");
    // Each search in a batch uses the cache separately.
    let batch = json!({"searches": [search_in("odd"), other, {"vector": [1], "all": true}]});
    let batch_response = client.post("/v1/collections/c/search/batch", &batch).await.expect(200).json();
    let cache_status = |i: usize| batch_response["answers"][i]["answer"]["cache"].clone();
    assert_eq!(
        (cache_status(0), cache_status(1), cache_status(2)),
        (json!("hit"), json!("hit"), Value::Null),
        "{batch_response}"
    );
}
