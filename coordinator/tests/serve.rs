//! Tests of a complete coordinator over raw sockets: slow, stalled and unusual clients, and
//! shutdown.

#![allow(clippy::unwrap_used)]

mod support;

use atoll_common::http::client::{CallError, InternalClient};
use atoll_coordinator::config::Config;
use atoll_coordinator::server::{ServeError, ServeOptions};
use atoll_core::consistency::{GroupPosition, SessionToken};
use atoll_proto::internal::agent::{MoveCapabilities, REGISTER_PATH, RegistrationResponse};
use atoll_proto::{CatalogVersion, Generation, GroupId, Lsn};
use atoll_raft::HEALTH_PATH;
use serde_json::Value;
use support::agent::FakeAgent;
use support::{ReservedPort, TEST_TIMEOUT, deadline, eventually, secret, worker};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::timeout;

struct TestServer {
    public: ReservedPort,
    internal: ReservedPort,
    stop: oneshot::Sender<()>,
    task: JoinHandle<Result<(), ServeError>>,
    _dir: TempDir,
}

impl TestServer {
    async fn start(cluster: &str, limits: &str) -> Self {
        Self::start_with("", cluster, limits).await
    }

    /// Starts a coordinator. The arguments are TOML fields for the `server`, `cluster` and `limits`
    /// tables. `server_settings` must be empty or start with a comma.
    async fn start_with(server_settings: &str, cluster: &str, limits: &str) -> Self {
        Self::start_on(ReservedPort::reserve(), server_settings, cluster, limits).await
    }

    /// Like [`Self::start_with`], with `internal` as the internal listener's port.
    async fn start_on(internal: ReservedPort, server_settings: &str, cluster: &str, limits: &str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let public = ReservedPort::reserve();
        let path = dir.path();
        std::fs::write(path.join("secret"), "test secret").unwrap();
        let text = format!(
            "server = {{ listen = \"{}\", internal_listen = \"{}\"{server_settings} }}\n\
             cluster = {{ data_dir = {path:?}, secret_file = \"{}/secret\", {cluster} }}\n\
             postgres = {{ password_file = \"{}/secret\" }}\n\
             limits = {{ {limits} }}\n",
            public.address,
            internal.address,
            path.display(),
            path.display()
        );
        let file = path.join("c.toml");
        std::fs::write(&file, text).unwrap();
        let config = Config::load(&file).unwrap();
        let (stop, stopped) = oneshot::channel();
        let task = tokio::spawn(atoll_coordinator::server::serve(
            config,
            ServeOptions::default(),
            Box::pin(async { drop(stopped.await) }),
        ));
        let server = Self { public, internal, stop, task, _dir: dir };
        eventually("the coordinator is listening", async || match TcpStream::connect(server.public.address).await {
            Ok(_) => Ok(()),
            Err(error) => Err(error.to_string()),
        })
        .await;
        server
    }

    async fn bootstrap(limits: &str) -> Self {
        let server = Self::start("bootstrap = true", limits).await;
        eventually("the catalog has caught up, so no API key is required", async || {
            let response = server.request("GET", "/v1/collections", "", "").await;
            if response.text.contains("no-leader") { Err(response.text) } else { Ok(()) }
        })
        .await;
        server
    }

    /// Starts a coordinator with one worker, which has a fake agent and no PostgreSQL server.
    async fn with_worker(limits: &str) -> (Self, FakeAgent) {
        let server = Self::bootstrap(limits).await;
        let agent = FakeAgent::start("w1").await;
        server.register("w1", &agent).await;
        eventually("the first collection is active", async || {
            let response = server.request("GET", "/v1/collections/memory_entries", "", "").await;
            if response.json()["state"] == "active" { Ok(()) } else { Err(response.text) }
        })
        .await;
        eventually("the coordinator is ready", async || server.is_ready_except_for_postgres().await).await;
        (server, agent)
    }

    /// Succeeds if the missing PostgreSQL connection is the first reason for not being ready. Fake
    /// agents have no server, so full readiness is impossible.
    async fn is_ready_except_for_postgres(&self) -> Result<(), String> {
        let ready = self.request("GET", "/readyz", "", "").await;
        if ready.text.contains("\"reasons\":[\"cannot connect to a worker") { Ok(()) } else { Err(ready.text) }
    }

    async fn register(&self, name: &str, agent: &FakeAgent) {
        let client = InternalClient::new(&secret(), None);
        let internal = format!("http://{}", self.internal.address);
        let registration = worker(name, &agent.url);
        let registered = eventually("the worker is registered", async || {
            let registered: Result<RegistrationResponse, _> =
                client.post(&internal, REGISTER_PATH, &registration, deadline()).await;
            registered.map_err(|error| error.to_string())
        })
        .await;
        agent.state.lock().unwrap().worker = Some(registered.worker);
    }

    async fn send(&self, text: &str) -> TcpStream {
        let mut stream = TcpStream::connect(self.public.address).await.unwrap();
        stream.write_all(text.as_bytes()).await.unwrap();
        stream
    }

    async fn request(&self, method: &str, path: &str, headers: &str, body: &str) -> RawResponse {
        let length = body.len();
        let text = format!(
            "{method} {path} HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\ncontent-type: application/json\r\n\
             content-length: {length}\r\n{headers}\r\n{body}"
        );
        read_response(self.send(&text).await).await
    }

    /// Waits until the cluster has 3 voters that are all up, and returns the cluster's description.
    async fn wait_for_three_voters(&self) -> Value {
        eventually("the cluster has 3 voters", async || {
            let response = self.request("GET", "/v1/admin/cluster", "", "").await;
            let info = response.json();

            let coordinators = info["coordinators"].as_array().into_iter().flatten();
            let voters = coordinators.filter(|coordinator| coordinator["role"] == "voter" && coordinator["up"] == true);
            if voters.count() == 3 { Ok(info) } else { Err(response.text) }
        })
        .await
    }

    /// Stops the coordinator, deletes its data, and returns its internal port.
    async fn stop(self) -> ReservedPort {
        self.stop.send(()).unwrap();
        timeout(TEST_TIMEOUT, self.task).await.expect("the coordinator stops in time").unwrap().unwrap();
        self.internal
    }
}

/// Returns the `cluster` settings that coordinators with these internal ports can share.
fn shared_settings(ports: &[ReservedPort]) -> String {
    let urls: Vec<String> = ports.iter().map(|port| format!("http://{}", port.address)).collect();
    format!("bootstrap = true, join = {urls:?}")
}

/// Reads until the coordinator closes the connection. The text is converted to lowercase.
async fn read_response(mut stream: TcpStream) -> RawResponse {
    let mut bytes = Vec::new();
    let result = timeout(TEST_TIMEOUT, stream.read_to_end(&mut bytes)).await.expect("the connection closes in time");
    // Append the error of a reset connection, so that a failed assertion shows it.
    if let Err(error) = result {
        bytes.extend(error.to_string().into_bytes());
    }
    RawResponse { text: String::from_utf8(bytes).unwrap().to_ascii_lowercase() }
}

struct RawResponse {
    text: String,
}

impl RawResponse {
    #[track_caller]
    fn expect(self, status: u16, expected_text: &str) -> Self {
        let status_line = format!("http/1.1 {status} ");
        assert!(self.text.starts_with(&status_line) && self.text.contains(expected_text), "{}", self.text);
        self
    }

    fn json(&self) -> Value {
        let body = self.text.split_once("\r\n\r\n").unwrap_or_default().1;
        serde_json::from_str(body).unwrap_or_else(|error| panic!("{error}: {}", self.text))
    }
}

const ENTRIES_REQUEST_HEAD: &str =
    "POST /v1/collections/c/entries HTTP/1.1\r\nhost: localhost\r\ncontent-type: application/json\r\n";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shutdown_delay_keeps_serving_while_reporting_not_ready() {
    let server = TestServer::start_with(", shutdown_delay_ms = 2000", "bootstrap = true", "").await;
    // Wait until the coordinator is serving. Before that it stops immediately, because no load
    // balancer uses it yet.
    server.request("GET", "/version", "", "").await.expect(200, "atoll");
    let mut open_connection = server.send("GET /version HTTP/1.1\r\nhost: localhost\r\n\r\n").await;
    server.stop.send(()).unwrap();
    let unready = eventually("/readyz reports the shutdown", async || {
        let mut stream = TcpStream::connect(server.public.address).await.map_err(|error| error.to_string())?;
        stream.write_all(b"GET /readyz HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\r\n").await.unwrap();
        let response = read_response(stream).await;
        if response.text.contains("shutting down") { Ok(response) } else { Err(response.text) }
    });
    unready.await.expect(503, "the coordinator is shutting down");
    // An existing connection is still served.
    open_connection.write_all(b"GET /version HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\r\n").await.unwrap();
    let responses = read_response(open_connection).await.text;
    assert_eq!(responses.matches("\"name\":\"atoll\"").count(), 2, "{responses}");
    timeout(TEST_TIMEOUT, server.task).await.expect("the coordinator stops in time").unwrap().unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn coordinator_can_stop_while_waiting_to_join() {
    let unused_port = ReservedPort::reserve();
    let server = TestServer::start(&format!("join = [\"http://{}\"]", unused_port.address), "").await;
    let (client, internal) = (InternalClient::new(&secret(), None), format!("http://{}", server.internal.address));
    eventually("the internal listener responds during startup", async || {
        match client.get::<Value>(&internal, HEALTH_PATH, deadline()).await {
            Err(CallError::Rejected { .. }) => Ok(()),
            response => Err(format!("{response:?}")),
        }
    })
    .await;
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slow_body_holds_its_permit_only_until_the_deadline() {
    let server = TestServer::bootstrap("concurrency = 1").await;
    // The request that is read first takes the only permit, so retry until that is the slow one.
    let response = eventually("the slow request holds the permit", async || {
        let head = format!("{ENTRIES_REQUEST_HEAD}x-timeout-ms: 500\r\ncontent-length: 100\r\n\r\n{{\"entries\"");
        let slow = server.send(&head).await;
        let other = server.request("GET", "/v1/collections", "", "").await;
        let slow = read_response(slow).await;
        let is_held = other.text.contains("overloaded") && slow.text.contains("deadline-exceeded");
        if is_held { Ok(slow) } else { Err(format!("{} {}", slow.text, other.text)) }
    })
    .await
    .expect(504, "deadline-exceeded");
    assert!(response.text.contains("connection: close"), "{}", response.text);
    server.request("GET", "/v1/collections", "", "").await.expect(200, "memory_entries");
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn request_bodies_share_a_memory_limit() {
    let server = TestServer::bootstrap("body_bytes = 100000, memory_bytes = 300000").await;
    let partial_body = format!("{{\"entries\":[],\"x\":\"{}", "x".repeat(90_000));
    let large = format!("{{\"entries\":[],\"x\":\"{}\"}}", "x".repeat(80_000));
    let entries = "/v1/collections/memory_entries/entries";
    // The request that is read first is admitted, so retry until that is the slow one.
    let (slow, response) = eventually("the slow request's partial body counts toward the limit", async || {
        let slow = server
            .send(&format!("{ENTRIES_REQUEST_HEAD}x-timeout-ms: 3000\r\ncontent-length: 95000\r\n\r\n{partial_body}"))
            .await;
        let response = server.request("POST", entries, "", &large).await;
        if response.text.contains("overloaded") { Ok((slow, response)) } else { Err(response.text) }
    })
    .await;
    response.expect(429, "retry-after");
    let small = server.request("POST", entries, "", "{\"entries\":[]}").await;
    assert!(!small.text.contains("overloaded"), "a small body still fits: {}", small.text);
    read_response(slow).await.expect(504, "deadline-exceeded");
    let response = server.request("POST", entries, "", &large).await;
    assert!(!response.text.contains("overloaded"), "the slow request's memory was released: {}", response.text);
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn incomplete_headers_time_out() {
    let server = TestServer::bootstrap("idle_ms = 300").await;
    let response = read_response(server.send("GET /healthz HTTP/1.1\r\nhost: ").await).await;
    assert!(!response.text.contains(" 200 "), "{}", response.text);
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn early_rejection_reaches_a_client_that_is_still_sending() {
    let server = TestServer::bootstrap("body_bytes = 100000").await;
    let large = "x".repeat(16 * 1024 * 1024);
    for (path, media_type, status, code) in [
        ("/nothing", "application/json", 404, "route-not-found"),
        ("/v1/collections/c/entries", "text/plain", 415, "unsupported-media-type"),
        ("/v1/collections/c/entries", "application/json", 413, "body-too-large"),
    ] {
        let head = format!("POST {path} HTTP/1.1\r\nhost: localhost\r\ncontent-type: {media_type}\r\n");
        let response = server.send(&format!("{head}content-length: {}\r\n\r\n{large}", large.len())).await;
        let response = read_response(response).await.expect(status, code);
        assert!(response.text.contains("connection: close"), "{}", response.text);
    }
    // A rejected request with a small body does not close the connection.
    let request_head = "POST /nothing HTTP/1.1\r\nhost: localhost\r\ncontent-length: 2\r\n";
    let response =
        read_response(server.send(&format!("{request_head}\r\n{{}}{request_head}connection: close\r\n\r\n{{}}")).await)
            .await;
    assert_eq!(response.text.matches("http/1.1 404 ").count(), 2, "{}", response.text);
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unknown_method_does_not_become_a_metric_label() {
    let server = TestServer::bootstrap("").await;
    server.request("BREW", "/healthz", "", "").await.expect(405, "method-not-allowed");
    let metrics = server.request("GET", "/metrics", "", "").await.expect(200, r#"method="other""#);
    assert!(!metrics.text.contains("brew"), "{}", metrics.text);
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn misplaced_preconditions_are_rejected_and_traceparent_is_echoed() {
    let server = TestServer::bootstrap("").await;
    let collection = r#"{"dimensions":2}"#;
    for (method, path) in [
        ("PUT", "/v1/collections/c"),
        ("DELETE", "/v1/collections/c"),
        ("POST", "/v1/collections/c/entries"),
        ("DELETE", "/v1/collections/c/namespaces/n"),
    ] {
        for header in ["if-match: \"1\"\r\n", "if-none-match: *\r\n"] {
            let body = if method == "DELETE" { "" } else { collection };
            server.request(method, path, header, body).await.expect(422, "delete of a single entry");
        }
    }
    let trace = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";
    let rejected = server.request("GET", "/v1/collections/none", &format!("traceparent: {trace}\r\n"), "").await;
    assert_eq!(rejected.expect(404, "collection-not-found").json()["traceparent"], trace);
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn newer_session_token_prevents_collection_not_found() {
    let server = TestServer::bootstrap("").await;
    let cluster = server.request("GET", "/v1/admin/cluster", "", "").await.json();
    let version = cluster["catalog_version"].as_u64().unwrap();
    let session_headers = |version| {
        let mut session = SessionToken::default();
        session.add(GroupId(1), GroupPosition { generation: Generation(1), lsn: Lsn(1) }, CatalogVersion(version));
        format!("x-timeout-ms: 5000\r\nx-session-token: {session}\r\n")
    };
    let (same, next) = (session_headers(version), session_headers(version + 1));
    for path in ["/v1/collections/c", "/v1/collections/c/namespaces/n"] {
        server.request("GET", path, &same, "").await.expect(404, "collection-not-found");
        server.request("GET", path, &next, "").await.expect(503, "its catalog may be out of date");
    }
    server.request("GET", "/v1/collections/memory_entries", &next, "").await.expect(200, "memory_entries");
    // No worker creates the tables, but the collection is added to the catalog.
    let create = server.request("PUT", "/v1/collections/c", "x-timeout-ms: 100\r\n", "{\"dimensions\":2}");
    let (response, _) = tokio::join!(server.request("GET", "/v1/collections/c", &next, ""), create);
    response.expect(200, "\"dimensions\":2");
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn idle_import_ends_with_a_deadline_error() {
    let (server, _agent) = TestServer::with_worker("idle_ms = 300, streams = 1").await;
    let head = "POST /v1/collections/memory_entries/import HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\
                content-type: application/x-ndjson\r\ntransfer-encoding: chunked\r\n\r\n";
    let response = read_response(server.send(head).await).await.expect(200, "\"done\":true");
    assert!(response.text.contains("deadline-exceeded"), "{}", response.text);
    // The import's stream permit was released.
    let response = read_response(server.send(&format!("{head}0\r\n\r\n")).await).await.expect(200, "\"done\":true");
    assert!(!response.text.contains("deadline-exceeded"), "{}", response.text);
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pending_collection_does_not_affect_readiness() {
    let (server, agent) = TestServer::with_worker("").await;
    agent.state.lock().unwrap().failing = true;
    let collection = r#"{"dimensions":2}"#;
    let put = server.request("PUT", "/v1/collections/c", "x-timeout-ms: 3000\r\n", collection).await;
    put.expect(503, "will be applied when these groups respond: w1");
    server.is_ready_except_for_postgres().await.unwrap();
    agent.state.lock().unwrap().failing = false;

    server.request("PUT", "/v1/collections/c", "", collection).await.expect(200, "active");
    server.request("PUT", "/v1/collections/d", "", collection).await.expect(201, "active");
    server.request("PUT", "/v1/collections/d", "", collection).await.expect(200, "active");
    server.request("DELETE", "/v1/collections/d", "", "").await.expect(200, "\"dropped\":true");
    server.request("DELETE", "/v1/collections/d", "", "").await.expect(404, "collection-not-found");
    server.request("DELETE", "/v1/admin/coordinators/4711", "", "").await.expect(404, "operation-not-found");
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn move_is_rejected_if_a_server_lacks_capabilities() {
    let (server, source) = TestServer::with_worker("").await;
    let target = FakeAgent::start("w2").await;
    server.register("w2", &target).await;
    let capable = MoveCapabilities { has_move_role: true, can_monitor_standbys: true };
    for (agent, capabilities, expected) in [
        (
            &target,
            MoveCapabilities { can_monitor_standbys: false, ..capable },
            "no shard can move to w2: the agent's user cannot see the progress of standbys",
        ),
        (
            &source,
            MoveCapabilities { has_move_role: false, ..capable },
            "no shard can move from w1: role atoll_move is missing; grant createrole",
        ),
    ] {
        agent.state.lock().unwrap().move_capabilities = Some(capabilities);
        eventually("the coordinator reports the missing capability", async || {
            let findings = server.request("GET", "/v1/admin/findings", "", "").await;
            let is_reported = findings.text.contains(expected.split(':').next().unwrap());
            if is_reported { Ok(()) } else { Err(findings.text) }
        })
        .await;
        let response = server.request("POST", "/v1/admin/moves", "", r#"{"shard":0,"to":"w2"}"#).await;
        response.expect(422, expected);
    }
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_worker_cannot_claim_the_server_of_a_running_worker() {
    let (server, first) = TestServer::with_worker("").await;
    let mut registration = worker("w2", &FakeAgent::start("w2").await.url);
    registration.postgres = worker("w1", &first.url).postgres;
    let (client, internal) = (InternalClient::new(&secret(), None), format!("http://{}", server.internal.address));
    let rejected =
        client.post::<RegistrationResponse>(&internal, REGISTER_PATH, &registration, deadline()).await.unwrap_err();
    assert!(format!("{rejected:?}").contains("is the PostgreSQL address of worker w1"), "{rejected:?}");
    // The agent at w1's address no longer identifies as w1.
    first.state.lock().unwrap().worker = None;
    client.post::<RegistrationResponse>(&internal, REGISTER_PATH, &registration, deadline()).await.unwrap();
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shared_configuration_creates_a_cluster_only_once_every_coordinator_has_responded() {
    let ports = [(); 3].map(|()| ReservedPort::reserve());
    let settings = shared_settings(&ports);
    let [first_port, second_port, third_port] = ports;

    let first = TestServer::start_on(first_port, "", &settings, "").await;
    let second = TestServer::start_on(second_port, "", &settings, "").await;
    first.request("GET", "/readyz", "", "").await.expect(503, "has not joined");
    second.request("GET", "/readyz", "", "").await.expect(503, "has not joined");

    let third = TestServer::start_on(third_port, "", &settings, "").await;
    third.wait_for_three_voters().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn first_coordinator_rejoins_its_cluster_under_a_new_id_after_losing_its_data() {
    let ports = [(); 3].map(|()| ReservedPort::reserve());
    let settings = shared_settings(&ports);
    let mut servers = Vec::new();
    for port in ports {
        servers.push(TestServer::start_on(port, "", &settings, "").await);
    }
    let before = servers[0].wait_for_three_voters().await;

    let port = servers.remove(0).stop().await;
    let replacement = TestServer::start_on(port, "", &settings, "").await;
    let after = replacement.wait_for_three_voters().await;

    assert_eq!(after["cluster_id"].as_str().unwrap(), before["cluster_id"]);
    assert!(after["coordinators"].as_array().unwrap().iter().all(|coordinator| coordinator["id"] != 1), "{after}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn first_key_file_gives_a_new_cluster_its_admin_key() {
    let key = format!("atoll_0123456789ab_{}", "x".repeat(32));
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), &key).unwrap();
    let server = TestServer::start(&format!("bootstrap = true, first_key_file = {:?}", file.path()), "").await;

    let authorization = format!("authorization: Bearer {key}\r\n");
    eventually("the key is accepted", async || {
        let anonymous = server.request("GET", "/v1/admin/keys", "", "").await;
        assert!(!anonymous.text.starts_with("http/1.1 200"), "{}", anonymous.text);

        let response = server.request("GET", "/v1/admin/keys", &authorization, "").await;
        if response.text.starts_with("http/1.1 200") { Ok(()) } else { Err(response.text) }
    })
    .await;

    server.request("GET", "/v1/admin/keys", "", "").await.expect(401, "no valid api key");
}
