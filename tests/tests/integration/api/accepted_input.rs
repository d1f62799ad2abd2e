//! Verifies that the names and files that applications have are accepted and stored unaltered, and
//! that a rejection points at the offending member.

#![allow(clippy::unwrap_used)]

use cluster_tests::api::command_line::CommandLine;
use cluster_tests::api::keys;
use cluster_tests::fixtures::quantized;
use cluster_tests::{Cluster, ClusterOptions, SharedCluster, TestClient};
use http::Method;
use serde_json::{Value, json};

async fn post(client: &TestClient, collection: &str, action: &str, body: Value) -> Value {
    client.post(&format!("/v1/collections/{collection}/{action}"), &body).await.expect(200).json()
}

fn namespaces_of(entries: &Value) -> Vec<&str> {
    entries.as_array().unwrap().iter().map(|entry| entry["namespace"].as_str().unwrap()).collect()
}

fn percent_encode(text: &str) -> String {
    text.bytes().map(|byte| format!("%{byte:02X}")).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn namespace_names_are_stored_exactly() {
    let cluster = SharedCluster::join().await;
    let client = &cluster.client();
    let collection = &cluster.create_collection("entries", &json!({"dimensions": 3})).await;

    let last = "\u{10ffff}".repeat(64);
    // In byte order, which is also the order of hits at equal distances.
    let names =
        ["a'; --\"\\{,}", "mira.okafor@example.org", "t/ %2F?#*", "t/é", "t/\u{10ffff}x", "t0", "日本語", &last];
    let entries = names.map(|name| json!({"namespace": name, "key": "k", "vector": "[1,0,0]"}));
    assert_eq!(post(client, collection, "entries", json!({"entries": entries})).await["written"], names.len());

    for (prefix, expected) in [("t/", &names[2..5]), ("日", &names[6..7]), ("\u{10ffff}", &names[7..])] {
        for exact in [false, true] {
            let found =
                post(client, collection, "search", json!({"prefix": prefix, "vector": "[1,0,0]", "exact": exact}))
                    .await;
            assert_eq!(namespaces_of(&found["hits"]), expected);
        }
        let listed =
            client.get(&format!("/v1/collections/{collection}/namespaces?prefix={}", percent_encode(prefix))).await;
        assert_eq!(listed.expect(200).json()["namespaces"], json!(expected));
    }
    let listed = client.get(&format!("/v1/collections/{collection}/namespaces")).await.expect(200).json();
    assert_eq!(listed["namespaces"], json!(names));

    let mut page = json!({"next_cursor": null});
    for name in names {
        page =
            post(client, collection, "entries/list", json!({"all": true, "limit": 1, "cursor": page["next_cursor"]}))
                .await;
        assert_eq!(namespaces_of(&page["entries"]), [name]);
    }

    let exported: String = client.export(collection, None).await.iter().map(|line| format!("{line}\n")).collect();
    assert_eq!(client.import(collection, exported).await["written"], names.len());
    for name in names {
        let page = post(client, collection, "entries/list", json!({"namespace": name})).await;
        assert_eq!(namespaces_of(&page["entries"]), [name]);
        let found = post(client, collection, "search", json!({"namespaces": [name], "vector": [1, 0, 0]})).await;
        assert_eq!(namespaces_of(&found["hits"]), [name]);
        let path = format!("/v1/collections/{collection}/namespaces/{}", percent_encode(name));
        assert_eq!(client.get(&format!("{path}/entries/k")).await.expect(200).json()["namespace"], name);
        assert_eq!(client.delete(&path).await.expect(200).json()["deleted"], 1);
    }
    cluster.finish();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn wide_vectors_are_stored_and_searched() {
    let cluster = SharedCluster::join().await;
    let client = &cluster.client();
    let collection = &cluster.create_collection("wide", &json!({"dimensions": 4_096, "vector_type": "float16"})).await;

    let path = &format!("/v1/collections/{collection}");
    let axis = |axis: usize| (0..4_096).map(|i| u8::from(i == axis)).collect::<Vec<_>>();
    let entries = [0, 4_094, 4_095].map(|i| json!({"namespace": "n", "key": i.to_string(), "vector": axis(i)}));
    client.post(&format!("{path}/entries"), &json!({"entries": entries})).await.expect(200);
    let mut query = vec![0.0; 4_096];
    (query[4_094], query[4_095]) = (0.5, 1.0);
    let exact = client.post(&format!("{path}/search"), &json!({"all": true, "vector": query, "exact": true})).await;
    for found in [exact.expect(200).json(), quantized::wait_until_indexed(client, collection, &query).await] {
        assert_eq!([0, 1, 2].map(|rank| &found["hits"][rank]["key"]), ["4095", "4094", "0"]);
    }
    cluster.finish();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn common_import_files_are_accepted() {
    let cluster = SharedCluster::join().await;
    let client = &cluster.client();
    let collection = &cluster.create_collection("entries", &json!({"dimensions": 3})).await;

    let lines = [
        "\u{feff}{\"namespace\":\"n\",\"key\":\"a\",\"vector\":[1,0,0],\"metadata\":null,\"tags\":null}",
        "",
        r#"{"namespace":"n","key":"b","vector":"[0,1,0]","text":"kelp","version":7,"title":null}"#,
        r#"{"namespace":"n","key":"c","vector":[1,0,0],"text":"","metadata":{"id":18446744073709551617}}"#,
    ];
    let summary = client.import(collection, lines.join("\r\n")).await;
    assert_eq!((&summary["written"], &summary["failed"]), (&json!(2), &json!(1)), "{summary}");
    let failure = &summary["first_failures"][0];
    assert_eq!((&failure["line"], &failure["problem"]["errors"][0]["pointer"]), (&json!(4), &json!("/metadata/id")));

    let path = format!("/v1/collections/{collection}/namespaces/n/entries/b");
    let entry = client.get(&path).await.expect(200).json();
    assert_eq!((&entry["value"], &entry["vector"]), (&json!("kelp"), &json!([0.0, 1.0, 0.0])));
    client.put(&path, &json!({"metadata": {"a": 1}, "tags": ["t"]})).await.expect(200);
    client.put(&path, &json!({"metadata": null, "tags": null})).await.expect(200);
    let entry = client.get(&path).await.expect(200).json();
    assert_eq!((&entry["metadata"], &entry["tags"]), (&json!({}), &json!([])));
    cluster.finish();
}

/// The API and `atoll import` accept the same lines.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn null_metadata_and_doubles_are_accepted() {
    let cluster = SharedCluster::join().await;
    let client = &cluster.client();
    let collection = &cluster.create_collection("entries", &json!({"dimensions": 3})).await;
    let atoll = CommandLine::new(client.base_url());

    let path = format!("/v1/collections/{collection}/namespaces/n/entries/a");
    for (metadata, stored) in [("null", json!({})), (r#"{"x":0.10000000000000001}"#, json!({"x": 0.1}))] {
        let line = format!(r#"{{"namespace":"n","key":"a","vector":[1,0,0],"metadata":{metadata}}}"#);
        let output = atoll.run_with_input(&["import", "-", "--collection", collection], &line).await;
        assert_eq!(output.code, 0, "{}", output.stderr);
        assert_eq!(client.get(&path).await.expect(200).json()["metadata"], stored);
        client.delete(&path).await.expect(200);
        assert_eq!(client.import(collection, line).await["written"], 1);
        assert_eq!(client.get(&path).await.expect(200).json()["metadata"], stored);
    }
    cluster.finish();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn key_scopes_compare_names_as_bytes() {
    let cluster = Cluster::start(ClusterOptions::new("accepted_key_scopes")).await;
    let client = &cluster.client();
    let collection = "c";
    client.put("/v1/collections/c", &json!({"dimensions": 3})).await.expect(201);

    let operator = client.with_key(&keys::create(client, "admin", &[]).await);
    let tenant = client.with_key(&keys::create(&operator, "write", &["mira@example.org", "t/é*"]).await);
    // `e\u{301}` looks like `é`, but names are compared as bytes.
    for (name, status) in [("mira@example.org", 201), ("t/é 日", 201), ("mira@example.org.", 403), ("t/e\u{301}", 403)]
    {
        let path = format!("/v1/collections/{collection}/namespaces/{}/entries/scoped", percent_encode(name));
        tenant.put(&path, &json!({"vector": [1, 0, 0]})).await.expect(status);
    }
    let listed = tenant.get(&format!("/v1/collections/{collection}/namespaces")).await.expect(200).json();
    assert_eq!(listed["namespaces"], json!(["mira@example.org", "t/é 日"]));
    assert_eq!(post(&tenant, collection, "entries/count", json!({"prefix": "t/é"})).await["count"], 1);
    let update = json!({"namespace": "n", "filter": {"must": [{"field": "key", "eq": "a"}]}, "patch": {"tags": []}});
    operator.put("/v1/aliases/live", &json!({"collection": "c"})).await.expect(200);
    tenant.post("/v1/collections/live/entries/update", &update).await.expect(403);
    tenant.post("/v1/collections/live/entries/count", &json!({})).await.expect(403);
    cluster.finish(&[]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn empty_batches_are_accepted() {
    let cluster = SharedCluster::join().await;
    let client = &cluster.client();
    let collection = &cluster.create_collection("entries", &json!({"dimensions": 3})).await;

    let search = json!({"namespaces": [], "vector": [1, 0, 0]});
    for (action, body, field, expected) in [
        ("entries", json!({"entries": []}), "written", json!(0)),
        ("entries/get", json!({"ids": []}), "entries", json!([])),
        ("entries/delete", json!({"ids": []}), "deleted", json!(0)),
        ("search/batch", json!({"searches": []}), "answers", json!([])),
        ("search", search.clone(), "hits", json!([])),
    ] {
        assert_eq!(post(client, collection, action, body).await[field], expected, "{action}");
    }
    post(client, collection, "search/explain", search).await;
    cluster.finish();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rejection_points_at_the_offending_member() {
    let cluster = SharedCluster::join().await;
    let client = &cluster.client();
    let collection = &cluster.create_collection("entries", &json!({"dimensions": 3})).await;

    let cases: [(&[u8], &str, &str); 10] = [
        (br#""value":"see you \ud83d""#, "/value", "surrogate"),
        (br#""metadata":{"a":["\ude00"]}"#, "/metadata/a/0", "surrogate"),
        (b"\"tags\":[\"\xff\"]", "/tags/0", "UTF-8"),
        (br#""value":"\u0000""#, "/value", "NUL"),
        (br#""metadata":{"a/b":[1,"\u0000"]}"#, "/metadata/a~1b/1", "NUL"),
        (br#""tags":["t",""]"#, "/tags/1", "a tag must be"),
        (br#""metdata":{}"#, "/metdata", "did you mean `metadata`"),
        (br#""metadata":{"a":[1,0.1234567890123456789]}"#, "/metadata/a/1", "exactly"),
        (br#""metadata":{"a":-9223372036854775809}"#, "/metadata/a", "exactly"),
        (br#""metadata":{"a":{"b":1,"b":2}}"#, "/metadata/a", "duplicate key `b`"),
    ];
    for (member, pointer, word) in cases {
        let assert_error = |problem: &Value, parent: &str| {
            assert_eq!(problem["errors"][0]["pointer"], format!("{parent}{pointer}"), "{problem}");
            assert!(problem["errors"][0]["detail"].as_str().unwrap().contains(word), "{problem}");
        };
        let entry = [br#"{"namespace":"n","key":"bad","vector":[1,0,0],"#, member, b"}"].concat();
        let batch = [br#"{"entries":[{"namespace":"n","key":"fine","vector":[1,0,0]},"#, &entry[..], b"]}"].concat();
        let request = client
            .request(Method::POST, &format!("/v1/collections/{collection}/entries"))
            .body("application/json", batch);
        assert_error(&request.send().await.expect_problem(422, "validation-failed"), "/entries/1");
        assert_error(&client.import(collection, entry).await["first_failures"][0]["problem"], "");
    }
    cluster.finish();
}
