//! Verifies that a request on a worker with hundreds of shards neither overflows the worker's queue nor
//! reads tables that cannot hold a match.

#![allow(clippy::unwrap_used)]

use cluster_tests::cluster::logs::TABLE_LOCK_LOG;
use cluster_tests::cluster::moves::shard_of;
use cluster_tests::cluster::sql::{self, SqlSession};
use cluster_tests::{Cluster, ClusterOptions, TestClient};
use serde_json::{Value, json};
use std::collections::BTreeMap;

/// More shards than the worker's queue has places.
const SHARDS: u16 = 334;
const TENANTS: usize = 500;
const AGENTS_PER_TENANT: usize = 4;
const LARGE_NAMESPACE: &str = "org250:agent0";
const LARGE_NAMESPACE_ROWS: usize = 700;

/// An entry's namespace and key.
type Id = (String, String);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_cost_what_they_touch() {
    // Each backend's first statement on each table is slow on a busy machine.
    let options = ClusterOptions::new("many_shards").long_deadline();
    let cluster = Cluster::start(options.workers(1).shards(SHARDS).without_cache()).await;
    let client = cluster.client();
    let settings = json!({"dimensions": 2, "text_index": {}});
    let created = client.put("/v1/collections/c", &settings).await;
    assert!([201, 202].contains(&created.status), "{}", created.text());
    client.wait_until_active("c").await;

    let ids = write_entries(&client).await;
    check_namespace_pages(&client, &ids).await;
    check_entry_pages(&client, &ids).await;
    check_requests_for_all_shards(&client, &ids).await;
    check_prefix_reads_only_its_tables(&cluster, &client).await;

    cluster.finish(&[TABLE_LOCK_LOG]).await;
}

/// The first rows of all shards take 4 times the key's share of memory.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn page_of_large_values_fits_in_memory_with_many_shards() {
    let options = ClusterOptions::new("many_shards_memory").env("ATOLL__LIMITS__MEMORY_BYTES", (12 << 20).to_string());
    let cluster = Cluster::start(options.long_deadline().workers(1).shards(96)).await;
    let client = cluster.client();
    client.put("/v1/collections/c", &json!({"dimensions": 2})).await.expect(201);

    let ids: Vec<Id> = (100..600).map(|number| (format!("n{number}"), "k".to_owned())).collect();
    let entry = json!({"vector": [1, 1], "value": "v".repeat(64 << 10)});
    for (namespace, key) in &ids {
        client.put(&format!("/v1/collections/c/namespaces/{namespace}/entries/{key}"), &entry).await.expect(201);
    }

    // The first requests prepare the statements, which keeps their batches from overlapping.
    let request = json!({"all": true, "limit": 15, "order": "key:asc"});
    for _ in 0..10 {
        let page = client.post("/v1/collections/c/entries/list", &request).await.expect(200).json();
        assert_eq!(ids_of(&page["entries"]), ids[..15]);
    }

    cluster.finish(&[]).await;
}

/// Rounds of the page's size would need 50,000 statements.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn namespace_list_skips_the_names_of_a_dropped_table() {
    let cluster = Cluster::start(ClusterOptions::new("dropped_names").workers(1).shards(1)).await;
    let client = cluster.client();
    client.put("/v1/collections/c", &json!({"dimensions": 2})).await.expect(201);
    client.put("/v1/collections/c/namespaces/z/entries/k", &json!({"vector": [1, 1]})).await.expect(201);

    let obsolete = "insert into atoll.namespaces select 'c', 'a' || i, 1 from generate_series(1, 100000) as i";
    sql::rows(&cluster.layout().workers[0].owner_dsn(), obsolete).await;

    let page = client.get("/v1/collections/c/namespaces?limit=1").await.expect(200).json();
    assert_eq!(page["namespaces"], json!(["z"]));
    cluster.finish(&[]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn search_in_a_batch_does_not_lose_its_deadline_to_earlier_searches() {
    const CONCURRENT_SEARCHES: usize = 8;

    let cluster = Cluster::start(ClusterOptions::new("batch_deadlines").workers(1).shards(16).without_cache()).await;
    let client = cluster.client();
    client.put("/v1/collections/c", &json!({"dimensions": 2})).await.expect(201);
    client.put("/v1/collections/c/namespaces/free/entries/k", &json!({"vector": [1, 1]})).await.expect(201);

    let (locked_shard, _) = shard_of(&client, "c", "locked").await;
    assert_ne!(shard_of(&client, "c", "free").await.0, locked_shard);
    let locker = SqlSession::open(&cluster.layout().workers[0].owner_dsn()).await;
    locker.run("set idle_in_transaction_session_timeout = 0").await;
    locker.run(&format!("begin; lock table s{locked_shard:04}_g1.c")).await;

    // Each wave of locked searches ends shortly before its deadline.
    let search = |namespace: &str| json!({"vector": [1, 0], "namespaces": [namespace]});
    let mut searches = vec![search("locked"); 2 * CONCURRENT_SEARCHES];
    searches.push(search("free"));

    let response = client.post("/v1/collections/c/search/batch", &json!({"searches": searches})).await;
    let answers = response.expect(200).json()["answers"].take();
    assert!(answers[0]["problem"].is_object(), "{answers}");
    assert_eq!(answers[2 * CONCURRENT_SEARCHES]["answer"]["hits"][0]["key"], "k", "{answers}");

    locker.run("rollback").await;
    cluster.finish(&[TABLE_LOCK_LOG, "a search in a batch failed"]).await;
}

/// Writes batches that each span nearly all shards. Returns the IDs in the order of `metadata.n`.
async fn write_entries(client: &TestClient) -> Vec<Id> {
    let mut ids = Vec::new();
    for tenant in 0..TENANTS {
        ids.extend((0..AGENTS_PER_TENANT).map(|agent| (format!("org{tenant}:agent{agent}"), "k".to_owned())));
    }
    ids.extend((0..LARGE_NAMESPACE_ROWS).map(|row| (LARGE_NAMESPACE.to_owned(), format!("k{row}"))));

    let mut entries = Vec::new();
    for (n, (namespace, key)) in ids.iter().enumerate() {
        let metadata = json!({"n": n});
        entries
            .push(json!({"namespace": namespace, "key": key, "value": "tea", "metadata": metadata, "vector": [1, n]}));
    }

    for batch in entries.chunks(1_000) {
        let response = client.post("/v1/collections/c/entries", &json!({"entries": batch})).await.expect(200).json();
        assert_eq!(response["failed"], 0);
    }

    ids
}

async fn check_namespace_pages(client: &TestClient, ids: &[Id]) {
    let mut expected = BTreeMap::<String, u64>::new();
    for (namespace, _) in ids {
        *expected.entry(namespace.clone()).or_default() += 1;
    }

    let mut listed = Vec::new();
    let mut cursor = String::new();
    loop {
        let path = format!("/v1/collections/c/namespaces?limit=1000&counts=true{cursor}");
        let page = client.get(&path).await.expect(200).json();
        for name in page["namespaces"].as_array().unwrap().iter().map(|name| name.as_str().unwrap()) {
            listed.push((name.to_owned(), page["counts"][name].as_u64().unwrap()));
        }

        let Some(next) = page["next_cursor"].as_str() else { break };
        cursor = format!("&cursor={next}");
    }

    assert_eq!(listed, Vec::from_iter(expected));
}

/// In each order, the large namespace fills a part of a page, so its shard needs a second read.
async fn check_entry_pages(client: &TestClient, ids: &[Id]) {
    let mut by_key = ids.to_vec();
    by_key.sort();
    let by_number_descending: Vec<Id> = ids.iter().rev().cloned().collect();

    for (order, expected) in [("key:asc", by_key), ("metadata.n:desc", by_number_descending)] {
        let mut listed = Vec::new();
        let mut request = json!({"all": true, "limit": 1_000, "order": order});
        loop {
            let page = client.post("/v1/collections/c/entries/list", &request).await.expect(200).json();
            listed.extend(ids_of(&page["entries"]));
            if page["next_cursor"].is_null() {
                break;
            }

            assert_eq!(listed.len() % 1_000, 0, "only the last page is short");
            request["cursor"] = page["next_cursor"].clone();
        }

        assert_eq!(listed, expected, "{order}");
    }
}

async fn check_requests_for_all_shards(client: &TestClient, ids: &[Id]) {
    let requested: Vec<Value> = ids[..1_000].iter().map(|(name, key)| json!({"namespace": name, "key": key})).collect();
    let found = client.post("/v1/collections/c/entries/get", &json!({"ids": requested})).await.expect(200).json();
    assert_eq!(ids_of(&found["entries"]), ids[..1_000]);

    // This prefix has too many namespaces for one lookup.
    for mut request in [json!({"all": true}), json!({"prefix": "org"})] {
        let count = client.post("/v1/collections/c/entries/count", &request).await.expect(200).json();
        assert_eq!(count["count"], ids.len());

        request["vector"] = json!([1, 0]);
        request["exact"] = json!(true);
        request["k"] = json!(3);
        let response = client.post("/v1/collections/c/search", &request).await.expect(200).json();
        assert_eq!(ids_of(&response["hits"]), ids[..3]);
    }
}

/// Locks every table that has no row of one tenant. A request that touched one would time out.
async fn check_prefix_reads_only_its_tables(cluster: &Cluster, client: &TestClient) {
    let dsn = cluster.layout().workers[0].owner_dsn();
    let other_tables = "select oid::regclass from pg_class where relname = 'c' \
        and oid not in (select table_oid from atoll.namespaces where starts_with(namespace, 'org7:'))";
    let other_tables = sql::rows(&dsn, other_tables).await;
    assert!(other_tables.len() >= usize::from(SHARDS) - AGENTS_PER_TENANT);

    let locker = SqlSession::open(&dsn).await;
    locker.run(&format!("begin; lock table {}", other_tables.join(", "))).await;

    let names: Vec<String> = (0..AGENTS_PER_TENANT).map(|agent| format!("org7:agent{agent}")).collect();
    let expected: Vec<Id> = names.iter().map(|name| (name.clone(), "k".to_owned())).collect();

    let searches = [
        json!({"prefix": "org7:", "vector": [1, 0]}),
        json!({"prefix": "org7:", "text": "tea", "mode": "keyword"}),
        json!({"prefix": "org7:", "text": "tea", "vector": [1, 0], "mode": "hybrid"}),
    ];
    for search in searches {
        let response = client.post("/v1/collections/c/search", &search).await.expect(200).json();
        assert_eq!(ids_of(&response["hits"]), expected, "{search}");
        assert_eq!(response["coverage"]["shards"], json!({"total": SHARDS, "ok": SHARDS, "failed": 0}));
    }

    let list = json!({"prefix": "org7:", "order": "key:asc"});
    let page = client.post("/v1/collections/c/entries/list", &list).await.expect(200).json();
    assert_eq!(ids_of(&page["entries"]), expected);

    let count = client.post("/v1/collections/c/entries/count", &json!({"prefix": "org7:"})).await.expect(200).json();
    assert_eq!(count["count"], AGENTS_PER_TENANT);

    let page = client.get("/v1/collections/c/namespaces?prefix=org7:&counts=true").await.expect(200).json();
    assert_eq!(page["namespaces"], json!(names));

    let unused = json!({"prefix": "unused:", "vector": [1, 0]});
    let response = client.post("/v1/collections/c/search", &unused).await.expect(200).json();
    assert_eq!((&response["hits"], &response["complete"]), (&json!([]), &json!(true)));

    locker.run("rollback").await;
}

fn ids_of(entries: &Value) -> Vec<Id> {
    let text = |value: &Value| value.as_str().unwrap().to_owned();

    entries.as_array().unwrap().iter().map(|entry| (text(&entry["namespace"]), text(&entry["key"]))).collect()
}
