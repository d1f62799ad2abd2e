//! Verifies that one API key cannot take a coordinator's requests, streams, export connections or
//! sockets from other keys and from the operator, that removing a key ends its stalled requests,
//! and that rate limits apply.

#![allow(clippy::unwrap_used)]

use cluster_tests::api::command_line::{CommandLine, CommandOutput, path_arg};
use cluster_tests::api::keys::{KEYS_PATH, create, id, key_path};
use cluster_tests::support::poll;
use cluster_tests::workload::slow_export::SlowExport;
use cluster_tests::{Cluster, ClusterOptions, TestClient, TestResponse};
use serde_json::json;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::PathBuf;
use std::time::Duration;

const CONCURRENCY: usize = 8;
const STREAMS: usize = 4;
const CONNECTIONS: usize = 64;
const MEMORY_BYTES: usize = 8 * 1024 * 1024;
/// The number of requests that a key sends beyond its share.
const EXCESS_REQUESTS: usize = 3;
/// The timeout of stalled requests. It exceeds `POLL_TIMEOUT`, so that they never end unaided.
const STALL_TIMEOUT_MS: u64 = 600_000;
const POLL_TIMEOUT: Duration = Duration::from_secs(60);
const SEARCH_PATH: &str = "/v1/collections/notes/search";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_key_cannot_lock_out_other_keys_or_the_operator() {
    let options = ClusterOptions { shards: 1, ..ClusterOptions::new("fairness").workers(1) }
        .without_cache()
        .env("ATOLL__POSTGRES__POOL_SIZE", "3")
        .env("ATOLL__LIMITS__CONCURRENCY", CONCURRENCY.to_string())
        .env("ATOLL__LIMITS__STREAMS", STREAMS.to_string())
        .env("ATOLL__LIMITS__CONNECTIONS", CONNECTIONS.to_string())
        .env("ATOLL__LIMITS__BODY_BYTES", (MEMORY_BYTES / 2).to_string())
        .env("ATOLL__LIMITS__MEMORY_BYTES", MEMORY_BYTES.to_string())
        .env("ATOLL__LIMITS__DEADLINE_MS_MAX", STALL_TIMEOUT_MS.to_string())
        .env("ATOLL__LIMITS__IDLE_MS", STALL_TIMEOUT_MS.to_string());
    let cluster = Cluster::start(options).await;
    let operator = Operator::create(&cluster).await;

    only_tenant_gets_all_capacity_except_the_reserve(&operator, &cluster).await;
    let ada = operator.client.with_key(&create(&operator.client, "write", &["ada"]).await);
    stalled_bodies_leave_requests_for_others(&operator, &ada).await;
    stalled_imports_leave_streams_for_others(&operator, &ada).await;
    stalled_bodies_leave_memory_for_others(&operator, &ada).await;
    stalled_export_neither_blocks_a_backup_nor_outlives_its_key(&operator, &ada, &cluster).await;
    idle_sockets_displace_only_each_other(&operator, &ada).await;
    cluster.finish(&["export ended early"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rate_limits_apply_to_each_non_admin_key() {
    let options = ClusterOptions { shards: 1, ..ClusterOptions::new("rate_limits").workers(1) }
        .env("ATOLL__LIMITS__KEY_REQUESTS_PER_SECOND", "1");
    let cluster = Cluster::start(options).await;
    let operator = Operator::create(&cluster).await;
    let arguments = ["--json", "key", "create", "trial", "--access", "read", "--rate-limit", "2", "--burst", "20"];
    let created = operator.run(&arguments).await.expect(0).json();
    assert_eq!(created["rate_limit"], json!({"requests_per_second": 2, "burst": 20}));
    operator.run(&["key", "list"]).await.expect(0).expect_stdout(&["RATE LIMIT", "2/s (burst 20)"]);
    for (access, requests_per_second) in [("admin", 1), ("read", 0)] {
        let body = json!({"name": "x", "access": access, "rate_limit": {"requests_per_second": requests_per_second}});
        operator.client.post(KEYS_PATH, &body).await.expect_problem(422, "validation-failed");
    }

    let own_limit = operator.client.with_key(created["key"].as_str().unwrap());
    let default_limit = operator.client.with_key(&create(&operator.client, "read", &[]).await);
    for (client, burst, limit) in [(own_limit, 20, "2/s (burst 20)"), (default_limit, 1, "1/s (burst 1)")] {
        let (accepted, rejection) = send_until_rejected(&client).await;
        assert!(accepted >= burst, "only {accepted} requests were accepted with a limit of {limit}");
        let retry_after = Duration::from_secs(rejection.header("retry-after").parse().unwrap());
        let problem = rejection.expect_problem(429, "rate-limited");
        assert!(problem["detail"].as_str().unwrap().contains(limit), "{problem}");
        tokio::time::sleep(retry_after).await;
        client.get("/v1/collections").await.expect(200);
    }
    for _ in 0..30 {
        operator.client.get("/v1/collections").await.expect(200);
    }
    assert_eq!(operator.rejections("rate_limit").await, 2);
    cluster.finish(&[]).await;
}

async fn only_tenant_gets_all_capacity_except_the_reserve(operator: &Operator, cluster: &Cluster) {
    let bob = operator.client.with_key(&create(&operator.client, "write", &["bob"]).await);
    let searches = hold_share(&bob, SEARCH_PATH, CONCURRENCY).await;
    let imports = hold_share(&bob, "/v1/collections/notes/import", STREAMS).await;

    operator.client.get("/v1/admin/findings").await.expect(200);
    let backup = cluster.scratch_dir().join("all.jsonl");
    operator.run(&["backup", "--output", path_arg(&backup)]).await.expect(0);
    let restore = operator.client.request(http::Method::POST, "/v1/collections/notes/restore");
    restore.body("application/x-ndjson", "").send().await.expect(200);
    assert_eq!(operator.client.import("notes", entry_line("ada", 0, "")).await["written"], 1);

    operator.run(&["key", "remove", id(bob.key().unwrap())]).await.expect(0);
    wait_until_all_receive(searches, "unauthenticated").await;
    wait_until_all_receive(imports, "unauthenticated").await;
}

async fn stalled_bodies_leave_requests_for_others(operator: &Operator, ada: &TestClient) {
    for path in [SEARCH_PATH, "/mcp"] {
        let bob = operator.client.with_key(&create(&operator.client, "read", &["bob"]).await);
        let stalled = hold_share(&bob, path, CONCURRENCY / 2).await;
        let found = ada.post(SEARCH_PATH, &json!({"vector": [1, 0, 0], "namespaces": ["ada"]})).await.expect(200);
        assert_eq!(found.json()["hits"].as_array().unwrap().len(), 1);
        operator.remove_key(&bob).await;
        wait_until_all_receive(stalled, "unauthenticated").await;
    }
    assert_eq!(operator.rejections("requests").await, 3 * EXCESS_REQUESTS as u64);
}

async fn stalled_imports_leave_streams_for_others(operator: &Operator, ada: &TestClient) {
    let bob = operator.client.with_key(&create(&operator.client, "write", &["bob"]).await);
    let stalled = hold_share(&bob, "/v1/collections/notes/import", STREAMS / 2).await;
    assert_eq!(ada.import("notes", entry_line("ada", 0, "")).await["written"], 1);
    operator.remove_key(&bob).await;
    wait_until_all_receive(stalled, "unauthenticated").await;
    assert_eq!(operator.rejections("streams").await, 2 * EXCESS_REQUESTS as u64);
}

async fn stalled_bodies_leave_memory_for_others(operator: &Operator, ada: &TestClient) {
    let bob = operator.client.with_key(&create(&operator.client, "read", &["bob"]).await);
    // Both bodies fit into the budget, but not into half of it.
    let padding = " ".repeat(MEMORY_BYTES * 2 / 5);
    let stalled = [(); 2].map(|()| RawRequest::stall(&bob, SEARCH_PATH, &padding));
    poll::until("a body to be rejected", POLL_TIMEOUT, async || match operator.rejections("memory").await {
        0 => Err("no rejection yet".to_owned()),
        _ => Ok(()),
    })
    .await;
    let entry = json!({"vector": [1, 0, 0], "value": "x".repeat(MEMORY_BYTES / 16)});
    ada.put("/v1/collections/notes/namespaces/ada/entries/large", &entry).await.expect(201);
    operator.remove_key(&bob).await;
    drop(stalled);
}

async fn stalled_export_neither_blocks_a_backup_nor_outlives_its_key(
    operator: &Operator,
    ada: &TestClient,
    cluster: &Cluster,
) {
    // The namespace must be larger than the buffers between PostgreSQL and the client.
    let value = "x".repeat(64 * 1024);
    let lines: String = (0..800).map(|number| entry_line("bob", number, &value)).collect();
    assert_eq!(operator.client.import("notes", lines).await["written"], 800);
    let bob = operator.client.with_key(&create(&operator.client, "read", &["bob"]).await);
    let export = SlowExport::open(&bob, "/v1/collections/notes/export?namespace=bob").await;

    let backup = cluster.scratch_dir().join("during-export.jsonl");
    operator.run(&["backup", "--output", path_arg(&backup)]).await.expect(0);
    operator.remove_key(&bob).await;
    assert_eq!(ada.export("notes", Some("ada")).await.len(), 2, "the stalled export must not block another");
    let problem = export.finish().await.map(|lines| lines.len()).unwrap_err();
    assert!(problem.contains("unauthenticated"), "{problem}");
}

async fn idle_sockets_displace_only_each_other(operator: &Operator, ada: &TestClient) {
    let mut import = RawRequest::stall(ada, "/v1/collections/notes/import", "");
    wait_until_received(&mut import, "200 OK").await;
    let idle: Vec<RawRequest> = (0..2 * CONNECTIONS).map(|_| RawRequest::connect(ada)).collect();
    // A new client has no pooled connection, so it must be accepted by the full listener.
    let newcomer = TestClient::new(ada.base_url()).with_key(operator.client.key().unwrap());
    newcomer.get(KEYS_PATH).await.expect(200);
    assert!(operator.rejections("connections").await >= CONNECTIONS as u64);
    // The import's own key now becomes the owner of most connections.
    let used: Vec<RawRequest> = (0..CONNECTIONS).map(|_| RawRequest::used_once(ada)).collect();
    operator.remove_key(ada).await;
    // The import's older connection is still open, so it delivers the reason for its end.
    wait_until_received(&mut import, "unauthenticated").await;
    drop((idle, used));
}

/// The holder of the cluster's admin key.
struct Operator {
    client: TestClient,
    key_file: PathBuf,
}

impl Operator {
    /// Creates the admin key, and the collection `notes`.
    async fn create(cluster: &Cluster) -> Self {
        let key = create(&cluster.client(), "admin", &[]).await;
        let key_file = cluster.scratch_dir().join("operator.key");
        std::fs::write(&key_file, &key).unwrap();
        let client = cluster.client().with_key(&key);
        client.put("/v1/collections/notes", &json!({"dimensions": 3})).await.expect(201);
        Self { client, key_file }
    }

    async fn run(&self, arguments: &[&str]) -> CommandOutput {
        let arguments = [&["--key-file", path_arg(&self.key_file)][..], arguments].concat();
        CommandLine::new(self.client.base_url()).run(&arguments).await
    }

    async fn remove_key(&self, holder: &TestClient) {
        self.client.delete(&key_path(holder.key().unwrap())).await.expect(200);
    }

    async fn rejections(&self, reason: &str) -> u64 {
        let metrics = self.client.get("/metrics").await.expect(200).text();
        let series = format!("atoll_rejections_total{{reason=\"{reason}\"}} ");
        metrics.lines().find_map(|line| line.strip_prefix(&series)?.parse().ok()).unwrap_or(0)
    }
}

/// A request on its own socket, whose body never ends.
struct RawRequest {
    socket: TcpStream,
    received: String,
}

impl RawRequest {
    /// Connects without sending anything.
    fn connect(client: &TestClient) -> Self {
        let socket = TcpStream::connect(client.base_url().trim_start_matches("http://")).unwrap();
        Self { socket, received: String::new() }
    }

    /// Sends one complete request, and leaves the connection idle once the response has begun.
    fn used_once(client: &TestClient) -> Self {
        let key = client.key().unwrap();
        let text = format!("GET /v1/collections HTTP/1.1\r\nhost: localhost\r\nauthorization: Bearer {key}\r\n\r\n");
        let mut request = Self::connect(client);
        request.socket.set_read_timeout(Some(POLL_TIMEOUT)).unwrap();
        request.socket.write_all(text.as_bytes()).unwrap();
        request.socket.read_exact(&mut [0]).unwrap();
        request
    }

    /// Sends the headers of a POST request, and the start of its body.
    fn stall(client: &TestClient, path: &str, body_start: &str) -> Self {
        let media_type = if path.ends_with("/import") { "application/x-ndjson" } else { "application/json" };
        let text = format!(
            "POST {path} HTTP/1.1\r\nhost: localhost\r\nauthorization: Bearer {}\r\ncontent-type: {media_type}\r\n\
             x-timeout-ms: {STALL_TIMEOUT_MS}\r\ncontent-length: {}\r\n\r\n {body_start}",
            client.key().unwrap(),
            body_start.len() + 100,
        );
        let mut request = Self::connect(client);
        request.socket.write_all(text.as_bytes()).unwrap();
        request.socket.set_nonblocking(true).unwrap();
        request
    }

    /// Returns whether the response so far contains `text`.
    fn has_received(&mut self, text: &str) -> bool {
        let mut buffer = [0; 4096];
        while let Ok(length @ 1..) = self.socket.read(&mut buffer) {
            self.received.push_str(&String::from_utf8_lossy(&buffer[..length]));
        }
        self.received.contains(text)
    }
}

/// Stalls [`EXCESS_REQUESTS`] more requests than the key's `share`, waits until that many are
/// rejected, and returns the others.
async fn hold_share(client: &TestClient, path: &str, share: usize) -> Vec<RawRequest> {
    let mut held: Vec<RawRequest> = (0..share + EXCESS_REQUESTS).map(|_| RawRequest::stall(client, path, "")).collect();
    poll::until(&format!("{path} to reject all but {share} requests"), POLL_TIMEOUT, async || {
        held.retain_mut(|request| !request.has_received("overloaded"));
        if held.len() == share { Ok(()) } else { Err(format!("{} requests are held", held.len())) }
    })
    .await;
    held
}

async fn wait_until_received(request: &mut RawRequest, text: &str) {
    poll::until(&format!("a response with {text:?}"), POLL_TIMEOUT, async || {
        if request.has_received(text) { Ok(()) } else { Err(format!("received {:?}", request.received)) }
    })
    .await;
}

async fn wait_until_all_receive(requests: Vec<RawRequest>, text: &str) {
    for mut request in requests {
        wait_until_received(&mut request, text).await;
    }
}

/// Returns the number of accepted requests, and the first rejection.
async fn send_until_rejected(client: &TestClient) -> (usize, TestResponse) {
    for accepted in 0..10_000 {
        let response = client.get("/v1/collections").await;
        if response.status != 200 {
            return (accepted, response);
        }
    }
    panic!("no request was rejected");
}

fn entry_line(namespace: &str, number: usize, value: &str) -> String {
    json!({"namespace": namespace, "key": number.to_string(), "vector": [1, 0, 0], "value": value}).to_string() + "\n"
}
