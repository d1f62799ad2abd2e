//! Coordinators leave answers for each other in a server of Redis. None of these lacks what the coordinator that gives it has acknowledged, or
//! what a token names; and whatever becomes of that server, searches are answered, and rightly.

#![allow(clippy::unwrap_used)]

use cluster_tests::entries::entry_path;
use cluster_tests::processes::signal;
use cluster_tests::redis_server::RedisServer;
use cluster_tests::{Client, Cluster, ClusterOptions, not_tried, poll};
use http::Method;
use rustix::process::Signal;
use serde_json::{Value, json};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

const PATIENCE: Duration = Duration::from_secs(60);
/// Begins a script about all answers that the server holds.
const ANSWERS: &str = "local names = redis.call('keys', 'atoll:?*')";
const UNUSED: &str = "shared-cache-unused";

struct World {
    redis: RedisServer,
    /// Makes the answers.
    first: Client,
    /// Is to give them.
    second: Client,
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shares_answers() {
    let Some(redis) = RedisServer::find() else {
        return not_tried("there is no redis-server or valkey-server on the path");
    };
    let mut options = ClusterOptions::new("shares_answers").workers(1).coordinators(2);
    // Longer than the story: nothing becomes right by itself.
    options =
        options.environment("ATOLL__CACHE__TTL_SECONDS", "3600").environment("ATOLL__CACHE__SHARED__TIMEOUT_MS", "250");
    options.environment.extend(redis.environment());
    let cluster = Cluster::start(options).await;
    let mut world = World { redis, first: cluster.client_of(1), second: cluster.client_of(2) };
    world.first.put("/v1/collections/c", &json!({"dimensions": 2})).await.expect(201);
    world.second.wait_until_active("c").await;
    write(&world.first, "one").await;
    assert_eq!(told(&search(&world.first, &new_search(), None).await), ("miss", "one"), "before the server is there");

    let pid = world.redis.start().await;
    world.answers_are_shared().await;
    world.none_lacks_what_its_giver_acknowledged().await;
    world.none_lacks_what_a_token_names().await;
    world.the_server_can_neither_read_nor_mix_them_up().await;
    signal(pid, Signal::STOP);
    world.searches_go_on_without_it().await;
    signal(pid, Signal::CONT);
    world.answers_are_shared().await;
    world.redis.ask("CONFIG SET maxmemory 1").await;
    world.searches_go_on_without_it().await;
    world.redis.ask("CONFIG SET maxmemory 0").await;
    world.answers_are_shared().await;
    world.redis.kill();
    world.searches_go_on_without_it().await;
    world.redis.start().await;
    world.answers_are_shared().await;
    cluster.finish(&["searches go on without the shared cache", "\"target\":\"openraft::"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leaves_answers_in_the_database_that_a_plain_url_names() {
    let Some(mut redis) = RedisServer::find() else {
        return not_tried("there is no redis-server or valkey-server on the path");
    };
    redis.start().await;
    let options = ClusterOptions::new("shares_plainly").workers(1);
    let options = options.environment("ATOLL__CACHE__SHARED__URL", format!("{}/3", redis.plain_url()));
    let cluster = Cluster::start(options.environment("ATOLL__CACHE__SHARED__TIMEOUT_MS", "250")).await;
    let client = cluster.client();
    client.put("/v1/collections/c", &json!({"dimensions": 2})).await.expect(201);
    client.wait_until_active("c").await;
    write(&client, "one").await;
    let answers_in = async |database: u32| {
        redis.ask(&format!("EVAL \"redis.call('select', {database}) {ANSWERS} return #names\" 0")).await
    };
    poll::until("an answer to be left", PATIENCE, async || {
        search(&client, &new_search(), None).await;
        if answers_in(3).await == "0" { Err(format!("{} in the first", answers_in(0).await)) } else { Ok(()) }
    })
    .await;
    assert_eq!(answers_in(0).await, "0");
    cluster.finish(&["searches go on without the shared cache"]).await;
}

impl World {
    /// A search that the second coordinator has never seen, and the answer that the first has left for it.
    async fn left_there(&self) -> (Value, Value) {
        let count = async || self.redis.ask(&format!("EVAL \"{ANSWERS} return #names\" 0")).await;
        poll::until("an answer to be left", PATIENCE, async || {
            let (before, body) = (count().await, new_search());
            let answer = search(&self.first, &body, None).await;
            let has_come = async || if count().await == before { Err(before.clone()) } else { Ok(()) };
            poll::within("it to come", Duration::from_secs(1), has_come).await.map(|()| (body, answer))
        })
        .await
    }

    async fn findings(&self) -> String {
        self.first.get("/v1/admin/findings").await.expect(200).text()
    }

    async fn answers_are_shared(&self) {
        let hits = self.second.metric("cache_shared_hits_total").await;
        let (body, made, given) = poll::until("an answer of the other coordinator", PATIENCE, async || {
            let (body, made) = self.left_there().await;
            let given = search(&self.second, &body, None).await;
            if given["cache"] == "hit" { Ok((body, made, given)) } else { Err(given.to_string()) }
        })
        .await;
        assert!(!self.findings().await.contains(UNUSED));
        assert_eq!((&given["hits"], &given["plan"]), (&made["hits"], &made["plan"]));
        assert_eq!(search(&self.second, &body, None).await["cache"], "hit");
        assert_eq!(self.second.metric("cache_shared_hits_total").await, hits + 1, "the second time it has it itself");
    }

    async fn none_lacks_what_its_giver_acknowledged(&self) {
        let (body, _) = self.left_there().await;
        write(&self.second, "two").await;
        assert_eq!(told(&search(&self.second, &body, None).await), ("miss", "two"));
        self.answers_are_shared().await;
    }

    async fn none_lacks_what_a_token_names(&self) {
        let (body, _) = self.left_there().await;
        let token = write(&self.first, "three").await;
        assert_eq!(told(&search(&self.second, &body, Some(&token)).await), ("miss", "three"));
        poll::until("an answer that is known to show the write", PATIENCE, async || {
            let given = search(&self.second, &self.left_there().await.0, Some(&token)).await;
            if told(&given) == ("hit", "three") { Ok(()) } else { Err(given.to_string()) }
        })
        .await;
    }

    async fn the_server_can_neither_read_nor_mix_them_up(&self) {
        let ((body, _), _) = (self.left_there().await, self.left_there().await);
        let read =
            "for _, name in ipairs(names) do if redis.call('get', name):find('three') then return 1 end end return 0";
        assert_eq!(self.redis.ask(&format!("EVAL \"{ANSWERS} {read}\" 0")).await, "0");
        let pass_round = "local value = redis.call('get', names[#names]) \
                          for _, name in ipairs(names) do value = redis.call('getset', name, value) end return 0";
        self.redis.ask(&format!("EVAL \"{ANSWERS} {pass_round}\" 0")).await;
        assert_eq!(told(&search(&self.second, &body, None).await), ("miss", "three"));
    }

    async fn searches_go_on_without_it(&self) {
        poll::until("the server to be left alone", PATIENCE, async || {
            assert_eq!(told(&search(&self.first, &new_search(), None).await), ("miss", "three"));
            let connected = self.first.metric("cache_shared_connected").await;
            let found = self.findings().await;
            if connected == 0 && found.contains(UNUSED) {
                Ok(())
            } else {
                Err(format!("connected: {connected}; {found}"))
            }
        })
        .await;
        let body = new_search();
        assert_eq!(told(&search(&self.first, &body, None).await), ("miss", "three"));
        assert_eq!(
            told(&search(&self.first, &body, None).await),
            ("hit", "three"),
            "its own cache is there all the same"
        );
    }
}

/// One that nobody has asked yet.
fn new_search() -> Value {
    static ASKED: AtomicU32 = AtomicU32::new(1);
    json!({"vector": [1, ASKED.fetch_add(1, Ordering::Relaxed)], "k": 1, "namespaces": ["n"]})
}

async fn search(client: &Client, body: &Value, token: Option<&str>) -> Value {
    let mut request = client.request(Method::POST, "/v1/collections/c/search").json(body);
    if let Some(token) = token {
        request = request.header("x-session-token", token);
    }
    request.send().await.expect(200).json()
}

/// Where an answer came from, and the value of the one entry.
fn told(answer: &Value) -> (&str, &str) {
    (answer["cache"].as_str().unwrap(), answer["hits"][0]["value"].as_str().unwrap())
}

/// Gives the token.
async fn write(client: &Client, value: &str) -> String {
    let answer = client.put(&entry_path("c", "n", "k"), &json!({"vector": [1, 0.3], "value": value})).await.json();
    answer["session"].as_str().unwrap_or_else(|| panic!("no token: {answer}")).to_owned()
}
