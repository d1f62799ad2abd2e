//! Verifies that a patch of a collection changes only the settings that it names.

#![allow(clippy::unwrap_used)]

use cluster_tests::{Cluster, ClusterOptions};
use futures::future::join_all;
use serde_json::json;

const NOTES: &str = "/v1/collections/notes";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn patch_keeps_the_settings_that_it_omits() {
    let options = ClusterOptions { shards: 1, ..ClusterOptions::new("collection_patch") };
    let cluster = Cluster::start(options.workers(1)).await;
    let client = cluster.client();
    client.patch(NOTES, &json!({})).await.expect_problem(404, "collection-not-found");
    let settings = json!({"dimensions": 2, "metric": "l2", "index": {"kind": "none"}, "ttl_seconds": 60});
    client.put(NOTES, &settings).await.expect(201);

    let create_only = format!("{NOTES}?create_only=true");
    client.put(&create_only, &settings).await.expect(200);
    client.put(&create_only, &json!({"dimensions": 2, "metric": "l2"})).await.expect_problem(409, "already-exists");

    let patches = [
        json!({"index": {"profile": "speed"}}),
        json!({"text_index": {}}),
        json!({"durability": "local"}),
        json!({"ttl_seconds": null}),
    ];
    for response in join_all(patches.iter().map(|patch| client.patch(NOTES, patch))).await {
        response.expect(200);
    }

    client.patch(NOTES, &json!({"metric": "dot"})).await.expect_problem(409, "collection-settings-conflict");
    for invalid in [json!({"ttl_seconds": 0}), json!({"ttl": 1}), json!({"embedder": "none"}), json!([])] {
        client.patch(NOTES, &invalid).await.expect_problem(422, "validation-failed");
    }

    let info = client.patch(NOTES, &json!({})).await.expect(200).json();
    let expected = json!({"dimensions": 2, "metric": "l2", "index": {"kind": "none", "profile": "speed"},
                          "text_index": {"language": "english", "fields": ["value"], "fold_accents": true},
                          "durability": "local", "ttl_seconds": null});
    for (name, value) in expected.as_object().unwrap() {
        assert_eq!(&info[name], value, "{name}");
    }
    cluster.finish(&[]).await;
}
