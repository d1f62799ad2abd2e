//! Verifies that the creation of a collection completes automatically after a worker outage or the
//! loss of the leader, and leaves exactly one table in each shard.

#![allow(clippy::unwrap_used)]

use cluster_tests::cluster::logs::WORKER_LOSS_LOGS;
use cluster_tests::cluster::sql;
use cluster_tests::support::poll;
use cluster_tests::{Cluster, ClusterOptions, TestClient};
use http::Method;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::time::Duration;

const POLL_TIMEOUT: Duration = Duration::from_secs(60);
const COLLECTION_COUNT: usize = 20;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn interrupted_collection_creation_completes_automatically() {
    let mut cluster = Cluster::start(
        ClusterOptions::new("interrupted_collection_creation").workers(3).shards(6).short_deadline().coordinators(3),
    )
    .await;
    creation_completes_after_a_group_outage(&mut cluster).await;
    creation_completes_after_leader_and_agent_crashes(&mut cluster).await;
    let allowed_logs = [
        "\"target\":\"openraft::",
        r#""code":"shard-unavailable""#,
        r#""code":"deadline-exceeded""#,
        r#""code":"write-outcome-unknown""#,
        // An election may take longer than a request's timeout.
        r#""code":"no-leader""#,
    ];
    cluster.finish(&[&allowed_logs[..], &WORKER_LOSS_LOGS].concat()).await;
}

/// A group is a primary and its standbys. This cluster has no standbys, so killing one worker takes
/// its group down.
async fn creation_completes_after_a_group_outage(cluster: &mut Cluster) {
    let client = cluster.client();
    let down = cluster.layout().workers[2].clone();
    cluster.kill_worker(&down).await;
    let put = || {
        client
            .request(Method::PUT, "/v1/collections/half")
            .header("x-timeout-ms", "2500")
            .json(&json!({"dimensions": 3}))
    };
    let problem = put().send().await.expect_problem(503, "shard-unavailable");
    assert!(problem["detail"].as_str().unwrap().contains(&down.group), "{problem}");
    assert_eq!(problem["retryable"], true);
    for other in cluster.layout().workers.iter().filter(|worker| worker.group != down.group) {
        assert!(!problem["detail"].as_str().unwrap().contains(&other.group), "{problem}");
    }
    assert_eq!(client.get("/v1/collections/half").await.expect(200).json()["state"], "creating");
    let search = json!({"vector": [1, 2, 3], "all": true});
    client.post("/v1/collections/half/search", &search).await.expect_problem(503, "shard-unavailable");

    cluster.start_member(&down.name);
    client.wait_until_active("half").await;
    put().send().await.expect(200);
    assert_writable_and_searchable(&client, "half").await;
    assert_eq!(
        schemas_with_table(cluster, "half").await,
        placements(&client).await,
        "expected exactly one table in each shard"
    );
}

async fn creation_completes_after_leader_and_agent_crashes(cluster: &mut Cluster) {
    let layout = cluster.layout();
    let leader = cluster.leader().await;
    let follower = if leader == 1 { 2 } else { 1 };
    let survivor = cluster.client_for(follower);
    let client = survivor.clone();
    let creator = tokio::spawn(async move {
        let mut created = Vec::new();
        for i in 0..COLLECTION_COUNT {
            let name = format!("many_{i}");
            let put = client.request(Method::PUT, &format!("/v1/collections/{name}")).header("x-timeout-ms", "4000");
            let response = put.json(&json!({"dimensions": 3})).send().await;
            assert!([200, 201, 503, 504].contains(&response.status), "{}", response.text());
            if response.status < 300 {
                created.push(name);
            }
        }
        created
    });
    poll::until("a few collections to be created", POLL_TIMEOUT, async || {
        let existing = collection_names(&survivor).await;
        if existing.len() >= 5 { Ok(()) } else { Err(format!("{existing:?}")) }
    })
    .await;
    // Kill the agents of 2 workers, but not their PostgreSQL servers, and then the leader, which
    // drives the creation.
    for worker in &layout.workers[..2] {
        cluster.kill(worker.agent_pid).await;
    }
    cluster.kill(layout.coordinators[usize::from(leader - 1)].pid).await;
    for worker in &layout.workers[..2] {
        cluster.start_member(&worker.name);
    }
    cluster.start_member(&format!("coordinator-{leader}"));
    let acknowledged = creator.await.unwrap();
    assert!(!acknowledged.is_empty());

    let existing = collection_names(&survivor).await;
    for name in &acknowledged {
        assert!(existing.contains(name), "{name} was acknowledged but does not exist: {existing:?}");
    }
    let placements = placements(&survivor).await;
    for name in &existing {
        survivor.wait_until_active(name).await;
        assert_eq!(
            &schemas_with_table(cluster, name).await,
            &placements,
            "{name}: expected exactly one table in each shard"
        );
    }
    println!("{} of {COLLECTION_COUNT} acknowledged, {} exist", acknowledged.len(), existing.len());
    for name in existing.iter().filter(|name| name.starts_with("many_")) {
        assert_writable_and_searchable(&survivor, name).await;
    }
    cluster.wait_until_ready(leader).await;
}

async fn collection_names(client: &TestClient) -> Vec<String> {
    let list = client.get("/v1/collections").await.expect(200).json();
    list["collections"].as_array().unwrap().iter().map(|item| item["name"].as_str().unwrap().to_owned()).collect()
}

/// Writes entries to 40 namespaces, which spread over the shards, and asserts that a search finds
/// them all.
async fn assert_writable_and_searchable(client: &TestClient, collection: &str) {
    let entries: Vec<Value> =
        (0..40).map(|i| json!({"namespace": format!("n{i}"), "key": "k", "vector": [1, i, 2]})).collect();
    let written = poll::until("the collection to accept writes", POLL_TIMEOUT, async || {
        let response =
            client.post(&format!("/v1/collections/{collection}/entries"), &json!({"entries": entries})).await;
        if response.status == 200 { Ok(response.json()) } else { Err(response.text()) }
    })
    .await;
    assert_eq!(written["written"], 40);
    let body = json!({"vector": [1, 3, 2], "all": true, "k": 100});
    let response = client.post(&format!("/v1/collections/{collection}/search"), &body).await.expect(200).json();
    assert_eq!(response["hits"].as_array().unwrap().len(), 40);
}

/// Returns the shard schemas of each group, according to the catalog.
async fn placements(client: &TestClient) -> BTreeMap<String, Vec<String>> {
    let mut by_group: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for shard in client.get("/v1/admin/shards").await.expect(200).json()["shards"].as_array().unwrap() {
        let text = |field: &str| shard[field].as_str().unwrap().to_owned();
        by_group.entry(text("group")).or_default().push(text("schema"));
    }
    by_group.values_mut().for_each(|schemas| schemas.sort());
    by_group
}

/// Returns the shard schemas of each group that contain the collection's table, according to
/// PostgreSQL. A shard's schema is named `s<shard>_g<placement generation>`.
async fn schemas_with_table(cluster: &Cluster, collection: &str) -> BTreeMap<String, Vec<String>> {
    let mut by_group = BTreeMap::new();
    for worker in cluster.layout().workers {
        let query = format!(
            "select n.nspname from pg_class c join pg_namespace n on n.oid = c.relnamespace \
             where c.relname = '{collection}' and c.relkind = 'r' and n.nspname ~ '^s[0-9]+_g[0-9]+$' order by 1"
        );
        by_group.insert(worker.group, sql::rows(&worker.dsn, &query).await);
    }
    by_group
}
