//! Verifies that an expired entry is hidden from every read, and that writes extend the expiry time.

#![allow(clippy::unwrap_used)]

use cluster_tests::SharedCluster;
use cluster_tests::api::entries::{entry_path, statuses};
use cluster_tests::cluster::sql;
use cluster_tests::support::poll;
use http::Method;
use serde_json::{Value, json};
use std::time::Duration;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn entries_expire_after_their_ttl() {
    let cluster = SharedCluster::join().await;
    let client = &cluster.client();
    let collection = &cluster.create_collection("fleeting", &json!({"dimensions": 2, "ttl_seconds": 10})).await;

    let path = entry_path(collection, "n", "k");
    client.put(&path, &json!({"vector": [1, 2]})).await.expect(201);
    client.get(&path).await.expect(200);
    poll::until("the entry to expire", Duration::from_secs(30), async || match client.get(&path).await.status {
        404 => Ok(()),
        status => Err(status.to_string()),
    })
    .await;
    // An expired entry is hidden from every read path, even if its row has not been deleted yet.
    let search = json!({"vector": [1, 2], "all": true});
    assert_eq!(
        client.post(&format!("/v1/collections/{collection}/search"), &search).await.expect(200).json()["hits"],
        json!([])
    );
    let body = json!({"namespace": "n"});
    assert_eq!(
        client.post(&format!("/v1/collections/{collection}/entries/count"), &body).await.expect(200).json(),
        json!({"count": 0})
    );
    assert_eq!(
        client.post(&format!("/v1/collections/{collection}/entries/list"), &body).await.expect(200).json()["entries"],
        json!([])
    );
    assert_eq!(client.export(collection, None).await, Vec::<Value>::new());
    assert_eq!(
        client.get(&format!("/v1/collections/{collection}/namespaces")).await.expect(200).json()["namespaces"],
        json!([])
    );
    // An expired entry does not count toward a limit, and a write to its key creates a new entry.
    client
        .put(&format!("/v1/collections/{collection}"), &json!({"dimensions": 2, "ttl_seconds": 600}))
        .await
        .expect(200);
    client.put(&entry_path(collection, "n", "z"), &json!({"vector": [1, 2]})).await.expect(201);
    let delete = json!({"namespace": "n", "filter": {"must": [{"field": "tags", "exists": false}]}, "limit": 1});
    let deleted =
        client.post(&format!("/v1/collections/{collection}/entries/delete"), &delete).await.expect(200).json();
    assert_eq!(deleted, json!({"deleted": 1}), "the expired row must not count toward the limit");
    let create_only = client.request(Method::PUT, &path).header("if-none-match", "*").json(&json!({"vector": [1, 2]}));
    create_only.send().await.expect(201);
    let line = r#"{"namespace":"n","key":"k","vector":[1,2]}"#;
    let before = client.get(&path).await.expect(200).json();
    run_on_all_shards(&cluster, collection, "update %I.%I set expires_at = now()").await;
    client.get(&path).await.expect_problem(404, "entry-not-found");
    client.import(collection, line).await;
    let after = client.get(&path).await.expect(200).json();
    assert_eq!(after["created_at"], after["updated_at"]);
    assert!(after["created_at"].as_str() > before["created_at"].as_str(), "{after} is not newer than {before}");

    // A write that changes nothing keeps the version but extends the expiry time.
    let version = after["version"].clone();
    let shorten_ttl = "update %I.%I set expires_at = now() + interval $$60 s$$";
    let body = json!({"vector": [1, 2]});
    let patch = json!({"vector": [1, 2]});
    for write in ["put", "patch", "import"] {
        run_on_all_shards(&cluster, collection, shorten_ttl).await;
        match write {
            "put" => assert_eq!(statuses(&client.put(&path, &body).await.expect(200).json()), ["unchanged"]),
            "patch" => assert_eq!(statuses(&client.patch(&path, &patch).await.expect(200).json()), ["unchanged"]),
            _ => drop(client.import(collection, line).await),
        }
        let fetched = client.get(&path).await.expect(200).json();
        assert_eq!((&fetched["version"], &fetched["updated_at"]), (&version, &after["updated_at"]), "{write}");
        let extended = "select key from %I.%I where expires_at > now() + interval $$120 s$$";
        assert_eq!(run_on_all_shards(&cluster, collection, extended).await, ["k"], "{write}");
    }
    cluster.finish();
}

/// Runs a statement on each shard's table of a collection. `%I.%I` stands for the table.
async fn run_on_all_shards(cluster: &SharedCluster, collection: &str, statement: &str) -> Vec<String> {
    let mut rows = Vec::new();
    for worker in cluster.layout().workers {
        let statements = format!(
            "select format('{statement}', schemaname, tablename) from pg_tables where tablename = '{collection}'"
        );
        for shard_statement in sql::rows(&worker.dsn, &statements).await {
            rows.extend(sql::rows(&worker.dsn, &shard_statement).await);
        }
    }
    rows
}
