//! Verifies that a logical backup brings back the parts of the catalog that clients depend on.

#![allow(clippy::unwrap_used)]

use cluster_tests::api::command_line::path_arg;
use cluster_tests::api::keys;
use cluster_tests::cluster::recovery::write_entries;
use cluster_tests::cluster::reshard::{self, ReshardRequest};
use cluster_tests::cluster::sql;
use cluster_tests::support::poll;
use cluster_tests::{Cluster, ClusterOptions, CommandLine};
use serde_json::json;
use std::fs;
use std::time::Duration;

const POLICY_PATH: &str = "/v1/admin/rebalance/policy";

#[tokio::test]
async fn restore_brings_back_the_catalog_and_lists_what_it_left_out() {
    let options = ClusterOptions { shards: 1, ..ClusterOptions::new("backup_catalog").workers(1) };
    let mut cluster = Cluster::start(options).await;
    let client = cluster.client();
    let atoll = CommandLine::new(client.base_url());

    client.put("/v1/collections/c", &json!({"dimensions": 2})).await.expect(201);
    write_entries(&client, "c", 0..40, "saved").await;
    atoll.run(&["alias", "set", "current", "c"]).await.expect(0);
    client.put(POLICY_PATH, &json!({"threshold": 0.25})).await.expect(200);
    ReshardRequest::spread("n1", 2).run(&client).await;
    ReshardRequest::isolate("n2").run(&client).await;
    let login = client.post("/v1/admin/sql/logins", &json!({"name": "bi", "all_namespaces": true})).await;
    let login = login.expect(200).json();
    let admin = client.with_key(&keys::create(&client, "admin", &[]).await);
    let reader = client.with_key(&keys::create(&admin, "read", &["n1"]).await);

    let plain = admin.get("/v1/admin/backup").await.expect(200).text();
    assert!(!plain.contains("digest") && !plain.contains("SCRAM"), "hashes are included only on request");
    let file = cluster.scratch_dir().join("backup.jsonl");
    fs::write(&file, admin.get("/v1/admin/backup?credentials=true").await.expect(200).text()).unwrap();

    cluster.destroy(&[]).await;
    cluster.start_all().await;
    let output = atoll.run(&["restore", path_arg(&file)]).await.expect(0);
    assert_eq!(client.export("current", None).await.len(), 40);
    assert_eq!(reshard::namespace_shards(&client, "c", "n1").await.len(), 2);
    assert_ne!(reshard::namespace_shards(&client, "c", "n2").await, [0]);
    assert_eq!(client.get(POLICY_PATH).await.expect(200).json()["threshold"], 0.25);
    output.expect_stderr(&["not restored: the API keys", "not restored: the SQL logins bi: pass --credentials"]);

    atoll.run(&["alias", "set", "current", "memory_entries"]).await.expect(0);
    let output = atoll.run(&["restore", path_arg(&file), "--credentials"]).await.expect(0);
    output.expect_stderr(&["not restored: alias current of c: it keeps pointing to memory_entries"]);
    client.get("/v1/collections").await.expect(401);
    admin.get("/v1/admin/keys").await.expect(200);
    reader.get("/v1/collections/c/namespaces/n1/entries/k1").await.expect(200);
    reader.get("/v1/collections/c/namespaces/n2/entries/k2").await.expect(403);

    let worker = cluster.layout().workers.remove(0);
    let (_, address) = worker.dsn.split_once('@').unwrap();
    let role = login["login"]["role"].as_str().unwrap();
    let dsn = format!("postgresql://{role}:{}@{address}", login["password"].as_str().unwrap());
    poll::until("the login to work", Duration::from_secs(60), async || sql::try_rows(&dsn, "select 1").await).await;
    cluster.finish(&[]).await;
}
