//! Verifies that one API key adds at most 512 MiB to a coordinator with default settings, whatever
//! data it has stored, by reading the process's peak resident memory.

#![allow(clippy::unwrap_used)]

use cluster_tests::api::entries::entry_path;
use cluster_tests::api::{keys, mcp};
use cluster_tests::cluster::sql;
use cluster_tests::support::poll;
use cluster_tests::workload::slow_export::SlowExport;
use cluster_tests::{Cluster, ClusterOptions, TestClient, TestResponse};
use futures::future::join_all;
use http::Method;
use serde_json::{Value, json};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

const MIB: usize = 1024 * 1024;
const MAX_ADDED_MIB: usize = 512;
const TIMEOUT: Duration = Duration::from_secs(60);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reads_of_large_entries_stay_within_the_memory_budget() {
    let tenant = Tenant::start("memory_reads", 1).await;
    tenant.create_collection(json!({"dimensions": 2, "text_index": {}})).await;
    tenant.import("a:few", 16, json!({"value": large_text(), "vector": [1, 0]})).await;
    tenant.import("a:many", 200, json!({"value": large_text(), "vector": [1, 0]})).await;
    // JSON escapes each of these characters as 6 bytes.
    tenant.import("a:escaped", 40, json!({"value": "\u{1}".repeat(MIB), "vector": [1, 0]})).await;
    tenant.import("a:objects", 100, json!({"metadata": tiny_objects(), "vector": [1, 0]})).await;

    // The limit also applies to the only tenant.
    tenant.measure("concurrent reads", concurrent_reads_succeed_or_are_retryable(&tenant)).await;

    let other = tenant.admin.with_key(&keys::create(&tenant.admin, "write", &["b"]).await);
    other.put(&entry_path("c", "b", "k"), &json!({"value": large_text(), "vector": [1, 0]})).await.expect(201);

    tenant.measure("oversized reads", oversized_reads_are_rejected(&tenant)).await;
    tenant.measure("MCP", oversized_tool_calls_are_rejected(&tenant)).await;
    tenant.measure("unread responses", unread_responses_delay_only_their_key(&tenant, &other)).await;
    tenant.measure("export", stalled_export_buffers_few_entries(&tenant)).await;

    tenant.cluster.finish(&[]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn update_by_filter_merges_in_bounded_chunks() {
    let tenant = Tenant::start("memory_update", 1).await;
    tenant.create_collection(json!({})).await;
    tenant.import("a:n", 150, json!({})).await;

    let response = tenant.measure("update", tenant.update_all(json!({"metadata": tiny_objects()}))).await;
    assert_eq!(response.expect(200).json()["updated"], 150);

    // The last entry becomes too large, so the earlier chunks are rolled back.
    let last = entry_path("c", "a:n", "99");
    tenant.client.patch(&last, &json!({"metadata": {"b": "x".repeat(2_000)}})).await.expect(200);
    let response = tenant.update_all(json!({"metadata": {"c": "x".repeat(2_000)}})).await;
    response.expect_problem(422, "validation-failed");
    assert_eq!(tenant.client.get(&entry_path("c", "a:n", "0")).await.expect(200).json()["metadata"], tiny_objects());

    tenant.cluster.finish(&[]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reference_writes_are_propagated_in_bounded_chunks() {
    let tenant = Tenant::start("memory_reference", 2).await;
    tenant.create_collection(json!({"distribution": "reference"})).await;
    tenant.import("a:n", 200, json!({"value": large_text()})).await;

    let response = tenant.measure("update", tenant.update_all(json!({"tags": ["t"]}))).await;
    assert_eq!(response.expect(200).json()["updated"], 200);

    for worker in tenant.cluster.layout().workers {
        let table = &sql::rows(&worker.dsn, "select oid::regclass::text from pg_class where relname = 'c'").await[0];
        let tagged = sql::rows(&worker.dsn, &format!("select count(*)::text from {table} where tags = '{{t}}'")).await;
        assert_eq!(tagged, ["200"], "{}", worker.name);
    }
    tenant.cluster.finish(&[]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn imports_that_exceed_the_budget_together_all_complete() {
    let options = ClusterOptions { shards: 2, ..ClusterOptions::new("memory_imports").workers(1) }
        .env("ATOLL__LIMITS__BODY_BYTES", MIB.to_string())
        .env("ATOLL__LIMITS__MEMORY_BYTES", (8 * MIB).to_string());
    let cluster = Cluster::start(options).await;
    let client = cluster.client();
    client.put("/v1/collections/c", &json!({})).await.expect(201);

    let value = "x".repeat(MIB / 8);
    let line = |import: usize, key: usize| {
        json!({"namespace": format!("{import}:{}", key % 7), "key": key.to_string(), "value": value}).to_string() + "\n"
    };
    let imports = (0..4).map(|import| client.import("c", (0..100).map(|key| line(import, key)).collect::<String>()));
    for report in join_all(imports).await {
        assert_eq!(report["written"], 100, "{report}");
    }
    cluster.finish(&[]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn exact_search_does_not_hold_the_embeddings_of_all_shards() {
    let options = ClusterOptions::new("memory_exact_search")
        .env("ATOLL__LIMITS__BODY_BYTES", MIB.to_string())
        .env("ATOLL__LIMITS__MEMORY_BYTES", (8 * MIB).to_string());
    let cluster = Cluster::start(options).await;
    let client = cluster.client();
    client.put("/v1/collections/c", &json!({"dimensions": 1_536})).await.expect(201);

    // The embeddings take 6 MB, which exceeds the share of 4 MiB.
    let vector = vec![1; 1_536];
    let line = |key: usize| json!({"namespace": format!("n{}", key % 50), "key": key.to_string(), "vector": vector});
    let lines: String = (0..1_000).map(|key| format!("{}\n", line(key))).collect();
    assert_eq!(client.import("c", lines).await["written"], 1_000);

    let search = json!({"vector": vector, "all": true, "k": 1_000, "exact": true, "include": []});
    let response = client.post("/v1/collections/c/search", &search).await.expect(200).json();
    assert_eq!(response["hits"].as_array().unwrap().len(), 1_000);

    cluster.finish(&[]).await;
}

async fn oversized_reads_are_rejected(tenant: &Tenant) {
    let search = |namespace: &str| json!({"vector": [1, 0], "namespaces": [namespace], "k": 1_000});
    let text_search = |mode: &str| json!({"mode": mode, "text": "cat", "namespaces": ["a:many"], "k": 1_000});
    let mut hybrid_search = text_search("hybrid");
    hybrid_search["vector"] = json!([1, 0]);
    let mut partial_search = search("a:many");
    partial_search["partial"] = json!({"allow": true});

    for (route, body) in [
        ("search/batch", json!({"searches": vec![search("a:few"); 32]})),
        ("search", search("a:many")),
        ("search", search("a:escaped")),
        ("search", partial_search),
        ("search", text_search("keyword")),
        ("search", hybrid_search),
        ("entries/get", ids("a:many", 200)),
        ("entries/get", ids("a:escaped", 40)),
    ] {
        let response = tenant.post(route, &body).await;
        assert_eq!(response.status, 422, "{route} returned {} bytes", response.body.len());
        let problem = response.expect_problem(422, "memory-limit-exceeded");
        assert!(problem["detail"].as_str().unwrap().contains("omit large fields from include"), "{problem}");
    }

    let mut advised_search = search("a:many");
    advised_search["include"] = json!([]);
    assert_eq!(tenant.post("search", &advised_search).await.expect(200).json()["hits"].as_array().unwrap().len(), 200);
    assert_eq!(tenant.post("search", &search("a:few")).await.expect(200).json()["hits"][15]["value"], large_text());
}

async fn oversized_tool_calls_are_rejected(tenant: &Tenant) {
    let keys = |count: usize| (0..count).map(|key| key.to_string()).collect::<Vec<_>>();
    for (tool, arguments) in [
        ("get_memories", json!({"collection": "c", "namespace": "a:many", "keys": keys(80)})),
        ("list_memories", json!({"collection": "c", "namespace": "a:objects", "limit": 1_000})),
    ] {
        let error = mcp::call(&tenant.client, tool, &arguments).await.map(|text| text.len()).unwrap_err();
        assert!(error.starts_with("memory-limit-exceeded"), "{error}");
    }

    let arguments = json!({"collection": "c", "namespace": "a:few"});
    assert!(mcp::call(&tenant.client, "list_memories", &arguments).await.unwrap().contains("shortened"));
}

async fn concurrent_reads_succeed_or_are_retryable(tenant: &Tenant) {
    let requests = [
        ("entries/get", ids("a:few", 16)),
        ("entries/list", json!({"namespace": "a:many", "limit": 1_000})),
        ("search", json!({"vector": [1, 0], "namespaces": ["a:few"], "k": 16})),
    ];
    let reads = requests.iter().cycle().take(30).map(async |(route, body)| tenant.post(route, body).await.status);

    let statuses = join_all(reads).await;
    assert!(statuses.iter().all(|status| [200, 429].contains(status)), "{statuses:?}");
    assert!(statuses.contains(&200), "{statuses:?}");
}

async fn unread_responses_delay_only_their_key(tenant: &Tenant, other: &TestClient) {
    let body = ids("a:many", 40);
    let mut sockets = Vec::new();
    loop {
        let (socket, status) = tenant.post_without_reading("entries/get", &body).await;
        if status == "429" {
            break;
        }
        assert_eq!(status, "200");
        assert!(sockets.len() < 20, "the coordinator holds 20 unread responses");
        sockets.push(socket);
    }

    other.get(&entry_path("c", "b", "k")).await.expect(200);

    drop(sockets);
    poll::until("the unread responses to be released", TIMEOUT, async || {
        let status = tenant.post("entries/get", &body).await.status;
        if status == 200 { Ok(()) } else { Err(format!("status {status}")) }
    })
    .await;
}

async fn stalled_export_buffers_few_entries(tenant: &Tenant) {
    let export = SlowExport::open(&tenant.client, "/v1/collections/c/export?namespace=a:many").await;
    SlowExport::wait_until_stalled(&tenant.cluster.layout().workers[0].dsn).await;

    tenant.post("entries/get", &ids("a:few", 16)).await.expect(200);
    assert_eq!(export.finish().await.unwrap().len(), 200);
}

/// Returns a value of the maximum size, which is cheap to compress and to tokenize.
fn large_text() -> String {
    format!("cat{}", " ".repeat(MIB - 3))
}

/// Returns 63 KB of metadata that takes 6 MB once it is parsed.
fn tiny_objects() -> Value {
    json!({"a": vec![json!({"": 0}); 9_000]})
}

fn ids(namespace: &str, count: usize) -> Value {
    json!({"ids": (0..count).map(|key| json!({"namespace": namespace, "key": key.to_string()})).collect::<Value>()})
}

/// A cluster, and a key for the namespaces `a:*` of its collection `c`.
struct Tenant {
    cluster: Cluster,
    admin: TestClient,
    client: TestClient,
    /// The coordinator's directory in `/proc`.
    process_dir: String,
    /// The coordinator's resident memory before the tenant's first request.
    idle_mib: usize,
}

impl Tenant {
    async fn start(name: &'static str, workers: u16) -> Self {
        let options = ClusterOptions { shards: workers, ..ClusterOptions::new(name).workers(workers) }
            .env("ATOLL__LIMITS__DEADLINE_MS", TIMEOUT.as_millis().to_string());
        let cluster = Cluster::start(options).await;
        let admin = cluster.client().with_key(&keys::create(&cluster.client(), "admin", &[]).await);
        let client = admin.with_key(&keys::create(&admin, "write", &["a:*"]).await);

        let process_dir = format!("/proc/{}", cluster.layout().coordinators[0].pid);
        let idle_mib = read_status_mib(&process_dir, "VmRSS:");
        Self { cluster, admin, client, process_dir, idle_mib }
    }

    async fn create_collection(&self, settings: Value) {
        self.admin.put("/v1/collections/c", &settings).await.expect(201);
    }

    /// Imports `count` entries with the same `fields`, and with numbers as their keys.
    async fn import(&self, namespace: &str, count: usize, mut fields: Value) {
        fields["namespace"] = json!(namespace);
        let members = fields.to_string();
        let lines: String = (0..count).map(|key| format!("{{\"key\":\"{key}\",{}\n", &members[1..])).collect();

        let report = self.measure("import", self.client.import("c", lines)).await;
        assert_eq!(report["written"], count, "{report}");
    }

    /// Runs `work`, and checks the coordinator's peak memory during it.
    async fn measure<T>(&self, description: &str, work: impl Future<Output = T>) -> T {
        // This resets the peak to the current value.
        std::fs::write(format!("{}/clear_refs", self.process_dir), "5").unwrap();
        let output = Box::pin(work).await;

        let added_mib = read_status_mib(&self.process_dir, "VmHWM:").saturating_sub(self.idle_mib);
        println!("{description}: {added_mib} MiB");
        assert!(added_mib <= MAX_ADDED_MIB, "{description} added {added_mib} MiB");
        output
    }

    async fn post(&self, route: &str, body: &Value) -> TestResponse {
        self.client.request(Method::POST, &format!("/v1/collections/c/{route}")).json(body).send().await
    }

    async fn update_all(&self, patch: Value) -> TestResponse {
        let filter = json!({"must": [{"field": "created_at", "range": {"lt": "9999-01-01T00:00:00Z"}}]});
        self.post("entries/update", &json!({"namespace": "a:n", "filter": filter, "patch": patch})).await
    }

    /// Sends a request, and reads only the status of its response.
    async fn post_without_reading(&self, route: &str, body: &Value) -> (TcpStream, String) {
        let body = body.to_string();
        let request = format!(
            "POST /v1/collections/c/{route} HTTP/1.1\r\nhost: localhost\r\nauthorization: Bearer {}\r\n\
             content-type: application/json\r\ncontent-length: {}\r\n\r\n{body}",
            self.client.key().unwrap(),
            body.len()
        );
        let mut socket = TcpStream::connect(self.client.base_url().trim_start_matches("http://")).await.unwrap();
        socket.write_all(request.as_bytes()).await.unwrap();

        let mut status_line = [0; "HTTP/1.1 200".len()];
        socket.read_exact(&mut status_line).await.unwrap();
        (socket, String::from_utf8_lossy(&status_line).trim_start_matches("HTTP/1.1 ").to_owned())
    }
}

fn read_status_mib(process_dir: &str, field: &str) -> usize {
    let status = std::fs::read_to_string(format!("{process_dir}/status")).unwrap();
    let kibibytes = status.lines().find_map(|line| line.strip_prefix(field)).unwrap();
    kibibytes.trim_end_matches("kB").trim().parse::<usize>().unwrap() / 1024
}
