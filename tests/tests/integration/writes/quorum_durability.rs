//! Verifies that a `quorum` write is never acknowledged before a standby has it.
//!
//! `local` and `ephemeral` writes do not wait for standbys. A `quorum` write is rejected
//! immediately if too few standbys are known to be available.

#![allow(clippy::unwrap_used)]

use cluster_tests::api::client::TestRequest;
use cluster_tests::api::entries::entry_path;
use cluster_tests::cluster::logs::WORKER_LOSS_LOGS;
use cluster_tests::cluster::sql;
use cluster_tests::cluster::standbys::{PRIMARY_LOSS_LOGS, primary, wait_until_healthy};
use cluster_tests::support::poll;
use cluster_tests::{Cluster, ClusterOptions, TestClient, TestResponse};
use http::Method;
use serde_json::{Value, json};
use std::pin::pin;
use std::time::{Duration, Instant};

const WRITE_TIMEOUT: Duration = Duration::from_millis(1_500);
/// The time by which a response may exceed its deadline on a busy machine.
const DEADLINE_SLACK: Duration = Duration::from_secs(5);
const EXISTING_KEYS: &[&str] = &["put", "again", "gone", "patched", "keyed"];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn quorum_write_is_not_acknowledged_without_standby() {
    let options = ClusterOptions { workers: 1, shards: 1, ..ClusterOptions::new("quorum_durability").short_deadline() };
    let cluster = Cluster::start(options).await;
    let client = cluster.client();
    let owner_dsn = cluster.layout().workers[0].owner_dsn();
    for (collection, durability) in [("careful", "quorum"), ("quick", "local"), ("scratch", "ephemeral")] {
        let settings = json!({"dimensions": null, "durability": durability});
        client.put(&format!("/v1/collections/{collection}"), &settings).await.expect(201);
        client.wait_until_active(collection).await;
    }
    for key in EXISTING_KEYS {
        client.put(&entry_path("careful", "n", key), &json!({"value": "before"})).await.expect(201);
    }
    let idempotent_write = || {
        let path = entry_path("careful", "n", "keyed");
        write(&client, Method::PUT, &path).json(&json!({"value": "once"})).header("Idempotency-Key", "k1")
    };
    idempotent_write().send().await.expect(200);

    // Require a standby that does not exist, so that every synchronous commit waits.
    set_standby_names(&owner_dsn, "ANY 1 (missing)").await;
    no_quorum_write_is_acknowledged(&client).await;
    // A replay also waits for the standby, because the first attempt might not have reached it.
    send_within_deadline(idempotent_write()).await.expect_problem(504, "write-outcome-unknown");
    cancelled_commit_has_unknown_outcome(&client, &owner_dsn).await;
    lower_durability_does_not_wait(&client).await;
    header_overrides_durability(&client).await;
    // The agent's own commits do not wait for standbys either.
    client.put("/v1/collections/later", &json!({"dimensions": null, "durability": "local"})).await.expect(201);
    client.wait_until_active("later").await;

    import_waits_for_standby(&client, &owner_dsn).await;
    retried_import_batch_is_written_once(&client, &owner_dsn).await;
    assert_eq!(
        idempotent_write().send().await.expect(200).json()["results"][0]["version"],
        2,
        "the write must be applied once"
    );
    for key in EXISTING_KEYS {
        client.put(&entry_path("careful", "n", key), &json!({"value": "after"})).await;
        let response = client.get(&entry_path("careful", "n", key)).await.expect(200).json();
        assert_eq!(response["value"], "after");
    }
    for collection in ["quick", "scratch"] {
        client.get(&entry_path(collection, "n", "k")).await.expect(200);
    }
    cluster
        .finish(&[
            "outcome of the write is unknown",
            "the deadline was exceeded",
            "did not respond",
            "failed to respond",
        ])
        .await;
}

/// Once both standbys have been down for a while, a `quorum` write is rejected before it changes
/// anything.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn quorum_write_is_rejected_when_all_standbys_are_down() {
    let options = ClusterOptions::new("quorum_without_standbys").short_deadline().workers(3).replicas(3);
    let mut cluster = Cluster::start(options).await;
    let client = cluster.client();
    for (collection, durability) in [("careful", "quorum"), ("quick", "local")] {
        let settings = json!({"dimensions": null, "durability": durability});
        client.put(&format!("/v1/collections/{collection}"), &settings).await.expect(201);
        client.wait_until_active(collection).await;
    }
    wait_until_healthy(&client).await;
    let primary = primary(&client, "g1").await;
    let standbys: Vec<_> = cluster.layout().workers.into_iter().filter(|worker| worker.name != primary).collect();
    for standby in &standbys {
        cluster.kill_worker(standby).await;
    }
    let put =
        |collection, key| write(&client, Method::PUT, &entry_path(collection, "n", key)).json(&json!({"value": "x"}));
    poll::until("writes to be rejected", Duration::from_secs(60), async || {
        let response = put("careful", "tried").send().await;
        if response.code() == "not-enough-replicas" { Ok(()) } else { Err(response.text()) }
    })
    .await;
    put("careful", "refused").send().await.expect_problem(503, "not-enough-replicas");
    put("careful", "refused").header("Idempotency-Key", "k").send().await.expect_problem(503, "not-enough-replicas");
    client.get(&entry_path("careful", "n", "refused")).await.expect_problem(404, "entry-not-found");
    put("quick", "k").send().await.expect(201);
    put("quick", "k").header("X-Durability", "quorum").send().await.expect_problem(503, "not-enough-replicas");
    put("careful", "k").header("X-Durability", "local").send().await.expect(201);

    for standby in &standbys {
        cluster.start_member(&standby.name);
    }
    wait_until_healthy(&client).await;
    put("careful", "refused").send().await.expect(201);
    let expected_logs = [r#""code":"not-enough-replicas""#];
    cluster.finish(&[&expected_logs[..], &PRIMARY_LOSS_LOGS, &WORKER_LOSS_LOGS].concat()).await;
}

/// Checks that `X-Durability` decides whether each kind of write waits for the missing standby.
async fn header_overrides_durability(client: &TestClient) {
    let entry = json!({"namespace": "own", "key": "k"});
    let filter = json!({"must": [{"field": "key", "eq": "k"}]});
    let writes = [
        (Method::PUT, "namespaces/own/entries/k", json!({"value": "x"})),
        (Method::PATCH, "namespaces/own/entries/k", json!({"value": "y"})),
        (Method::POST, "entries/update", json!({"namespace": "own", "filter": filter, "patch": {"tags": ["t"]}})),
        (Method::DELETE, "namespaces/own/entries/k", Value::Null),
        (Method::POST, "entries", json!({"entries": [entry]})),
        (Method::POST, "entries/delete", json!({"ids": [entry]})),
        (Method::DELETE, "namespaces/own", Value::Null),
    ];

    for (method, path, body) in writes {
        let request = |collection: &str, durability: &str| {
            let request = client.request(method.clone(), &format!("/v1/collections/{collection}/{path}"));
            request.json(&body).header("X-Durability", durability)
        };

        let local = request("careful", "local").send().await;
        assert!(matches!(local.status, 200 | 201), "{method} {path}: {}", local.text());

        let quorum = request("quick", "quorum").header("X-Timeout-Ms", WRITE_TIMEOUT.as_millis().to_string());
        quorum.send().await.expect_problem(504, "write-outcome-unknown");

        request("scratch", "local").send().await.expect_problem(422, "validation-failed");
        request("careful", "ephemeral").send().await.expect_problem(422, "validation-failed");
    }

    let import = client.request(Method::POST, "/v1/collections/careful/import").header("X-Durability", "local");
    let summary = import.body("application/x-ndjson", entry.to_string()).send().await.expect(200).text();
    assert!(summary.contains(r#""done":true,"written":1"#), "{summary}");
}

/// Checks that every kind of write to a `quorum` collection times out with an unknown outcome, even
/// if it changes nothing.
async fn no_quorum_write_is_acknowledged(client: &TestClient) {
    let entry = |key: &str, value: &str| json!({"namespace": "n", "key": key, "value": value});
    let entries = "/v1/collections/careful/entries";
    let delete = "/v1/collections/careful/entries/delete";
    let writes = [
        (Method::PUT, entry_path("careful", "n", "new"), json!({"value": "x"})),
        (Method::PUT, entry_path("careful", "n", "put"), json!({"value": "changed"})),
        (Method::PUT, entry_path("careful", "n", "again"), json!({"value": "before"})),
        (Method::PATCH, entry_path("careful", "n", "patched"), json!({"metadata": {"changed": true}})),
        (Method::PATCH, entry_path("careful", "n", "again"), json!({"value": "before"})),
        (Method::DELETE, entry_path("careful", "n", "gone"), Value::Null),
        (Method::DELETE, entry_path("careful", "n", "gone"), Value::Null),
        (Method::POST, entries.to_owned(), json!({"entries": [entry("again", "before"), entry("more", "x")]})),
        (Method::POST, entries.to_owned(), json!({"entries": [entry("again", "before")], "mode": "update_only"})),
        (Method::POST, delete.to_owned(), json!({"ids": [{"namespace": "n", "key": "never"}]})),
        (Method::POST, delete.to_owned(), json!({"namespace": "none", "filter": {"should": []}})),
    ];
    for (method, path, body) in writes {
        let context = format!("{method} {path} {body}");
        let request = write(client, method, &path);
        let request = if body.is_null() { request } else { request.json(&body) };
        let response = send_within_deadline(request).await;
        assert_eq!(
            (response.status, response.code().as_str()),
            (504, "write-outcome-unknown"),
            "{context}: {}",
            response.text()
        );
    }
}

/// PostgreSQL reports a commit whose synchronous replication wait was cancelled as successful, with
/// only a warning. The coordinator must not acknowledge it.
async fn cancelled_commit_has_unknown_outcome(client: &TestClient, owner_dsn: &str) {
    let entry = json!({"entries": [{"namespace": "n", "key": "cancelled", "value": "x"}]});
    let path = "/v1/collections/careful/entries";
    for function in ["pg_cancel_backend", "pg_terminate_backend"] {
        // The previous request timed out, and its commit is cancelled shortly afterwards. Wait for
        // that, so that it is not mistaken for the next request's commit.
        poll::until("no commit to be waiting", Duration::from_secs(20), async || {
            let waiters = sql::rows(owner_dsn, &waiting_commits_sql("pid")).await;
            if waiters.is_empty() { Ok(()) } else { Err(format!("{waiters:?}")) }
        })
        .await;
        let request = client.request(Method::POST, path).json(&entry).header("X-Timeout-Ms", "30000");
        let started = Instant::now();
        let expression = format!("{function}(pid)");
        let (response, ()) = tokio::join!(request.send(), select_on_waiting_commits(owner_dsn, &expression));
        response.expect_problem(504, "write-outcome-unknown");
        assert!(
            started.elapsed() < Duration::from_secs(25),
            "{function}: the warning, not the deadline, must end the request"
        );
    }
}

/// Checks that an import does not count rows whose commit is waiting, and that it continues when
/// the wait ends.
async fn import_waits_for_standby(client: &TestClient, owner_dsn: &str) {
    let unblock = async {
        select_on_waiting_commits(owner_dsn, "pid").await;
        tokio::time::sleep(Duration::from_secs(1)).await;
        let waiters = sql::rows(owner_dsn, &waiting_commits_sql("pid")).await;
        set_standby_names(owner_dsn, "").await;
        waiters.len()
    };
    let lines = r#"{"namespace":"n","key":"imported","value":"x"}"#;
    let (summary, waiters) = tokio::join!(client.import("careful", lines), unblock);
    assert_eq!((&summary["written"], waiters), (&json!(1), 1), "{summary}");
    client.get(&entry_path("careful", "n", "imported")).await.expect(200);
}

/// Breaks the connection after an import batch has committed, but before the coordinator gets the
/// response. The retry must not overwrite a later write.
async fn retried_import_batch_is_written_once(client: &TestClient, owner_dsn: &str) {
    set_standby_names(owner_dsn, "ANY 1 (missing)").await;
    let location = client.get("/v1/collections/careful/namespaces/n").await.expect(200).json();
    let table = format!("{}.careful", location["schema"].as_str().unwrap());
    let later_update =
        format!("set synchronous_commit = local; update {table} set value = 'since' where key = 'again'");
    let lose_response = async {
        select_on_waiting_commits(owner_dsn, "pid").await;
        let terminate_batch = async {
            poll::until("the later write to wait for the batch", Duration::from_secs(20), async || {
                let waiting = sql::rows(owner_dsn, "select pid from pg_locks where not granted").await;
                if waiting.is_empty() { Err("no backend is waiting".to_owned()) } else { Ok(()) }
            })
            .await;
            select_on_waiting_commits(owner_dsn, "pg_terminate_backend(pid)").await;
        };
        tokio::join!(sql::rows(owner_dsn, &later_update), terminate_batch);
        set_standby_names(owner_dsn, "").await;
    };
    let lines = r#"{"namespace":"n","key":"again","value":"imported"}"#;
    let (summary, ()) = tokio::join!(client.import("careful", lines), lose_response);
    assert_eq!(summary["written"], 1, "{summary}");
    assert_eq!(client.get(&entry_path("careful", "n", "again")).await.expect(200).json()["value"], "since");
}

/// Waits until a commit is blocked on synchronous replication, and evaluates `expression` on its
/// `pg_stat_activity` row.
async fn select_on_waiting_commits(owner_dsn: &str, expression: &str) {
    poll::until("a commit to wait", Duration::from_secs(20), async || {
        let rows = sql::rows(owner_dsn, &waiting_commits_sql(expression)).await;
        if rows.is_empty() { Err("no commit is waiting".to_owned()) } else { Ok(()) }
    })
    .await;
}

fn waiting_commits_sql(expression: &str) -> String {
    format!("select {expression} from pg_stat_activity where wait_event = 'SyncRep'")
}

async fn lower_durability_does_not_wait(client: &TestClient) {
    for collection in ["quick", "scratch"] {
        let path = entry_path(collection, "n", "k");
        let put = || write(client, Method::PUT, &path).json(&json!({"value": "x"}));
        send_within_deadline(put()).await.expect(201);
        send_within_deadline(put()).await.expect(200);
        send_within_deadline(put().header("Idempotency-Key", format!("k-{collection}"))).await.expect(200);
        send_within_deadline(put().header("Idempotency-Key", format!("k-{collection}"))).await.expect(200);
    }
}

fn write<'a>(client: &'a TestClient, method: Method, path: &str) -> TestRequest<'a> {
    client.request(method, path).header("X-Timeout-Ms", WRITE_TIMEOUT.as_millis().to_string())
}

async fn send_within_deadline(request: TestRequest<'_>) -> TestResponse {
    let started = Instant::now();
    let response = request.send().await;
    assert!(
        started.elapsed() < WRITE_TIMEOUT + DEADLINE_SLACK,
        "the request took {:?}: {}",
        started.elapsed(),
        response.text()
    );
    response
}

/// Sets `synchronous_standby_names`, and waits until the setting is in effect.
async fn set_standby_names(owner_dsn: &str, names: &str) {
    // `alter system` writes a file and no WAL, so it never waits for standbys.
    sql::rows(owner_dsn, &format!("alter system set synchronous_standby_names = '{names}'")).await;
    sql::rows(owner_dsn, "select pg_reload_conf()").await;
    let commit = || sql::rows(owner_dsn, "select pg_logical_emit_message(true, 'probe', '')");
    if names.is_empty() {
        // If this commit waits, it completes as soon as the new setting is in effect.
        commit().await;
        return;
    }
    poll::until("commits to wait for standbys", Duration::from_secs(20), async || {
        let mut commit = pin!(commit());
        tokio::select! {
            _ = &mut commit => return Err("the commit did not wait".to_owned()),
            () = select_on_waiting_commits(owner_dsn, "pid") => {}
        }
        select_on_waiting_commits(owner_dsn, "pg_cancel_backend(pid)").await;
        commit.await;
        Ok(())
    })
    .await;
}
