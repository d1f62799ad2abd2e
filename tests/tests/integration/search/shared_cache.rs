//! Verifies the shared result cache, which coordinators keep in Redis or Valkey.
//!
//! A shared result must reflect the serving coordinator's own writes and the request's session
//! token. Searches must stay correct when the cache server is paused, full, down or tampered with.

#![allow(clippy::unwrap_used)]

use cluster_tests::api::entries::entry_path;
use cluster_tests::cluster::redis_server::RedisServer;
use cluster_tests::support::poll;
use cluster_tests::support::processes::signal;
use cluster_tests::{Cluster, ClusterOptions, TestClient};
use http::Method;
use rustix::process::Signal;
use serde_json::{Value, json};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
/// The start of a Lua script: it assigns the keys of all cached results to `names`.
const LIST_KEYS_LUA: &str = "local names = redis.call('keys', 'atoll:?*')";
const UNUSED_FINDING: &str = "shared-cache-unused";

struct SharedCacheFixture {
    redis: RedisServer,
    /// The coordinator that computes results and stores them.
    first: TestClient,
    /// The coordinator that serves those results from the shared cache.
    second: TestClient,
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Redis"]
async fn shared_cache_stays_consistent_and_tolerates_outages() {
    let redis = RedisServer::configure();
    let mut options = ClusterOptions::new("shared_cache").workers(1).coordinators(2);
    // The TTL exceeds the test's duration, so expiry cannot hide a missed invalidation.
    options = options.env("ATOLL__CACHE__TTL_SECONDS", "3600").env("ATOLL__CACHE__SHARED__TIMEOUT_MS", "250");
    options.environment.extend(redis.environment());
    let cluster = Cluster::start(options).await;
    let mut fixture = SharedCacheFixture { redis, first: cluster.client_for(1), second: cluster.client_for(2) };
    fixture.first.put("/v1/collections/c", &json!({"dimensions": 2})).await.expect(201);
    fixture.second.wait_until_active("c").await;
    write(&fixture.first, "one").await;
    assert_eq!(
        cache_and_value(&search(&fixture.first, &unique_search(), None).await),
        ("miss", "one"),
        "before Redis has started"
    );

    let pid = fixture.redis.start().await;
    fixture.results_are_shared().await;
    fixture.results_reflect_own_writes().await;
    fixture.results_reflect_session_token().await;
    fixture.results_are_unreadable_and_bound_to_keys().await;
    signal(pid, Signal::STOP);
    fixture.searches_succeed_without_shared_cache().await;
    signal(pid, Signal::CONT);
    fixture.results_are_shared().await;
    fixture.redis.command("CONFIG SET maxmemory 1").await;
    fixture.searches_succeed_without_shared_cache().await;
    fixture.redis.command("CONFIG SET maxmemory 0").await;
    fixture.results_are_shared().await;
    fixture.redis.kill();
    fixture.searches_succeed_without_shared_cache().await;
    fixture.redis.start().await;
    fixture.results_are_shared().await;
    cluster.finish(&["searching without the shared cache", "\"target\":\"openraft::"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Redis"]
async fn plain_url_selects_the_redis_database() {
    let mut redis = RedisServer::configure();
    redis.start().await;
    let options = ClusterOptions::new("shared_cache_plain_url").workers(1);
    let options = options.env("ATOLL__CACHE__SHARED__URL", format!("{}/3", redis.plain_url()));
    let cluster = Cluster::start(options.env("ATOLL__CACHE__SHARED__TIMEOUT_MS", "250")).await;
    let client = cluster.client();
    client.put("/v1/collections/c", &json!({"dimensions": 2})).await.expect(201);
    client.wait_until_active("c").await;
    write(&client, "one").await;
    let results_in = async |database: u32| {
        redis.command(&format!("EVAL \"redis.call('select', {database}) {LIST_KEYS_LUA} return #names\" 0")).await
    };
    poll::until("a result to be stored", WAIT_TIMEOUT, async || {
        search(&client, &unique_search(), None).await;
        if results_in(3).await == "0" { Err(format!("{} results in database 0", results_in(0).await)) } else { Ok(()) }
    })
    .await;
    assert_eq!(results_in(0).await, "0");
    cluster.finish(&["searching without the shared cache"]).await;
}

impl SharedCacheFixture {
    /// Runs a new search on the first coordinator and waits until Redis has its result. Returns the
    /// request body and the response.
    async fn store_result(&self) -> (Value, Value) {
        let count = async || self.redis.command(&format!("EVAL \"{LIST_KEYS_LUA} return #names\" 0")).await;
        poll::until("a result to be stored", WAIT_TIMEOUT, async || {
            let (before, body) = (count().await, unique_search());
            let response = search(&self.first, &body, None).await;
            let is_stored = async || if count().await == before { Err(before.clone()) } else { Ok(()) };
            poll::try_until("the key count to change", Duration::from_secs(1), is_stored)
                .await
                .map(|()| (body, response))
        })
        .await
    }

    async fn findings(&self) -> String {
        self.first.get("/v1/admin/findings").await.expect(200).text()
    }

    async fn results_are_shared(&self) {
        let hits = self.second.metric("cache_shared_hits_total").await;
        let (body, computed, served) =
            poll::until("a hit on the other coordinator's result", WAIT_TIMEOUT, async || {
                let (body, computed) = self.store_result().await;
                let served = search(&self.second, &body, None).await;
                if served["cache"] == "hit" { Ok((body, computed, served)) } else { Err(served.to_string()) }
            })
            .await;
        assert!(!self.findings().await.contains(UNUSED_FINDING));
        assert_eq!((&served["hits"], &served["plan"]), (&computed["hits"], &computed["plan"]));
        assert_eq!(search(&self.second, &body, None).await["cache"], "hit");
        assert_eq!(
            self.second.metric("cache_shared_hits_total").await,
            hits + 1,
            "the second hit must come from the local cache"
        );
    }

    async fn results_reflect_own_writes(&self) {
        let (body, _) = self.store_result().await;
        write(&self.second, "two").await;
        assert_eq!(cache_and_value(&search(&self.second, &body, None).await), ("miss", "two"));
        self.results_are_shared().await;
    }

    async fn results_reflect_session_token(&self) {
        let (body, _) = self.store_result().await;
        let token = write(&self.first, "three").await;
        assert_eq!(cache_and_value(&search(&self.second, &body, Some(&token)).await), ("miss", "three"));
        poll::until("a cached result that satisfies the token", WAIT_TIMEOUT, async || {
            let served = search(&self.second, &self.store_result().await.0, Some(&token)).await;
            if cache_and_value(&served) == ("hit", "three") { Ok(()) } else { Err(served.to_string()) }
        })
        .await;
    }

    async fn results_are_unreadable_and_bound_to_keys(&self) {
        let ((body, _), _) = (self.store_result().await, self.store_result().await);
        let find_plaintext =
            "for _, name in ipairs(names) do if redis.call('get', name):find('three') then return 1 end end return 0";
        assert_eq!(self.redis.command(&format!("EVAL \"{LIST_KEYS_LUA} {find_plaintext}\" 0")).await, "0");
        let rotate_values = "local value = redis.call('get', names[#names]) \
                          for _, name in ipairs(names) do value = redis.call('getset', name, value) end return 0";
        self.redis.command(&format!("EVAL \"{LIST_KEYS_LUA} {rotate_values}\" 0")).await;
        assert_eq!(cache_and_value(&search(&self.second, &body, None).await), ("miss", "three"));
    }

    async fn searches_succeed_without_shared_cache(&self) {
        poll::until("the coordinator to stop using the shared cache", WAIT_TIMEOUT, async || {
            assert_eq!(cache_and_value(&search(&self.first, &unique_search(), None).await), ("miss", "three"));
            let connected = self.first.metric("cache_shared_connected").await;
            let findings = self.findings().await;
            if connected == 0 && findings.contains(UNUSED_FINDING) {
                Ok(())
            } else {
                Err(format!("connected: {connected}; {findings}"))
            }
        })
        .await;
        let body = unique_search();
        assert_eq!(cache_and_value(&search(&self.first, &body, None).await), ("miss", "three"));
        assert_eq!(
            cache_and_value(&search(&self.first, &body, None).await),
            ("hit", "three"),
            "the local cache must still work"
        );
    }
}

/// Returns a search request that no coordinator has seen before.
fn unique_search() -> Value {
    static COUNTER: AtomicU32 = AtomicU32::new(1);
    json!({"vector": [1, COUNTER.fetch_add(1, Ordering::Relaxed)], "k": 1, "namespaces": ["n"]})
}

async fn search(client: &TestClient, body: &Value, token: Option<&str>) -> Value {
    let mut request = client.request(Method::POST, "/v1/collections/c/search").json(body);
    if let Some(token) = token {
        request = request.header("x-session-token", token);
    }
    request.send().await.expect(200).json()
}

/// Returns the response's cache status and the value of its only hit.
fn cache_and_value(response: &Value) -> (&str, &str) {
    (response["cache"].as_str().unwrap(), response["hits"][0]["value"].as_str().unwrap())
}

/// Writes the entry and returns the session token.
async fn write(client: &TestClient, value: &str) -> String {
    let response = client.put(&entry_path("c", "n", "k"), &json!({"vector": [1, 0.3], "value": value})).await.json();
    response["session"].as_str().unwrap_or_else(|| panic!("no token: {response}")).to_owned()
}
