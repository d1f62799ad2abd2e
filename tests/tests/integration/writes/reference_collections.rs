//! Verifies that every group holds an identical, complete copy of a reference collection after
//! every kind of write, including a group that was down and one that joined later. The test
//! compares the rows directly in each PostgreSQL server.

#![allow(clippy::unwrap_used)]

use cluster_tests::api::entries::entry_path;
use cluster_tests::cluster::layout::WorkerLayout;
use cluster_tests::cluster::logs::WORKER_LOSS_LOGS;
use cluster_tests::cluster::sql;
use cluster_tests::fixtures::fourth_worker;
use cluster_tests::support::poll;
use cluster_tests::support::processes::signal;
use cluster_tests::{Cluster, ClusterOptions, CommandLine, TestClient};
use http::Method;
use rustix::process::Signal;
use serde_json::{Value, json};
use std::time::Duration;

const ENTRIES_PATH: &str = "/v1/collections/countries/entries";
/// Selects every row as text. Omits `written`, because every server has its own transaction IDs.
const ROWS_SQL: &str =
    "select (to_jsonb(e) - 'written')::text from atoll_reference.countries as e order by namespace, key";
/// Selects the sessions that hold the writer lock, which serializes a reference collection's
/// writes. It is an advisory lock whose class ID is `atol` in ASCII.
const WRITER_LOCKS_SQL: &str =
    "select pid::text from pg_locks where locktype = 'advisory' and classid = x'61746f6c'::int and objsubid = 2";
const BLOCKED_WRITERS_SQL: &str = "
    select pid::text from pg_locks
     where relation = 'atoll_reference.countries'::regclass and mode = 'RowExclusiveLock' and not granted";
/// Long, because the checks of a stale copy back off while its group is down.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(180);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reference_copies_stay_identical_on_all_groups() {
    let mut cluster =
        Cluster::start(ClusterOptions::new("reference_collections").workers(3).shards(3).short_deadline()).await;
    let client = cluster.client();
    let settings = json!({"dimensions": 2, "distribution": "reference"});
    client.put("/v1/collections/countries", &settings).await.expect(201);
    every_write_reaches_every_copy(&cluster, &client).await;
    frozen_coordinator_loses_the_writer_lock(&cluster, &client).await;
    copy_catches_up_after_an_outage(&mut cluster, &client).await;
    new_group_receives_a_full_copy(&mut cluster).await;
    let atoll = CommandLine::new(client.base_url());
    poll::until("atoll doctor to report no findings", CATCH_UP_TIMEOUT, async || match atoll.run(&["doctor"]).await {
        run if run.code == 0 => Ok(()),
        run => Err(run.stderr),
    })
    .await;
    let frozen_coordinator_logs =
        ["the coordinator is unreachable", r#""code":"write-outcome-unknown""#, r#""code":"deadline-exceeded""#];
    cluster.finish(&[&frozen_coordinator_logs[..], &WORKER_LOSS_LOGS].concat()).await;
}

/// The coordinator freezes after the authoritative copy has committed, and resumes past the deadline.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn write_succeeds_if_its_deadline_passes_during_propagation() {
    let cluster = Cluster::start(ClusterOptions::new("reference_late_propagation").workers(2).shards(2)).await;
    let client = cluster.client();
    let settings = json!({"dimensions": 2, "distribution": "reference"});
    client.put("/v1/collections/countries", &settings).await.expect(201);

    let coordinator = cluster.layout().coordinators[0].pid;
    let (_, secondaries) = authoritative_and_secondaries(&cluster, &client).await;
    let holders = block_writes(&secondaries).await;

    let path = entry_path("countries", "put", "late");
    let put = client.request(Method::PUT, &path).header("x-timeout-ms", "8000").json(&json!({"vector": [1, 2]}));
    let freeze = async {
        poll::until("the propagation to start", CATCH_UP_TIMEOUT, async || {
            let waiters = sql::rows(&secondaries[0].dsn, BLOCKED_WRITERS_SQL).await;
            if waiters.is_empty() { Err("no write is blocked".to_owned()) } else { Ok(()) }
        })
        .await;

        signal(coordinator, Signal::STOP);
        // The request has started, so this takes the coordinator past its deadline.
        tokio::time::sleep(Duration::from_secs(8)).await;
        wait_for_lock_count(&cluster, 0).await;
        signal(coordinator, Signal::CONT);
    };
    let (response, ()) = tokio::join!(put.try_send(), freeze);
    response.unwrap().expect(201);

    drop(holders);
    assert_copies(&cluster, 1, "a late propagation").await;
    cluster.finish(&["the coordinator is unreachable", "the agent is not responding"]).await;
}

/// PgBouncer keeps its connection to the server, which therefore cannot distinguish a freeze from a partition.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs PgBouncer"]
async fn pooled_writer_keeps_the_lock_only_while_it_is_responsive() {
    let options = ClusterOptions::new("reference_pooled_lock").coordinators(3).workers(2).shards(2).pooled();
    let cluster = Cluster::start(options).await;
    let leader = cluster.leader().await;
    let follower = leader % 3 + 1;

    let client = cluster.client_for(follower);
    client.put("/v1/collections/countries", &json!({"dimensions": 2, "distribution": "reference"})).await.expect(201);
    let (authoritative, _) = authoritative_and_secondaries(&cluster, &client).await;
    let holders = block_writes(&cluster.layout().workers).await;

    let write = async |coordinator, key: &str, timeout_ms: &str| {
        let client = cluster.client_for(coordinator);
        let request = client.request(Method::PUT, &entry_path("countries", "n", key));
        request.header("x-timeout-ms", timeout_ms).json(&json!({"vector": [1, 2]})).send().await.expect(201);
    };
    let next_writer = async {
        let old_sessions = "select pid from pg_stat_activity where xact_start < now() - interval '5 s'";
        let old_locks = format!("{WRITER_LOCKS_SQL} and pid in ({old_sessions})");
        poll::until("the lock to outlast its idle timeout", CATCH_UP_TIMEOUT, async || {
            let locks = sql::rows(&authoritative.dsn, &old_locks).await;
            if locks.is_empty() { Err("no such lock".to_owned()) } else { Ok(()) }
        })
        .await;

        let pid = cluster.layout().coordinators[usize::from(follower) - 1].pid;
        signal(pid, Signal::STOP);
        drop(holders);

        write(leader, "next", "20000").await;
        signal(pid, Signal::CONT);
    };
    tokio::join!(Box::pin(write(follower, "frozen", "60000")), Box::pin(next_writer));

    assert_copies(&cluster, 2, "a revoked lock").await;
    cluster.finish(&["the coordinator is unreachable", "the agent is not responding", r#""target":"openraft::"#]).await;
}

/// The catalog has no majority when a copy misses a write, and the client does not retry.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn copy_that_misses_a_write_without_a_leader_is_repaired() {
    let options = ClusterOptions::new("reference_without_leader").coordinators(3).workers(2).shards(2);
    let mut cluster = Cluster::start(options).await;
    let settings = json!({"dimensions": 2, "distribution": "reference"});
    cluster.client().put("/v1/collections/countries", &settings).await.expect(201);

    // A leader would append the mark to its log, and commit it when the majority returns.
    let follower = cluster.leader().await % 3 + 1;
    let client = cluster.client_for(follower);
    client.wait_until_active("countries").await;
    client.post(ENTRIES_PATH, &json!({"entries": [entry(0)]})).await.expect(200);
    let (authoritative, secondaries) = authoritative_and_secondaries(&cluster, &client).await;

    let others = [follower % 3 + 1, (follower + 1) % 3 + 1];
    let pids = others.map(|number| cluster.layout().coordinators[usize::from(number) - 1].pid);
    cluster.kill_together(&pids, &[]).await;
    cluster.kill_worker(&secondaries[0]).await;

    let path = entry_path("countries", "put", "k");
    let put = client.request(Method::PUT, &path).header("x-timeout-ms", "4000").json(&json!({"vector": [1, 2]}));
    let problem = put.try_send().await.unwrap().expect(503).text();
    assert!(problem.contains("additional copies did not apply"), "{problem}");

    for number in others {
        cluster.start_member(&format!("coordinator-{number}"));
    }
    cluster.start_member(&secondaries[0].name);
    wait_until_copies_match(&secondaries[0], &authoritative).await;
    cluster.wait_until_ready(1).await;
    assert_copies(&cluster, 2, "an outage of the catalog").await;

    let outage_logs = [
        "failed to mark reference copies as stale",
        "additional copies did not apply",
        r#""target":"openraft::"#,
        r#""code":"no-leader""#,
        "the coordinator is unreachable",
        "not registered",
    ];
    cluster.finish(&[&outage_logs[..], &WORKER_LOSS_LOGS].concat()).await;
}

/// The manual change stands for a coordinator's crash between the writes of 2 copies.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn copy_that_differs_without_a_mark_is_repaired() {
    let mut cluster = Cluster::start(ClusterOptions::new("reference_unmarked").workers(2).shards(2)).await;
    let client = cluster.client();
    client.put("/v1/collections/countries", &json!({"dimensions": 2, "distribution": "reference"})).await.expect(201);
    client.post(ENTRIES_PATH, &json!({"entries": [entry(0), entry(1)]})).await.expect(200);
    let (authoritative, secondaries) = authoritative_and_secondaries(&cluster, &client).await;

    cluster.kill(cluster.layout().coordinators[0].pid).await;
    let delete = "delete from atoll_reference.countries where key = 'k0' returning key";
    assert_eq!(sql::rows(&secondaries[0].dsn, delete).await.len(), 1);
    cluster.start_member("coordinator-1");

    wait_until_copies_match(&secondaries[0], &authoritative).await;
    assert_copies(&cluster, 2, "an interrupted write").await;
    cluster.finish(&["the coordinator is unreachable", "not registered"]).await;
}

/// Asserts that all copies are identical and have `rows` rows. Waits for any copy that was briefly
/// slow to catch up. `after` names the preceding operation in failure messages.
async fn assert_copies(cluster: &Cluster, rows: usize, after: &str) {
    let (authoritative, secondaries) = authoritative_and_secondaries(cluster, &cluster.client()).await;

    let stored = sql::rows(&authoritative.dsn, ROWS_SQL).await;
    assert_eq!(stored.len(), rows, "after {after}: row count on {}", authoritative.name);

    for secondary in &secondaries {
        wait_until_copies_match(secondary, &authoritative).await;
    }
}

fn entry(i: u32) -> Value {
    json!({
        "namespace": format!("r{}", i % 7), "key": format!("k{i}"), "value": "v", "vector": [i, 1],
        "metadata": {"i": i}, "tags": ["t"]
    })
}

async fn every_write_reaches_every_copy(cluster: &Cluster, client: &TestClient) {
    let entries: Vec<Value> = (0..40).map(entry).collect();
    client.post(ENTRIES_PATH, &json!({"entries": entries})).await.expect(200);
    assert_copies(cluster, 40, "a batch").await;
    client.put(&entry_path("countries", "put", "k"), &json!({"vector": [1, 2]})).await.expect(201);
    assert_copies(cluster, 41, "a put").await;
    client.patch(&entry_path("countries", "put", "k"), &json!({"value": "x", "metadata": {"a": 1}})).await.expect(200);
    assert_copies(cluster, 41, "a patch").await;
    client.delete(&entry_path("countries", "put", "k")).await.expect(200);
    assert_copies(cluster, 40, "a delete").await;

    let ids = json!({"ids": [{"namespace": "r0", "key": "k0"}, {"namespace": "r1", "key": "k1"}]});
    assert_eq!(client.post(&format!("{ENTRIES_PATH}/delete"), &ids).await.expect(200).json(), json!({"deleted": 2}));
    assert_copies(cluster, 38, "a delete by IDs").await;
    let filter = json!({"namespace": "r2", "filter": {"must": [{"field": "metadata.i", "range": {"gte": 16}}]}});
    assert_eq!(client.post(&format!("{ENTRIES_PATH}/delete"), &filter).await.expect(200).json(), json!({"deleted": 4}));
    assert_copies(cluster, 34, "a delete by filter").await;
    let limited = json!({"namespace": "r3", "filter": {"must": [{"field": "metadata.i", "exists": true}]}, "limit": 2});
    assert_eq!(
        client.post(&format!("{ENTRIES_PATH}/delete"), &limited).await.expect(200).json(),
        json!({"deleted": 2})
    );
    assert_copies(cluster, 32, "a delete with a limit").await;
    client.delete("/v1/collections/countries/namespaces/r4").await.expect(200);
    assert_copies(cluster, 26, "a namespace delete").await;

    // Import 60 new entries, a changed one and an unchanged one.
    let changed = json!({"namespace": "r5", "key": "k5", "value": "changed", "vector": [9, 9]});
    let lines: Vec<Value> = (100..160).map(entry).chain([changed, entry(12)]).collect();
    let lines: String = lines.iter().map(|line| format!("{line}\n")).collect();
    assert_eq!(client.import("countries", lines).await["written"], 62);
    assert_copies(cluster, 86, "an import").await;
}

/// Waits until `worker` has the same rows as `other`.
async fn wait_until_copies_match(worker: &WorkerLayout, other: &WorkerLayout) {
    poll::until("the copy to catch up", CATCH_UP_TIMEOUT, async || {
        let (copy, expected) = (sql::try_rows(&worker.dsn, ROWS_SQL).await?, sql::rows(&other.dsn, ROWS_SQL).await);
        if copy == expected { Ok(()) } else { Err(format!("{} of {} rows", copy.len(), expected.len())) }
    })
    .await;
}

/// A coordinator that freezes while it holds the writer lock must lose the lock. Otherwise it would
/// block the writes of all other coordinators.
async fn frozen_coordinator_loses_the_writer_lock(cluster: &Cluster, client: &TestClient) {
    let layout = cluster.layout();
    let holders = block_writes(&layout.workers).await;
    let path = entry_path("countries", "put", "frozen");
    let put = || client.request(Method::PUT, &path).header("x-timeout-ms", "4000").json(&json!({"vector": [1, 2]}));
    let freeze = async {
        wait_for_lock_count(cluster, 1).await;
        signal(layout.coordinators[0].pid, Signal::STOP);
        drop(holders);
        // The coordinator resumes past the request's deadline.
        tokio::time::sleep(Duration::from_secs(4)).await;
        wait_for_lock_count(cluster, 0).await;
        signal(layout.coordinators[0].pid, Signal::CONT);
    };
    let _ = tokio::join!(put().try_send(), freeze);
    poll::until("the write to succeed", CATCH_UP_TIMEOUT, async || match put().try_send().await? {
        response if response.status == 200 || response.status == 201 => Ok(()),
        response => Err(response.text()),
    })
    .await;
    assert_copies(cluster, client.export("countries", None).await.len(), "a coordinator freeze").await;
}

async fn copy_catches_up_after_an_outage(cluster: &mut Cluster, client: &TestClient) {
    let (first, others) = authoritative_and_secondaries(cluster, client).await;
    let stopped = &others[0];
    cluster.kill_worker(stopped).await;
    let written = client.post(ENTRIES_PATH, &json!({"entries": [entry(5), entry(200), entry(201)]})).await.expect(200);
    assert_eq!(written.json()["written"], 3);
    let by_filter = json!({"namespace": "r6", "filter": {"must": [{"field": "metadata.i", "exists": true}]}});
    client.post(&format!("{ENTRIES_PATH}/delete"), &by_filter).await.expect(200);
    client.put(&entry_path("countries", "put", "k"), &json!({"vector": [1, 2]})).await.expect(201);

    cluster.start_member(&stopped.name);
    wait_until_copies_match(stopped, &first).await;
    let exported = client.export("countries", None).await;
    assert_copies(cluster, exported.len(), "a group outage").await;
}

async fn new_group_receives_a_full_copy(cluster: &mut Cluster) {
    let first = cluster.layout().workers.remove(0);
    // The workers' PostgreSQL ports start 200 above the cluster's first port.
    let port = |worker: u16| format!(":{}/", cluster.first_port() + 200 + worker);
    let dsn = first.dsn.replace(&port(0), &port(3));
    assert_ne!(dsn, first.dsn);
    cluster.start_with_config("w4", &fourth_worker::write_config(cluster));
    wait_until_copies_match(&WorkerLayout { name: "w4".to_owned(), dsn, ..first.clone() }, &first).await;
}

/// Returns the worker that has the authoritative copy, and the other workers.
async fn authoritative_and_secondaries(cluster: &Cluster, client: &TestClient) -> (WorkerLayout, Vec<WorkerLayout>) {
    let shards = client.get("/v1/admin/shards").await.expect(200).json();
    let mut workers = cluster.layout().workers;

    let position = workers.iter().position(|worker| shards["shards"][0]["group"] == worker.group).unwrap();
    (workers.remove(position), workers)
}

/// Blocks writes to the workers' copies until the returned connections are dropped.
async fn block_writes(workers: &[WorkerLayout]) -> Vec<tokio_postgres::Client> {
    let lock = "set idle_in_transaction_session_timeout = 0; begin; lock table atoll_reference.countries in share mode";
    let mut holders = Vec::new();

    for worker in workers {
        let (holder, connection) = tokio_postgres::connect(&worker.dsn, tokio_postgres::NoTls).await.unwrap();
        tokio::spawn(connection);
        holder.batch_execute(lock).await.unwrap();
        holders.push(holder);
    }

    holders
}

async fn wait_for_lock_count(cluster: &Cluster, expected: usize) {
    poll::until("the writer lock to be acquired or released", Duration::from_secs(60), async || {
        let mut locks = 0;
        for worker in &cluster.layout().workers {
            locks += sql::rows(&worker.dsn, WRITER_LOCKS_SQL).await.len();
        }
        if locks == expected { Ok(()) } else { Err(format!("{locks} writer locks are held")) }
    })
    .await;
}
