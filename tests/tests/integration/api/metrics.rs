//! Verifies that the metrics of a coordinator reflect its requests.

#![allow(clippy::unwrap_used)]

use cluster_tests::api::keys;
use cluster_tests::support::poll;
use cluster_tests::{Cluster, ClusterOptions, TestClient};
use http::Method;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

pub(super) const SEARCH_PATH: &str = "/v1/collections/points/search";
const ENTRY_PATH: &str = "/v1/collections/points/namespaces/n1/entries/new";
const POLL_TIMEOUT: Duration = Duration::from_secs(60);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn metrics_reflect_requests() {
    let cluster =
        Cluster::start(ClusterOptions::new("metrics").workers(2).shards(4).without_cache().short_intervals()).await;
    let client = &cluster.client();
    create_points(client).await;

    let before = MetricsSnapshot::scrape(client).await;
    for _ in 0..3 {
        client.post(SEARCH_PATH, &json!({"vector": [1, 1], "k": 4, "all": true})).await.expect(200);
        client.post(SEARCH_PATH, &json!({"vector": [1, 1], "k": 2, "namespaces": ["n1"]})).await.expect(200);
    }
    for unknown_path in ["/v1/nothing/1", "/v1/nothing/2", "/nothing"] {
        client.get(unknown_path).await.expect(404);
    }
    let after = MetricsSnapshot::scrape(client).await;
    let increase = |name: &str, labels: &[&str]| after.sum(name, labels) - before.sum(name, labels);
    assert_eq!(increase("vector_search_duration_seconds_count", &[]), 6.0, "{}", after.text);
    assert!(increase("vector_search_duration_seconds_sum", &[]) > 0.0, "{}", after.text);
    assert_eq!(increase("vector_search_results_total", &[]), 18.0, "{}", after.text);
    // 3 searches of 4 shards, and 3 searches of 1 shard.
    assert_eq!(increase("shard_query_latency_seconds_count", &["shard_id", "query_type"]), 15.0, "{}", after.text);
    let route = r#"route="/v1/collections/{c}/search""#;
    assert_eq!(increase("atoll_http_requests_total", &[route, r#"status="200""#]), 6.0, "{}", after.text);
    assert_eq!(increase("atoll_http_request_duration_seconds_count", &[route]), 6.0, "{}", after.text);
    // All unknown paths share one series.
    assert_eq!(increase("atoll_http_requests_total", &[r#"route="none""#, r#"status="404""#]), 3.0, "{}", after.text);
    assert_eq!(after.count("atoll_http_requests_total", &[r#"route="none""#]), 1, "{}", after.text);
    assert_eq!(after.sum("atoll_entries_written_total", &[r#"outcome="created""#]), 100.0, "{}", after.text);
    assert_eq!(after.count("db_connections_max", &["worker"]), 2, "{}", after.text);
    for name in ["db_connections_active", "db_connections_idle"] {
        assert!(after.count(name, &["worker"]) == 2 && after.sum(name, &[]) >= 0.0, "{name}: {}", after.text);
    }
    assert!(after.sum("db_connections_idle", &[]) >= 1.0, "{}", after.text);
    assert_eq!(after.sum("atoll_worker_up", &[]), 2.0, "{}", after.text);
    assert_eq!(after.sum("atoll_raft_leader", &[]), 1.0, "{}", after.text);
    let version = client.get("/v1/admin/cluster").await.json()["catalog_version"].as_f64().unwrap();
    assert_eq!(after.sum("atoll_catalog_version", &[]), version, "{}", after.text);
    assert!(after.sum("atoll_catalog_commit_seconds_count", &[r#"role="leader""#]) >= 1.0, "{}", after.text);
    assert!(increase("process_cpu_seconds_total", &[]) > 0.0, "{}", after.text);
    // Agents update the shard statistics periodically.
    poll::until("rows and bytes to be counted", POLL_TIMEOUT, async || {
        let metrics = MetricsSnapshot::scrape(client).await;
        let (rows, bytes) =
            (metrics.sum("shard_row_count", &["shard_id"]), metrics.sum("shard_size_bytes", &["shard_id"]));
        let shards = metrics.count("shard_size_bytes", &["shard_id"]);
        if rows == 100.0 && bytes > 0.0 && shards == 4 {
            Ok(())
        } else {
            Err(format!("{rows} rows, {bytes} bytes in {shards} shards"))
        }
    })
    .await;
    cluster.finish(&[]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shard_latency_covers_reads_and_writes() {
    let cluster = Cluster::start(ClusterOptions::new("shard_latency").shards(4)).await;
    let client = &cluster.client();
    create_points(client).await;

    let before = MetricsSnapshot::scrape(client).await;
    client.put(ENTRY_PATH, &json!({"vector": [1, 1]})).await.expect(201);
    client.get(ENTRY_PATH).await.expect(200);
    client.post("/v1/collections/points/entries/count", &json!({"all": true})).await.expect(200);

    let after = MetricsSnapshot::scrape(client).await;
    let name = "shard_query_latency_seconds_count";
    let increase = |query_type: &str| after.sum(name, &[query_type]) - before.sum(name, &[query_type]);
    assert_eq!(increase(r#"query_type="write""#), 1.0, "{}", after.text);
    assert_eq!(increase(r#"query_type="read""#), 5.0, "a get of 1 shard and a count of 4: {}", after.text);
    cluster.finish(&[]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn busy_namespace_is_named_only_to_a_client_that_may_list_all() {
    let cluster = Cluster::start(ClusterOptions::new("namespace_latency").shards(1)).await;
    let client = &cluster.client();
    create_points(client).await;

    // The 30th request makes the namespace busy, and is the first that is timed.
    for _ in 0..30 {
        client.get("/v1/collections/points/namespaces/n1/entries/1").await.expect(200);
    }
    client.put(ENTRY_PATH, &json!({"vector": [1, 1]})).await.expect(201);
    for namespaces in [json!(["n1"]), json!(["n2"]), json!(["n1", "n2"])] {
        client.post(SEARCH_PATH, &json!({"vector": [1, 1], "namespaces": namespaces})).await.expect(200);
    }

    let name = "atoll_namespace_request_duration_seconds_count";
    let open = MetricsSnapshot::scrape(client).await;
    for operation in ["read", "write", "search"] {
        assert_eq!(open.sum(name, &[r#"namespace="n1""#, &format!("\"{operation}\"")]), 1.0, "{}", open.text);
    }
    assert_eq!(open.count(name, &[]), 3, "{}", open.text);

    let rebinding_page = client.request(Method::GET, "/metrics").header("host", "evil.example:7700");
    assert!(!rebinding_page.send().await.expect(200).text().contains("namespace="));

    let admin = client.with_key(&keys::create(client, "admin", &[]).await);
    let reader = client.with_key(&keys::create(&admin, "read", &[]).await);
    let tenant = client.with_key(&keys::create(&admin, "write", &["n2"]).await);
    for denied in [client, &tenant, &client.with_key("atoll_000000000000_wrong")] {
        let text = MetricsSnapshot::scrape(denied).await.text;
        assert!(text.contains("atoll_raft_leader") && !text.contains("namespace="), "{text}");
    }

    tenant.post(SEARCH_PATH, &json!({"vector": [1, 1], "namespaces": ["n1"]})).await.expect(403);
    assert_eq!(MetricsSnapshot::scrape(&reader).await.sum(name, &[]), 3.0, "a forbidden request does not count");
    cluster.finish(&[]).await;
}

/// Creates the collection `points`, with 10 entries in each of the namespaces `n0` to `n9`.
pub(super) async fn create_points(client: &TestClient) {
    client.put("/v1/collections/points", &json!({"dimensions": 2})).await.expect(201);
    let entries: Vec<Value> = (0..100)
        .map(|i| json!({"namespace": format!("n{}", i % 10), "key": i.to_string(), "vector": [1, i]}))
        .collect();
    client.post("/v1/collections/points/entries", &json!({"entries": entries})).await.expect(200);
}

/// A parsed scrape of `/metrics`, in the Prometheus text format.
pub(crate) struct MetricsSnapshot {
    text: String,
    values: BTreeMap<String, f64>,
}

impl MetricsSnapshot {
    pub(crate) async fn scrape(client: &TestClient) -> Self {
        let response = client.get("/metrics").await.expect(200);
        assert!(response.header("content-type").starts_with("text/plain"), "{:?}", response.headers);
        let text = response.text();
        let mut values = BTreeMap::new();
        let mut declared = BTreeSet::new();
        for line in text.lines() {
            if let Some(comment) = line.strip_prefix("# ") {
                declared.extend(comment.split_whitespace().nth(1).map(str::to_owned));
                continue;
            }
            let (series, value) = line.rsplit_once(' ').unwrap();
            let name = series.split('{').next().unwrap();
            let base = ["_bucket", "_sum", "_count"].iter().find_map(|suffix| name.strip_suffix(suffix));
            assert!(
                declared.contains(name) || base.is_some_and(|base| declared.contains(base)),
                "metric has no HELP or TYPE line: {line}"
            );
            assert!(values.insert(series.to_owned(), value.parse().unwrap()).is_none(), "duplicate series: {line}");
        }
        Self { text, values }
    }

    /// Returns the values of the series of metric `name` whose labels contain all of `labels`.
    fn matching_values<'a>(&'a self, name: &'a str, labels: &'a [&str]) -> impl Iterator<Item = f64> + 'a {
        let matches = move |series: &str| {
            series.split('{').next() == Some(name) && labels.iter().all(|label| series.contains(label))
        };
        self.values.iter().filter(move |(series, _)| matches(series)).map(|(_, value)| *value)
    }

    pub(crate) fn sum(&self, name: &str, labels: &[&str]) -> f64 {
        self.matching_values(name, labels).sum()
    }

    fn count(&self, name: &str, labels: &[&str]) -> usize {
        self.matching_values(name, labels).count()
    }
}
