//! A reference collection has a full copy on every group, and the copies are alike whatever is written, also on a group that was away, and on
//! one that came later: looked at in each server.

#![allow(clippy::unwrap_used)]

use cluster_tests::entries::entry_path;
use cluster_tests::layout::WorkerPlace;
use cluster_tests::logs::WORKER_LOSS;
use cluster_tests::processes::signal;
use cluster_tests::{Client, Cluster, ClusterOptions, CommandLine, fourth_worker, poll, sql};
use http::Method;
use rustix::process::Signal;
use serde_json::{Value, json};
use std::time::Duration;

const ENTRIES: &str = "/v1/collections/countries/entries";
/// Everything that a row holds, as text.
const ROWS: &str = "select e::text from atoll_reference.countries as e order by namespace, key";
/// Who has the turn to write: the lock's class is `atol`.
const TURNS: &str =
    "select pid::text from pg_locks where locktype = 'advisory' and classid = x'61746f6c'::int and objsubid = 2";
/// The pauses between two looks at a copy grow while its group is away.
const PATIENCE: Duration = Duration::from_secs(180);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn copies_reference_collections() {
    let mut cluster = Cluster::start(ClusterOptions::new("copies_reference_collections")).await;
    let client = cluster.client();
    let settings = json!({"dimensions": 2, "distribution": "reference"});
    client.put("/v1/collections/countries", &settings).await.expect(201);
    every_write_reaches_every_copy(&cluster, &client).await;
    a_frozen_writer_loses_its_turn(&cluster, &client).await;
    a_copy_that_was_away_catches_up(&mut cluster, &client).await;
    a_group_that_comes_later_gets_all(&mut cluster).await;
    let atoll = CommandLine::new(client.base());
    poll::until("the doctor to find nothing", PATIENCE, async || match atoll.run(&["doctor"]).await {
        run if run.code == 0 => Ok(()),
        run => Err(run.err),
    })
    .await;
    let of_the_frozen =
        ["the coordinator cannot be reached", r#""code":"write-outcome-unknown""#, r#""code":"deadline-exceeded""#];
    cluster.finish(&[&of_the_frozen[..], &WORKER_LOSS].concat()).await;
}

/// Copies that are alike, each of so many rows; one that was slow for a moment is brought up.
async fn assert_copies(cluster: &Cluster, rows: usize, after: &str) {
    let workers = cluster.layout().workers;
    let first = sql::rows(&workers[0].dsn, ROWS).await;
    assert_eq!(first.len(), rows, "{after}: rows of {}", workers[0].name);
    for other in &workers[1..] {
        wait_alike(other, &workers[0]).await;
    }
}

fn entry(i: u32) -> Value {
    json!({"namespace": format!("r{}", i % 7), "key": format!("k{i}"), "value": "v", "vector": [i, 1], "metadata": {"i": i}, "tags": ["t"]})
}

async fn every_write_reaches_every_copy(cluster: &Cluster, client: &Client) {
    let entries: Vec<Value> = (0..40).map(entry).collect();
    client.post(ENTRIES, &json!({"entries": entries})).await.expect(200);
    assert_copies(cluster, 40, "a batch").await;
    client.put(&entry_path("countries", "put", "k"), &json!({"vector": [1, 2]})).await.expect(201);
    assert_copies(cluster, 41, "a put").await;
    client.patch(&entry_path("countries", "put", "k"), &json!({"value": "x", "metadata": {"a": 1}})).await.expect(200);
    assert_copies(cluster, 41, "a patch").await;
    // A name that the library for JSON has a meaning for.
    for odd in [json!({"$serde_json::private::RawValue": "x"}), json!({"a": {"$serde_json::private::RawValue": "[1]"}})]
    {
        let path = entry_path("countries", "put", "k");
        client.put(&path, &json!({"vector": [1, 2], "metadata": odd})).await.expect(200);
        client.patch(&path, &json!({"metadata": {"b": 2}})).await.expect(200);
        assert_copies(cluster, 41, "odd metadata").await;
        let read = client.get(&path).await.expect(200).text();
        assert!(read.contains("$serde_json::private::RawValue"), "{read}");
    }
    client.delete(&entry_path("countries", "put", "k")).await.expect(200);
    assert_copies(cluster, 40, "a delete").await;

    let ids = json!({"ids": [{"namespace": "r0", "key": "k0"}, {"namespace": "r1", "key": "k1"}]});
    assert_eq!(client.post(&format!("{ENTRIES}/delete"), &ids).await.expect(200).json(), json!({"deleted": 2}));
    assert_copies(cluster, 38, "a delete by ids").await;
    let filter = json!({"namespace": "r2", "filter": {"must": [{"field": "metadata.i", "range": {"gte": 16}}]}});
    assert_eq!(client.post(&format!("{ENTRIES}/delete"), &filter).await.expect(200).json(), json!({"deleted": 4}));
    assert_copies(cluster, 34, "a delete by filter").await;
    let some = json!({"namespace": "r3", "filter": {"must": [{"field": "metadata.i", "exists": true}]}, "limit": 2});
    assert_eq!(client.post(&format!("{ENTRIES}/delete"), &some).await.expect(200).json(), json!({"deleted": 2}));
    assert_copies(cluster, 32, "a delete of some").await;
    client.delete("/v1/collections/countries/namespaces/r4").await.expect(200);
    assert_copies(cluster, 26, "a delete of a namespace").await;

    // New ones, one that is changed, and one that is as it was.
    let changed = json!({"namespace": "r5", "key": "k5", "value": "changed", "vector": [9, 9]});
    let lines: Vec<Value> = (100..160).map(entry).chain([changed, entry(12)]).collect();
    let lines: String = lines.iter().map(|line| format!("{line}\n")).collect();
    assert_eq!(client.import("countries", lines).await["written"], 62);
    assert_copies(cluster, 86, "an import").await;
}

/// Waits until a worker's copy is like another's.
async fn wait_alike(worker: &WorkerPlace, other: &WorkerPlace) {
    poll::until("a copy to be brought up", PATIENCE, async || {
        let (copy, wanted) = (sql::try_rows(&worker.dsn, ROWS).await?, sql::rows(&other.dsn, ROWS).await);
        if copy == wanted { Ok(()) } else { Err(format!("{} of {} rows", copy.len(), wanted.len())) }
    })
    .await;
}

/// Else no other coordinator could write for as long as it stays so.
async fn a_frozen_writer_loses_its_turn(cluster: &Cluster, client: &Client) {
    let layout = cluster.layout();
    let mut holders = Vec::new();
    for worker in &layout.workers {
        let (holder, connection) = tokio_postgres::connect(&worker.dsn, tokio_postgres::NoTls).await.unwrap();
        tokio::spawn(connection);
        let lock =
            "set idle_in_transaction_session_timeout = 0; begin; lock table atoll_reference.countries in share mode";
        holder.batch_execute(lock).await.unwrap();
        holders.push(holder);
    }
    let until_turns_are = async |wanted: usize| {
        poll::until("a turn to come or go", Duration::from_secs(60), async || {
            let mut turns = 0;
            for worker in &layout.workers {
                turns += sql::rows(&worker.dsn, TURNS).await.len();
            }
            if turns == wanted { Ok(()) } else { Err(format!("{turns} are held")) }
        })
        .await;
    };
    let path = entry_path("countries", "put", "frozen");
    let put = || client.request(Method::PUT, &path).header("x-timeout-ms", "4000").json(&json!({"vector": [1, 2]}));
    let freeze = async {
        until_turns_are(1).await;
        signal(layout.coordinators[0].pid, Signal::STOP);
        drop(holders);
        until_turns_are(0).await;
        signal(layout.coordinators[0].pid, Signal::CONT);
    };
    let _ = tokio::join!(put().try_send(), freeze);
    poll::until("the write to be taken", PATIENCE, async || match put().try_send().await? {
        answer if answer.status == 200 || answer.status == 201 => Ok(()),
        answer => Err(answer.text()),
    })
    .await;
    assert_copies(cluster, client.export("countries", None).await.len(), "a writer was frozen").await;
}

async fn a_copy_that_was_away_catches_up(cluster: &mut Cluster, client: &Client) {
    let shards = client.get("/v1/admin/shards").await.expect(200).json();
    let read_first = shards["shards"][0]["group"].as_str().unwrap().to_owned();
    let (first, others): (Vec<WorkerPlace>, Vec<WorkerPlace>) =
        cluster.layout().workers.into_iter().partition(|worker| worker.group == read_first);
    let (first, away) = (&first[0], &others[0]);
    cluster.kill_worker(away).await;
    let written = client.post(ENTRIES, &json!({"entries": [entry(5), entry(200), entry(201)]})).await.expect(200);
    assert_eq!(written.json()["written"], 3);
    let by_filter = json!({"namespace": "r6", "filter": {"must": [{"field": "metadata.i", "exists": true}]}});
    client.post(&format!("{ENTRIES}/delete"), &by_filter).await.expect(200);
    client.put(&entry_path("countries", "put", "k"), &json!({"vector": [1, 2]})).await.expect(201);

    cluster.start_member(&away.name);
    wait_alike(away, first).await;
    let found = client.export("countries", None).await;
    assert_copies(cluster, found.len(), "a group was away").await;
}

async fn a_group_that_comes_later_gets_all(cluster: &mut Cluster) {
    let first = cluster.layout().workers.remove(0);
    let port = |worker: u16| format!(":{}/", cluster.first_port() + 200 + worker);
    let dsn = first.dsn.replace(&port(0), &port(3));
    assert_ne!(dsn, first.dsn);
    cluster.start_by_config("w4", &fourth_worker::configuration(cluster));
    wait_alike(&WorkerPlace { name: "w4".to_owned(), dsn, ..first.clone() }, &first).await;
}
