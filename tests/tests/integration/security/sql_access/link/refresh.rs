//! Verifies what a refresh changes and keeps, manually and with `--watch`.

use super::super::{ACCESS_RETRY_LOG, TIMEOUT, wait_for_rows};
use super::{COUNT, UserDatabase, create_labels};
use cluster_tests::cluster::reshard::ReshardRequest;
use cluster_tests::cluster::sql::{self, SqlSession};
use cluster_tests::support::poll;
use cluster_tests::{Cluster, ClusterOptions};
use serde_json::json;

const VIEWS: &str =
    "select viewname from pg_views where schemaname = 'atoll' and viewname <> 'memory_entries' order by 1";
const SERVERS: &str = "select srvname from pg_foreign_server order by 1";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs postgres_fdw"]
async fn refresh_is_atomic_and_keeps_dependent_views_and_grants() {
    let cluster = Cluster::start(ClusterOptions { shards: 1, ..ClusterOptions::new("link_refresh") }).await;
    let client = cluster.client();
    let database = UserDatabase::start(&cluster).await;
    database.link(&[]).await.expect(0);

    database.run_as_admin("create role analyst login password 'app-password'").await;
    database.rows("grant usage on schema atoll to analyst; grant select on atoll.notes to analyst").await;
    database.rows("create view total as select count(*) from atoll.notes").await;
    let servers = database.rows(SERVERS).await;

    // This refresh fails at its last view, after it has created or replaced the others.
    create_labels(&client).await;
    client.put("/v1/collections/taken", &json!({"dimensions": null})).await.expect(201);
    database.rows("create table atoll.taken ()").await;
    database.link(&[]).await.expect(1).expect_stderr(&["atoll.taken exists", "next: rename it"]);
    assert_eq!(database.rows(VIEWS).await, ["notes"]);
    assert_eq!(database.rows(SERVERS).await, servers);
    database.assert_equals_single_table().await;

    // A superuser's refresh leaves the link to its owner.
    database.rows("drop table atoll.taken").await;
    database.run_as_admin("create role dba login superuser password 'app-password'").await;
    ReshardRequest::split(0).run(&client).await;
    database.atoll.run(&["sql", "link", &database.url.replace("//app:", "//dba:")]).await.expect(0);
    assert_eq!(database.rows(VIEWS).await, ["labels", "notes", "taken"]);
    assert_eq!(database.rows(SERVERS).await.len(), 1);
    assert_eq!(database.rows("table total").await, ["120"]);

    let analyst = database.url.replace("//app:", "//analyst:");
    assert_eq!(sql::rows(&analyst, COUNT).await, ["120"]);
    assert!(sql::rows(&analyst, "select umoptions from pg_user_mappings").await.is_empty());
    assert_eq!(database.atoll.json(&["sql", "list"]).await["logins"].as_array().unwrap().len(), 1);

    let unlink = ["sql", "unlink", &database.url];
    database.atoll.run(&unlink).await.expect(1).expect_stderr(&["total depends on", "next: drop those objects"]);
    database.rows("drop view total").await;
    database.atoll.run(&unlink).await.expect(0).expect_stderr(&["atoll sql revoke link_"]);
    assert!(database.rows(SERVERS).await.is_empty());
    assert!(database.rows("select nspname from pg_namespace where nspname ~ '^atoll'").await.is_empty());

    database.server.kill().await;
    cluster.finish(&[ACCESS_RETRY_LOG]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs postgres_fdw"]
async fn view_of_a_dropped_collection_is_removed_or_fails() {
    let cluster = Cluster::start(ClusterOptions { shards: 2, ..ClusterOptions::new("link_collections") }).await;
    let client = cluster.client();
    let database = UserDatabase::start(&cluster).await;
    create_labels(&client).await;
    database.link(&[]).await.expect(0);
    database.rows("create view total as select count(*) from atoll.notes").await;

    client.delete("/v1/collections/labels").await.expect(200);
    client.delete("/v1/collections/notes").await.expect(200);
    database.assert_fails(COUNT, "does not exist").await;

    database.link(&[]).await.expect(0).expect_stderr(&["atoll.notes now raises an error"]);
    assert_eq!(database.rows(VIEWS).await, ["notes"]);
    database.assert_fails("table total", "was dropped").await;

    client.put("/v1/collections/notes", &json!({"dimensions": 5})).await.expect(201);
    database.link(&[]).await.expect(0);
    assert_eq!(database.rows("table total").await, ["0"]);

    // A view cannot change the type of its vectors while another view depends on it.
    client.delete("/v1/collections/notes").await.expect(200);
    client.put("/v1/collections/notes", &json!({"dimensions": 2, "vector_type": "float16"})).await.expect(201);
    client.put("/v1/collections/notes/namespaces/a/entries/k", &json!({"vector": [1, 2]})).await.expect(201);
    database.link(&[]).await.expect(0).expect_stderr(&["atoll.notes now raises an error"]);

    database.rows("drop view total").await;
    database.link(&[]).await.expect(0);
    let vectors = database.rows("select pg_typeof(embedding) || ' ' || embedding::text from atoll.notes").await;
    assert_eq!(vectors, ["halfvec [1,2]"]);

    database.server.kill().await;
    cluster.finish(&[ACCESS_RETRY_LOG]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs postgres_fdw"]
async fn watch_follows_the_cluster_and_no_query_gets_a_wrong_count() {
    let options = ClusterOptions { shards: 2, ..ClusterOptions::new("link_watch") };
    let cluster = Cluster::start(options.workers(2).short_intervals()).await;
    let client = cluster.client();
    let database = UserDatabase::start(&cluster).await;

    let changes = async {
        database.wait_until_current().await;

        let splits = async {
            ReshardRequest::split(0).to("g2").run(&client).await;
            ReshardRequest::spread("n1", 2).run(&client).await;
            database.wait_until_current().await;
        };
        let counts = async {
            loop {
                if let Ok(count) = sql::try_rows(&database.url, COUNT).await {
                    assert_eq!(count, ["120"]);
                }
            }
        };
        tokio::select! {
            () = Box::pin(splits) => {}
            () = Box::pin(counts) => {}
        }
        database.assert_equals_single_table().await;

        // An open transaction makes a refresh time out, and the next attempt succeeds.
        let reader = SqlSession::open(&database.url).await;
        reader.run(&format!("begin; {COUNT}")).await;
        create_labels(&client).await;

        let waiters = "select count(*) from pg_locks where relation = 'atoll.notes'::regclass and not granted";
        wait_for_rows(&database.url, waiters, &["1"]).await;
        wait_for_rows(&database.url, waiters, &["0"]).await;
        drop(reader);
        poll::until("the new view", TIMEOUT, async || sql::try_rows(&database.url, "table atoll.labels").await).await;
    };

    let arguments = ["sql", "link", &database.url, "--watch"];
    let output = database.atoll.run_and_interrupt(&arguments, Box::pin(changes)).await.expect(0);
    output.expect_stdout(&["on 2 shards", "on 5 shards"]).expect_stderr(&["will retry", "lock timeout"]);

    database.server.kill().await;
    cluster.finish(&[ACCESS_RETRY_LOG]).await;
}
