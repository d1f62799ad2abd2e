//! Verifies that every member of a three-worker group serves searches.
//!
//! `eventual` searches use all members and never fail, even during a failover. `session` searches
//! may use standbys, and provide read-your-writes and monotonic reads.

#![allow(clippy::unwrap_used)]

use cluster_tests::api::client::TestRequest;
use cluster_tests::api::entries::entry_path;
use cluster_tests::cluster::logs::WORKER_LOSS_LOGS;
use cluster_tests::cluster::standbys::{PRIMARY_LOSS_LOGS, group, wait_until_healthy};
use cluster_tests::cluster::{sql, standbys};
use cluster_tests::support::poll;
use cluster_tests::workload::traffic::TrafficGenerator;
use cluster_tests::{Cluster, ClusterOptions, TestClient};
use http::Method;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;
use tokio::task::JoinSet;

const SEARCH_PATH: &str = "/v1/collections/c/search";
const TOKEN_HEADER: &str = "x-session-token";
const ENTRIES: usize = 60;
const SESSIONS: usize = 2;
/// The number of successful searches that each client must complete in each phase of the test.
const SEARCHES_PER_PHASE: usize = 100;
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// The stop flag and the counters that all session tasks share.
#[derive(Default)]
struct SessionProgress {
    done: AtomicBool,
    /// The number of session searches whose result was checked.
    verified: AtomicUsize,
    /// The number of checked searches that a standby served.
    by_standbys: AtomicUsize,
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn standbys_serve_consistent_searches_across_failover() {
    let options = ClusterOptions::new("standby_reads").shards(12).workers(3).replicas(3).coordinators(2);
    let mut cluster = Cluster::start(options).await;
    let clients = [cluster.client_for(1), cluster.client_for(2)];
    clients[0].put("/v1/collections/c", &json!({"dimensions": 2})).await.expect(201);
    clients[1].wait_until_active("c").await;
    wait_until_healthy(&clients[0]).await;
    let entries: Vec<Value> = (0..ENTRIES)
        .map(|i| json!({"namespace": format!("n{}", i % 7), "key": i.to_string(), "value": "v", "vector": [1, i]}))
        .collect();
    clients[0].post("/v1/collections/c/entries", &json!({"entries": entries})).await.expect(200);

    all_members_serve_eventual_searches(&cluster, &clients[0]).await;
    lagging_standbys_do_not_serve_newer_sessions(&cluster, &clients[0]).await;

    let sessions = Arc::new(SessionProgress::default());
    let mut tasks = JoinSet::new();
    for number in 0..SESSIONS {
        tasks.spawn(run_writer_session(clients.clone(), sessions.clone(), number));
        tasks.spawn(run_reader_session(clients.clone(), sessions.clone(), number));
    }
    let start_traffic = |client: &TestClient| TrafficGenerator::start(client.clone(), eventual_search);
    let traffic: Vec<TrafficGenerator> = clients.iter().map(start_traffic).collect();
    for searcher in &traffic {
        searcher.wait_for_successes(SEARCHES_PER_PHASE, WAIT_TIMEOUT).await;
    }
    wait_for_session_searches(&sessions, SEARCHES_PER_PHASE).await;
    let by_standbys = sessions.by_standbys.load(Ordering::Relaxed);
    assert!(by_standbys > SEARCHES_PER_PHASE / 2, "standbys served only {by_standbys} session searches");

    let primary = standbys::primary(&clients[0], "g1").await;
    let killed = cluster.layout().workers.into_iter().find(|worker| worker.name == primary).unwrap();
    cluster.kill_worker(&killed).await;
    for searcher in &traffic {
        searcher.wait_for_successes(SEARCHES_PER_PHASE, WAIT_TIMEOUT).await;
    }
    poll::until("another primary", WAIT_TIMEOUT, async || {
        let group = group(&clients[0], "g1").await;
        if group["primary"] != primary && group["phase"] == "steady" { Ok(()) } else { Err(group.to_string()) }
    })
    .await;
    wait_for_session_searches(&sessions, SEARCHES_PER_PHASE).await;
    cluster.start_member(&killed.name);
    wait_until_healthy(&clients[0]).await;
    assert_ne!(standbys::primary(&clients[0], "g1").await, killed.name);
    wait_for_session_searches(&sessions, SEARCHES_PER_PHASE).await;

    for (number, searcher) in (1..).zip(traffic) {
        let requests = searcher.stop().await;
        let failed: Vec<_> = requests.iter().filter(|request| !request.succeeded()).collect();
        println!("coordinator {number}: {} eventual searches, {} failed", requests.len(), failed.len());
        assert!(failed.is_empty(), "{} of {} failed: {:?}", failed.len(), requests.len(), failed.first());
    }
    sessions.done.store(true, Ordering::Relaxed);
    while let Some(task) = tasks.join_next().await {
        task.unwrap();
    }
    let (verified, by_standbys) =
        (sessions.verified.load(Ordering::Relaxed), sessions.by_standbys.load(Ordering::Relaxed));
    println!("verified {verified} session searches, of which standbys served {by_standbys}");
    let expected_logs = [r#""code":"shard-unavailable""#, "\"target\":\"openraft::"];
    cluster.finish(&[&expected_logs[..], &PRIMARY_LOSS_LOGS, &WORKER_LOSS_LOGS].concat()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn session_read_skips_a_standby_that_has_the_dropped_collection() {
    let cluster = Cluster::start(ClusterOptions::new("standby_recreated").workers(3).replicas(3)).await;
    let client = cluster.client();
    client.put("/v1/collections/c", &json!({"dimensions": 2})).await.expect(201);
    wait_until_healthy(&client).await;

    let path = entry_path("c", "n", "k");
    let token = Some(client.put(&path, &json!({"vector": [1, 1]})).await.expect(201).header(TOKEN_HEADER).to_owned());
    let read = async |path: &str, body: Value| {
        let request = client.request(Method::POST, path).header("X-Timeout-Ms", "30000").json(&body);
        with_token(request, &token).send().await.expect(200).json()
    };
    let search = json!({"vector": [1, 0], "namespaces": ["n"], "consistency": "session", "explain": true});
    let search_on_standby = async || {
        poll::until("a standby to serve a session search", WAIT_TIMEOUT, async || {
            let response = read(SEARCH_PATH, search.clone()).await;
            if response["explain"]["shards"][0]["role"] == "standby" { Ok(response) } else { Err(response.to_string()) }
        })
        .await
    };

    let standby_dsns = standbys::owner_dsns(&cluster, &standbys::primary(&client, "g1").await);
    assert_eq!(search_on_standby().await["hits"][0]["key"], "k");
    for standby in &standby_dsns {
        standbys::pause_replay(standby).await;
    }

    client.delete("/v1/collections/c").await.expect(200);
    client.put("/v1/collections/c", &json!({"dimensions": 2})).await.expect(201);

    let count = read("/v1/collections/c/entries/count", json!({"consistency": "session"})).await;
    assert_eq!(count["count"], 0, "{count}");
    assert_eq!(read(SEARCH_PATH, search.clone()).await["hits"], json!([]));

    for standby in &standby_dsns {
        sql::rows(standby, "select pg_wal_replay_resume()").await;
    }
    assert_eq!(search_on_standby().await["hits"], json!([]));

    cluster.finish(&[]).await;
}

/// Checks that all members serve `eventual` searches, and that only the primary serves `primary`
/// searches.
async fn all_members_serve_eventual_searches(cluster: &Cluster, client: &TestClient) {
    let primary = standbys::primary(client, "g1").await;
    let mut shards_by_worker: BTreeMap<String, usize> = BTreeMap::new();
    for number in 0..SEARCHES_PER_PHASE {
        let response = eventual_search(client, number as u64).send().await.expect(200).json();
        assert_eq!(response["hits"].as_array().unwrap().len(), 10, "{response}");
        for shard in response["explain"]["shards"].as_array().unwrap() {
            let (worker, role) = (shard["worker"].as_str().unwrap(), shard["role"].as_str().unwrap());
            assert_eq!(role == "primary", worker == primary, "{shard}");
            *shards_by_worker.entry(worker.to_owned()).or_default() += 1;
        }
        let body = json!({"vector": [1, 0], "all": true, "explain": true});
        let response = client.post(SEARCH_PATH, &body).await.expect(200).json();
        let shards = response["explain"]["shards"].as_array().unwrap().iter();
        assert!(shards.into_iter().all(|shard| shard["worker"] == primary.as_str()), "{response}");
    }
    println!("shard queries by worker: {shards_by_worker:?}; the primary is {primary}");
    assert_eq!(shards_by_worker.len(), 3, "{shards_by_worker:?}");
    let by_standbys: usize =
        shards_by_worker.iter().filter(|(worker, _)| **worker != primary).map(|(_, count)| count).sum();
    assert!(
        by_standbys * 8 > shards_by_worker.values().sum(),
        "the standbys served too few shard queries: {shards_by_worker:?}"
    );
    for standby in standbys::owner_dsns(cluster, &primary) {
        // Confirm with the standby's own statistics, which PostgreSQL updates after a few seconds.
        let scans = "select sum(coalesce(idx_scan, 0) + coalesce(seq_scan, 0)) from pg_stat_user_tables \
                     where relname = 'c' and pg_is_in_recovery()";
        poll::until("a standby to count scans", WAIT_TIMEOUT, async || {
            let scans = sql::rows(&standby, scans).await;
            if scans.first().is_some_and(|sum| sum != "0") { Ok(()) } else { Err(format!("{scans:?}")) }
        })
        .await;
    }
}

/// Pauses WAL replay on all standbys. They must still serve `eventual` searches and older session
/// tokens, while the primary serves tokens that include the latest write.
async fn lagging_standbys_do_not_serve_newer_sessions(cluster: &Cluster, client: &TestClient) {
    let (path, namespaces) = (entry_path("c", "lag", "k"), json!(["lag"]));
    let search = |consistency: &str, token: Option<String>| {
        let max_staleness_ms = (consistency == "eventual").then_some(WAIT_TIMEOUT.as_millis() as u64);
        let body = json!({
            "vector": [1, 0], "namespaces": namespaces, "include": [], "consistency": consistency, "explain": true,
            "max_staleness_ms": max_staleness_ms,
        });
        // The coordinator falls back to the primary if a standby takes more than 25 % of the
        // timeout.
        let request = client.request(Method::POST, SEARCH_PATH).header("X-Timeout-Ms", "30000").json(&body);
        let request = with_token(request, &token);
        async move {
            let response = request.send().await.expect(200).json();
            let role = response["explain"]["shards"][0]["role"].as_str().unwrap().to_owned();
            (response["hits"][0]["version"].as_u64(), role)
        }
    };
    let old_token = client.put(&path, &json!({"vector": [1, 1]})).await.expect(201).header(TOKEN_HEADER).to_owned();
    poll::until("a standby to serve a session search", WAIT_TIMEOUT, async || {
        let (version, role) = search("session", Some(old_token.clone())).await;
        assert_eq!(version, Some(1));
        if role == "standby" { Ok(()) } else { Err(role) }
    })
    .await;
    let primary = standbys::primary(client, "g1").await;
    let standby_dsns = standbys::owner_dsns(cluster, &primary);
    for standby in &standby_dsns {
        standbys::pause_replay(standby).await;
    }
    let token = client.put(&path, &json!({"vector": [1, 2]})).await.expect(200).header(TOKEN_HEADER).to_owned();
    for _ in 0..3 {
        assert_eq!(search("session", Some(token.clone())).await, (Some(2), "primary".to_owned()));
        assert_eq!(
            search("session", Some(old_token.clone())).await,
            (Some(1), "standby".to_owned()),
            "a standby satisfies the older token"
        );
    }
    poll::until("a standby to return the old version", WAIT_TIMEOUT, async || {
        let (version, role) = search("eventual", Some(token.clone())).await;
        assert_eq!(version, Some(if role == "standby" { 1 } else { 2 }));
        if role == "standby" { Ok(()) } else { Err(role) }
    })
    .await;
    for standby in &standby_dsns {
        sql::rows(standby, "select pg_wal_replay_resume()").await;
    }
    poll::until("a standby to serve the session again", WAIT_TIMEOUT, async || {
        let (version, role) = search("session", Some(token.clone())).await;
        assert_eq!(version, Some(2));
        if role == "standby" { Ok(()) } else { Err(role) }
    })
    .await;
}

fn eventual_search(client: &TestClient, number: u64) -> TestRequest<'_> {
    let body = json!({
        "vector": [1, number % 90], "all": true, "k": 10, "include": ["value"], "consistency": "eventual",
        "explain": true,
    });
    client.request(Method::POST, SEARCH_PATH).json(&body)
}

/// Repeatedly writes an entry, then searches for it through the other coordinator with the write's
/// session token.
async fn run_writer_session(clients: [TestClient; 2], sessions: Arc<SessionProgress>, number: usize) {
    let (mut min_version, mut token, mut iteration) = (0, None, number);
    while !sessions.done.load(Ordering::Relaxed) {
        iteration += 1;
        let body = json!({"vector": [number + 1, iteration]});
        let path = entry_path("c", &session_namespace(number), "k");
        let request = with_token(clients[iteration % 2].request(Method::PUT, &path).json(&body), &token);
        let Ok(response) = request.try_send().await else { continue };
        if matches!(response.status, 200 | 201) {
            min_version =
                response.json()["results"][0]["version"].as_u64().unwrap_or_else(|| panic!("{}", response.text()));
            token = Some(response.header(TOKEN_HEADER).to_owned());
        }
        search_and_verify(&clients[(iteration + 1) % 2], &sessions, number, &mut min_version, &mut token).await;
    }
}

/// Repeatedly searches for the entry that writer session `number` writes.
async fn run_reader_session(clients: [TestClient; 2], sessions: Arc<SessionProgress>, number: usize) {
    let (mut min_version, mut token, mut iteration) = (0, None, number);
    while !sessions.done.load(Ordering::Relaxed) {
        iteration += 1;
        search_and_verify(&clients[iteration % 2], &sessions, number, &mut min_version, &mut token).await;
    }
}

/// Checks that a session search returns at least `min_version`, the newest version that the session
/// has written or read. Advances `min_version` and `token`.
async fn search_and_verify(
    client: &TestClient,
    sessions: &SessionProgress,
    number: usize,
    min_version: &mut u64,
    token: &mut Option<String>,
) {
    let body = json!({
        "vector": [1, 0], "namespaces": [session_namespace(number)], "include": [], "consistency": "session",
        "explain": true,
    });
    let request = with_token(client.request(Method::POST, SEARCH_PATH).json(&body), token);
    // Session searches may fail during a failover.
    let Ok(response) = request.try_send().await else { return };
    if response.status != 200 {
        assert!(response.status >= 500, "{}", response.text());
        return;
    }
    let (response, new_token) = (response.json(), response.header(TOKEN_HEADER).to_owned());
    assert_eq!(response["session"], new_token.as_str());
    let version = response["hits"][0]["version"].as_u64().unwrap_or_default();
    assert!(
        version >= *min_version,
        "found version {version} after version {min_version}; token {token:?}: {response}"
    );
    (*min_version, *token) = (version, Some(new_token));
    sessions.verified.fetch_add(1, Ordering::Relaxed);
    let by_standby = response["explain"]["shards"][0]["role"] == "standby";
    sessions.by_standbys.fetch_add(usize::from(by_standby), Ordering::Relaxed);
}

fn with_token<'a>(request: TestRequest<'a>, token: &Option<String>) -> TestRequest<'a> {
    match token {
        Some(token) => request.header(TOKEN_HEADER, token),
        None => request,
    }
}

fn session_namespace(number: usize) -> String {
    format!("session-{number}")
}

/// Waits for another `per_session` verified searches per session task, on average.
async fn wait_for_session_searches(sessions: &SessionProgress, per_session: usize) {
    let target = sessions.verified.load(Ordering::Relaxed) + per_session * SESSIONS * 2;
    poll::until("more session searches to succeed", WAIT_TIMEOUT, async || {
        match sessions.verified.load(Ordering::Relaxed) {
            count if count >= target => Ok(()),
            count => Err(format!("{count} of {target}")),
        }
    })
    .await;
}
