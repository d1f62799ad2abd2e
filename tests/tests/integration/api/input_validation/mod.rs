//! Verifies that invalid input is rejected with a problem document that locates the error, and that
//! nothing is stored. The main limits are tested at their maximum and at one above.

#![allow(clippy::unwrap_used)]

mod limits;

use cluster_tests::api::client::TestResponse;
use cluster_tests::{SharedCluster, TestClient};
use http::Method;
use serde_json::{Value, json};

const INVALID: (u16, &str) = (422, "validation-failed");
const MALFORMED: (u16, &str) = (400, "malformed-json");

/// A collection that receives only invalid requests, and so must stay empty.
struct EmptyCollection {
    name: String,
    entries_path: String,
    search_path: String,
    entry_path: String,
}

impl EmptyCollection {
    fn named(name: String) -> Self {
        Self {
            entries_path: format!("/v1/collections/{name}/entries"),
            search_path: format!("/v1/collections/{name}/search"),
            entry_path: format!("/v1/collections/{name}/namespaces/n/entries/k"),
            name,
        }
    }

    async fn create(cluster: &SharedCluster) -> Self {
        Self::named(cluster.create_collection("empty", &json!({"dimensions": 3})).await)
    }

    async fn assert_empty_and_writable(&self, client: &TestClient) {
        assert_eq!(client.export(&self.name, None).await, Vec::<Value>::new(), "a rejected entry was stored");
        client.put(&self.entry_path, &json!({"vector": [1, 2, 3]})).await.expect(201);
    }
}

/// Checks every member of a problem document, and returns the JSON pointers of its errors.
#[track_caller]
fn assert_problem(response: &TestResponse, path: &str, (status, code): (u16, &str), context: &str) -> Vec<String> {
    let text: String = response.text().chars().take(600).collect();
    assert_eq!((response.status, response.code().as_str()), (status, code), "{context}: {text}");
    assert_eq!(response.header("content-type"), "application/problem+json", "{context}");
    let problem = response.json();
    let members: Vec<&str> = problem.as_object().unwrap().keys().map(String::as_str).collect();
    let expected: Vec<&str> =
        "code detail errors failures instance request_id retryable status title traceparent type".split(' ').collect();
    assert_eq!(members, expected, "{context}: {text}");
    assert_eq!(problem["type"], format!("urn:atoll:problem:{code}"));
    assert_eq!(problem["status"], status);
    assert_eq!(problem["instance"], path.split('?').next().unwrap(), "{context}");
    assert_eq!(problem["request_id"], response.header("x-request-id"));
    assert!(!response.header("x-request-id").is_empty());
    assert!(problem["title"].as_str().is_some_and(|title| !title.is_empty()));
    assert!(problem["detail"].as_str().is_some_and(|detail| !detail.is_empty()));
    assert_eq!(problem["retryable"], status == 429 || status >= 503);
    let errors = problem["errors"].as_array().unwrap();
    assert!(code != "validation-failed" || !errors.is_empty(), "{context}: the problem identifies no field: {text}");
    errors.iter().map(|error| error["pointer"].as_str().unwrap().to_owned()).collect()
}

/// Sends `body` as JSON and expects the given status and code, with the first error at `pointer`.
async fn assert_rejected(
    client: &TestClient,
    method: Method,
    path: &str,
    body: &str,
    expected: (u16, &str),
    pointer: &str,
) {
    let response = client.request(method, path).body("application/json", body.to_owned()).send().await;
    let context: String = format!("{path} {}", body.chars().take(200).collect::<String>());
    let pointers = assert_problem(&response, path, expected, &context);
    assert_eq!(pointers.first().map_or("", String::as_str), pointer, "{context}: {}", response.text());
}

async fn assert_invalid_post(client: &TestClient, path: &str, body: &Value, pointer: &str) {
    assert_rejected(client, Method::POST, path, &body.to_string(), INVALID, pointer).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn malformed_bodies_are_rejected() {
    let cluster = SharedCluster::join().await;
    let client = &cluster.client();
    let empty = EmptyCollection::create(&cluster).await;
    let entry_path = empty.entry_path.as_str();

    for (body, expected, pointer) in [
        ("", MALFORMED, ""),
        ("{", MALFORMED, ""),
        ("nonsense", MALFORMED, ""),
        ("{\"vector\":[NaN,1,1]}", INVALID, "/vector/0"),
        ("{\"vector\":[Infinity,1,1]}", INVALID, "/vector/0"),
        ("{\"vector\":[1,2,3]} {}", MALFORMED, ""),
        ("{\"value\":\"\u{1}\"}", INVALID, "/value"),
        ("{\"value\":\"\\ud800\"}", INVALID, "/value"),
        ("[]", INVALID, ""),
        ("null", INVALID, ""),
        ("{\"vector\":\"x\"}", INVALID, "/vector"),
        ("{\"vector\":[1,2,3],\"value\":7}", INVALID, "/value"),
        ("{\"vector\":[1,2,3],\"tags\":\"t\"}", INVALID, "/tags"),
        ("{\"vector\":[1,2,3],\"tags\":[1]}", INVALID, "/tags/0"),
        ("{\"vector\":[1,2,3],\"metadata\":[]}", INVALID, "/metadata"),
        ("{\"vector\":[1,2,3],\"vector\":[1,2,3]}", INVALID, ""),
    ] {
        assert_rejected(client, Method::PUT, entry_path, body, expected, pointer).await;
    }
    assert_rejected(client, Method::PUT, entry_path, &"[".repeat(200_000), MALFORMED, "").await;
    for deep in [
        format!("{{\"metadata\":{}", "{\"a\":".repeat(200_000)),
        format!("{{\"metadata\":{}1{}}}", "{\"a\":".repeat(500), "}".repeat(500)),
    ] {
        assert_rejected(client, Method::PUT, entry_path, &deep, INVALID, "/metadata").await;
    }
    let response =
        client.request(Method::PUT, entry_path).body("application/json", vec![b'"', 0xff, b'"']).send().await;
    assert_problem(&response, entry_path, MALFORMED, "not UTF-8");
    let response = client
        .request(Method::PUT, entry_path)
        .header("content-encoding", "gzip")
        .body("application/json", "plain")
        .send()
        .await;
    assert_problem(&response, entry_path, MALFORMED, "not gzip");
    empty.assert_empty_and_writable(client).await;
    cluster.finish();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_vectors_are_rejected() {
    let cluster = SharedCluster::join().await;
    let client = &cluster.client();
    let empty = EmptyCollection::create(&cluster).await;
    let collection = empty.name.as_str();
    let entries_path = empty.entries_path.as_str();
    let search_path = empty.search_path.as_str();
    let entry_path = empty.entry_path.as_str();

    for (vector, pointer) in [
        ("[1,2]", "/vector"),
        ("[1,2,3,4]", "/vector"),
        ("[]", "/vector"),
        ("[0,0,0]", "/vector"),
        ("[1e-40,0,0]", "/vector"),
        ("[1e39,0,0]", "/vector"),
        ("[-1e39,0,0]", "/vector"),
        ("[1e38,1e38,1e38]", "/vector"),
        ("[1,null,3]", "/vector/1"),
        ("[1,\"2\",3]", "/vector/1"),
        ("[1,2,1e999]", "/vector/2"),
        ("{\"b64\":\"AACAPw==\"}", "/vector"),
        ("{\"b64\":\"AADAfwAAgD8AAIA/\"}", "/vector"),
        ("{\"b64\":\"AACAfwAAgD8AAIA/\"}", "/vector"),
        ("{\"b64\":\"!\"}", "/vector"),
        ("{\"b64\":\"AACAPwAAAEAAAEBA\",\"x\":1}", "/vector"),
        ("{}", "/vector"),
    ] {
        for (method, path, body, pointer) in [
            (Method::PUT, entry_path, format!("{{\"vector\":{vector}}}"), pointer.to_owned()),
            (
                Method::POST,
                entries_path,
                format!("{{\"entries\":[{{\"namespace\":\"n\",\"key\":\"k\",\"vector\":{vector}}}]}}"),
                format!("/entries/0{pointer}"),
            ),
            (Method::POST, search_path, format!("{{\"all\":true,\"vector\":{vector}}}"), pointer.to_owned()),
        ] {
            let response = client.request(method, path).body("application/json", body.clone()).send().await;
            let pointers = assert_problem(&response, path, INVALID, &body);
            assert_eq!(pointers, [pointer], "{body}");
        }
        let line = format!("{{\"namespace\":\"n\",\"key\":\"k\",\"vector\":{vector}}}");
        let summary = client.import(collection, line.clone()).await;
        assert_eq!((&summary["written"], &summary["failed"]), (&json!(0), &json!(1)), "{line}");
    }
    // One invalid entry rejects the whole batch, and the problem lists every error.
    let batch = json!({"entries": [{"namespace": "n", "key": "a", "vector": [1, 2, 3]},
                                   {"namespace": "n", "key": "b", "vector": [1]},
                                   {"namespace": "n", "key": "c", "vector": [1, 2, 3], "value": "\0"},
                                   {"namespace": "n", "key": "a", "vector": [1, 2, 3]}]});
    let response = client.post(entries_path, &batch).await;
    assert_eq!(
        assert_problem(&response, entries_path, INVALID, "batch"),
        ["/entries/1/vector", "/entries/2/value", "/entries/3"]
    );
    client.post(entries_path, &json!({"entries": []})).await.expect(200);
    assert_rejected(client, Method::PUT, entry_path, "{}", INVALID, "/vector").await;
    empty.assert_empty_and_writable(client).await;
    cluster.finish();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hostile_names_are_rejected() {
    let cluster = SharedCluster::join().await;
    let client = &cluster.client();
    let limits = &cluster.create_collection("limits", &json!({"dimensions": 3})).await;
    let empty = EmptyCollection::create(&cluster).await;
    let collection = empty.name.as_str();
    let entries_path = empty.entries_path.as_str();
    let search_path = empty.search_path.as_str();

    let path = |collection: &str, namespace: &str, key: &str| {
        format!("/v1/collections/{collection}/namespaces/{namespace}/entries/{key}")
    };
    for bad in ["a%00b", "a%0Ab", "a%7F", "a%C2%9B", "%FF", &"n".repeat(257)] {
        let path = path(collection, bad, "k");
        assert_rejected(client, Method::PUT, &path, "{\"vector\":[1,2,3]}", INVALID, "").await;
        assert_problem(&client.get(&path).await, &path, INVALID, bad);
    }
    for bad in ["C", "_c", "9c", "c-d", "c%22", "c.d", "..%2Fc", "pg_class%22;drop", "%D1%81", &"c".repeat(49)] {
        let path = format!("/v1/collections/{bad}");
        assert_rejected(client, Method::PUT, &path, "{\"dimensions\":3}", INVALID, "").await;
        assert_problem(&client.get(&path).await, &path, INVALID, bad);
    }
    for bad in ["%00", "a%00b", "%FF", &"k".repeat(513)] {
        let path = path(collection, "n", bad);
        assert_rejected(client, Method::PUT, &path, "{\"vector\":[1,2,3]}", INVALID, "").await;
    }
    let entry =
        |namespace: &str, key: &str| json!({"entries": [{"namespace": namespace, "key": key, "vector": [1, 2, 3]}]});
    for bad in ["", "a\0", "a\tb", "\u{1b}[2J", "\u{85}", &"n".repeat(257), &"é".repeat(129)] {
        assert_invalid_post(client, entries_path, &entry(bad, "k"), "/entries/0/namespace").await;
        assert_invalid_post(client, search_path, &json!({"vector": [1, 2, 3], "namespaces": [bad]}), "/namespaces/0")
            .await;
        assert_invalid_post(client, search_path, &json!({"vector": [1, 2, 3], "prefix": bad}), "/prefix").await;
    }
    for bad in ["", "a\0b", &"k".repeat(513), &format!("a{}", "é".repeat(256))] {
        assert_invalid_post(client, entries_path, &entry("n", bad), "/entries/0/key").await;
        assert_invalid_post(
            client,
            &format!("{entries_path}/get"),
            &json!({"ids": [{"namespace": "n", "key": bad}]}),
            "/ids/0/key",
        )
        .await;
    }
    // The longest allowed names are accepted.
    let (namespace, key) = ("n".repeat(256), "k".repeat(512));
    client.put(&path(limits, &namespace, &key), &json!({"vector": [1, 2, 3]})).await.expect(201);
    empty.assert_empty_and_writable(client).await;
    cluster.finish();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_fields_are_rejected() {
    let cluster = SharedCluster::join().await;
    let client = &cluster.client();
    let empty = EmptyCollection::create(&cluster).await;
    let collection = empty.name.as_str();
    let entries_path = empty.entries_path.as_str();
    let search_path = empty.search_path.as_str();
    let entry_path = empty.entry_path.as_str();

    for (method, path, body, pointer) in [
        (Method::PUT, "/v1/collections/x", json!({"dimensions": 3, "colour": 1}), "/colour"),
        (
            Method::PUT,
            "/v1/collections/x",
            json!({"dimensions": 3, "index": {"profile": "balanced", "m": 4}}),
            "/index/m",
        ),
        (Method::PUT, "/v1/collections/x", json!({"dimensions": 3, "metric": "manhattan"}), "/metric"),
        (Method::PUT, "/v1/collections/x", json!({"dimensions": -1}), "/dimensions"),
        (Method::PUT, "/v1/collections/x", json!({"dimensions": 3, "ttl_seconds": 0}), "/ttl_seconds"),
        (Method::PUT, entry_path, json!({"vector": [1, 2, 3], "colour": 1}), "/colour"),
        (Method::PATCH, entry_path, json!({"colour": 1}), "/colour"),
        (Method::PATCH, entry_path, json!({"tags": null}), "/tags"),
        (Method::PATCH, entry_path, json!({"metadata": null}), "/metadata"),
        (
            Method::POST,
            entries_path,
            json!({"entries": [{"namespace": "n", "key": "k", "vector": [1, 2, 3], "colour": 1}]}),
            "/entries/0/colour",
        ),
        (
            Method::POST,
            entries_path,
            json!({"entries": [{"namespace": "n", "key": "k", "vector": [1, 2, 3]}], "mode": "maybe"}),
            "/mode",
        ),
        (
            Method::POST,
            &format!("/v1/collections/{collection}/entries/get"),
            json!({"ids": [{"namespace": "n", "key": "k", "colour": 1}]}),
            "/ids/0/colour",
        ),
        (
            Method::POST,
            &format!("/v1/collections/{collection}/entries/get"),
            json!({"ids": [{"namespace": "n", "key": "k"}], "include": ["colour"]}),
            "/include/0",
        ),
        (
            Method::POST,
            &format!("/v1/collections/{collection}/entries/list"),
            json!({"namespace": "n", "order": "value:asc"}),
            "/order",
        ),
        (Method::POST, &format!("/v1/collections/{collection}/entries/list"), json!({}), ""),
        (
            Method::POST,
            &format!("/v1/collections/{collection}/entries/count"),
            json!({"namespace": "n", "colour": 1}),
            "/colour",
        ),
        (
            Method::POST,
            &format!("/v1/collections/{collection}/entries/delete"),
            json!({"namespace": "n", "colour": 1}),
            "/colour",
        ),
        (Method::POST, search_path, json!({"vector": [1, 2, 3], "all": true, "colour": 1}), "/colour"),
        (
            Method::POST,
            search_path,
            json!({"vector": [1, 2, 3], "all": true, "partial": {"colour": 1}}),
            "/partial/colour",
        ),
        (Method::POST, search_path, json!({"vector": [1, 2, 3], "all": true, "profile": "best"}), "/profile"),
        // An array of field values is not accepted in place of an object.
        (Method::POST, entries_path, json!({"entries": [["n", "k", null, [1, 2, 3]]]}), "/entries/0"),
        (Method::POST, search_path, json!({"like": ["n", "k"], "all": true}), "/like"),
        (
            Method::POST,
            search_path,
            json!({"vector": [1, 2, 3], "all": true, "filter": {"must": [[]]}}),
            "/filter/must/0",
        ),
    ] {
        assert_rejected(client, method, path, &body.to_string(), INVALID, pointer).await;
    }
    client.get("/v1/collections/x").await.expect_problem(404, "collection-not-found");
    empty.assert_empty_and_writable(client).await;
    cluster.finish();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_searches_are_rejected() {
    let cluster = SharedCluster::join().await;
    let client = &cluster.client();
    let empty = EmptyCollection::create(&cluster).await;
    let search_path = empty.search_path.as_str();

    let search = |overrides: Value| {
        let mut body = json!({"vector": [1, 2, 3], "all": true});
        body.as_object_mut().unwrap().extend(overrides.as_object().unwrap().clone());
        body
    };
    for (overrides, pointer) in [
        (json!({"k": 0}), "/k"),
        (json!({"k": -1}), "/k"),
        (json!({"k": 1.5}), "/k"),
        (json!({"ef": 0}), "/ef"),
        (json!({"overfetch": 0.5}), "/overfetch"),
        (json!({"overfetch": 10.5}), "/overfetch"),
        (json!({"target_recall": 1.1}), "/target_recall"),
        (json!({"partial": {"allow": true, "min_coverage": 2}}), "/partial/min_coverage"),
        (json!({"group_by": "key"}), "/group_by"),
        (json!({"group_by": "namespace", "group_size": 0}), "/group_size"),
        (json!({"group_size": 2}), "/group_size"),
        (json!({"k": 10, "offset": 991}), "/offset"),
        (json!({"offset": u32::MAX}), "/offset"),
        (json!({"max_staleness_ms": 5_000}), "/max_staleness_ms"),
        (json!({"all": false}), "/namespaces"),
        (json!({"prefix": "a"}), "/namespaces"),
        (json!({"namespaces": ["a"]}), "/namespaces"),
        (json!({"like": {"namespace": "n", "key": "k"}}), "/like"),
        (json!({"filter": {"must": [{"field": "version", "eq": 1}]}}), "/filter/must/0/field"),
        (json!({"filter": {"must": [{"field": "value", "eq": 1}]}}), "/filter/must/0/eq"),
        (json!({"filter": {"must": [{"field": "value", "any": ["a"]}]}}), "/filter/must/0/any"),
        (json!({"filter": {"must": [{"field": "value", "range": {"gt": "a"}}]}}), "/filter/must/0/range/gt"),
        (json!({"filter": {"must": [{"field": "metadata.a"}]}}), "/filter/must/0"),
        (json!({"filter": {"must": [{"field": "created_at", "eq": "-000001-12-31T00:00:00Z"}]}}), "/filter/must/0/eq"),
        (json!({"filter": {"must": [{"field": "metadata.a", "eq": 1, "ne": 2}]}}), "/filter/must/0"),
        (json!({"filter": {"must": [{"field": "metadata.a", "like": "x"}]}}), "/filter/must/0/like"),
    ] {
        assert_invalid_post(client, search_path, &search(overrides), pointer).await;
    }
    assert_invalid_post(client, search_path, &json!({"all": true}), "/vector").await;
    assert_invalid_post(client, search_path, &json!({"vector": [1, 2, 3]}), "/namespaces").await;
    client.post(search_path, &json!({"vector": [1, 2, 3], "namespaces": []})).await.expect(200);
    assert_invalid_post(
        client,
        search_path,
        &json!({"vector": [1, 2, 3], "namespaces": ["a"], "exclude": ["b"]}),
        "/exclude",
    )
    .await;
    client.post(&format!("{search_path}/batch"), &json!({"searches": []})).await.expect(200);
    let unknown = "/v1/collections/unknown/search";
    assert_rejected(client, Method::POST, unknown, &search(json!({})).to_string(), (404, "collection-not-found"), "")
        .await;
    empty.assert_empty_and_writable(client).await;
    cluster.finish();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_headers_and_methods_are_rejected() {
    let cluster = SharedCluster::join().await;
    let client = &cluster.client();
    let limits = &cluster.create_collection("limits", &json!({"dimensions": 3})).await;
    let empty = EmptyCollection::create(&cluster).await;
    let collection = empty.name.as_str();
    let entries_path = empty.entries_path.as_str();
    let search_path = empty.search_path.as_str();
    let entry_path = empty.entry_path.as_str();

    for path in [
        "/console",
        "/v1",
        "/v1/nothing",
        &format!("/v1/collections/{collection}/nothing"),
        &format!("/v1/collections/{collection}/"),
        "/admin",
    ] {
        assert_problem(&client.get(path).await, path, (404, "route-not-found"), path);
    }
    for (method, path, allowed) in [
        (Method::POST, "/v1/collections", "GET"),
        (Method::POST, &format!("/v1/collections/{collection}"), "PATCH"),
        (Method::GET, search_path, "POST"),
        (Method::PUT, entries_path, "POST"),
        (Method::DELETE, "/healthz", "GET"),
    ] {
        let response = client.request(method.clone(), path).send().await;
        assert_problem(&response, path, (405, "method-not-allowed"), path);
        let allow = response.header("allow");
        assert!(allow.split(',').any(|listed| listed.trim() == allowed), "{path}: Allow is {allow:?}");
        assert!(!allow.contains(method.as_str()), "{path}: Allow is {allow:?}");
    }
    for media_type in ["text/plain", "application/x-www-form-urlencoded", "application/xml", ""] {
        let response = client.request(Method::PUT, entry_path).body(media_type, "{\"vector\":[1,2,3]}").send().await;
        assert_problem(&response, entry_path, (415, "unsupported-media-type"), media_type);
    }
    let import = &format!("/v1/collections/{collection}/import");
    let response = client.request(Method::POST, import).body("application/json", "{}").send().await;
    assert_problem(&response, import, (415, "unsupported-media-type"), "import of JSON");
    let response = client
        .request(Method::PUT, entry_path)
        .header("content-encoding", "br")
        .json(&json!({"vector": [1, 2, 3]}))
        .send()
        .await;
    assert_problem(&response, entry_path, (415, "unsupported-media-type"), "brotli");
    let response = client.request(Method::GET, "/v1/collections").header("accept", "text/html").send().await;
    assert_problem(&response, "/v1/collections", (406, "not-acceptable"), "text/html");
    let response = client
        .request(Method::PUT, entry_path)
        .header("accept", "text/html")
        .json(&json!({"vector": [1, 2, 3]}))
        .send()
        .await;
    assert_problem(&response, entry_path, (406, "not-acceptable"), "a write that accepts only text/html");

    for bad in ["0", "60001", "-1", "1.5", "soon", ""] {
        let response = client.request(Method::GET, entry_path).header("x-timeout-ms", bad).send().await;
        assert_problem(&response, entry_path, INVALID, bad);
    }
    for good in ["1000", "60000"] {
        let response = client.request(Method::GET, entry_path).header("x-timeout-ms", good).send().await;
        response.expect_problem(404, "entry-not-found");
    }
    let long = "i".repeat(256);
    for bad in ["", long.as_str()] {
        let response = client
            .request(Method::PUT, entry_path)
            .header("idempotency-key", bad)
            .json(&json!({"vector": [1, 2, 3]}))
            .send()
            .await;
        assert_problem(&response, entry_path, INVALID, "idempotency key");
    }
    let path = &format!("/v1/collections/{limits}/namespaces/n/entries/idem");
    client
        .request(Method::PUT, path)
        .header("idempotency-key", "i".repeat(255))
        .json(&json!({"vector": [1, 2, 3]}))
        .send()
        .await
        .expect(201);
    let both = client.request(Method::PUT, entry_path).header("if-match", "\"1\"").header("if-none-match", "*");
    assert_problem(&both.json(&json!({"vector": [1, 2, 3]})).send().await, entry_path, INVALID, "both preconditions");
    empty.assert_empty_and_writable(client).await;
    cluster.finish();
}
