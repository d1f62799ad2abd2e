//! Verifies an export whose primary dies or hangs and is replaced by a standby. The export continues on
//! the new primary, and returns every entry once.

#![allow(clippy::unwrap_used)]

use cluster_tests::cluster::layout::WorkerLayout;
use cluster_tests::cluster::logs::WORKER_LOSS_LOGS;
use cluster_tests::cluster::standbys::{PRIMARY_LOSS_LOGS, group, wait_until_healthy};
use cluster_tests::data::wordnet;
use cluster_tests::support::poll;
use cluster_tests::support::processes::{signal, signal_tree};
use cluster_tests::workload::slow_export::SlowExport;
use cluster_tests::{Cluster, ClusterOptions, TestClient};
use rustix::process::Signal;
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

const FAILOVER_TIMEOUT: Duration = Duration::from_secs(60);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn export_continues_after_a_failover() {
    // The single shard exceeds the connection buffers, so the export blocks on its slow reader.
    let options = ClusterOptions { shards: 1, ..ClusterOptions::new("export_during_failover").short_deadline() }
        .workers(3)
        .replicas(3);
    let mut cluster = Cluster::start(options).await;
    let client = cluster.client();
    wait_until_healthy(&client).await;
    client.wait_until_active("memory_entries").await;
    let entries = wordnet::sample();
    assert_eq!(client.import("memory_entries", wordnet::ndjson(&entries)).await["written"], entries.len());

    let export = SlowExport::start(&client, "memory_entries").await;
    let primary = current_primary(&cluster, &client).await;
    cluster.kill_worker(&primary).await;
    wait_for_new_primary(&client, &primary.name).await;
    assert_complete(export, entries.len()).await;

    cluster.start_member(&primary.name);
    wait_until_healthy(&client).await;
    export_leaves_a_hung_primary(&cluster, &client, entries.len()).await;
    export_over_http_1_0_is_rejected(&cluster).await;
    cluster.finish(&[&PRIMARY_LOSS_LOGS[..], &WORKER_LOSS_LOGS].concat()).await;
}

async fn current_primary(cluster: &Cluster, client: &TestClient) -> WorkerLayout {
    let name = group(client, "g1").await["primary"].clone();
    cluster.layout().workers.into_iter().find(|worker| name == worker.name).unwrap()
}

async fn assert_complete(export: SlowExport, entries: usize) {
    let exported = tokio::time::timeout(FAILOVER_TIMEOUT, export.finish()).await.expect("the export ends").unwrap();
    let ids: BTreeSet<String> =
        exported.iter().map(|entry| format!("{} {}", entry["namespace"], entry["key"])).collect();
    assert_eq!((exported.len(), ids.len()), (entries, entries), "the export must contain every entry exactly once");
}

async fn wait_for_new_primary(client: &TestClient, primary: &str) {
    poll::until("a new primary", FAILOVER_TIMEOUT, async || {
        let group = group(client, "g1").await;
        let has_failed_over = group["primary"] != primary && group["phase"] == "steady";
        if has_failed_over { Ok(()) } else { Err(group.to_string()) }
    })
    .await;
}

/// A stopped primary keeps its TCP connection open but sends nothing more. The export must not wait
/// for it indefinitely.
async fn export_leaves_a_hung_primary(cluster: &Cluster, client: &TestClient, entries: usize) {
    let export = SlowExport::start(client, "memory_entries").await;
    let primary = current_primary(cluster, client).await;
    let signal_primary = |kind| {
        signal(primary.agent_pid, kind);
        signal_tree(primary.postgres_pid, kind);
    };
    signal_primary(Signal::STOP);
    wait_for_new_primary(client, &primary.name).await;
    assert_complete(export, entries).await;
    signal_primary(Signal::CONT);
    wait_until_healthy(client).await;
}

/// HTTP/1.0 has no chunked encoding, so a client could not distinguish a truncated export from a
/// complete one.
async fn export_over_http_1_0_is_rejected(cluster: &Cluster) {
    let mut stream = TcpStream::connect(("127.0.0.1", cluster.first_port())).await.unwrap();
    stream.write_all(b"GET /v1/collections/memory_entries/export HTTP/1.0\r\nhost: 127.0.0.1\r\n\r\n").await.unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).await.unwrap();
    assert!(response.starts_with("HTTP/1.0 406") && response.contains("use HTTP/1.1"), "{response:.400}");
}
