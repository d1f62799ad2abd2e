//! Verifies that an import ends when its collection is dropped, even if the name is reused.

#![allow(clippy::unwrap_used)]

use cluster_tests::workload::slow_import::SlowImport;
use cluster_tests::{Cluster, ClusterOptions};
use serde_json::json;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn import_does_not_write_to_a_recreated_collection() {
    let cluster =
        Cluster::start(ClusterOptions { shards: 2, ..ClusterOptions::new("import_dropped").workers(1) }).await;
    let client = cluster.client();
    let (path, line) = ("/v1/collections/c", "{\"namespace\":\"n\",\"key\":\"k\",\"vector\":[1,2,3]}\n");
    let create = async || {
        client.put(path, &json!({"dimensions": 3})).await.expect(201);
        client.wait_until_active("c").await;
    };
    create().await;
    let import = SlowImport::start(&client, "c");
    import.send(line).await;
    import.wait_until_accepted().await;
    client.delete(path).await.expect(200);
    create().await;
    let last = import.finish().await.unwrap();
    assert_eq!((&last["written"], &last["problem"]["code"]), (&json!(0), &json!("collection-not-found")), "{last}");
    let search = json!({"vector": [1, 2, 3], "all": true});
    let found = client.post("/v1/collections/c/search", &search).await.expect(200).json();
    assert_eq!(found["hits"], json!([]), "{found}");
    cluster.finish(&[]).await;
}
