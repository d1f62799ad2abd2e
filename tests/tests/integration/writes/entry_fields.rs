//! Verifies entries without a vector, per-entry TTLs and imported creation times on every write
//! path, and that an export and a backup preserve them.

#![allow(clippy::unwrap_used)]

use cluster_tests::fixtures::quantized;
use cluster_tests::support::poll;
use cluster_tests::{Cluster, ClusterOptions, TestClient};
use http::Method;
use serde_json::{Value, json};
use std::time::Duration;

const ENTRIES_PATH: &str = "/v1/collections/c/entries";
const SEARCH_PATH: &str = "/v1/collections/c/search";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn null_vectors_own_ttls_and_creation_times_are_stored() {
    let cluster = Cluster::start(ClusterOptions::new("entry_fields").workers(2)).await;
    let client = cluster.client();
    client.put("/v1/collections/c", &json!({"dimensions": 2})).await.expect(201);

    check_null_vectors(&client).await;
    check_write_back(&client).await;
    check_expiry(&client).await;
    check_own_ttl(&client).await;
    check_import(&client).await;
    check_round_trips(&client).await;
    check_replaced_expired_entries(&client).await;
    cluster.finish(&[]).await;
}

fn path(collection: &str, key: &str) -> String {
    format!("/v1/collections/{collection}/namespaces/n/entries/{key}")
}

async fn get(client: &TestClient, collection: &str, key: &str) -> Value {
    client.get(&path(collection, key)).await.expect(200).json()
}

fn to_ndjson<'a>(lines: impl IntoIterator<Item = &'a Value>) -> String {
    lines.into_iter().map(|line| format!("{line}\n")).collect()
}

async fn assert_hits(client: &TestClient, expected: &[&str]) {
    for exact in [false, true] {
        let search = json!({"vector": [1, 0], "namespaces": ["n"], "exact": exact});
        let response = client.post(SEARCH_PATH, &search).await.expect(200).json();
        let hits = response["hits"].as_array().unwrap();
        assert_eq!(hits.iter().map(|hit| hit["key"].as_str().unwrap()).collect::<Vec<_>>(), expected);
    }
}

async fn check_null_vectors(client: &TestClient) {
    let rejected = client.put(&path("c", "a"), &json!({})).await.expect(422);
    assert!(rejected.json()["errors"][0]["detail"].as_str().unwrap().contains("\"vector\": null"));
    client.put(&path("c", "a"), &json!({"vector": null})).await.expect(201);
    for (key, y) in [("b", 1), ("c", 2), ("d", 3), ("e", 4), ("f", 5)] {
        client.put(&path("c", key), &json!({"vector": [1, y]})).await.expect(201);
    }
    quantized::wait_until_indexed(client, "c", &[1.0, 0.0]).await;
    assert_hits(client, &["b", "c", "d", "e", "f"]).await;

    client.put(&path("c", "b"), &json!({"vector": null})).await.expect(200);
    client.patch(&path("c", "c"), &json!({"vector": null})).await.expect(200);
    let entries = json!([{"namespace": "n", "key": "d", "vector": null}, {"namespace": "n", "key": "f", "value": "v"}]);
    client.post(ENTRIES_PATH, &json!({"entries": entries})).await.expect(200);
    client.import("c", r#"{"namespace":"n","key":"e","vector":null}"#).await;
    assert_hits(client, &["f"]).await;

    client.patch(&path("c", "b"), &json!({"vector": [1, 0]})).await.expect(200);
    assert_hits(client, &["b", "f"]).await;
    let like = json!({"like": {"namespace": "n", "key": "a"}, "namespaces": ["n"]});
    let problem = client.post(SEARCH_PATH, &like).await.expect_problem(422, "validation-failed");
    assert_eq!(problem["errors"][0]["pointer"], "/like");
}

/// Writes back an entry that was listed without its vector, on every write path.
async fn check_write_back(client: &TestClient) {
    let list = async |key: &str, include: Value| {
        let filter = json!({"must": [{"field": "key", "eq": key}]});
        let body = json!({"namespace": "n", "filter": filter, "include": include});
        client.post(&format!("{ENTRIES_PATH}/list"), &body).await.expect(200).json()["entries"][0].take()
    };
    assert_eq!(list("a", json!(["vector"])).await.get("vector"), Some(&Value::Null));
    let listed = list("f", json!(["value", "metadata", "tags"])).await;
    assert_eq!(listed.get("vector"), None);

    let summary = client.import("c", listed.to_string()).await;
    assert_eq!(summary["first_failures"][0]["problem"]["errors"][0]["pointer"], "/vector", "{summary}");
    let mut body = listed;
    body.as_object_mut().unwrap().retain(|name, _| ["value", "metadata", "tags", "vector"].contains(&name.as_str()));
    client.put(&path("c", "f"), &body).await.expect(200);
    client.patch(&path("c", "f"), &body).await.expect(200);
    (body["namespace"], body["key"]) = (json!("n"), json!("f"));
    client.post(ENTRIES_PATH, &json!({"entries": [body]})).await.expect(200);
    assert_eq!(get(client, "c", "f").await["vector"], json!([1.0, 5.0]));
}

async fn check_expiry(client: &TestClient) {
    client.put(&path("c", "brief"), &json!({"vector": [1, 0], "ttl_seconds": 1})).await.expect(201);
    poll::until("the entry to expire", Duration::from_secs(60), async || {
        let response = client.get(&path("c", "brief")).await;
        if response.status == 404 { Ok(()) } else { Err(response.text()) }
    })
    .await;
    assert_hits(client, &["b", "f"]).await;
    assert_eq!(client.post(&format!("{ENTRIES_PATH}/count"), &json!({})).await.expect(200).json()["count"], 6);
}

/// An expired entry counts as absent on every write path, even before the agent deletes its row.
async fn check_replaced_expired_entries(client: &TestClient) {
    let keys = ["put", "absent", "batch", "import"];
    client.put("/v1/collections/brief", &json!({})).await.expect(201);
    for key in keys {
        client.put(&path("brief", key), &json!({"value": "1"})).await.expect(201);
        client.put(&path("brief", key), &json!({"value": "2", "ttl_seconds": 1})).await.expect(200);
    }
    poll::until("the entries to expire", Duration::from_secs(60), async || {
        let count = client.post("/v1/collections/brief/entries/count", &json!({})).await.expect(200).json();
        if count["count"] == 0 { Ok(()) } else { Err(count.to_string()) }
    })
    .await;

    let entry = |key: &str| json!({"namespace": "n", "key": key});
    client.put(&path("brief", "put"), &json!({})).await.expect(201);
    let if_absent = client.request(Method::PUT, &path("brief", "absent")).header("if-none-match", "*");
    if_absent.json(&json!({})).send().await.expect(201);
    client.post("/v1/collections/brief/entries", &json!({"entries": [entry("batch")]})).await.expect(200);
    client.import("brief", entry("import").to_string()).await;

    for key in keys {
        assert_eq!(get(client, "brief", key).await["version"], 1, "{key}");
    }
}

/// Returns the time from the last change of the entry `t` to its expiry, in seconds.
async fn lifetime(client: &TestClient) -> Option<i64> {
    let entry = get(client, "c", "t").await;
    let seconds = |field: &str| Some(entry[field].as_str()?.parse::<jiff::Timestamp>().unwrap().as_second());
    Some(seconds("expires_at")? - seconds("updated_at")?)
}

async fn check_own_ttl(client: &TestClient) {
    let entry = path("c", "t");
    client.put(&entry, &json!({"vector": null, "ttl_seconds": 0})).await.expect(422);
    client.put(&entry, &json!({"vector": null, "ttl_seconds": 3_600})).await.expect(201);
    assert_eq!(lifetime(client).await, Some(3_600));
    assert_eq!(get(client, "c", "a").await["expires_at"], Value::Null);
    client.patch(&entry, &json!({"value": "1"})).await.expect(200);
    assert_eq!(lifetime(client).await, Some(3_600));
    client.put(&entry, &json!({"value": "2"})).await.expect(200);
    assert_eq!(lifetime(client).await, None);

    client.put("/v1/collections/c", &json!({"dimensions": 2, "ttl_seconds": 600})).await.expect(200);
    for (patch, expected) in [
        (json!({"value": "3", "ttl_seconds": 7_200}), 7_200),
        (json!({"value": "4"}), 7_200),
        (json!({"value": "5", "ttl_seconds": null}), 600),
    ] {
        client.patch(&entry, &patch).await.expect(200);
        assert_eq!(lifetime(client).await, Some(expected), "{patch}");
    }
}

async fn check_import(client: &TestClient) {
    let line = |time| json!({"namespace": "n", "key": "t", "vector": null, "ttl_seconds": 900, "created_at": time});
    let lines = ["1969-06-09T21:30:00-07:00", "yesterday", "-009000-01-01T00:00:00Z"].map(line);
    let summary = client.import("c", to_ndjson(&lines)).await;
    assert_eq!((&summary["written"], &summary["failed"]), (&json!(1), &json!(2)), "{summary}");
    assert_eq!(get(client, "c", "t").await["created_at"], "1969-06-10T04:30:00.000000Z");
    assert_eq!(lifetime(client).await, Some(900));
    client.post(ENTRIES_PATH, &json!({"entries": [lines[0]]})).await.expect(422);
}

async fn check_round_trips(client: &TestClient) {
    let exported = client.export("c", None).await;
    let mut backup = client.get("/v1/admin/backup").await.expect(200).lines();
    backup.retain(|line| line.get("entry").is_some());

    client.put("/v1/collections/imported", &json!({"dimensions": 2, "distribution": "reference"})).await.expect(201);
    client.import("imported", to_ndjson(&exported)).await;
    assert_eq!(client.export("imported", None).await, exported);
    let imported = get(client, "imported", "t").await;
    assert_eq!(json!([imported["created_at"], imported["ttl_seconds"]]), json!(["1969-06-10T04:30:00.000000Z", 900]));

    client.put("/v1/collections/restored", &json!({"dimensions": 2})).await.expect(201);
    let restore = client.request(Method::POST, "/v1/collections/restored/restore");
    restore.body("application/x-ndjson", to_ndjson(&backup)).send().await.expect(200);
    assert_eq!(client.export("restored", None).await, exported);
    assert_eq!(get(client, "restored", "t").await, get(client, "c", "t").await);
}
