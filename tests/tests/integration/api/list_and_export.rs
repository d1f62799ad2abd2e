//! Verifies that lists, pagination and exports return entries unchanged for every kind of
//! collection. Also covers gzip bodies.

#![allow(clippy::unwrap_used)]

use cluster_tests::api::entries::{entry_path, statuses};
use cluster_tests::cluster::sql;
use cluster_tests::{SharedCluster, TestClient};
use flate2::Compression;
use flate2::read::GzDecoder;
use flate2::write::GzEncoder;
use http::Method;
use serde_json::{Value, json};
use std::io::{BufRead, BufReader, Read, Write};

/// The values of `pg_class.relpersistence`.
const PERMANENT: &str = "p";
const UNLOGGED: &str = "u";

fn keys(response: &Value) -> Vec<&str> {
    response["entries"].as_array().unwrap().iter().map(|entry| entry["key"].as_str().unwrap()).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn entries_are_listed_counted_and_fetched() {
    let cluster = SharedCluster::join().await;
    let client = &cluster.client();
    let collection = &cluster.create_collection("entries", &json!({"dimensions": 3})).await;

    let path = &format!("/v1/collections/{collection}/entries");
    let put = |key: String| async move {
        let body = json!({"vector": [1, 0, 0], "metadata": {"even": key.len().is_multiple_of(2)}, "value": key});
        client.put(&entry_path(collection, "list", &key), &body).await.expect(201);
    };
    let mut keys_in_order: Vec<String> = (0..23).map(|i| format!("k{}", i * i)).collect();
    for key in &keys_in_order {
        put(key.clone()).await;
    }
    let mut by_key = keys_in_order.clone();
    by_key.sort();
    let reversed = |keys: &[String]| keys.iter().rev().cloned().collect::<Vec<_>>();
    for (order, expected) in [
        ("key:asc", by_key.clone()),
        ("key:desc", reversed(&by_key)),
        ("created_at:asc", keys_in_order.clone()),
        ("created_at:desc", reversed(&keys_in_order)),
        ("updated_at:asc", keys_in_order.clone()),
        ("updated_at:desc", reversed(&keys_in_order)),
    ] {
        assert_eq!(
            list_all_keys(client, collection, &json!({"namespace": "list", "order": order, "limit": 5})).await,
            expected,
            "{order}"
        );
    }
    // An update moves the entry to the end of the `updated_at` order.
    client.patch(&entry_path(collection, "list", "k0"), &json!({"value": "later"})).await.expect(200);
    keys_in_order.rotate_left(1);
    assert_eq!(
        list_all_keys(client, collection, &json!({"namespace": "list", "order": "updated_at:asc", "limit": 7})).await,
        keys_in_order
    );

    // Inserting an entry before the cursor does not shift the next page.
    let first =
        client.post(&format!("{path}/list"), &json!({"namespace": "list", "limit": 10})).await.expect(200).json();
    put("a-newcomer".to_owned()).await;
    let next = json!({"namespace": "list", "limit": 10, "cursor": first["next_cursor"]});
    let second = client.post(&format!("{path}/list"), &next).await.expect(200).json();
    let listed_keys: Vec<&str> = keys(&first).into_iter().chain(keys(&second)).collect();
    assert_eq!(listed_keys, by_key[..20].iter().map(String::as_str).collect::<Vec<_>>());

    // A cursor is valid only for the namespace, order and filter that produced it.
    for other in [
        json!({"namespace": "another", "limit": 10}),
        json!({"namespace": "list", "limit": 10, "order": "key:desc"}),
        json!({"namespace": "list", "limit": 10, "filter": {"must": [{"field": "key", "prefix": "k"}]}}),
    ] {
        let mut other = other;
        other["cursor"] = first["next_cursor"].clone();
        client.post(&format!("{path}/list"), &other).await.expect_problem(400, "bad-cursor");
    }
    for bad in ["", "x", "AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA"] {
        let body = json!({"namespace": "list", "cursor": bad});
        client.post(&format!("{path}/list"), &body).await.expect_problem(400, "bad-cursor");
    }

    let filter = json!({"must": [{"field": "metadata.even", "eq": true}]});
    let expected: Vec<String> = by_key.iter().filter(|key| key.len().is_multiple_of(2)).cloned().collect();
    let listed = list_all_keys(client, collection, &json!({"namespace": "list", "filter": filter, "limit": 4})).await;
    assert_eq!(listed.into_iter().filter(|key| key != "a-newcomer").collect::<Vec<_>>(), expected);
    let count = client
        .post(
            &format!("{path}/count"),
            &json!({"namespace": "list", "filter": {"must": [{"field": "key", "prefix": "k"}]}}),
        )
        .await;
    assert_eq!(count.expect(200).json(), json!({"count": 23}));

    // A metadata path traverses only objects: a numeric segment is an object key, not an array
    // index.
    let body = json!({"vector": [1, 0, 0], "metadata": {"a": [7, "text"], "o": {"0": 7, "1": "text"}}});
    client.put(&entry_path(collection, "paths", "k"), &body).await.expect(201);
    let created = client.get(&entry_path(collection, "paths", "k")).await.expect(200).json()["created_at"].clone();
    for (condition, count) in [
        (json!({"field": "metadata.a.0", "exists": true}), 0),
        (json!({"field": "metadata.a.0", "range": {"gte": 1}}), 0),
        (json!({"field": "metadata.a.1", "range": {"gte": "a"}}), 0),
        (json!({"field": "metadata.a.1", "prefix": "t"}), 0),
        (json!({"field": "metadata.o.0", "exists": true}), 1),
        (json!({"field": "metadata.o.0", "range": {"gte": 7, "lt": 8}}), 1),
        (json!({"field": "metadata.o.1", "range": {"gte": "text"}}), 1),
        (json!({"field": "metadata.o.1", "prefix": "te"}), 1),
        (json!({"field": "created_at", "range": {"gte": "0000-01-01T00:00:00Z", "lte": "9999-12-30T22:00:00Z"}}), 1),
        (json!({"field": "created_at", "in": ["0000-01-01T00:00:00Z", created]}), 1),
        (json!({"field": "updated_at", "not_in": [created]}), 0),
        (json!({"field": "updated_at", "ne": "2026-01-31T12:00:00.0000001Z"}), 1),
    ] {
        let body = json!({"namespace": "paths", "filter": {"must": [condition]}});
        let found = client.post(&format!("{path}/count"), &body).await.expect(200).json();
        assert_eq!(found, json!({"count": count}), "{body}");
    }

    client.put(&entry_path(collection, "elsewhere", "a"), &json!({"vector": [1, 0, 0]})).await.expect(201);
    // A get by IDs preserves the request order, skips missing entries and returns only the included
    // fields.
    let ids = json!({"ids": [{"namespace": "list", "key": "k9"}, {"namespace": "elsewhere", "key": "a"}, {"namespace": "list", "key": "no"}, {"namespace": "list", "key": "k1"}],
                     "include": vec!["value"; 1_700]});
    let fetched = client.post(&format!("{path}/get"), &ids).await.expect(200).json();
    assert_eq!(keys(&fetched), ["k9", "a", "k1"]);
    assert_eq!(fetched["entries"][0]["value"], "k9");
    assert_eq!(
        ["metadata", "vector", "tags"].map(|field| fetched["entries"][0].get(field)),
        [Some(&Value::Null), None, Some(&Value::Null)]
    );
    cluster.finish();
}

async fn list_all_keys(client: &TestClient, collection: &str, first_request: &Value) -> Vec<String> {
    let mut body = first_request.clone();
    let mut found = Vec::new();
    loop {
        let page = client.post(&format!("/v1/collections/{collection}/entries/list"), &body).await.expect(200).json();
        assert!(keys(&page).len() as u64 <= first_request["limit"].as_u64().unwrap());
        found.extend(keys(&page).into_iter().map(str::to_owned));
        if page["next_cursor"].is_null() {
            return found;
        }
        assert!(found.len() < 1_000, "pagination does not terminate");
        body["cursor"] = page["next_cursor"].clone();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn exports_can_be_imported() {
    let cluster = SharedCluster::join().await;
    let client = &cluster.client();
    let source = &cluster.create_collection("source", &json!({"dimensions": 3})).await;
    let target = &cluster.create_collection("target", &json!({"dimensions": 3})).await;

    let entries: Vec<Value> = (0..400)
        .map(|i| {
            json!({"namespace": format!("ex-{}", i % 9), "key": format!("k\u{202e}'{i}"), "value": if i % 5 == 0 { Value::Null } else { json!(format!("text\n{i}\t\\\"")) },
                   "vector": [f32::from(i as u16) + 0.1, 1e-3, -7.25], "metadata": {"i": i, "s": "\u{1F980}\\"}, "tags": ["a,b", "{collection}", "NULL"]})
        })
        .collect();
    let lines: String = entries.iter().map(|entry| format!("{entry}\n")).collect();
    let summary = client.import(source, lines.clone()).await;
    assert_eq!(
        (&summary["done"], &summary["written"], &summary["failed"], &summary["first_failures"]),
        (&json!(true), &json!(400), &json!(0), &json!([]))
    );
    let exported = client.export(source, None).await;
    assert_same_entries(&exported, &entries);
    let in_namespace: Vec<Value> = entries.iter().filter(|entry| entry["namespace"] == "ex-4").cloned().collect();
    assert_same_entries(&client.export(source, Some("ex-4")).await, &in_namespace);

    let exported_lines: String = exported.iter().map(|entry| format!("{entry}\n")).collect();
    assert_eq!(client.import(target, exported_lines).await["written"], 400);
    assert_same_entries(&client.export(target, None).await, &entries);
    // Importing the same entries again is a no-op.
    client.import(source, lines).await;
    let fetched = client
        .post(&format!("/v1/collections/{source}/entries/list"), &json!({"namespace": "ex-0", "limit": 1000}))
        .await
        .expect(200)
        .json();
    assert!(
        fetched["entries"].as_array().unwrap().iter().all(|entry| entry["version"] == 1),
        "importing identical entries must not change their versions"
    );

    // Invalid lines are reported and valid lines are written. The last line needs no newline.
    let lines = "{\"namespace\":\"bad\",\"key\":\"1\",\"vector\":[1,2,3]}\n\nnot json\n{\"namespace\":\"b\\td\",\"key\":\"2\",\"vector\":[1,2,3]}\n\
                 {\"namespace\":\"bad\",\"key\":\"3\",\"vector\":[1,2]}\n{\"namespace\":\"bad\",\"key\":\"4\"}\n{\"namespace\":\"bad\",\"key\":\"5\",\"vector\":[1,2,3]}";
    let summary = client.import(target, lines).await;
    assert_eq!((&summary["written"], &summary["failed"]), (&json!(2), &json!(4)), "{summary}");
    let failures: Vec<(u64, &str)> = summary["first_failures"]
        .as_array()
        .unwrap()
        .iter()
        .map(|f| (f["line"].as_u64().unwrap(), f["problem"]["code"].as_str().unwrap()))
        .collect();
    let invalid = "validation-failed";
    assert_eq!(failures, [(3, "malformed-json"), (4, invalid), (5, invalid), (6, invalid)]);
    assert!(summary.get("problem").is_some(), "every progress line must have all fields: {summary}");
    cluster.finish();
}

/// Asserts that both lists hold the same entries, apart from their creation times. Order is ignored,
/// because shards are exported concurrently.
#[track_caller]
fn assert_same_entries(exported: &[Value], entries: &[Value]) {
    let sorted = |entries: &[Value]| {
        let mut sorted: Vec<(String, String, Value)> = entries
            .iter()
            .map(|entry| {
                let mut entry = entry.clone();
                let vector: Vec<f32> = serde_json::from_value(entry["vector"].clone()).unwrap();
                entry["vector"] = json!(vector);
                entry["created_at"] = Value::Null;
                (entry["namespace"].to_string(), entry["key"].to_string(), entry)
            })
            .collect();
        sorted.sort_by(|a, b| (&a.0, &a.1).cmp(&(&b.0, &b.1)));
        sorted
    };
    let (exported, entries) = (sorted(exported), sorted(entries));
    assert_eq!(exported.len(), entries.len());
    for (actual, expected) in exported.iter().zip(&entries) {
        assert_eq!(actual, expected);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn namespaces_can_be_listed_and_emptied() {
    let cluster = SharedCluster::join().await;
    let client = &cluster.client();
    let collection = &cluster.create_collection("spaces", &json!({})).await;

    let mut names: Vec<String> = (0..25).map(|i| format!("team-a:{i}")).collect();
    names.extend((0..5).map(|i| format!("team-b:{i}")));
    names.extend(["team%".to_owned().replace('%', "_"), "T.x".to_owned()]);
    let entries: Vec<Value> = names.iter().map(|name| json!({"namespace": name, "key": "k"})).collect();
    client.post(&format!("/v1/collections/{collection}/entries"), &json!({"entries": entries})).await.expect(200);
    names.sort();
    let mut path = format!("/v1/collections/{collection}/namespaces?limit=7");
    let mut found: Vec<String> = Vec::new();
    loop {
        let page = client.get(&path).await.expect(200).json();
        found.extend(page["namespaces"].as_array().unwrap().iter().map(|name| name.as_str().unwrap().to_owned()));
        let Some(cursor) = page["next_cursor"].as_str() else { break };
        assert!(found.len() <= names.len(), "pagination does not terminate");
        path = format!("/v1/collections/{collection}/namespaces?limit=7&cursor={cursor}");
    }
    assert_eq!(found, names, "namespaces must be in byte order");
    let page = client
        .get(&format!("/v1/collections/{collection}/namespaces?prefix=team-b:&limit=100"))
        .await
        .expect(200)
        .json();
    assert_eq!((page["namespaces"].as_array().unwrap().len(), &page["next_cursor"]), (5, &Value::Null));
    // An underscore in a prefix is a literal character, not a `LIKE` wildcard.
    let page = client.get(&format!("/v1/collections/{collection}/namespaces?prefix=team_")).await.expect(200).json();
    assert_eq!(page["namespaces"], json!(["team_"]));
    client.get(&format!("/v1/collections/{collection}/namespaces?cursor=x")).await.expect_problem(400, "bad-cursor");
    for bad in ["limit=0", "limit=1001", "limit=x", "colour=1"] {
        client
            .get(&format!("/v1/collections/{collection}/namespaces?{bad}"))
            .await
            .expect_problem(422, "validation-failed");
    }

    let info = client.get(&format!("/v1/collections/{collection}/namespaces/team-a:3")).await.expect(200).json();
    assert_eq!((&info["namespace"], &info["count"]), (&json!("team-a:3"), &json!(1)));
    let shards = client.get("/v1/admin/shards").await.expect(200).json();
    let shard = shards["shards"].as_array().unwrap().iter().find(|shard| shard["shard"] == info["shard"]).unwrap();
    assert_eq!((&shard["group"], &shard["schema"]), (&info["group"], &info["schema"]));
    assert_eq!(
        client.delete(&format!("/v1/collections/{collection}/namespaces/team-a:3")).await.expect(200).json(),
        json!({"deleted": 1})
    );
    assert_eq!(
        client.delete(&format!("/v1/collections/{collection}/namespaces/team-a:3")).await.expect(200).json(),
        json!({"deleted": 0})
    );
    assert_eq!(
        client.get(&format!("/v1/collections/{collection}/namespaces/team-a:3")).await.expect(200).json()["count"],
        0
    );
    cluster.finish();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unusual_names_round_trip() {
    let cluster = SharedCluster::join().await;
    let client = &cluster.client();
    let collection = &cluster.create_collection("entries", &json!({"dimensions": 3})).await;

    let long = "é".repeat(256);
    for key in [
        "a/b",
        "...",
        "../../etc/passwd",
        "'; drop table c; --",
        "\"",
        "a\u{202e}b",
        " ",
        "日本語",
        "%2F",
        "a?b#c",
        "\n\t",
        &long,
    ] {
        let path = entry_path(collection, "odd", key);
        client.put(&path, &json!({"value": key, "vector": [1, 0, 0]})).await.expect(201);
        let fetched = client.get(&path).await.expect(200).json();
        assert_eq!((&fetched["key"], &fetched["value"]), (&json!(key), &json!(key)));
    }
    // These keys are rejected because many HTTP clients remove dot segments from paths.
    for key in [".", ".."] {
        let entries = json!({"entries": [{"namespace": "odd", "key": key, "vector": [1, 0, 0]}]});
        client
            .post(&format!("/v1/collections/{collection}/entries"), &entries)
            .await
            .expect_problem(422, "validation-failed");
    }
    let listed = list_all_keys(client, collection, &json!({"namespace": "odd", "limit": 1000})).await;
    assert_eq!(listed.len(), 12);
    let mut sorted = listed.clone();
    sorted.sort();
    assert_eq!(listed, sorted, "keys must be in byte order");
    let namespace = format!("{}:._-", "N".repeat(124));
    client.put(&entry_path(collection, &namespace, "k"), &json!({"vector": [1, 0, 0]})).await.expect(201);
    assert_eq!(
        client.get(&entry_path(collection, &namespace, "k")).await.expect(200).json()["namespace"],
        json!(namespace)
    );
    cluster.finish();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn collection_without_vectors_supports_everything_except_search() {
    let cluster = SharedCluster::join().await;
    let client = &cluster.client();
    let collection = &cluster.create_collection("spaces", &json!({})).await;

    let vectorless = &format!("/v1/collections/{collection}");
    client.put(&entry_path(collection, "n", "k"), &json!({"value": "v"})).await.expect(201);
    let fetched = client.get(&entry_path(collection, "n", "k")).await.expect(200).json();
    assert_eq!((&fetched["value"], &fetched["vector"]), (&json!("v"), &Value::Null));
    client
        .put(&entry_path(collection, "n", "k"), &json!({"vector": [1]}))
        .await
        .expect_problem(422, "validation-failed");
    client
        .post(&format!("{vectorless}/search"), &json!({"vector": [1], "all": true}))
        .await
        .expect_problem(422, "validation-failed");
    cluster.finish();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn float16_collection_returns_vectors_in_half_precision() {
    let cluster = SharedCluster::join().await;
    let client = &cluster.client();
    let collection = &cluster.create_collection("halves", &json!({"dimensions": 3, "vector_type": "float16"})).await;

    client.put(&entry_path(collection, "n", "k"), &json!({"vector": [0.1, 1000.7, -65504]})).await.expect(201);
    let fetched: Vec<f32> =
        serde_json::from_value(client.get(&entry_path(collection, "n", "k")).await.json()["vector"].clone()).unwrap();
    assert_eq!(fetched, [0.1_f32, 1000.7, -65504.0].map(|x| half::f16::from_f32(x).to_f32()));
    let rewritten =
        client.put(&entry_path(collection, "n", "k"), &json!({"vector": [0.1, 1000.7, -65504]})).await.expect(200);
    assert_eq!(statuses(&rewritten.json()), ["unchanged"], "the vector rounds to the stored value");
    assert_tables(&cluster, collection, PERMANENT, SharedCluster::SHARDS).await;
    cluster.finish();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reference_collection_is_on_every_group_and_returns_each_entry_once() {
    let cluster = SharedCluster::join().await;
    let client = &cluster.client();
    let collection = &cluster.create_collection("ref", &json!({"dimensions": 2, "distribution": "reference"})).await;

    let entries: Vec<Value> =
        (0..40).map(|i| json!({"namespace": format!("r{i}"), "key": "k", "value": "v", "vector": [i, 1]})).collect();
    client.post(&format!("/v1/collections/{collection}/entries"), &json!({"entries": entries})).await.expect(200);
    let found = client
        .post(&format!("/v1/collections/{collection}/search"), &json!({"vector": [7, 1], "all": true, "k": 100}))
        .await
        .expect(200)
        .json();
    assert_eq!(found["hits"].as_array().unwrap().len(), 40);
    assert_eq!(client.export(collection, None).await.len(), 40);
    assert_eq!(client.get(&entry_path(collection, "r7", "k")).await.expect(200).json()["value"], "v");
    assert_eq!(client.delete(&entry_path(collection, "r7", "k")).await.expect(200).json(), json!({"deleted": 1}));
    client.get(&entry_path(collection, "r7", "k")).await.expect_problem(404, "entry-not-found");
    assert_tables(&cluster, collection, PERMANENT, SharedCluster::WORKERS).await;
    cluster.finish();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ephemeral_collection_has_unlogged_tables() {
    let cluster = SharedCluster::join().await;
    let client = &cluster.client();
    let collection = &cluster.create_collection("scratch", &json!({"dimensions": 2, "durability": "ephemeral"})).await;

    client.put(&entry_path(collection, "n", "k"), &json!({"vector": [1, 2]})).await.expect(201);
    client.get(&entry_path(collection, "n", "k")).await.expect(200);
    assert_tables(&cluster, collection, UNLOGGED, SharedCluster::SHARDS).await;
    cluster.finish();
}

/// Checks `pg_class.relpersistence` of a collection's tables, and their number.
async fn assert_tables(cluster: &SharedCluster, collection: &str, persistence: &str, count: u16) {
    let query = format!("select relpersistence from pg_class where relname = '{collection}' and relkind = 'r'");
    let mut found = Vec::new();
    for worker in cluster.layout().workers {
        found.extend(sql::rows(&worker.dsn, &query).await);
    }
    assert_eq!(found, vec![persistence; usize::from(count)], "tables of {collection}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bodies_can_be_gzipped() {
    let cluster = SharedCluster::join().await;
    let client = &cluster.client();
    let collection = &cluster.create_collection("entries", &json!({"dimensions": 3})).await;

    let gzip = |text: &str| {
        let mut encoder = GzEncoder::new(Vec::new(), Compression::default());
        encoder.write_all(text.as_bytes()).unwrap();
        encoder.finish().unwrap()
    };
    let entries: Vec<Value> = (0..50)
        .map(|i| json!({"namespace": "gz", "key": format!("k{i}"), "value": "same ".repeat(200), "vector": [1, 0, 0]}))
        .collect();
    let body = json!({"entries": entries}).to_string();
    let compressed = client
        .request(Method::POST, &format!("/v1/collections/{collection}/entries"))
        .header("content-encoding", "gzip")
        .body("application/json", gzip(&body));
    assert_eq!(compressed.send().await.expect(200).json()["written"], 50);
    let lines: String = entries.iter().map(|entry| format!("{entry}\n").replace("\"gz\"", "\"gz-import\"")).collect();
    let compressed = client
        .request(Method::POST, &format!("/v1/collections/{collection}/import"))
        .header("content-encoding", "gzip")
        .body("Application/X-NDJSON; charset=utf-8", gzip(&lines));
    assert_eq!(compressed.send().await.expect(200).lines().pop().unwrap()["written"], 50);

    let list = json!({"namespace": "gz", "limit": 1000});
    let plain = client.post(&format!("/v1/collections/{collection}/entries/list"), &list).await.expect(200);
    assert_eq!(plain.header("content-encoding"), "");
    let request = client
        .request(Method::POST, &format!("/v1/collections/{collection}/entries/list"))
        .header("accept-encoding", "gzip")
        .json(&list);
    let response = request.send().await.expect(200);
    assert_eq!(response.header("content-encoding"), "gzip");
    assert!(response.body.len() < plain.body.len() / 4, "{} bytes", response.body.len());
    let mut text = String::new();
    GzDecoder::new(response.body.as_ref()).read_to_string(&mut text).unwrap();
    assert_eq!(serde_json::from_str::<Value>(&text).unwrap()["entries"], plain.json()["entries"]);
    // Small responses are not compressed, because that would take longer than sending them.
    let single = json!({"namespace": "gz", "limit": 1});
    let request = client
        .request(Method::POST, &format!("/v1/collections/{collection}/entries/list"))
        .header("accept-encoding", "gzip")
        .json(&single);
    assert_eq!(request.send().await.expect(200).header("content-encoding"), "");

    // Streamed responses are compressed too, and end in a complete gzip stream even when empty.
    for namespace in ["gz", "empty"] {
        let plain = client.export(collection, Some(namespace)).await;
        let path = format!("/v1/collections/{collection}/export?namespace={namespace}");
        let response = client.request(Method::GET, &path).header("accept-encoding", "gzip").send().await.expect(200);
        assert_eq!(response.header("content-encoding"), "gzip");
        let lines = BufReader::new(GzDecoder::new(response.body.as_ref())).lines();
        let compressed: Vec<Value> = lines.map(|line| serde_json::from_str(&line.unwrap()).unwrap()).collect();
        assert_same_entries(&compressed, &plain);
    }
    cluster.finish();
}
