//! Verifies that the only coordinator records its new addresses and keeps its catalog.

#![allow(clippy::unwrap_used)]

use cluster_tests::support::poll;
use cluster_tests::{Cluster, ClusterOptions, TestClient};
use http::Method;
use serde_json::json;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(60);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_coordinator_records_its_new_addresses() {
    let mut cluster =
        Cluster::start(ClusterOptions { shards: 2, ..ClusterOptions::new("coordinator_address").workers(1) }).await;
    let path = "/v1/collections/c/namespaces/n/entries/k";
    cluster.client().put("/v1/collections/c", &json!({"dimensions": 3})).await.expect(201);
    cluster.client().put(path, &json!({"vector": [1, 2, 3]})).await.expect(201);

    cluster.kill(cluster.layout().coordinators[0].pid).await;
    let config = cluster.dev_dir().join("config/coordinator-1.toml");
    let text = std::fs::read_to_string(&config).unwrap();
    std::fs::write(&config, text.replace("127.0.0.1", "127.0.0.3")).unwrap();
    cluster.start_member("coordinator-1");

    let url = format!("http://127.0.0.3:{}", cluster.first_port());
    let client = TestClient::new(&url);
    poll::until("the catalog to list the new address", TIMEOUT, async || {
        let response = client.request(Method::GET, "/v1/admin/cluster").try_send().await?;
        let is_recorded = response.status == 200 && response.json()["coordinators"][0]["http"] == url;
        if is_recorded { Ok(()) } else { Err(response.text()) }
    })
    .await;
    client.get(path).await.expect(200);
    // The log check fails on a warning about the addresses.
    cluster.finish(&[]).await;
}
