//! Verifies that a prefix finds every namespace at once, however its rows arrived, and that the agent
//! prunes the namespace directory without losing one.

#![allow(clippy::unwrap_used)]

use cluster_tests::api::entries::entry_path;
use cluster_tests::cluster::reshard::{self, ReshardRequest};
use cluster_tests::cluster::sql::{self, SqlSession};
use cluster_tests::cluster::{moves, recovery};
use cluster_tests::support::poll;
use cluster_tests::{Cluster, ClusterOptions, TestClient};
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::time::Duration;

/// The agent maintains the directory once a minute.
const MAINTENANCE_TIMEOUT: Duration = Duration::from_secs(200);
const UNCOVERED_TABLES: &str = "select count(*) from pg_trigger where tgname = 'atoll_inserted' and not exists (\
    select from atoll.namespaces where table_oid = tgrelid and trigger_xmins[1] = pg_trigger.xmin)";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn prefix_finds_each_namespace_across_moves_and_resharding() {
    let cluster = Cluster::start(ClusterOptions::new("directory_moves").workers(2).shards(8).without_cache()).await;
    let client = cluster.client();
    client.put("/v1/collections/c", &json!({"dimensions": 2})).await.expect(201);

    let mut names = Vec::new();
    for number in 0..12 {
        names.push(format!("t:{number:02}"));
        write(&client, "c", &names[number]).await;
        assert_finds(&client, &names).await;
    }

    let (shard, _) = moves::shard_of(&client, "c", &names[0]).await;
    let id = moves::start(&client, shard, recovery::other_group(&client, shard).await).await;
    while is_move_running(&client, id).await {
        assert_finds(&client, &names).await;
    }
    moves::wait_for_cleanup(&cluster, &client).await;
    assert_finds(&client, &names).await;

    for job in [ReshardRequest::split(shard), ReshardRequest::spread(&names[1], 4)] {
        job.run(&client).await;
        assert_finds(&client, &names).await;
        reshard::wait_for_cleanup(&cluster, &client).await;
    }

    for worker in &cluster.layout().workers {
        assert_eq!(sql::rows(&worker.owner_dsn(), UNCOVERED_TABLES).await, ["0"], "a copy is covered from its start");
    }
    cluster.finish(&[]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn prefix_finds_a_namespace_that_was_added_while_its_trigger_was_disabled() {
    let cluster = Cluster::start(ClusterOptions::new("directory_triggers").shards(4).without_cache()).await;
    let client = cluster.client();
    let dsn = cluster.layout().workers[0].owner_dsn();
    client.put("/v1/collections/c", &json!({"dimensions": 2})).await.expect(201);

    // Each change has its own table, because a table stays uncovered for up to a minute.
    let tables = sql::rows(&dsn, "select oid::regclass from pg_class where relname = 'c' order by oid").await;
    let renaming = format!("{}; update {} set namespace = 't:0'", insert_sql(&tables[0], "x"), tables[0]);
    let replication = format!("set local session_replication_role = replica; {}", insert_sql(&tables[1], "t:1"));
    let changes =
        [("atoll_namespace_changed", "always", renaming), ("atoll_inserted_by_replication", "replica", replication)];

    let admin = SqlSession::open(&dsn).await;
    let mut names = Vec::new();
    for (table, (trigger, mode, change)) in tables.iter().zip(changes) {
        let disable = format!("alter table {table} disable trigger {trigger}");
        let enable = format!("alter table {table} enable {mode} trigger {trigger}");
        admin.run(&format!("begin; {disable}; {change}; {enable}; commit")).await;

        names.push(format!("t:{}", names.len()));
        assert_finds(&client, &names).await;
    }

    cluster.finish(&[]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn manual_changes_and_pruning_lose_no_namespace() {
    let cluster = Cluster::start(ClusterOptions::new("directory_pruning").workers(1).shards(4).without_cache()).await;
    let client = cluster.client();
    let dsn = cluster.layout().workers[0].owner_dsn();
    for collection in ["c", "dropped"] {
        client.put(&format!("/v1/collections/{collection}"), &json!({"dimensions": 2})).await.expect(201);
        write(&client, collection, "other").await;
    }
    client.delete("/v1/collections/dropped").await;

    // Manual SQL adds a namespace in each way that fires another trigger, or none.
    let tables = sql::rows(&dsn, "select oid::regclass from pg_class where relname = 'c' order by oid").await;
    let admin = SqlSession::open(&dsn).await;
    let changes = [
        insert_sql(&tables[1], "t:0"),
        format!("{}; update {} set namespace = 't:1' where namespace = 'x'", insert_sql(&tables[1], "x"), tables[1]),
        format!("set local session_replication_role = replica; {}", insert_sql(&tables[2], "t:2")),
        format!(
            "alter table {0} disable trigger atoll_inserted; {1}; alter table {0} enable trigger atoll_inserted",
            tables[3],
            insert_sql(&tables[3], "t:3")
        ),
    ];
    let mut names = Vec::new();
    for change in changes {
        admin.run(&format!("begin; {change}; commit")).await;
        names.push(format!("t:{}", names.len()));
        assert_finds(&client, &names).await;
    }

    // A page skips a long run of emptied namespaces.
    for number in 0..40 {
        admin.run(&insert_sql(&tables[1], &format!("t:1-emptied-{number}"))).await;
    }
    admin.run(&format!("delete from {} where namespace like '%emptied%'", tables[1])).await;
    assert_finds(&client, &names).await;

    // An open transaction relies on the entry of an emptied namespace while the agent prunes.
    admin.run(&format!("{}; delete from {} where namespace = 't:4'", insert_sql(&tables[0], "t:4"), tables[0])).await;
    admin.run("set idle_in_transaction_session_timeout = 0").await;
    admin.run(&format!("begin; {}", insert_sql(&tables[0], "t:4"))).await;

    let obsolete = "select count(*) from atoll.namespaces where collection = 'dropped' or namespace like '%emptied%'";
    poll::until("the agent to prune the directory and cover all tables", MAINTENANCE_TIMEOUT, async || {
        let counts = [sql::rows(&dsn, obsolete).await, sql::rows(&dsn, UNCOVERED_TABLES).await].concat();
        if counts == ["0", "0"] { Ok(()) } else { Err(format!("obsolete entries and uncovered tables: {counts:?}")) }
    })
    .await;

    admin.run("commit").await;
    names.push("t:4".to_owned());
    assert_finds(&client, &names).await;

    cluster.finish(&[]).await;
}

async fn write(client: &TestClient, collection: &str, namespace: &str) {
    client.put(&entry_path(collection, namespace, "k"), &json!({"vector": [1, 0]})).await.expect(201);
}

fn insert_sql(table: &str, namespace: &str) -> String {
    format!(
        "insert into {table} (namespace, key, embedding, version, created_at, updated_at) \
         values ('{namespace}', 'k', '[1,0]', 1, now(), now())"
    )
}

async fn is_move_running(client: &TestClient, id: u64) -> bool {
    let job = client.get(&format!("/v1/admin/moves/{id}")).await.expect(200).json();
    assert!(job["phase"] != "failed" && job["phase"] != "cancelled", "{job}");

    job["phase"] != "done"
}

/// Asserts that each kind of request for the prefix `t:` finds exactly `names`, which have one entry each.
async fn assert_finds(client: &TestClient, names: &[String]) {
    let expected: BTreeSet<&str> = names.iter().map(String::as_str).collect();

    let search = json!({"prefix": "t:", "vector": [1, 0], "k": 100});
    let response = client.post("/v1/collections/c/search", &search).await.expect(200).json();
    assert_eq!(namespaces_of(&response["hits"]), expected);

    let page = client.post("/v1/collections/c/entries/list", &json!({"prefix": "t:"})).await.expect(200).json();
    assert_eq!(namespaces_of(&page["entries"]), expected);

    let count = client.post("/v1/collections/c/entries/count", &json!({"prefix": "t:"})).await.expect(200).json();
    assert_eq!(count["count"], names.len());

    let mut listed = Vec::new();
    let mut cursor = String::new();
    loop {
        let path = format!("/v1/collections/c/namespaces?prefix=t:&limit=3{cursor}");
        let page = client.get(&path).await.expect(200).json();
        listed.extend(page["namespaces"].as_array().unwrap().iter().map(|name| name.as_str().unwrap().to_owned()));

        let Some(next) = page["next_cursor"].as_str() else { break };
        cursor = format!("&cursor={next}");
    }
    assert_eq!(listed, names);
}

fn namespaces_of(entries: &Value) -> BTreeSet<&str> {
    entries.as_array().unwrap().iter().map(|entry| entry["namespace"].as_str().unwrap()).collect()
}
