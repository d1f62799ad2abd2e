//! Checks the limits on sizes, counts and dimensions at their boundaries.

use super::{EmptyCollection, INVALID, assert_invalid_post, assert_problem, assert_rejected};
use cluster_tests::{Cluster, ClusterOptions, SharedCluster};
use flate2::Compression;
use flate2::write::GzEncoder;
use http::Method;
use serde_json::{Value, json};
use std::io::Write;

const MAX_BODY_BYTES: usize = 32 * 1024 * 1024;

/// This test has its own cluster, because its large bodies would delay other tests' requests.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn size_limits_are_exact() {
    let cluster = Cluster::start(ClusterOptions::new("size_limits")).await;
    let client = &cluster.client();
    for name in ["empty", "limits"] {
        client.put(&format!("/v1/collections/{name}"), &json!({"dimensions": 3})).await.expect(201);
    }
    let empty = EmptyCollection::named("empty".to_owned());
    let entry_path = empty.entry_path.as_str();

    let limits_entry = "/v1/collections/limits/namespaces/n/entries/k";
    let entry = |field: &str, value: Value| json!({"vector": [1, 2, 3], field: value});
    let metadata = |bytes: usize| json!({"a": "x".repeat(bytes - 8)});
    for (field, pointer, good, bad) in [
        ("value", "/value", json!("x".repeat(1024 * 1024)), json!("x".repeat(1024 * 1024 + 1))),
        ("metadata", "/metadata", metadata(64 * 1024), metadata(64 * 1024 + 1)),
        ("tags", "/tags", json!(vec!["t"; 256]), json!(vec!["t"; 257])),
        ("tags", "/tags/0", json!(["t".repeat(256)]), json!(["t".repeat(257)])),
    ] {
        assert!(client.put(limits_entry, &entry(field, good)).await.status < 300, "{field}");
        assert_rejected(client, Method::PUT, entry_path, &entry(field, bad).to_string(), INVALID, pointer).await;
    }
    // A patch cannot grow the metadata beyond its limit either.
    client.put(limits_entry, &entry("metadata", metadata(64 * 1024))).await.expect(200);
    let response = client.patch(limits_entry, &json!({"metadata": {"b": 1}})).await;
    assert_eq!(assert_problem(&response, limits_entry, INVALID, "patch"), ["/metadata"]);

    // The body size limit applies after decompression.
    let padded = |bytes: usize| {
        let body = "{\"ids\":[{\"namespace\":\"n\",\"key\":\"k\"}]}";
        format!("{body}{}", " ".repeat(bytes - body.len()))
    };
    let get = "/v1/collections/limits/entries/get";
    let too_large = (413, "body-too-large");
    // An unoptimized build can take longer than the default deadline to parse the largest body.
    let largest = client.request(Method::POST, get).header("x-timeout-ms", "60000");
    largest.body("application/json", padded(MAX_BODY_BYTES)).send().await.expect(200);
    assert_rejected(client, Method::POST, get, &padded(MAX_BODY_BYTES + 1), too_large, "").await;
    let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
    encoder.write_all(padded(8 * MAX_BODY_BYTES).as_bytes()).unwrap();
    let bomb = client
        .request(Method::POST, get)
        .header("content-encoding", "gzip")
        .body("application/json", encoder.finish().unwrap());
    assert_problem(&bomb.send().await, get, too_large, "a decompression bomb");

    // Import lines have a size limit too. The import skips an oversized line and continues.
    let line = |key: &str, bytes: usize| {
        let line = format!("{{\"namespace\":\"n\",\"key\":\"{key}\",\"vector\":[1,2,3]}}");
        format!("{line}{}\n", " ".repeat(bytes - line.len()))
    };
    let max_line_bytes = 8 * 1024 * 1024;
    let lines = [
        line("at", max_line_bytes),
        line("beyond", max_line_bytes + 1),
        line("far", 5 * max_line_bytes),
        line("after", 100),
    ]
    .concat();
    let summary = client.import("limits", lines).await;
    assert_eq!(
        (&summary["written"], &summary["failed"], &summary["problem"]),
        (&json!(2), &json!(2), &Value::Null),
        "{summary}"
    );
    assert_eq!((&summary["first_failures"][0]["line"], &summary["first_failures"][1]["line"]), (&json!(2), &json!(3)));
    empty.assert_empty_and_writable(client).await;
    cluster.finish(&[]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn count_limits_are_exact() {
    let cluster = SharedCluster::join().await;
    let client = &cluster.client();
    let limits = &cluster.create_collection("limits", &json!({"dimensions": 3})).await;
    let empty = EmptyCollection::create(&cluster).await;
    let entries_path = empty.entries_path.as_str();
    let search_path = empty.search_path.as_str();

    let path = |rest: &str| format!("/v1/collections/{limits}/{rest}");
    let entries = |count: usize| {
        json!({
            "entries": (0..count)
                .map(|i| json!({"namespace": "n", "key": format!("k{i}"), "vector": [1, 2, 3]}))
                .collect::<Vec<_>>()
        })
    };
    client.post(&path("entries"), &entries(1_000)).await.expect(200);
    assert_invalid_post(client, entries_path, &entries(1_001), "/entries").await;
    let ids = |count: usize| {
        json!({
            "ids": (0..count).map(|i| json!({"namespace": "n", "key": format!("no{i}")})).collect::<Vec<_>>()
        })
    };
    for action in ["get", "delete"] {
        client.post(&path(&format!("entries/{action}")), &ids(1_000)).await.expect(200);
        assert_invalid_post(client, &format!("{entries_path}/{action}"), &ids(1_001), "/ids").await;
        client.post(&path(&format!("entries/{action}")), &ids(0)).await.expect(200);
    }
    let search = |overrides: Value| {
        let mut body = json!({"vector": [1, 2, 3], "include": []});
        body.as_object_mut().unwrap().extend(overrides.as_object().unwrap().clone());
        body
    };
    let names = |count: usize| (0..count).map(|i| format!("n{i}")).collect::<Vec<_>>();
    let conditions = |count: usize| json!({"must": vec![json!({"field": "key", "eq": "k"}); count]});
    let nested = |depth: usize| {
        (1..depth).fold(json!({"must": [{"field": "key", "eq": "k"}]}), |inner, _| json!({"must": [{"filter": inner}]}))
    };
    let values = |count: usize| json!({"must": [{"field": "key", "in": names(count)}]});
    for (good, bad, pointer) in [
        (json!({"all": true, "k": 1_000}), json!({"all": true, "k": 1_001}), "/k"),
        (json!({"all": true, "ef": 1_000}), json!({"all": true, "ef": 1_001}), "/ef"),
        (json!({"namespaces": names(1_000)}), json!({"namespaces": names(1_001)}), "/namespaces"),
        (json!({"all": true, "exclude": names(1_000)}), json!({"all": true, "exclude": names(1_001)}), "/exclude"),
        (json!({"all": true, "filter": conditions(64)}), json!({"all": true, "filter": conditions(65)}), "/filter"),
        (
            json!({"all": true, "filter": values(10_000)}),
            json!({"all": true, "filter": values(10_001)}),
            "/filter/must/0/in",
        ),
    ] {
        client.post(&path("search"), &search(good)).await.expect(200);
        assert_invalid_post(client, search_path, &search(bad), pointer).await;
    }
    client.post(&path("search"), &search(json!({"all": true, "filter": nested(5)}))).await.expect(200);
    let response = client.post(search_path, &search(json!({"all": true, "filter": nested(6)}))).await;
    let pointers = assert_problem(&response, search_path, INVALID, "six filters deep");
    assert!(pointers[0].starts_with("/filter"), "{pointers:?}");

    let batch = |count: usize| json!({"searches": vec![search(json!({"namespaces": ["n"], "k": 1})); count]});
    client.post(&path("search/batch"), &batch(32)).await.expect(200);
    assert_invalid_post(client, &format!("{search_path}/batch"), &batch(33), "/searches").await;
    client.post(&path("entries/list"), &json!({"namespace": "n", "limit": 1_000})).await.expect(200);
    for bad in [0, 1_001] {
        assert_invalid_post(
            client,
            &format!("{entries_path}/list"),
            &json!({"namespace": "n", "limit": bad}),
            "/limit",
        )
        .await;
    }
    let largest = json!({"namespace": "empty", "filter": {"should": []}, "limit": 100_000});
    client.post(&path("entries/delete"), &largest).await.expect(200);
    for bad in [0, 100_001] {
        assert_invalid_post(
            client,
            &format!("{entries_path}/delete"),
            &json!({"namespace": "n", "limit": bad}),
            "/limit",
        )
        .await;
    }
    empty.assert_empty_and_writable(client).await;
    cluster.finish();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dimension_limits_are_exact() {
    let cluster = Cluster::start(ClusterOptions::new("dimension_limits").shards(1)).await;
    let client = &cluster.client();

    let limits = [("hnsw", "float32", 2_000_usize), ("hnsw", "float16", 4_000), ("quantized", "float32", 16_000)];
    for (kind, vector_type, max_dimensions) in limits {
        let path = format!("/v1/collections/wide_{vector_type}");
        let settings = |n| json!({"dimensions": n, "vector_type": vector_type, "index": {"kind": kind}}).to_string();
        assert_rejected(client, Method::PUT, &path, &settings(max_dimensions + 1), INVALID, "/dimensions").await;
        assert_rejected(client, Method::PUT, &path, &settings(0), INVALID, "/dimensions").await;
        client.get(&path).await.expect_problem(404, "collection-not-found");
        client.request(Method::PUT, &path).body("application/json", settings(max_dimensions)).send().await.expect(201);
        let vector: Vec<f32> = (0..max_dimensions).map(|i| (i % 17) as f32 - 8.0).collect();
        client.put(&format!("{path}/namespaces/n/entries/k"), &json!({"vector": vector})).await.expect(201);
        let found = client.post(&format!("{path}/search"), &json!({"vector": vector, "all": true})).await;
        assert_eq!(found.expect(200).json()["hits"].as_array().unwrap().len(), 1);
        client.delete(&path).await.expect(200);
    }
    cluster.finish(&[]).await;
}
