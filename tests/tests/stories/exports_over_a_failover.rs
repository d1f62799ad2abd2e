//! The primary dies, or hangs, while an export reads it, and another worker takes over: the export gives every entry, or says that it does not.

#![allow(clippy::unwrap_used)]

use cluster_tests::logs::WORKER_LOSS;
use cluster_tests::processes::{signal, signal_tree};
use cluster_tests::slow_export::SlowExport;
use cluster_tests::standbys::{PRIMARY_LOSS, group, whole};
use cluster_tests::{Client, Cluster, ClusterOptions, poll, wordnet};
use rustix::process::Signal;
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

const PATIENCE: Duration = Duration::from_secs(60);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn exports_over_a_failover() {
    // One shard is more than the connections on the way hold.
    let options = ClusterOptions { shards: 1, ..ClusterOptions::new("exports_over_a_failover") }.workers(3).replicas(3);
    let mut cluster = Cluster::start(options).await;
    let client = cluster.client();
    whole(&client).await;
    client.wait_until_active("memory_entries").await;
    let entries = wordnet::sample();
    assert_eq!(client.import("memory_entries", wordnet::ndjson(&entries)).await["written"], entries.len());

    let (export, primary) = SlowExport::begin(&cluster, &client, "memory_entries").await;
    cluster.kill_worker(&primary).await;
    another_takes_over(&client, &primary.name).await;
    match export.end().await {
        Ok(found) => {
            let ids: BTreeSet<String> =
                found.iter().map(|entry| format!("{} {}", entry["namespace"], entry["key"])).collect();
            assert_eq!((found.len(), ids.len()), (entries.len(), entries.len()), "it says that it is whole");
        }
        Err(told) => println!("the export says that it is not whole: {told}"),
    }
    assert_eq!(client.export("memory_entries", None).await.len(), entries.len());
    cluster.start_member(&primary.name);
    whole(&client).await;
    a_primary_that_hangs_is_not_waited_for(&cluster, &client).await;
    is_refused_where_its_end_says_nothing(&cluster).await;
    cluster.finish(&[&["export ended early"][..], &PRIMARY_LOSS, &WORKER_LOSS].concat()).await;
}

async fn another_takes_over(client: &Client, primary: &str) {
    poll::until("another primary", PATIENCE, async || {
        let group = group(client, "g1").await;
        let is_over = group["primary"] != primary && group["phase"] == "steady";
        if is_over { Ok(()) } else { Err(group.to_string()) }
    })
    .await;
}

/// Its machine keeps the connection, over which nothing more will come.
async fn a_primary_that_hangs_is_not_waited_for(cluster: &Cluster, client: &Client) {
    let (export, primary) = SlowExport::begin(cluster, client, "memory_entries").await;
    let tell = |what| {
        signal(primary.agent_pid, what);
        signal_tree(primary.postgres_pid, what);
    };
    tell(Signal::STOP);
    another_takes_over(client, &primary.name).await;
    let ended = tokio::time::timeout(PATIENCE, export.end()).await;
    tell(Signal::CONT);
    assert!(ended.expect("the export ends").is_err());
    whole(client).await;
}

async fn is_refused_where_its_end_says_nothing(cluster: &Cluster) {
    let mut stream = TcpStream::connect(("127.0.0.1", cluster.first_port())).await.unwrap();
    stream.write_all(b"GET /v1/collections/memory_entries/export HTTP/1.0\r\nhost: 127.0.0.1\r\n\r\n").await.unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).await.unwrap();
    assert!(answer.starts_with("HTTP/1.0 406") && answer.contains("use HTTP/1.1"), "{answer:.400}");
}
