//! Verifies that standbys serve gets, lists and counts under the rules of each consistency level.

#![allow(clippy::unwrap_used)]

use cluster_tests::api::entries::entry_path;
use cluster_tests::cluster::logs::WORKER_LOSS_LOGS;
use cluster_tests::cluster::sql;
use cluster_tests::cluster::standbys::{self, PRIMARY_LOSS_LOGS, wait_until_healthy};
use cluster_tests::support::poll;
use cluster_tests::{Cluster, ClusterOptions, TestClient, TestResponse};
use http::Method;
use serde_json::{Value, json};
use std::time::Duration;

const TOKEN_HEADER: &str = "x-session-token";
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
/// Standbys with paused replay stay within this bound throughout the test.
const MAX_STALENESS_MS: u32 = 600_000;
/// Enough namespaces and shards for lists and counts to batch their statements.
const NAMESPACES: usize = 60;
const SHARDS: u16 = 20;

const READS: [Read; 6] = [Read::One, Read::Get, Read::ListNamespace, Read::ListAll, Read::CountPrefix, Read::CountAll];

/// A request that finds the entries with the key `old` of all namespaces, or of the first.
#[derive(Debug, Clone, Copy)]
enum Read {
    One,
    Get,
    ListNamespace,
    ListAll,
    CountPrefix,
    CountAll,
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn standbys_serve_gets_lists_and_counts_at_each_level() {
    let options = ClusterOptions::new("standby_entry_reads").shards(SHARDS).workers(3).replicas(3);
    let mut cluster = Cluster::start(options).await;
    let client = cluster.client();
    client.put("/v1/collections/c", &json!({})).await.expect(201);
    wait_until_healthy(&client).await;

    let ids: Vec<Value> =
        (0..NAMESPACES).map(|number| json!({"namespace": format!("t{number}"), "key": "old"})).collect();
    let written = client.post("/v1/collections/c/entries", &json!({"entries": ids})).await.expect(200);
    let old_token = written.header(TOKEN_HEADER).to_owned();

    let primary = standbys::primary(&client, "g1").await;
    let standby_dsns = standbys::owner_dsns(&cluster, &primary);
    pause_after_catching_up(&cluster, &primary, &standby_dsns).await;

    // From now on, a read finds the entries if and only if a standby serves it.
    let deleted = client.post("/v1/collections/c/entries/delete", &json!({"ids": ids})).await.expect(200);
    let new_token = deleted.header(TOKEN_HEADER).to_owned();

    for read in READS {
        wait_for_standby_read(&client, read, "eventual", &new_token).await;
        wait_for_standby_read(&client, read, "session", &old_token).await;

        for (level, token) in [("primary", &old_token), ("session", &new_token)] {
            assert_eq!(read.found(&read.send(&client, level, token).await), 0, "{read:?} at the level {level}");
        }
    }

    absence_advances_the_session(&client, &old_token).await;
    staleness_bound_is_validated(&client).await;

    for standby in &standby_dsns {
        sql::rows(standby, "select pg_wal_replay_resume()").await;
    }
    eventual_reads_survive_the_loss_of_the_primary(&mut cluster, &primary).await;

    cluster.finish(&[&PRIMARY_LOSS_LOGS[..], &WORKER_LOSS_LOGS].concat()).await;
}

impl Read {
    async fn send(self, client: &TestClient, level: &str, token: &str) -> TestResponse {
        let max_staleness_ms = (level == "eventual").then_some(MAX_STALENESS_MS);
        let post = |action: &str, mut body: Value| {
            body["consistency"] = json!(level);
            body["max_staleness_ms"] = json!(max_staleness_ms);
            client.request(Method::POST, &format!("/v1/collections/c/entries/{action}")).json(&body)
        };

        let request = match self {
            Self::One => {
                let bound = max_staleness_ms.map(|ms| format!("&max_staleness_ms={ms}")).unwrap_or_default();
                client.request(Method::GET, &format!("{}?consistency={level}{bound}", entry_path("c", "t0", "old")))
            }
            Self::Get => post("get", json!({"ids": [{"namespace": "t0", "key": "old"}]})),
            Self::ListNamespace => post("list", json!({"namespace": "t0"})),
            Self::ListAll => post("list", json!({"all": true})),
            Self::CountPrefix => post("count", json!({"prefix": "t"})),
            Self::CountAll => post("count", json!({})),
        };

        // A session read falls back to the primary if a standby takes more than 25 % of the timeout.
        request.header("X-Timeout-Ms", "30000").header(TOKEN_HEADER, token).send().await
    }

    /// Returns the number of entries in a response.
    fn found(self, response: &TestResponse) -> usize {
        if matches!(self, Self::One) && response.code() == "entry-not-found" {
            return 0;
        }
        assert_eq!(response.status, 200, "{self:?}: {}", response.text());

        let body = response.json();
        match self {
            Self::One => 1,
            Self::Get | Self::ListNamespace | Self::ListAll => body["entries"].as_array().unwrap().len(),
            Self::CountPrefix | Self::CountAll => body["count"].as_u64().unwrap() as usize,
        }
    }
}

async fn pause_after_catching_up(cluster: &Cluster, primary: &str, standby_dsns: &[String]) {
    let workers = cluster.layout().workers;
    let primary_dsn = workers.iter().find(|worker| worker.name == primary).unwrap().owner_dsn();
    let flushed = sql::rows(&primary_dsn, "select pg_current_wal_flush_lsn()").await.remove(0);

    for standby in standby_dsns {
        poll::until("a standby to replay the write", WAIT_TIMEOUT, async || {
            let replayed = sql::rows(standby, &format!("select pg_last_wal_replay_lsn() >= '{flushed}'")).await;
            if replayed == ["t"] { Ok(()) } else { Err(format!("{replayed:?}")) }
        })
        .await;

        standbys::pause_replay(standby).await;
    }
}

async fn wait_for_standby_read(client: &TestClient, read: Read, level: &str, token: &str) {
    poll::until("a standby to serve the read", WAIT_TIMEOUT, async || {
        let found = read.found(&read.send(client, level, token).await);
        if found > 0 { Ok(()) } else { Err(format!("the primary served {read:?} at the level {level}")) }
    })
    .await;
}

/// Checks that a session that has seen a delete never sees the entry again, even if it saw only a 404.
async fn absence_advances_the_session(client: &TestClient, old_token: &str) {
    // This token is newer than the standbys' state, so the primary serves it.
    let written = client.put(&entry_path("c", "other", "k"), &json!({})).await.expect(201);
    let token = written.header(TOKEN_HEADER).to_owned();
    client.delete(&entry_path("c", "other", "k")).await.expect(200);

    for read in READS {
        let response = read.send(client, "session", &token).await;
        assert_eq!(read.found(&response), 0, "{read:?}");

        let returned = response.header(TOKEN_HEADER);
        assert!(![token.as_str(), old_token, ""].contains(&returned), "{read:?} must record what it observed");
    }
}

async fn staleness_bound_is_validated(client: &TestClient) {
    let body = json!({"namespace": "t0", "max_staleness_ms": 5});
    client.post("/v1/collections/c/entries/list", &body).await.expect_problem(422, "validation-failed");

    let path = format!("{}?consistency=strong", entry_path("c", "t0", "old"));
    client.get(&path).await.expect_problem(422, "validation-failed");
}

async fn eventual_reads_survive_the_loss_of_the_primary(cluster: &mut Cluster, primary: &str) {
    let client = cluster.client();
    let written = client.put(&entry_path("c", "t0", "old"), &json!({})).await.expect(201);
    let token = written.header(TOKEN_HEADER).to_owned();

    let lost = cluster.layout().workers.into_iter().find(|worker| worker.name == primary).unwrap();
    cluster.kill_worker(&lost).await;

    poll::until("another primary", WAIT_TIMEOUT, async || {
        for read in READS {
            read.found(&read.send(&client, "eventual", &token).await);
        }

        let group = standbys::group(&client, "g1").await;
        if group["primary"] != primary && group["phase"] == "steady" { Ok(()) } else { Err(group.to_string()) }
    })
    .await;

    for read in READS {
        assert_eq!(read.found(&read.send(&client, "session", &token).await), 1, "{read:?} after the failover");
    }
}
