//! What a backup holds comes back as it was, with versions and times, and nothing that is there is touched; of some namespaces alone, if only
//! those are wanted. It is of one moment, however long it is read and wherever shards go meanwhile.

#![allow(clippy::unwrap_used)]

use cluster_tests::command_line::argument;
use cluster_tests::entries::entry_path;
use cluster_tests::moves::{begin, shard_of, wait_nothing_left, wait_over};
use cluster_tests::slow_export::SlowExport;
use cluster_tests::{Client, Cluster, ClusterOptions, CommandLine, poll};
use http::Method;
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::time::Duration;

const NAMESPACES: usize = 10;
/// Of each collection.
const ENTRIES: usize = 20;
/// With their long values more than the connections on the way hold.
const LONG_ENTRIES: usize = 2_000;
/// A reader that takes nothing for a minute is given up.
const PATIENCE: Duration = Duration::from_secs(50);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_was_backed_up_comes_back_as_it_was() {
    let options = ClusterOptions { shards: 4, ..ClusterOptions::new("backs_up") };
    let cluster = Cluster::start(options.workers(2)).await;
    let client = cluster.client();
    client.wait_until_active("memory_entries").await;
    for (name, settings) in [
        ("countries", json!({"dimensions": 2, "distribution": "reference"})),
        ("notes", json!({"dimensions": 2})),
        ("words", json!({"ttl_seconds": 3_600})),
    ] {
        client.put(&format!("/v1/collections/{name}"), &settings).await.expect(201);
        write(&client, name, ENTRIES, "new").await;
        write(&client, name, ENTRIES / 2, "changed").await;
    }
    client.put("/v1/collections/memory_entries", &json!({"dimensions": 384, "ttl_seconds": 600})).await.expect(200);
    let (mut wanted, fleeting) = (stored(&client).await, expiring(&client).await);
    assert_eq!((wanted.len(), fleeting.len()), (3 * ENTRIES, ENTRIES));
    let backed_up = wanted.clone();

    let atoll = CommandLine::new(client.base());
    let backup = cluster.scratch().join("backup.jsonl.gz");
    let backup = argument(&backup);
    atoll.run(&["backup", "--output", backup]).await.expect(0).complains(&["60 entries backed up"]);
    let held = json!({"countries": ENTRIES, "memory_entries": 0, "notes": ENTRIES, "words": ENTRIES});
    assert_eq!(atoll.json(&["restore", backup, "--check"]).await, held);

    let (lost, overwritten) = (entry_path("notes", "n0", "k0"), entry_path("notes", "n1", "k1"));
    let etag = client.get(&lost).await.expect(200).header("etag").to_owned();
    client.delete(&lost).await.expect(200);
    let of_another = entry_path("countries", "n2", "k2");
    client.delete(&of_another).await.expect(200);
    client.delete("/v1/collections/words").await.expect(200);
    client.patch(&overwritten, &json!({"value": "later"})).await.expect(200);
    wanted[ENTRIES + 1] = client.get(&overwritten).await.expect(200).json();

    let of_one = ["restore", backup, "--namespace", "n2"];
    let few = ENTRIES / NAMESPACES;
    let held = json!({"countries": few, "notes": few, "words": few});
    assert_eq!(atoll.json(&[&of_one[..], &["--check"]].concat()).await, held);
    atoll.run(&of_one).await.expect(0);
    client.get(&of_another).await.expect(200);
    client.get(&lost).await.expect(404);
    atoll.run(&["restore", backup, "--namespace", "nobody"]).await.expect(2);

    for time in ["once", "again"] {
        atoll.run(&["restore", backup]).await.expect(0).prints(&["countries", "notes", "words"]);
        assert_eq!(stored(&client).await, wanted, "restored {time}");
    }
    assert_eq!(expiring(&client).await, fleeting, "they vanish when they would have");
    client.put("/v1/collections/words", &json!({"ttl_seconds": 7_200})).await.expect(200);
    atoll.run(&["restore", backup]).await.expect(0).complains(&["words keeps its settings", "\"ttl_seconds\":3600"]);
    assert_eq!(client.get("/v1/collections/words").await.expect(200).json()["ttl_seconds"], 7_200);
    // Who read it before it was lost can go on.
    let next = json!({"value": "next", "vector": [1, 1]});
    let answer = client.request(Method::PUT, &lost).header("if-match", &etag).json(&next).send().await.expect(200);
    assert_eq!(answer.json()["results"][0]["version"], 3);
    let file = std::fs::read(backup).unwrap();
    cluster.finish(&[]).await;
    assert_eq!(restored_elsewhere(&file).await, (backed_up, fleeting), "in other shards");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_reads_a_shard_that_moves_away_to_its_end() {
    let options = ClusterOptions { shards: 4, ..ClusterOptions::new("backs_up_what_moves") };
    let cluster = Cluster::start(options.workers(2)).await;
    let client = cluster.client();
    client.put("/v1/collections/notes", &json!({})).await.expect(201);
    let long = "long ".repeat(2_000);
    assert_eq!(client.import("notes", lines(&long)).await["written"], LONG_ENTRIES);
    let mut places = Vec::new();
    for number in 0..NAMESPACES {
        places.push(shard_of(&client, "notes", &format!("n{number}")).await);
    }
    // The last one is read last.
    let (shard, from) = places.into_iter().max().unwrap();
    let to = cluster.layout().workers.into_iter().find(|worker| worker.group != from).unwrap().group;

    let backup = SlowExport::of_all(&client).await;
    let id = begin(&client, shard, &to).await;
    poll::until("the move to wait for the backup alone", PATIENCE, async || {
        let told = client.get(&format!("/v1/admin/moves/{id}")).await.expect(200).json();
        let waits = told["waits"].as_str().unwrap_or_default();
        if told["phase"] == "cleaning" && waits.contains("exports") { Ok(()) } else { Err(told.to_string()) }
    })
    .await;
    assert_eq!(client.import("notes", lines("short")).await["written"], LONG_ENTRIES);

    let backup = backup.end().await.unwrap();
    assert_eq!(backup.last().unwrap(), &json!({"end": {"entries": LONG_ENTRIES}}));
    let mut keys = BTreeSet::new();
    for line in backup.iter().filter(|line| line["entry"].is_object()) {
        let (entry, written) = (&line["entry"], &line["written"]);
        assert!(entry["value"] == long && written["version"] == 1, "{} was written later: {written}", entry["key"]);
        keys.insert(entry["key"].as_str().unwrap());
    }
    assert_eq!(keys.len(), LONG_ENTRIES);
    assert_eq!(wait_over(&client, id).await["phase"], "done");
    wait_nothing_left(&cluster, &client).await;
    cluster.finish(&[]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_that_a_drop_ends_says_so() {
    let options = ClusterOptions { shards: 1, ..ClusterOptions::new("backs_up_what_is_dropped") };
    let cluster = Cluster::start(options.workers(1)).await;
    let client = cluster.client();
    for name in ["notes", "later"] {
        client.put(&format!("/v1/collections/{name}"), &json!({})).await.expect(201);
    }
    assert_eq!(client.import("notes", lines(&"long ".repeat(2_000))).await["written"], LONG_ENTRIES);
    let backup = SlowExport::of_all(&client).await;
    client.delete("/v1/collections/later").await.expect(200);
    let problem = backup.end().await.map(|lines| lines.len()).unwrap_err();
    assert!(problem.contains("collection later was dropped during the backup"), "{problem}");
    cluster.finish(&["export ended early"]).await;
}

/// What another cluster, with another number of shards, has after it took a backup.
async fn restored_elsewhere(backup: &[u8]) -> (Vec<Value>, Vec<Value>) {
    let options = ClusterOptions { shards: 7, ..ClusterOptions::new("backs_up_elsewhere") };
    let cluster = Cluster::start(options.workers(2)).await;
    let client = cluster.client();
    client.wait_until_active("memory_entries").await;
    let file = cluster.scratch().join("backup.jsonl.gz");
    std::fs::write(&file, backup).unwrap();
    CommandLine::new(client.base()).run(&["restore", argument(&file)]).await.expect(0);
    let own = client.get("/v1/collections/memory_entries").await.expect(200).json();
    assert_eq!(own["ttl_seconds"], 600, "the collection that it has by itself: {own}");
    let held = (stored(&client).await, expiring(&client).await);
    cluster.finish(&[]).await;
    held
}

fn id(number: usize) -> Value {
    json!({"namespace": format!("n{}", number % NAMESPACES), "key": format!("k{number}")})
}

/// Writes the first entries of a collection.
async fn write(client: &Client, collection: &str, entries: usize, value: &str) {
    let entry = |number| {
        let mut entry = id(number);
        entry["value"] = json!(value);
        entry["metadata"] = json!({"number": number});
        entry["tags"] = json!([value, "any"]);
        if collection != "words" {
            entry["vector"] = json!([number, 0.1]);
        }
        entry
    };
    let batch = json!({"entries": (0..entries).map(entry).collect::<Vec<Value>>()});
    let answer = client.post(&format!("/v1/collections/{collection}/entries"), &batch).await.expect(200).json();
    assert_eq!(answer["written"], entries, "{answer}");
}

/// All entries, with all that is told of them.
async fn stored(client: &Client) -> Vec<Value> {
    let ids: Vec<Value> = (0..ENTRIES).map(id).collect();
    let wanted = json!({"ids": ids, "include": ["value", "metadata", "tags", "vector"]});
    let mut all = Vec::new();
    for collection in ["countries", "notes", "words"] {
        let path = format!("/v1/collections/{collection}/entries/get");
        let found = client.post(&path, &wanted).await.expect(200).json();
        all.extend_from_slice(found["entries"].as_array().unwrap());
    }
    all
}

/// Those that vanish one day, and when: only a backup tells. It has them by shard.
async fn expiring(client: &Client) -> Vec<Value> {
    let mut lines = client.get("/v1/admin/backup").await.expect(200).lines();
    lines.retain(|line| line["written"]["expires_at"].is_string());
    lines.sort_by_key(Value::to_string);
    lines
}

/// Entries for an import.
fn lines(value: &str) -> String {
    let entry = |number| {
        let mut entry = id(number);
        entry["value"] = json!(value);
        format!("{entry}\n")
    };
    (0..LONG_ENTRIES).map(entry).collect()
}
