//! Verifies that a healthy group with a standby has no finding, whatever its collections' settings.

#![allow(clippy::unwrap_used)]

use cluster_tests::api::entries::entry_path;
use cluster_tests::api::findings;
use cluster_tests::cluster::standbys;
use cluster_tests::support::poll;
use cluster_tests::{Cluster, ClusterOptions, TestClient};
use serde_json::{Value, json};
use std::time::Duration;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_combination_of_collection_settings_causes_a_finding() {
    let options = ClusterOptions { shards: 1, ..ClusterOptions::new("healthy_cluster") };
    let cluster = Cluster::start(options.workers(3).replicas(3).short_intervals()).await;
    let client = cluster.client();
    standbys::wait_until_healthy(&client).await;

    for durability in ["quorum", "local", "ephemeral"] {
        for distribution in ["hash", "reference"] {
            for kind in ["quantized", "hnsw", "none"] {
                let name = format!("{durability}_{distribution}_{kind}");
                let settings = settings(durability, distribution, kind);
                client.put(&format!("/v1/collections/{name}"), &settings).await.expect(201);
                client.put(&entry_path(&name, "n", "k"), &json!({"value": "tea", "vector": [1, 0]})).await.expect(201);
            }
        }
    }
    for (from, to) in [("quorum", "ephemeral"), ("ephemeral", "quorum")] {
        let path = format!("/v1/collections/{from}_hash_quantized");
        client.put(&path, &settings(to, "hash", "quantized")).await.expect(200);
    }

    // An index that is still building has no finding yet. These gauges also feed the alerts.
    for (port, worker) in (cluster.first_port() + 100..).zip(cluster.layout().workers) {
        let agent = TestClient::new(&format!("http://127.0.0.1:{port}"));
        poll::until(&format!("all indexes of {} to be ready", worker.name), Duration::from_secs(60), async || {
            let metrics = agent.get("/metrics").await.expect(200).text();
            let is_nonzero = |line: &&str| line.contains("_index_tables{") && !line.ends_with(" 0");
            let states: Vec<&str> = metrics.lines().filter(is_nonzero).collect();
            if states.len() == 1 && states[0].contains("ready") { Ok(()) } else { Err(format!("{states:?}")) }
        })
        .await;
    }
    findings::wait_for_none(&client).await;
    cluster.finish(&[]).await;
}

fn settings(durability: &str, distribution: &str, index_kind: &str) -> Value {
    json!({"dimensions": 2, "durability": durability, "distribution": distribution,
           "index": {"kind": index_kind}, "text_index": {}, "ttl_seconds": 3_600})
}
