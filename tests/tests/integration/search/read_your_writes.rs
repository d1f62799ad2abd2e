//! Verifies read-your-writes with the result cache enabled, under concurrent writes and searches.
//!
//! A search must reflect every previously acknowledged write if it uses the coordinator that took
//! the write, or sends the writer's session token to any coordinator.

#![allow(clippy::unwrap_used)]

use cluster_tests::api::entries::entry_path;
use cluster_tests::support::poll;
use cluster_tests::{Cluster, ClusterOptions, TestClient};
use http::Method;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tokio::task::JoinSet;

const NAMESPACES: usize = 4;
const WRITES: u64 = 60;
/// The number of searches after each write. The first misses the cache, and the others may hit.
const SEARCHES_PER_WRITE: usize = 4;
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// The state that the writers and searchers share.
#[derive(Default)]
struct WriteProgress {
    /// The last acknowledged version and its session token, by namespace number.
    last_writes: Mutex<BTreeMap<usize, (u64, String)>>,
    done: AtomicBool,
    cache_hits: AtomicUsize,
}

impl WriteProgress {
    fn last_writes(&self) -> BTreeMap<usize, (u64, String)> {
        self.last_writes.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cached_searches_reflect_acknowledged_writes() {
    // The TTL exceeds the test's duration, so expiry cannot hide a missed invalidation.
    let options = ClusterOptions::new("read_your_writes").workers(2).coordinators(2);
    let cluster = Cluster::start(options.env("ATOLL__CACHE__TTL_SECONDS", "3600")).await;
    let (first, second) = (cluster.client_for(1), cluster.client_for(2));
    first.put("/v1/collections/c", &json!({"dimensions": 2})).await.expect(201);
    second.wait_until_active("c").await;
    tokens_are_returned_merged_and_validated(&first).await;

    let progress = Arc::new(WriteProgress::default());
    let mut searchers = JoinSet::new();
    for number in 0..3 {
        searchers.spawn(search_continuously(first.clone(), progress.clone(), number, false));
        searchers.spawn(search_continuously(second.clone(), progress.clone(), number, true));
    }
    let mut writers = JoinSet::new();
    for namespace in 0..NAMESPACES {
        writers.spawn(write_and_verify(first.clone(), progress.clone(), namespace));
    }
    while let Some(writer) = writers.join_next().await {
        writer.unwrap();
    }
    progress.done.store(true, Ordering::Relaxed);
    while let Some(searcher) = searchers.join_next().await {
        searcher.unwrap();
    }
    assert!(progress.cache_hits.load(Ordering::Relaxed) > 100, "too few cache hits: {:?}", progress.cache_hits);
    session_searches_hit_the_cache(&second, &progress).await;
    other_coordinator_may_be_stale_without_token(&cluster).await;
    cluster.finish(&["\"target\":\"openraft::"]).await;
}

/// Writes increasing numbers, and searches for each through the same coordinator without a token.
async fn write_and_verify(client: TestClient, progress: Arc<WriteProgress>, namespace: usize) {
    for number in 1..=WRITES {
        let path = entry_path("c", &namespace_name(namespace), "k");
        let body = json!({"vector": [1, 0.5], "value": number.to_string()});
        let response = client.put(&path, &body).await.json();
        let token = response["session"].as_str().unwrap_or_else(|| panic!("no token: {response}")).to_owned();
        progress.last_writes.lock().unwrap_or_else(PoisonError::into_inner).insert(namespace, (number, token));
        for _ in 0..SEARCHES_PER_WRITE {
            search_and_verify(&client, &progress, Some(namespace), None).await;
        }
    }
}

/// Cycles through single-namespace and all-namespace searches. On the other coordinator, every
/// third search omits the token, which fills the cache with results that may be stale.
async fn search_continuously(
    client: TestClient,
    progress: Arc<WriteProgress>,
    mut iteration: usize,
    is_other_coordinator: bool,
) {
    while !progress.done.load(Ordering::Relaxed) {
        iteration += 1;
        let namespace = Some(iteration % (NAMESPACES + 1)).filter(|namespace| *namespace < NAMESPACES);
        match is_other_coordinator {
            false => search_and_verify(&client, &progress, namespace, None).await,
            true if iteration.is_multiple_of(3) => drop(search(&client, &progress, namespace, None).await),
            true => search_and_verify(&client, &progress, namespace, Some(iteration % NAMESPACES)).await,
        }
    }
}

/// Checks that a search reflects the writes acknowledged so far. With `token_namespace`, sends that
/// namespace's latest token and checks only that namespace.
async fn search_and_verify(
    client: &TestClient,
    progress: &WriteProgress,
    namespace: Option<usize>,
    token_namespace: Option<usize>,
) {
    let mut expected = progress.last_writes();
    let token = token_namespace.and_then(|index| expected.get(&index).map(|(_, token)| token.clone()));
    expected.retain(|written_namespace, _| namespace.is_none_or(|namespace| namespace == *written_namespace));
    if let Some(index) = token_namespace {
        expected.retain(|one, _| *one == index);
    }
    let response = search(client, progress, namespace, token.as_deref()).await;
    for (namespace, (number, _)) in expected {
        let found = found_version(&response, namespace);
        assert!(
            found >= Some(number),
            "version {number} was acknowledged, but found {found:?} in namespace {namespace}; token \
             {token:?}: {response}"
        );
    }
}

async fn search(client: &TestClient, progress: &WriteProgress, namespace: Option<usize>, token: Option<&str>) -> Value {
    // The version counts the writes. Request no payload, because an entry that changes constantly
    // may change again before the fetch phase.
    let mut body = json!({"vector": [1, 0], "k": 10, "include": []});
    match namespace {
        Some(namespace) => body["namespaces"] = json!([namespace_name(namespace)]),
        None => body["all"] = json!(true),
    }
    let mut request = client.request(Method::POST, "/v1/collections/c/search").json(&body);
    if let Some(token) = token {
        request = request.header("x-session-token", token);
    }
    let response = request.send().await.expect(200).json();
    assert_eq!(response["session"], json!(token), "a search must echo its session token");
    progress.cache_hits.fetch_add(usize::from(response["cache"] == "hit"), Ordering::Relaxed);
    response
}

fn namespace_name(namespace: usize) -> String {
    format!("n{namespace}")
}

fn found_version(response: &Value, namespace: usize) -> Option<u64> {
    let hits = response["hits"].as_array().unwrap();
    let hit = hits.iter().find(|hit| hit["namespace"] == json!(namespace_name(namespace)))?;
    hit["version"].as_u64()
}

/// After the writes stop, the WAL positions that the agents report as visible catch up, so even the
/// latest token gets cache hits.
async fn session_searches_hit_the_cache(second: &TestClient, progress: &WriteProgress) {
    for (namespace, (number, token)) in progress.last_writes() {
        poll::until("a session search to hit the cache", WAIT_TIMEOUT, async || {
            let response = search(second, progress, Some(namespace), Some(&token)).await;
            assert_eq!(found_version(&response, namespace), Some(number), "{response}");
            if response["cache"] == "hit" { Ok(()) } else { Err(response.to_string()) }
        })
        .await;
    }
}

/// Checks that a cached result may miss a write made through another coordinator, unless the search
/// sends the token or bypasses the cache.
async fn other_coordinator_may_be_stale_without_token(cluster: &Cluster) {
    let (first, second, progress) = (cluster.client_for(1), cluster.client_for(2), WriteProgress::default());
    poll::until("a cache hit", WAIT_TIMEOUT, async || {
        let response = search(&second, &progress, Some(0), None).await;
        if response["cache"] == "hit" { Ok(()) } else { Err(response.to_string()) }
    })
    .await;
    let body = json!({"vector": [1, 0.5], "value": "1000"});
    let written = first.put(&entry_path("c", &namespace_name(0), "k"), &body).await.expect(200).json();
    let old = search(&second, &progress, Some(0), None).await;
    assert_eq!(
        (&old["cache"], found_version(&old, 0)),
        (&json!("hit"), Some(WRITES)),
        "the cached result should be stale"
    );
    let token = written["session"].as_str().unwrap();
    let new = search(&second, &progress, Some(0), Some(token)).await;
    assert_eq!((&new["cache"], found_version(&new, 0)), (&json!("miss"), Some(WRITES + 1)));
    let bypass = json!({"vector": [1, 0], "namespaces": [namespace_name(0)], "include": [], "cache": "bypass"});
    let new = second.post("/v1/collections/c/search", &bypass).await.expect(200).json();
    assert_eq!(found_version(&new, 0), Some(WRITES + 1));
}

/// Checks that each kind of write returns a token that covers the request's token, that reads echo
/// the token, and that malformed tokens are rejected.
async fn tokens_are_returned_merged_and_validated(client: &TestClient) {
    let header = "x-session-token";
    let put = |namespace: &str, sent: &str| {
        let request = client.request(Method::PUT, &entry_path("c", namespace, "token"));
        let request = if sent.is_empty() { request } else { request.header(header, sent) };
        request.json(&json!({"vector": [1, 0], "value": "0"})).send()
    };
    let mut tokens = BTreeMap::new();
    // These namespaces cover both groups.
    for namespace in ["a", "b", "c", "d", "e", "f", "g", "h"] {
        let response = put(namespace, "").await.expect(201);
        assert_eq!(response.json()["session"], response.header(header));
        let group =
            client.get(&format!("/v1/collections/c/namespaces/{namespace}")).await.expect(200).json()["group"].clone();
        tokens.insert(group.to_string(), (namespace, response.header(header).to_owned()));
    }
    let ((_, g1_token), (namespace, g2_token)) = (&tokens["\"g1\""], &tokens["\"g2\""]);
    let merged_token = put(namespace, g1_token).await.expect(200).header(header).to_owned();
    assert!(
        merged_token.len() > g1_token.len() && merged_token.len() > g2_token.len(),
        "{merged_token} should cover both groups"
    );

    let path = entry_path("c", "a", "token");
    for (method, path, body) in [
        (Method::GET, path.clone(), Value::Null),
        (
            Method::POST,
            "/v1/collections/c/entries/get".to_owned(),
            json!({"ids": [{"namespace": "a", "key": "token"}]}),
        ),
        (Method::POST, "/v1/collections/c/entries/count".to_owned(), json!({"namespace": "a"})),
    ] {
        let response = client.request(method, &path).header(header, &merged_token).json(&body).send().await.expect(200);
        assert_eq!(response.header(header), merged_token, "{path}");
    }
    let line = "{\"namespace\":\"a\",\"key\":\"imported\",\"vector\":[1,0],\"value\":\"0\"}\n";
    let imported = client.import("c", line).await;
    assert!(imported["session"].is_string(), "{imported}");
    for (path, body) in [
        (entry_path("c", "a", "imported"), Value::Null),
        (format!("/v1/collections/c/namespaces/{namespace}"), Value::Null),
    ] {
        let deleted =
            client.request(Method::DELETE, &path).header(header, g1_token).json(&body).send().await.expect(200);
        assert!(!deleted.header(header).is_empty(), "{path}");
    }
    for invalid_token in ["x", "AQ", "not a token", &merged_token[..merged_token.len() - 2]] {
        for path in [path.as_str(), "/v1/collections", "/v1/collections/c/export"] {
            let response = client.request(Method::GET, path).header(header, invalid_token).send().await;
            response.expect_problem(400, "bad-session-token");
        }
    }
    for namespace in ["a", "b", "c", "d", "e", "f", "g", "h"] {
        client.delete(&format!("/v1/collections/c/namespaces/{namespace}")).await.expect(200);
    }
}
