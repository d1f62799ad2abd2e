//! Verifies that a collection's size and index status are current right after an import.

#![allow(clippy::unwrap_used)]

use cluster_tests::api::indexes::random_entries;
use cluster_tests::support::poll;
use cluster_tests::{Cluster, ClusterOptions, CommandLine};
use serde_json::{Value, json};
use std::time::Duration;

const ROWS: usize = 1_500;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn import_waits_for_the_hnsw_index() {
    let cluster = start("index_status_hnsw").await;
    import_and_wait(&cluster, "hnsw").await;
    cluster.finish(&[]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn import_waits_for_the_quantized_index() {
    let cluster = start("index_status_quantized").await;
    import_and_wait(&cluster, "quantized").await;
    let atoll = CommandLine::new(cluster.client().base_url());
    poll::until("atoll status to show all indexes as ready", Duration::from_secs(30), async || {
        let output = atoll.run(&["status"]).await.expect(0).stdout;
        if output.contains("4 of 4 ready, 3000 rows") { Ok(()) } else { Err(output) }
    })
    .await;
    cluster.finish(&[]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rows_are_recounted_after_an_import_without_a_request() {
    let cluster = start("index_status_recount").await;
    let client = cluster.client();
    let created = client.put("/v1/collections/c", &json!({"dimensions": 8, "index": {"kind": "none"}})).await;
    let ready = json!({"state": "ready", "indexed_entries": 0, "bytes": 0});
    assert_eq!(created.expect(201).json()["index_status"], ready);
    // The list uses cached counts, so it does not trigger a count.
    let wait_for_entries = async |entries: usize| {
        poll::until("the list to show the import", Duration::from_secs(30), async || {
            let list = client.get("/v1/collections").await.expect(200).json();
            if list["collections"][0]["entries"] == entries { Ok(()) } else { Err(list.to_string()) }
        })
        .await;
    };
    for (namespace, total) in [("a", ROWS), ("b", 2 * ROWS)] {
        assert_eq!(client.import("c", random_entries(namespace, ROWS, 8)).await["written"], ROWS);
        wait_for_entries(total).await;
    }
    cluster.finish(&[]).await;
}

/// Starts a cluster whose agents run no periodic row count during the test.
async fn start(name: &'static str) -> Cluster {
    let options = ClusterOptions { shards: 2, ..ClusterOptions::new(name).workers(2) };
    Cluster::start(options.env("ATOLL_AGENT__STATS__INTERVAL_SECONDS", "300")).await
}

async fn import_and_wait(cluster: &Cluster, kind: &str) {
    let (client, atoll) = (cluster.client(), CommandLine::new(cluster.client().base_url()));
    for distribution in ["hash", "reference"] {
        let (name, path) = (format!("c_{distribution}"), format!("/v1/collections/c_{distribution}"));
        let settings = json!({"dimensions": 8, "distribution": distribution, "index": {"kind": kind}});
        client.put(&path, &settings).await.expect(201);
        let import = ["import", "-", "--collection", &name, "--wait-for-index"];
        atoll.run_with_input(&import, random_entries("n", ROWS, 8)).await.expect(0);

        let info = client.get(&path).await.expect(200).json();
        assert_eq!((&info["entries"], &info["index_status"]["state"]), (&json!(ROWS), &json!("ready")), "{info}");
        // A quantized index is ready while it lags by up to a second.
        poll::until("all entries to be indexed", Duration::from_secs(60), async || {
            let info: Value = client.get(&path).await.expect(200).json();
            let is_indexed = info["index_status"]["indexed_entries"] == ROWS && info["index_status"]["bytes"] != 0;
            if is_indexed { Ok(()) } else { Err(info.to_string()) }
        })
        .await;
        atoll.run(&["collection", "show", &name]).await.expect(0).expect_stdout(&[
            kind,
            "ready",
            "indexed entries   1500",
        ]);
    }
}
