//! Verifies the write API: collections, batches, single entries, preconditions, patches,
//! idempotency keys and deletes. Entries must be stored exactly as written, and every response must
//! report the outcome.

#![allow(clippy::unwrap_used)]

use cluster_tests::api::entries::{entry_path, statuses};
use cluster_tests::cluster::layout::WorkerLayout;
use cluster_tests::cluster::sql;
use cluster_tests::support::poll;
use cluster_tests::{Cluster, ClusterOptions, SharedCluster, TestResponse};
use http::Method;
use serde_json::{Value, json};
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(60);
/// A drop that conflicts with a concurrent index rebuild logs these errors and is retried.
const DROP_CONFLICT_LOGS: [&str; 2] =
    ["tuple concurrently updated", "the agent could not apply the desired state; will retry"];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn collections_are_created_updated_and_dropped() {
    let cluster = Cluster::start(ClusterOptions::new("collection_life_cycle")).await;
    let client = &cluster.client();

    let path = "/v1/collections/papers";
    client.get(path).await.expect_problem(404, "collection-not-found");
    client.delete(path).await.expect_problem(404, "collection-not-found");
    let settings = json!({"dimensions": 3, "metric": "l2"});
    // Sizes and the index status change in the background.
    let definition = |mut info: serde_json::Value| {
        info.as_object_mut()
            .unwrap()
            .retain(|field, _| !["entries", "bytes", "index_status"].contains(&field.as_str()));
        info
    };
    let created = definition(client.put(path, &settings).await.expect(201).json());
    assert_eq!(
        created,
        json!({"name": "papers", "state": "active", "dimensions": 3, "metric": "l2", "vector_type": "float32",
               "distribution": "hash", "durability": "quorum", "index": {"kind": "quantized", "profile": "balanced"},
               "text_index": null, "embedder": null, "model": null, "ttl_seconds": null, "namespace_quota": null,
               "text_index_status": null, "table": null, "reembed": null})
    );
    assert_eq!(
        definition(client.put(path, &settings).await.expect(200).json()),
        created,
        "repeating the request must change nothing"
    );
    assert_eq!(definition(client.get(path).await.expect(200).json()), created);
    for other in [
        json!({"dimensions": 4, "metric": "l2"}),
        json!({"dimensions": 3}),
        json!({"dimensions": 3, "metric": "l2", "vector_type": "float16"}),
    ] {
        client.put(path, &other).await.expect_problem(409, "collection-settings-conflict");
    }
    // Mutable settings can be updated.
    let changed = json!({
        "dimensions": 3, "metric": "l2", "durability": "local", "index": {"profile": "speed"}, "ttl_seconds": 3600
    });
    let response = client.put(path, &changed).await.expect(200).json();
    assert_eq!((&response["durability"], &response["ttl_seconds"]), (&json!("local"), &json!(3600)));
    let list = client.get("/v1/collections").await.expect(200).json();
    let names: Vec<&str> =
        list["collections"].as_array().unwrap().iter().map(|c| c["name"].as_str().unwrap()).collect();
    assert_eq!(names, ["memory_entries", "papers"]);

    client.put(&entry_path("papers", "n", "k"), &json!({"vector": [1, 2, 3]})).await.expect(201);
    assert_eq!(client.delete(path).await.expect(200).json(), json!({"dropped": true}));
    client.get(path).await.expect_problem(404, "collection-not-found");
    client.get(&entry_path("papers", "n", "k")).await.expect_problem(404, "collection-not-found");
    // A recreated collection is empty and may have different settings.
    client.put(path, &json!({"dimensions": 2})).await.expect(201);
    client.get(&entry_path("papers", "n", "k")).await.expect_problem(404, "entry-not-found");
    assert_eq!(client.export("papers", None).await, Vec::<Value>::new());
    client.delete(path).await.expect(200);
    // Pooled connections still hold search statements that were prepared for the previous vector
    // type.
    for vector_type in ["float32", "float16", "float32"] {
        client.put(path, &json!({"dimensions": 2, "vector_type": vector_type})).await.expect(201);
        client.put(&entry_path("papers", "n", "k"), &json!({"vector": [1, 2]})).await.expect(201);
        let found = client.post(&format!("{path}/search"), &json!({"vector": [1, 1], "all": true})).await;
        assert_eq!(found.expect(200).json()["hits"][0]["key"], "k");
        client.delete(path).await.expect(200);
    }
    cluster.finish(&DROP_CONFLICT_LOGS).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn batch_reports_a_status_per_entry() {
    let cluster = SharedCluster::join().await;
    let client = &cluster.client();
    let collection = &cluster.create_collection("entries", &json!({"dimensions": 3})).await;

    let path = &format!("/v1/collections/{collection}/entries");
    let entry = |namespace: &str, key: &str, value: &str| {
        json!({
            "namespace": namespace, "key": key, "value": value, "vector": [1, 0, 0], "tags": ["t"]
        })
    };
    let first = json!({"entries": [entry("n1", "a", "1"), entry("n2", "b", "1"), entry("n3", "c", "1")]});
    let response = client.post(path, &first).await.expect(200).json();
    assert_eq!((&response["written"], &response["failed"]), (&json!(3), &json!(0)));
    assert_eq!(statuses(&response), ["created"; 3]);
    let etag = client.get(&entry_path(collection, "n2", "b")).await.expect(200).json()["etag"].clone();
    assert_eq!(
        response["results"][1],
        json!({"namespace": "n2", "key": "b", "status": "created", "version": 1, "etag": etag, "problem": null}),
        "results must be in request order"
    );
    assert!(response["took_ms"].is_f64() && response["session"].is_string());
    assert_eq!(statuses(&client.post(path, &first).await.expect(200).json()), ["unchanged"; 3]);

    let mixed = json!({"entries": [entry("n1", "a", "2"), entry("n2", "b", "1"), entry("n4", "d", "1")]});
    let response = client.post(path, &mixed).await.expect(200).json();
    assert_eq!(statuses(&response), ["updated", "unchanged", "created"]);
    assert_eq!((&response["results"][0]["version"], &response["results"][1]["version"]), (&json!(2), &json!(1)));

    let insert = json!({"mode": "insert_only", "entries": [entry("n1", "a", "9"), entry("n5", "e", "1")]});
    let response = client.post(path, &insert).await.expect(207).json();
    assert_eq!(statuses(&response), ["failed", "created"]);
    assert_eq!((&response["written"], &response["failed"]), (&json!(1), &json!(1)));
    assert_eq!(response["results"][0]["problem"]["code"], "already-exists");
    assert_eq!(response["results"][0]["version"], Value::Null);

    let update = json!({"mode": "update_only", "entries": [entry("n1", "a", "3"), entry("n6", "f", "1")]});
    let response = client.post(path, &update).await.expect(207).json();
    assert_eq!(statuses(&response), ["updated", "failed"]);
    assert_eq!(response["results"][1]["problem"]["code"], "entry-not-found");
    client.get(&entry_path(collection, "n6", "f")).await.expect_problem(404, "entry-not-found");

    // If the vector is omitted, an existing entry keeps its vector and a new entry is rejected.
    let without_vector =
        json!({"entries": [{"namespace": "n1", "key": "a", "value": "4"}, {"namespace": "n7", "key": "g"}]});
    let response = client.post(path, &without_vector).await.expect(207).json();
    assert_eq!(statuses(&response), ["updated", "failed"]);
    let problem = &response["results"][1]["problem"];
    assert_eq!((&problem["code"], error_pointers(problem)), (&json!("validation-failed"), vec!["/entries/1/vector"]));
    let stored = client.get(&entry_path(collection, "n1", "a")).await.expect(200).json();
    assert_eq!((&stored["value"], &stored["vector"]), (&json!("4"), &json!([1.0, 0.0, 0.0])));
    client
        .post(path, &json!({"entries": [entry("n", "k", "1"), entry("n", "k", "2")]}))
        .await
        .expect_problem(422, "validation-failed");
    cluster.finish();
}

/// If no entry is written, the response is a problem with the first entry's code and an error for
/// each entry.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn fully_failed_batch_returns_a_problem() {
    let cluster = SharedCluster::join().await;
    let client = &cluster.client();
    let collection = &cluster.create_collection("entries", &json!({"dimensions": 3})).await;

    let path = &format!("/v1/collections/{collection}/entries");
    let entry = |namespace: &str, key: &str| json!({"namespace": namespace, "key": key, "vector": [1, 0, 0]});
    let without_vector = |namespace: &str| json!({"namespace": namespace, "key": "new"});
    client.post(path, &json!({"entries": [entry("n1", "a"), entry("n2", "b")]})).await.expect(200);

    let (first, second) = ("/entries/0", "/entries/1");
    for (mode, entries, (status, code), expected_pointers) in [
        ("insert_only", [entry("n1", "a"), entry("n2", "b")], (409, "already-exists"), [first, second]),
        (
            "insert_only",
            [entry("n1", "a"), without_vector("n9")],
            (409, "already-exists"),
            [first, "/entries/1/vector"],
        ),
        ("update_only", [entry("n8", "no"), entry("n9", "no")], (404, "entry-not-found"), [first, second]),
        (
            "upsert",
            [without_vector("n8"), without_vector("n9")],
            (422, "validation-failed"),
            ["/entries/0/vector", "/entries/1/vector"],
        ),
    ] {
        let response = client.post(path, &json!({"mode": mode, "entries": entries})).await;
        assert_eq!(error_pointers(&response.expect_problem(status, code)), expected_pointers, "{mode}");
    }
    cluster.finish();
}

fn error_pointers(problem: &Value) -> Vec<&str> {
    problem["errors"].as_array().unwrap().iter().map(|error| error["pointer"].as_str().unwrap()).collect()
}

/// The last line must win however far apart the lines are, although an import writes several
/// batches concurrently.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn last_import_line_of_an_entry_wins() {
    let cluster = SharedCluster::join().await;
    let client = &cluster.client();
    let collection = &cluster.create_collection("lines", &json!({"dimensions": null})).await;

    const ENTRIES: u32 = 1_100;
    let line = |i: u32| json!({"namespace": "n", "key": format!("k{:04}", i % ENTRIES), "value": i.to_string()});
    let lines: String = (0..10 * ENTRIES).map(|i| format!("{}\n", line(i))).collect();
    assert_eq!(client.import(collection, lines).await["written"], 10 * ENTRIES);
    let stored = client.export(collection, None).await;
    let values: Vec<&str> = stored.iter().map(|entry| entry["value"].as_str().unwrap()).collect();
    let last: Vec<String> = (9 * ENTRIES..10 * ENTRIES).map(|i| i.to_string()).collect();
    assert_eq!(values, last);
    cluster.finish();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn single_entry_round_trips() {
    let cluster = SharedCluster::join().await;
    let client = &cluster.client();
    let collection = &cluster.create_collection("entries", &json!({"dimensions": 3})).await;

    let path = entry_path(collection, "one", "k");
    client.get(&path).await.expect_problem(404, "entry-not-found");
    let body = json!({
        "value": "text", "vector": [0.5, -0.25, 1e-3],
        "metadata": {"a": {"b": [1, null, "x"]}, "big": 12345678901234567890_u64, "double": 1.6590187499750757},
        "tags": ["x", "y"]
    });
    let response = client.put(&path, &body).await.expect(201);
    let etag = response.header("etag");
    assert_eq!(statuses(&response.json()), ["created"]);
    let fetched = client.get(&path).await.expect(200);
    assert_eq!(fetched.header("etag"), etag);
    let fetched = fetched.json();
    for field in ["value", "metadata", "tags"] {
        assert_eq!(fetched[field], body[field], "{field}");
    }
    let vector: Vec<f32> = serde_json::from_value(fetched["vector"].clone()).unwrap();
    assert_eq!(vector, [0.5, -0.25, 1e-3]);
    assert_eq!((&fetched["namespace"], &fetched["key"], &fetched["version"]), (&json!("one"), &json!("k"), &json!(1)));
    assert_eq!(fetched["created_at"], fetched["updated_at"]);
    assert!(fetched["created_at"].as_str().unwrap().ends_with('Z'), "{fetched}");

    let unchanged = client.put(&path, &body).await.expect(200);
    assert_eq!((statuses(&unchanged.json()), unchanged.header("etag")), (vec!["unchanged"], etag));
    let changed = client.put(&path, &json!({"value": null, "vector": {"b64": "AACAPwAAAEAAAEBA"}})).await.expect(200);
    assert_eq!((statuses(&changed.json()), version(&changed)), (vec!["updated"], 2));
    let fetched = client.get(&path).await.expect(200).json();
    assert_eq!(
        (&fetched["value"], &fetched["vector"], &fetched["metadata"], &fetched["tags"]),
        (&Value::Null, &json!([1.0, 2.0, 3.0]), &json!({}), &json!([]))
    );
    assert_ne!(fetched["created_at"], fetched["updated_at"]);

    assert_eq!(client.delete(&path).await.expect(200).json(), json!({"deleted": 1}));
    client.delete(&path).await.expect_problem(404, "entry-not-found");
    client.get(&path).await.expect_problem(404, "entry-not-found");
    cluster.finish();
}

/// Returns the version that a single-entry write reported.
fn version(response: &TestResponse) -> i64 {
    response.json()["results"][0]["version"].as_i64().unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn preconditions_are_enforced() {
    let cluster = SharedCluster::join().await;
    let client = &cluster.client();
    let collection = &cluster.create_collection("entries", &json!({"dimensions": 3})).await;

    let path = entry_path(collection, "cond", "k");
    let body = |value: &str| json!({"value": value, "vector": [1, 1, 1]});
    let put = |header: &'static str, value: &str, text: &str| {
        client.request(Method::PUT, &path).header(header, value).json(&body(text))
    };
    put("if-match", "\"1-a\"", "x").send().await.expect_problem(412, "version-mismatch");
    put("if-match", "*", "x").send().await.expect_problem(412, "version-mismatch");
    let first = put("if-none-match", "*", "1").send().await.expect(201).header("etag").to_owned();
    put("if-none-match", "*", "2").send().await.expect_problem(412, "version-mismatch");
    for unknown_etag in ["\"1\"", "\"x\"", "\"1-ffffffffffffffff\""] {
        put("if-match", unknown_etag, "2").send().await.expect_problem(412, "version-mismatch");
    }
    let second = put("if-match", &first, "2").send().await.expect(200).header("etag").to_owned();
    let unchanged = put("if-match", &second, "2").send().await.expect(200);
    assert_eq!(
        (statuses(&unchanged.json()), unchanged.header("etag")),
        (vec!["unchanged"], &*second),
        "the entry already has this content"
    );
    let patch = client.request(Method::PATCH, &path).header("if-match", &first).json(&json!({"value": "3"}));
    patch.send().await.expect_problem(412, "version-mismatch");
    let delete = |etag: &str| client.request(Method::DELETE, &path).header("if-match", etag).send();
    delete(&first).await.expect_problem(412, "version-mismatch");
    assert_eq!(client.get(&path).await.json()["value"], "2");
    for malformed in ["1", &format!("W/{second}"), &format!("{first}, {second}"), ""] {
        put("if-match", malformed, "9").send().await.expect_problem(422, "validation-failed");
    }
    // Exactly one of several concurrent writers with the same ETag wins.
    let requests = (0..8).map(|i| put("if-match", &second, ["a", "b", "c", "d", "e", "f", "g", "h"][i]).send());
    let status_codes: Vec<u16> =
        futures::future::join_all(requests).await.into_iter().map(|response| response.status).collect();
    assert_eq!(status_codes.iter().filter(|status| **status == 200).count(), 1, "{status_codes:?}");
    assert!(status_codes.iter().all(|status| [200, 412].contains(status)), "{status_codes:?}");
    delete(client.get(&path).await.json()["etag"].as_str().unwrap()).await.expect(200);
    // Concurrent identical upserts of a new entry all succeed: one creates it, and the others find
    // it unchanged.
    let entries_path = &format!("/v1/collections/{collection}/entries");
    for round in 0..5 {
        let path = entry_path(collection, "cond", &format!("race-{round}"));
        let body = body("same");
        let requests = (0..8).map(|_| client.put(&path, &body));
        let responses: Vec<Value> =
            futures::future::join_all(requests).await.into_iter().map(|response| response.json()).collect();
        let count =
            |status: &str| responses.iter().filter(|response| response["results"][0]["status"] == status).count();
        assert_eq!((count("created"), count("unchanged")), (1, 7), "{responses:#?}");
        let insert = json!({
            "mode": "insert_only",
            "entries": [{"namespace": "cond", "key": format!("insert-{round}"), "vector": [1, 0, 0]}]
        });
        let requests = (0..8).map(|_| client.post(entries_path, &insert));
        let responses: Vec<Value> =
            futures::future::join_all(requests).await.into_iter().map(|response| response.json()).collect();
        let failed = responses.iter().filter(|response| response["code"] == "already-exists").count();
        assert_eq!(failed, 7, "{responses:#?}");
    }
    cluster.finish();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn patches_are_merged() {
    let cluster = SharedCluster::join().await;
    let client = &cluster.client();
    let collection = &cluster.create_collection("entries", &json!({"dimensions": 3})).await;

    let path = entry_path(collection, "patched", "k");
    client.patch(&path, &json!({"value": "x"})).await.expect_problem(404, "entry-not-found");
    let body = json!({
        "value": "v", "vector": [1, 2, 3], "tags": ["a"], "metadata": {"keep": 1, "drop": 2, "deep": {"x": 1, "y": 2}}
    });
    client.put(&path, &body).await.expect(201);
    let merge = json!({"metadata": {"drop": null, "deep": {"y": null, "z": [1]}, "new": "n"}});
    assert_eq!(version(&client.patch(&path, &merge).await.expect(200)), 2);
    let fetched = client.get(&path).await.json();
    assert_eq!(fetched["metadata"], json!({"keep": 1, "deep": {"x": 1, "z": [1]}, "new": "n"}));
    assert_eq!(
        (&fetched["value"], &fetched["vector"], &fetched["tags"]),
        (&json!("v"), &json!([1.0, 2.0, 3.0]), &json!(["a"]))
    );
    client.patch(&path, &json!({"value": null, "tags": ["b", "c"], "vector": [3, 2, 1]})).await.expect(200);
    let fetched = client.get(&path).await.json();
    assert_eq!(
        (&fetched["value"], &fetched["vector"], &fetched["tags"]),
        (&Value::Null, &json!([3.0, 2.0, 1.0]), &json!(["b", "c"]))
    );
    let unchanged = client.patch(&path, &json!({"tags": ["b", "c"]})).await.expect(200);
    assert_eq!((statuses(&unchanged.json()), version(&unchanged)), (vec!["unchanged"], 3));
    assert_eq!(version(&client.patch(&path, &json!({})).await.expect(200)), 3);
    let unchanged = client.patch(&path, &json!({"vector": [3, 2, 1]})).await.expect(200);
    assert_eq!((statuses(&unchanged.json()), version(&unchanged)), (vec!["unchanged"], 3), "the same vector");
    let keyed = client.request(Method::PATCH, &path).header("idempotency-key", "patch-same").json(&json!({}));
    assert_eq!(
        statuses(&keyed.send().await.expect(200).json()),
        ["unchanged"],
        "an empty patch must be a no-op with an idempotency key too"
    );
    // Concurrent patches are serialized. None is lost or rejected, with or without an idempotency
    // key.
    let requests = (0..12).map(|i| {
        let patch = client.request(Method::PATCH, &path).json(&json!({"metadata": {format!("w{i}"): i}}));
        let keyed = if i % 2 == 0 { patch } else { patch.header("idempotency-key", format!("patch-race-{i}")) };
        keyed.send()
    });
    for response in futures::future::join_all(requests).await {
        response.expect(200);
    }
    let fetched = client.get(&path).await.json();
    assert_eq!(fetched["version"], 15);
    assert!((0..12).all(|i| fetched["metadata"][format!("w{i}")] == i), "{fetched}");
    cluster.finish();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn idempotent_requests_are_applied_once() {
    let cluster = Cluster::start(ClusterOptions::new("idempotent_requests").workers(2)).await;
    let client = &cluster.client();
    client.put("/v1/collections/c", &json!({"dimensions": 3})).await.expect(201);

    let path = "/v1/collections/c/entries";
    let entry =
        |namespace: &str, value: &str| json!({"namespace": namespace, "key": "k", "value": value, "vector": [1, 0, 0]});
    // Use enough namespaces to reach several shards.
    let batch = json!({"entries": (0..12).map(|i| entry(&format!("idem-{i}"), "1")).collect::<Vec<_>>()});
    let send = |body: &Value| client.request(Method::POST, path).header("idempotency-key", "batch-1").json(body).send();
    let first = send(&batch).await.expect(200).json();
    assert_eq!(statuses(&first), ["created"; 12]);
    // Change an entry in between. The retried request must not overwrite the change.
    client.patch(&entry_path("c", "idem-3", "k"), &json!({"value": "changed"})).await.expect(200);
    let replayed = send(&batch).await.expect(200).json();
    assert_eq!(replayed["results"], first["results"], "the original results must be replayed");
    let fetched = client.get(&entry_path("c", "idem-3", "k")).await.json();
    assert_eq!((&fetched["value"], &fetched["version"]), (&json!("changed"), &json!(2)));
    assert_eq!(client.get(&entry_path("c", "idem-4", "k")).await.json()["version"], 1);
    send(&json!({"entries": [entry("idem-0", "2")]})).await.expect_problem(422, "idempotency-key-reused");
    assert_eq!(client.get(&entry_path("c", "idem-0", "k")).await.json()["value"], "1");

    let path = entry_path("c", "idem", "one");
    let put = |value: &str| {
        client
            .request(Method::PUT, &path)
            .header("idempotency-key", "put-1")
            .json(&json!({"value": value, "vector": [1, 0, 0]}))
            .send()
    };
    put("1").await.expect(201);
    assert_eq!(version(&put("1").await.expect(201)), 1, "the response must be replayed with its status");
    put("2").await.expect_problem(422, "idempotency-key-reused");
    let delete = || client.request(Method::DELETE, &path).header("idempotency-key", "delete-1").send();
    assert_eq!(delete().await.expect(200).json(), json!({"deleted": 1}));
    assert_eq!(delete().await.expect(200).json(), json!({"deleted": 1}), "the original count must be replayed");

    // A retried patch replays its stored outcome, whatever has happened to the entry since.
    let path = entry_path("c", "idem", "patched");
    let patch = |key: &'static str| {
        let body = json!({"metadata": {"more": "x".repeat(1_000)}});
        client.request(Method::PATCH, &path).header("idempotency-key", key).json(&body).send()
    };
    patch("patch-early").await.expect_problem(404, "entry-not-found");
    client.put(&path, &json!({"vector": [1, 0, 0]})).await.expect(201);
    patch("patch-early").await.expect_problem(404, "entry-not-found");
    assert_eq!(version(&patch("patch-1").await.expect(200)), 2);
    let full = json!({"vector": [1, 0, 0], "metadata": {"full": "x".repeat(64 * 1024 - 20)}});
    client.put(&path, &full).await.expect(200);
    assert_eq!(version(&patch("patch-1").await.expect(200)), 2, "replayed after the entry grew");
    patch("patch-2").await.expect_problem(422, "validation-failed");
    client.delete(&path).await.expect(200);
    assert_eq!(version(&patch("patch-1").await.expect(200)), 2, "replayed after the entry was deleted");
    client.get(&path).await.expect_problem(404, "entry-not-found");

    let requests = (0..6).map(|_| {
        let body = json!({"entries": [entry("idem-race", "1")]});
        client.request(Method::POST, "/v1/collections/c/entries").header("idempotency-key", "race-1").json(&body).send()
    });
    for response in futures::future::join_all(requests).await {
        assert_eq!(statuses(&response.expect(200).json()), ["created"]);
    }
    assert_eq!(client.get(&entry_path("c", "idem-race", "k")).await.json()["version"], 1);

    // A recreated collection does not inherit the idempotency keys of the dropped one.
    let path = entry_path("brief", "n", "k");
    for _ in 0..2 {
        client.put("/v1/collections/brief", &json!({"dimensions": 3})).await.expect(201);
        let put = client.request(Method::PUT, &path).header("idempotency-key", "brief-1");
        put.json(&json!({"vector": [1, 0, 0]})).send().await.expect(201);
        client.get(&path).await.expect(200);
        client.delete("/v1/collections/brief").await.expect(200);
    }
    cluster.finish(&DROP_CONFLICT_LOGS).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn entries_are_deleted_by_id_filter_and_namespace() {
    let cluster = SharedCluster::join().await;
    let client = &cluster.client();
    let collection = &cluster.create_collection("entries", &json!({"dimensions": 3})).await;

    let path = &format!("/v1/collections/{collection}/entries");
    let entries: Vec<Value> = (0..30)
        .map(|i| json!({
            "namespace": format!("del-{}", i % 3), "key": format!("k{i:02}"), "vector": [1, 0, 0], "metadata": {"i": i}
        }))
        .collect();
    client.post(path, &json!({"entries": entries})).await.expect(200);
    let ids = json!({
        "ids": [{"namespace": "del-0", "key": "k00"}, {"namespace": "del-1", "key": "k01"},
                {"namespace": "del-2", "key": "no"}]
    });
    let delete = format!("{path}/delete");
    assert_eq!(client.post(&delete, &ids).await.expect(200).json(), json!({"deleted": 2}));
    assert_eq!(client.post(&delete, &ids).await.expect(200).json(), json!({"deleted": 0}));
    let filter = json!({"namespace": "del-2", "filter": {"must": [{"field": "metadata.i", "range": {"gte": 15}}]}});
    assert_eq!(client.post(&delete, &filter).await.expect(200).json(), json!({"deleted": 5}));
    let limited = json!({"namespace": "del-2", "filter": {"must": [{"field": "key", "prefix": "k"}]}, "limit": 2});
    assert_eq!(client.post(&delete, &limited).await.expect(200).json(), json!({"deleted": 2}));
    let count = |namespace: &'static str| async move {
        client
            .post(&format!("/v1/collections/{collection}/entries/count"), &json!({"namespace": namespace}))
            .await
            .expect(200)
            .json()["count"]
            .clone()
    };
    assert_eq!((count("del-2").await, count("del-1").await), (json!(3), json!(9)));
    assert_eq!(
        client.delete(&format!("/v1/collections/{collection}/namespaces/del-1")).await.expect(200).json(),
        json!({"deleted": 9})
    );
    assert_eq!((count("del-0").await, count("del-1").await), (json!(9), json!(0)));
    for bad in [json!({}), json!({"ids": [], "namespace": "n"}), json!({"filter": {}})] {
        client.post(&delete, &bad).await.expect_problem(422, "validation-failed");
    }
    cluster.finish();
}

/// A delete by filter removes the same entries from every copy of a reference collection, even from
/// a copy that missed an earlier delete on the first copy. Every group has a full copy of such a
/// collection, and the first copy is the authoritative one.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn filtered_delete_is_identical_on_all_reference_copies() {
    let cluster = Cluster::start(ClusterOptions::new("reference_delete").workers(3).shards(3)).await;
    let client = &cluster.client();

    client.put("/v1/collections/ref", &json!({"dimensions": 2, "distribution": "reference"})).await.expect(201);
    let entries: Vec<Value> =
        (0..9).map(|i| json!({"namespace": "many", "key": format!("k{i}"), "vector": [i, 1]})).collect();
    client.post("/v1/collections/ref/entries", &json!({"entries": entries})).await.expect(200);
    let workers = cluster.layout().workers;
    let first = client.get("/v1/admin/shards").await.json()["shards"][0]["group"].clone();
    let (first, others): (Vec<_>, Vec<_>) = workers.iter().partition(|worker| json!(worker.group) == first);
    sql::rows(&first[0].dsn, "delete from atoll_reference.ref where key in ('k0', 'k8')").await;
    assert_eq!(others.len(), 2);

    let path = "/v1/collections/ref/entries/delete";
    let remaining =
        async |worker: &WorkerLayout| sql::rows(&worker.dsn, "select key from atoll_reference.ref order by 1").await;
    let delete = json!({"namespace": "many", "filter": {"must": [{"field": "key", "prefix": "k"}]}, "limit": 3});
    assert_eq!(client.post(path, &delete).await.expect(200).json(), json!({"deleted": 3}));
    for worker in &workers {
        let expected = ["k4", "k5", "k6", "k7"];
        poll::until("every copy to retain the same entries", TIMEOUT, async || match remaining(worker).await {
            remaining if remaining.iter().take(4).eq(expected) => Ok(()),
            remaining => Err(format!("{}: {remaining:?}", worker.name)),
        })
        .await;
    }
    assert_eq!(client.delete("/v1/collections/ref/namespaces/many").await.expect(200).json(), json!({"deleted": 4}));
    for worker in &workers {
        poll::until("every copy to be empty", TIMEOUT, async || match remaining(worker).await {
            remaining if remaining.is_empty() => Ok(()),
            remaining => Err(format!("{}: {remaining:?}", worker.name)),
        })
        .await;
    }
    cluster.finish(&[]).await;
}
