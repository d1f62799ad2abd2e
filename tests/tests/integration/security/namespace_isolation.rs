//! Verifies that an API key restricted to some namespaces cannot reach any other namespace, whether
//! through an operation, the result cache or an idempotency key.
//!
//! A forbidden namespace gets the same response whether or not it exists. No secret or entry
//! content appears in logs, metrics or error responses.

#![allow(clippy::unwrap_used)]

use cluster_tests::api::keys::{KEYS_PATH, contains_text, create, secret};
use cluster_tests::api::operations::{ApiOperation, NamespaceReach, OPERATIONS, RequiredAccess, documented_operations};
use cluster_tests::{Cluster, ClusterOptions, TestClient, TestResponse};
use http::Method;
use serde_json::{Value, json};

/// Namespace patterns of the restricted keys.
const OWN: [&str; 2] = ["own", "own:*"];
/// Namespaces that the restricted keys do not cover. Only the first is seeded with an entry, but
/// `check_access_matrix` writes to both with the unrestricted keys.
const FOREIGN: [&str; 2] = ["foreign", "absent"];
/// A namespace that the restricted keys do not cover and that no key writes to.
const NEVER_WRITTEN: &str = "never-written";
const NOTES: &str = "/v1/collections/notes";
/// Markers for entry content that must not leak. The number is a vector element whose decimal form
/// starts with these digits in half, single and double precision.
const CANARY: &str = "canary-f0e4a9d1";
const CANARY_NUMBER: &str = "0.7392578";

/// A client with an API key, and the permissions of that key.
struct KeyHolder {
    client: TestClient,
    access: RequiredAccess,
    is_unrestricted: bool,
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scoped_key_is_confined_to_its_namespaces() {
    let cluster = Cluster::start(ClusterOptions::new("namespace_isolation").workers(1)).await;
    let anonymous = cluster.client();
    anonymous.put(NOTES, &json!({"dimensions": 3})).await.expect(201);
    anonymous
        .put("/v1/collections/shared", &json!({"dimensions": null, "distribution": "reference"}))
        .await
        .expect(201);
    let operator = anonymous.with_key(&create(&anonymous, "admin", &[]).await);
    seed_entries(&operator).await;

    let mut holders =
        vec![KeyHolder { client: operator.clone(), access: RequiredAccess::Admin, is_unrestricted: true }];
    for (access_name, access) in [("read", RequiredAccess::Read), ("write", RequiredAccess::Write)] {
        for (namespaces, is_unrestricted) in [(&[][..], true), (&OWN[..], false)] {
            let client = anonymous.with_key(&create(&operator, access_name, namespaces).await);
            holders.push(KeyHolder { client, access, is_unrestricted });
        }
    }
    let documented = documented_operations(&anonymous.get("/openapi.json").await.expect(200).json());
    let mut tested: Vec<String> = OPERATIONS.iter().map(ApiOperation::name).collect();
    tested.sort();
    assert_eq!(tested, documented, "every operation must be listed in tests/src/api/operations.rs");
    for operation in OPERATIONS {
        check_access_matrix(&anonymous, &holders, operation).await;
    }

    // The read key and the write key that are restricted to `OWN`.
    let reader = &holders[2].client;
    let writer = &holders[4].client;
    seed_entries(&operator).await;
    check_searches(&operator, reader).await;
    check_reads(reader).await;
    let info = reader.get(NOTES).await.expect(200).json();
    assert!(
        info["entries"].is_null() && info["index_status"]["bytes"].is_null(),
        "totals reveal other tenants: {info}"
    );
    check_writes(&operator, writer).await;
    check_reference_collections(&operator, writer).await;
    check_idempotency_isolation(&anonymous, &operator, writer).await;
    check_no_secret_leaks(&cluster, &operator, &holders).await;
    cluster.finish(&[]).await;
}

/// Writes one entry to each of 3 namespaces that `OWN` covers and 2 that it does not.
async fn seed_entries(operator: &TestClient) {
    let entry = |namespace: &str| json!({"namespace": namespace, "key": "k", "value": "v", "vector": [1, 0, 0]});
    let entries: Vec<Value> = ["own", "own:1", "own:2", "ownership", "foreign"].map(entry).to_vec();
    operator.post(&format!("{NOTES}/entries"), &json!({"entries": entries})).await.expect(200);
}

/// Runs one operation without a key and with each key, in covered and in foreign namespaces.
async fn check_access_matrix(anonymous: &TestClient, holders: &[KeyHolder], operation: &ApiOperation) {
    let name = operation.name();
    let status = send(anonymous, operation, OWN[0]).await.status;
    assert_eq!(status == 401, operation.access != RequiredAccess::Public, "{name} without a key: {status}");
    for KeyHolder { client, access, is_unrestricted } in holders {
        let has_access = *access >= operation.access;
        for namespace in [OWN[0], "own:1"].iter().chain(&FOREIGN) {
            let is_own = *is_unrestricted || !FOREIGN.contains(namespace);
            let allowed = match operation.reach {
                NamespaceReach::None => has_access,
                NamespaceReach::One => has_access && is_own,
                NamespaceReach::All => has_access && *is_unrestricted,
            };
            let response = send(client, operation, namespace).await;
            let status = response.status;
            let context =
                format!("{name} in {namespace} with {access:?}, unrestricted: {is_unrestricted}: {}", response.text());
            assert_eq!(status == 403, !allowed, "{context}");
            assert!(status != 401 && status < 500, "{context}");
            if allowed && operation.access < RequiredAccess::Admin && *namespace == OWN[0] {
                assert!(status < 300 || status == 404, "{context}");
            }
        }
        // The response must not reveal whether a foreign namespace exists.
        if operation.reach == NamespaceReach::One && has_access && !is_unrestricted {
            // Seed again with the admin key, because the operation may have emptied the namespace.
            seed_entries(&holders[0].client).await;
            let bodies = [send(client, operation, FOREIGN[0]).await, send(client, operation, NEVER_WRITTEN).await];
            assert_eq!(without_request_ids(&bodies[0]), without_request_ids(&bodies[1]), "{name}");
        }
    }
}

async fn send(client: &TestClient, operation: &ApiOperation, namespace: &str) -> TestResponse {
    let method = Method::try_from(operation.method.to_uppercase().as_str()).unwrap();
    let request = client.request(method, &operation.path_for(namespace));
    let body = (operation.body)(namespace);
    let request = match (body.is_null(), operation.path.ends_with("/import")) {
        (true, _) => request,
        (false, true) => request.body("application/x-ndjson", body.to_string()),
        (false, false) => request.json(&body),
    };
    request.send().await
}

/// Returns the problem without the fields that identify the request.
fn without_request_ids(response: &TestResponse) -> Value {
    let mut problem = response.json();
    for name in ["instance", "request_id", "traceparent"] {
        problem.as_object_mut().unwrap().remove(name);
    }
    problem
}

#[track_caller]
fn assert_forbidden(response: TestResponse) {
    response.expect_problem(403, "forbidden");
}

/// A search of several namespaces is allowed only if the key covers all of them.
async fn check_searches(operator: &TestClient, reader: &TestClient) {
    let search_body = |extra: Value| {
        let mut body = json!({"vector": [1, 0, 0], "k": 10});
        body.as_object_mut().unwrap().extend(extra.as_object().unwrap().clone());
        body
    };
    let path = format!("{NOTES}/search");
    let run_search = async |extra: Value| reader.post(&path, &search_body(extra)).await;
    let like = |namespace: &str| json!({"like": {"namespace": namespace, "key": "k"}, "namespaces": ["own"], "k": 10});
    for (extra, expected_hits) in [
        (json!({"namespaces": ["own", "own:1"]}), 2),
        (json!({"namespaces": ["own:absent"]}), 0),
        (json!({"prefix": "own:"}), 2),
        (json!({"prefix": "own:1"}), 1),
        (json!({"prefix": "own:", "exclude": ["own:1"]}), 1),
    ] {
        let response = run_search(extra.clone()).await.expect(200).json();
        assert_eq!(response["hits"].as_array().unwrap().len(), expected_hits, "{extra}: {response}");
    }
    reader.post(&path, &like("own:1")).await.expect(200);
    // Cache these results with the admin key. The restricted key must not be served from the cache.
    for extra in [json!({"all": true}), json!({"prefix": "own"}), json!({"namespaces": ["foreign"]})] {
        for cache in ["miss", "hit"] {
            assert_eq!(
                operator.post(&path, &search_body(extra.clone())).await.expect(200).json()["cache"],
                cache,
                "{extra}"
            );
        }
    }
    let longest = "own:".to_owned() + &"a".repeat(124);
    run_search(json!({"prefix": longest})).await.expect(200);
    for extra in [
        json!({"all": true}),
        json!({"all": true, "exclude": ["foreign"]}),
        json!({"prefix": "own"}),
        json!({"prefix": "o"}),
        json!({"prefix": "foreign"}),
        json!({"prefix": "own:", "exclude": ["foreign"]}),
        json!({"namespaces": ["foreign"]}),
        json!({"namespaces": ["own", "foreign"]}),
        json!({"namespaces": ["Own"]}),
        json!({"namespaces": ["ownership"]}),
    ] {
        let rejected = run_search(extra.clone()).await;
        assert!(rejected.text().contains("only namespaces or a prefix"), "{extra}: {}", rejected.text());
        assert!(!rejected.text().contains("pg_plan"), "{extra}: {}", rejected.text());
        assert_forbidden(rejected);
        assert_forbidden(reader.post(&format!("{path}/explain"), &search_body(extra)).await);
    }
    let explain = async |extra| reader.post(&format!("{path}/explain"), &search_body(extra)).await;
    explain(json!({"prefix": "own:"})).await.expect(200);
    // A PostgreSQL plan reveals row counts of the whole table.
    let rejected = explain(json!({"prefix": "own:", "pg_plan": true})).await;
    assert!(rejected.text().contains("omit `pg_plan`"), "{}", rejected.text());
    assert_forbidden(rejected);
    for foreign in FOREIGN {
        assert_forbidden(reader.post(&path, &like(foreign)).await);
    }
    // No character of a prefix is a wildcard.
    for foreign in ["*", "own%", "\u{f6}wn:"] {
        assert_forbidden(run_search(json!({"prefix": foreign})).await);
    }
    assert_eq!(run_search(json!({"prefix": "own:*"})).await.expect(200).json()["hits"], json!([]));
    for invalid in ["", "own:\n", &"a".repeat(257)] {
        run_search(json!({"prefix": invalid})).await.expect_problem(422, "validation-failed");
    }
    let batch = json!({"searches": [search_body(json!({"prefix": "own:"})), search_body(json!({"all": true}))]});
    let responses = reader.post(&format!("{path}/batch"), &batch).await.expect(200).json()["answers"].clone();
    assert_eq!(responses[0]["answer"]["hits"].as_array().unwrap().len(), 2);
    assert_eq!((&responses[1]["answer"], &responses[1]["problem"]["code"]), (&Value::Null, &json!("forbidden")));
    for (body, allowed) in [
        (json!({"namespaces": ["own"], "sample": 1, "k": 1}), true),
        (json!({"namespaces": ["own", "foreign"], "sample": 1, "k": 1}), false),
        (json!({"namespaces": ["own"], "sample": 1, "k": 1, "scope": "all"}), false),
        (json!({"sample": 1, "k": 1}), false),
    ] {
        let status = reader.post(&format!("{NOTES}/recall"), &body).await.status;
        assert_eq!(status, if allowed { 200 } else { 403 }, "{body}");
    }
}

/// Checks multi-namespace reads, exports and the namespace list.
async fn check_reads(reader: &TestClient) {
    let ids = json!({"ids": [{"namespace": "own", "key": "k"}, {"namespace": "foreign", "key": "k"}]});
    assert_forbidden(reader.post(&format!("{NOTES}/entries/get"), &ids).await);
    assert_eq!(reader.export("notes", Some("own")).await.len(), 1);
    for query in ["", "?namespace=foreign", "?namespace=absent"] {
        assert_forbidden(reader.get(&format!("{NOTES}/export{query}")).await);
    }
    let list = async |query: &str| {
        let page = reader.get(&format!("{NOTES}/namespaces?{query}")).await.expect(200).json();
        (page["namespaces"].clone(), page["next_cursor"].as_str().map(str::to_owned))
    };
    assert_eq!(list("").await, (json!(["own", "own:1", "own:2"]), None));
    assert_eq!(list("prefix=own:").await.0, json!(["own:1", "own:2"]));
    assert_eq!(list("prefix=o").await.0, json!(["own", "own:1", "own:2"]));
    assert_eq!(list("prefix=own:1").await.0, json!(["own:1"]));
    assert_eq!((list("prefix=foreign").await.0, list("prefix=owners").await.0), (json!([]), json!([])));
    let counted = reader.get(&format!("{NOTES}/namespaces?counts=true&limit=2")).await.expect(200).json();
    assert_eq!(counted["counts"], json!({"own": 1, "own:1": 1}), "only the page's namespaces are counted");
    let (mut listed, mut cursor) = (Vec::new(), String::new());
    loop {
        let (page, next) = list(&format!("limit=1{cursor}")).await;
        listed.extend(page.as_array().unwrap().clone());
        let Some(next) = next else { break };
        cursor = format!("&cursor={next}");
    }
    assert_eq!(listed, ["own", "own:1", "own:2"], "pagination must return only covered namespaces");
}

/// A batch is rejected entirely unless the key covers all of its namespaces. An import rejects only
/// the lines that the key does not cover.
async fn check_writes(operator: &TestClient, writer: &TestClient) {
    let entry = |namespace: &str| json!({"namespace": namespace, "key": "new", "value": "w", "vector": [0, 1, 0]});
    let both = [entry("own"), entry("foreign")];
    let ids = json!({"ids": [{"namespace": "own", "key": "k"}, {"namespace": "foreign", "key": "k"}]});
    assert_forbidden(writer.post(&format!("{NOTES}/entries"), &json!({"entries": both})).await);
    assert_forbidden(writer.post(&format!("{NOTES}/entries/delete"), &ids).await);
    assert_forbidden(writer.post(&format!("{NOTES}/entries/delete"), &json!({"namespace": "foreign"})).await);
    // The request is rejected by its path, before the body is parsed.
    let path = format!("{NOTES}/namespaces/foreign/entries/k");
    assert_forbidden(writer.request(Method::PUT, &path).body("application/json", "not JSON").send().await);
    assert_eq!(
        (count(operator, "own").await, count(operator, "foreign").await),
        (1, 1),
        "rejected writes must change nothing"
    );

    let lines = both.map(|entry| entry.to_string() + "\n").concat();
    let summary = writer.import("notes", lines).await;
    assert_eq!((&summary["written"], &summary["failed"]), (&json!(1), &json!(1)), "{summary}");
    let failure = &summary["first_failures"][0];
    assert_eq!((&failure["line"], &failure["problem"]["code"]), (&json!(2), &json!("forbidden")), "{summary}");
    assert_eq!((count(operator, "own").await, count(operator, "foreign").await), (2, 1));
    writer.post(&format!("{NOTES}/entries"), &json!({"entries": [entry("own:1"), entry("own:new")]})).await.expect(200);
}

async fn count(operator: &TestClient, namespace: &str) -> u64 {
    let response = operator.post(&format!("{NOTES}/entries/count"), &json!({"namespace": namespace})).await;
    response.expect(200).json()["count"].as_u64().unwrap()
}

/// Namespace restrictions also apply to reference collections, which every group stores in full.
async fn check_reference_collections(operator: &TestClient, writer: &TestClient) {
    let path = |namespace: &str| format!("/v1/collections/shared/namespaces/{namespace}/entries/k");
    operator.put(&path("foreign"), &json!({"value": "v"})).await.expect(201);
    writer.put(&path("own"), &json!({"value": "v"})).await.expect(201);
    writer.get(&path("own")).await.expect(200);
    for foreign in FOREIGN {
        assert_forbidden(writer.get(&path(foreign)).await);
        assert_forbidden(writer.put(&path(foreign), &json!({"value": "w"})).await);
    }
    assert_forbidden(writer.get("/v1/collections/shared/export").await);
    let list = writer.get("/v1/collections/shared/namespaces").await.expect(200).json();
    assert_eq!(list["namespaces"], json!(["own"]));
}

/// API keys with different namespaces can use the same idempotency key without noticing each other.
/// API keys with the same namespaces share idempotency keys, so that a retry works across a key
/// rotation.
async fn check_idempotency_isolation(anonymous: &TestClient, operator: &TestClient, writer: &TestClient) {
    let other_tenant = anonymous.with_key(&create(operator, "write", &["foreign"]).await);
    let rotated = anonymous.with_key(&create(operator, "write", &["own:*", "own"]).await);
    let put = async |client: &TestClient, namespace: &str, value: &str| {
        let path = format!("{NOTES}/namespaces/{namespace}/entries/once");
        let request = client.request(Method::PUT, &path).header("idempotency-key", "same");
        request.json(&json!({"value": value, "vector": [0, 0, 1]})).send().await
    };
    put(writer, "own", "first").await.expect(201);
    put(&other_tenant, "foreign", "theirs").await.expect(201);
    put(operator, "own:9", "anywhere").await.expect(201);
    put(&rotated, "own", "first").await.expect(201);
    put(&rotated, "own", "second").await.expect_problem(422, "idempotency-key-reused");
}

/// No secret or entry content may appear in logs, metrics, errors or admin responses.
async fn check_no_secret_leaks(cluster: &Cluster, operator: &TestClient, holders: &[KeyHolder]) {
    let read = |name: &str| std::fs::read_to_string(cluster.dev_dir().join("secrets").join(name)).unwrap();
    let (cluster_secret, password) = (read("cluster.secret"), read("postgres.password"));
    let number: f64 = CANARY_NUMBER.parse().unwrap();
    let mut responses = Vec::new();
    let path = format!("{NOTES}/namespaces/own/entries/canary");
    let entry = json!({"value": CANARY, "vector": [number, 0, 0], "metadata": {"word": CANARY}, "tags": [CANARY]});
    operator.put(&path, &entry).await.expect(201);
    operator.post(&format!("{NOTES}/search"), &json!({"vector": [number, 0, 0], "all": true})).await.expect(200);
    let mut invalid_entries = vec![];
    for (field, value) in [("vector", json!([number])), ("tags", json!([CANARY, ""])), ("unknown", json!(1))] {
        let mut entry = entry.clone();
        entry[field] = value;
        invalid_entries.push(entry);
    }
    invalid_entries.push(json!({"value": format!("{CANARY}\0"), "vector": [number, 0, 0]}));
    for entry in &invalid_entries {
        responses.push(operator.put(&path, entry).await.expect(422));
    }
    let request = operator.request(Method::PUT, &path).header("if-match", "\"4711\"").json(&entry);
    responses.push(request.send().await.expect(412));
    responses.push(holders[1].client.put(&path, &entry).await.expect(403));
    responses.push(operator.with_key(&format!("atoll_000000000000_{CANARY}")).get(&path).await.expect(401));
    for operation in OPERATIONS.iter().filter(|operation| operation.method == "get") {
        // Skip the backup endpoint, whose purpose is to return entry content.
        let is_admin_metadata = operation.path.starts_with("/v1/admin/") && operation.reach != NamespaceReach::All;
        if is_admin_metadata || operation.access == RequiredAccess::Public {
            responses.push(send(operator, operation, "own").await);
        }
    }
    responses.push(operator.get(KEYS_PATH).await.expect(200));
    responses.push(operator.get("/metrics").await.expect(200));

    let keys = holders.iter().map(|holder| secret(holder.client.key().unwrap()));
    let mut texts: Vec<&str> = keys.collect();
    texts.extend([CANARY, CANARY_NUMBER, cluster_secret.trim(), password.trim()]);
    for response in &responses {
        let found: Vec<&&str> = texts.iter().filter(|text| contains_text(&response.body, text)).collect();
        assert!(found.is_empty(), "{found:?} in {}", response.text());
    }
    let found = cluster_tests::api::keys::files_containing(&cluster.dev_dir().join("logs"), &texts);
    assert!(found.is_empty(), "secrets in {found:?}");
    assert!(responses.len() > 20, "only {} responses were checked", responses.len());
}
