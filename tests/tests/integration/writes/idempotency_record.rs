//! Verifies that a write and its idempotency record commit together, although the commit is sent before the
//! server has stored the record.

#![allow(clippy::unwrap_used)]

use cluster_tests::api::entries::entry_path;
use cluster_tests::cluster::sql;
use cluster_tests::{Cluster, ClusterOptions};
use http::Method;
use serde_json::json;

/// A trigger function that fails like a statement timeout.
const CREATE_CANCEL: &str = "create function public.cancel() returns trigger language plpgsql as \
    $$ begin raise query_canceled; end $$";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn write_is_rolled_back_if_its_outcome_cannot_be_recorded() {
    let cluster = Cluster::start(ClusterOptions::new("idempotency_record").workers(1).shards(1)).await;
    let client = cluster.client();
    let dsn = cluster.layout().workers[0].socket_dsn();
    sql::rows(&dsn, CREATE_CANCEL).await;

    for durability in ["quorum", "local"] {
        client.put(&format!("/v1/collections/{durability}"), &json!({"durability": durability})).await.expect(201);
        let shards = client.get("/v1/admin/shards").await.expect(200).json();
        let records = format!("{}._idempotency", shards["shards"][0]["schema"].as_str().unwrap());

        let path = entry_path(durability, "n", "k");
        let put = || client.request(Method::PUT, &path).header("idempotency-key", "1").json(&json!({"value": "v"}));

        let create =
            format!("create trigger cancel before update on {records} for each row execute function public.cancel()");
        sql::rows(&dsn, &create).await;
        put().send().await.expect(504);
        client.get(&path).await.expect(404);

        sql::rows(&dsn, &format!("drop trigger cancel on {records}")).await;
        put().send().await.expect(201);
        // A second execution would find the entry, and return 200.
        put().send().await.expect(201);
    }

    cluster.finish(&[r#""code":"deadline-exceeded""#]).await;
}
