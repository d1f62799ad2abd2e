//! Verifies that coordinators and the CLI reject untrusted or misconfigured TLS peers, and that the
//! error names the cause on the side that can fix it.

#![allow(clippy::unwrap_used)]

use cluster_tests::api::command_line::path_arg;
use cluster_tests::support::certificates::{CertificateFiles, TestCa};
use cluster_tests::support::poll;
use cluster_tests::support::ports::PortRange;
use cluster_tests::support::processes::{binary_path, signal};
use cluster_tests::support::temp;
use cluster_tests::{CommandLine, TestClient};
use http::Method;
use rustix::process::Signal;
use std::fs::{File, OpenOptions};
use std::io::{Read, Write};
use std::net::{Shutdown, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

const WAIT_TIMEOUT: Duration = Duration::from_secs(30);
/// The coordinators' idle connection timeout, shortened to speed up the tests.
const IDLE_TIMEOUT_MS: u64 = 2_000;
const HOST: &str = "127.0.0.1";
/// The internal listener logs every rejected connection at `debug`, but rate-limits its warnings.
const LOG_FILTER: &str = "info,atoll_common=debug";

/// A temporary directory with two CAs, and the coordinators that run from configurations in it.
struct TlsFixture {
    directory: PathBuf,
    ports: PortRange,
    trusted_ca: TestCa,
    foreign_ca: TestCa,
    running: Vec<Child>,
}

/// The configuration of one test coordinator.
struct CoordinatorSpec {
    name: &'static str,
    /// The offset of the coordinator's ports within the reserved range.
    port_offset: u16,
    /// The certificate of the client listener. `None` serves plain HTTP.
    public: Option<CertificateFiles>,
    /// The CA file and the certificate for internal traffic. `None` uses plain HTTP.
    peers: Option<(PathBuf, CertificateFiles)>,
    /// The URL of the coordinator to join. `None` bootstraps a new cluster.
    join: Option<String>,
}

impl TlsFixture {
    fn new(name: &str) -> Self {
        let directory = temp::create_directory(name);
        for secret in ["cluster.secret", "postgres.password"] {
            std::fs::write(directory.join(secret), "open sesame").unwrap();
        }
        let (trusted_ca, foreign_ca) = (TestCa::new("ours"), TestCa::new("others"));
        trusted_ca.write(&directory.join("ours.pem"));
        foreign_ca.write(&directory.join("others.pem"));
        Self { directory, ports: PortRange::reserve(), trusted_ca, foreign_ca, running: Vec::new() }
    }

    fn file(&self, name: &str) -> PathBuf {
        self.directory.join(name)
    }

    fn ca_file(&self) -> PathBuf {
        self.file("ours.pem")
    }

    /// Returns a spec with trusted certificates for both the client and the internal listener.
    fn tls_spec(&self, name: &'static str, port_offset: u16) -> CoordinatorSpec {
        let public = self.trusted_ca.issue(&[HOST], &self.file(&format!("{name}-public")));
        let peers = self.trusted_ca.issue(&[HOST], &self.file(&format!("{name}-peers")));
        CoordinatorSpec { name, port_offset, public: Some(public), peers: Some((self.ca_file(), peers)), join: None }
    }

    fn public_url(&self, spec: &CoordinatorSpec) -> String {
        let scheme = if spec.public.is_some() { "https" } else { "http" };
        format!("{scheme}://{HOST}:{}", self.ports.first() + spec.port_offset)
    }

    fn internal_url(&self, spec: &CoordinatorSpec) -> String {
        let scheme = if spec.peers.is_some() { "https" } else { "http" };
        format!("{scheme}://{HOST}:{}", self.ports.first() + spec.port_offset + 50)
    }

    fn start(&mut self, spec: &CoordinatorSpec) {
        let directory = self.directory.display();
        let (listen, internal) = (self.public_url(spec), self.internal_url(spec));
        let strip_scheme = |url: &str| url.split_once("://").unwrap().1.to_owned();
        let mut text = format!(
            "[server]\nlisten = \"{}\"\ninternal_listen = \"{}\"\n[cluster]\ndata_dir = \"{directory}/{}\"\n\
             secret_file = \"{directory}/cluster.secret\"\n{}\n[postgres]\n\
             password_file = \"{directory}/postgres.password\"\n\
             [limits]\nidle_ms = {IDLE_TIMEOUT_MS}\n",
            strip_scheme(&listen),
            strip_scheme(&internal),
            spec.name,
            match &spec.join {
                Some(url) => format!("join = [\"{url}\"]"),
                None => "bootstrap = true".to_owned(),
            }
        );
        let cert_settings =
            |files: &CertificateFiles| format!("cert_file = {:?}\nkey_file = {:?}\n", files.cert, files.key);
        if let Some(public) = &spec.public {
            text.push_str(&format!("[server.tls]\n{}", cert_settings(public)));
        }
        if let Some((ca_file, peers)) = &spec.peers {
            text.push_str(&format!("[tls]\nca_file = {ca_file:?}\n{}", cert_settings(peers)));
        }
        let config = self.file(&format!("{}.toml", spec.name));
        std::fs::write(&config, text).unwrap();
        let log = open_for_append(&self.file(&format!("{}.log", spec.name)));
        let mut command = Command::new(binary_path("atoll"));
        command.arg("serve").arg("--config").arg(config).env("RUST_LOG", LOG_FILTER);
        command.stdin(Stdio::null()).stdout(log.try_clone().unwrap()).stderr(log);
        self.running.push(command.spawn().unwrap());
    }

    async fn start_and_wait(&mut self, spec: &CoordinatorSpec) {
        self.start(spec);
        self.wait_for_log(spec.name, &["coordinator is serving"]).await;
    }

    fn log(&self, name: &str) -> String {
        std::fs::read_to_string(self.file(&format!("{name}.log"))).unwrap_or_default()
    }

    /// Waits for a log line that contains all of `parts`.
    async fn wait_for_log(&self, name: &str, parts: &[&str]) {
        poll::until(&format!("{name} to log {parts:?}"), WAIT_TIMEOUT, async || {
            let log = self.log(name);
            let found = log.lines().any(|line| parts.iter().all(|part| line.contains(part)));
            if found { Ok(()) } else { Err(log) }
        })
        .await;
    }

    fn finish(mut self) {
        for child in &mut self.running {
            signal(child.id(), Signal::TERM);
            child.wait().unwrap();
        }
        self.running.clear();
        std::fs::remove_dir_all(&self.directory).unwrap();
    }
}

impl Drop for TlsFixture {
    fn drop(&mut self) {
        for child in &mut self.running {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

fn open_for_append(path: &Path) -> File {
    OpenOptions::new().create(true).append(true).open(path).unwrap()
}

#[tokio::test]
async fn cli_explains_tls_failures() {
    let mut fixture = TlsFixture::new("tls_cli_errors");
    let good = fixture.tls_spec("good", 0);
    let expired = fixture.trusted_ca.issue_expired(&[HOST], &fixture.file("expired"));
    let expired = CoordinatorSpec { public: Some(expired), peers: None, ..fixture.tls_spec("expired", 1) };
    let plain = CoordinatorSpec { public: None, peers: None, ..fixture.tls_spec("plain", 2) };
    for spec in [&good, &expired, &plain] {
        fixture.start_and_wait(spec).await;
    }
    let (trusted_ca_file, foreign_ca_file) = (fixture.ca_file(), fixture.file("others.pem"));
    let url = fixture.public_url(&good);
    let trusted_args = ["status", "--ca-file", path_arg(&trusted_ca_file)];
    CommandLine::new(&url).run(&trusted_args).await.expect(0);
    let run = |url: String, arguments: Vec<String>| async move {
        let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
        CommandLine::new(&url).run(&arguments).await.expect(1)
    };
    let to_args = |to_args: &[&str]| to_args.iter().map(|word| (*word).to_owned()).collect::<Vec<_>>();

    // The wrong CA, and then only the system's CAs.
    let output = run(url.clone(), to_args(&["status", "--ca-file", path_arg(&foreign_ca_file)])).await;
    output.expect_stderr(&["the certificate is not signed by a trusted CA", "--ca-file FILE, or ATOLL_CA_FILE"]);
    run(url.clone(), to_args(&["status"])).await.expect_stderr(&["not signed by a trusted CA"]);
    // A host name that the certificate does not cover.
    let by_name = url.replace(HOST, "localhost");
    run(by_name, to_args(&trusted_args)).await.expect_stderr(&["the certificate is not valid for localhost, only for"]);
    // An expired certificate.
    run(fixture.public_url(&expired), to_args(&trusted_args)).await.expect_stderr(&["the certificate has expired"]);
    // Plain HTTP to a TLS port, and TLS to a plain port.
    let http_to_tls = run(url.replace("https", "http"), to_args(&["status"])).await;
    http_to_tls.expect_stderr(&["TLS required", "use https:// instead of http://"]);
    let https_to_plain = run(fixture.public_url(&plain).replace("http", "https"), to_args(&trusted_args)).await;
    https_to_plain.expect_stderr(&["the peer does not use TLS on this port", "use http:// instead of https://"]);
    // A CA file that contains no certificates.
    let output = run(url, to_args(&["status", "--ca-file", path_arg(&fixture.file("cluster.secret"))])).await;
    output.expect_stderr(&["--ca-file", "contains no certificate in PEM"]);
    fixture.finish();
}

#[tokio::test]
async fn internal_listener_accepts_only_cluster_members() {
    let mut fixture = TlsFixture::new("tls_internal_listener");
    let good = fixture.tls_spec("good", 0);
    fixture.start_and_wait(&good).await;
    let (url, ca_file) = (fixture.internal_url(&good), fixture.ca_file());
    let get_health = |client_cert: Option<CertificateFiles>, secret: &'static str| {
        let client = TestClient::with_tls(&url, &ca_file, client_cert.as_ref());
        async move {
            let bearer = format!("Bearer {secret}");
            client.request(Method::GET, "/internal/healthz").header("authorization", bearer).try_send().await
        }
    };
    let member = fixture.trusted_ca.issue(&["10.0.0.9"], &fixture.file("member"));
    get_health(Some(member.clone()), "open sesame").await.unwrap().expect(200);
    // A valid certificate is not enough: the cluster secret is required too.
    get_health(Some(member), "a guess").await.unwrap().expect_problem(401, "unauthenticated");

    let error = get_health(None, "open sesame").await.unwrap_err();
    assert!(error.contains("the peer requires a client certificate"), "{error}");
    fixture.wait_for_log("good", &["the peer presented no certificate"]).await;
    let untrusted = fixture.foreign_ca.issue(&[HOST], &fixture.file("untrusted"));
    let error = get_health(Some(untrusted), "open sesame").await.unwrap_err();
    assert!(error.contains("the peer does not trust the CA"), "{error}");
    fixture.wait_for_log("good", &["not signed by a trusted CA"]).await;
    let expired = fixture.trusted_ca.issue_expired(&[HOST], &fixture.file("expired"));
    let error = get_health(Some(expired), "open sesame").await.unwrap_err();
    assert!(error.contains("has expired"), "{error}");
    fixture.wait_for_log("good", &["the certificate has expired"]).await;
    let plain = TestClient::new(&url.replace("https", "http")).get("/internal/healthz").await;
    plain.expect_problem(400, "tls-required");
    fixture.wait_for_log("good", &["the client did not use TLS"]).await;

    // TLS 1.1 gets a fatal alert: `handshake_failure` (40) or `protocol_version` (70).
    for port in [fixture.ports.first(), fixture.ports.first() + 50] {
        let response = response_to_tls_1_1(port);
        assert!(response.starts_with(&[0x15, 3, 3, 0, 2, 2]) && [40, 70].contains(&response[6]), "{response:?}");
    }
    fixture.wait_for_log("good", &["the peer supports no secure TLS version"]).await;
    let warning_count = fixture
        .log("good")
        .lines()
        .filter(|line| line.contains("WARN") && line.contains("rejected a connection"))
        .count();
    assert!((1..=5).contains(&warning_count), "{warning_count} warnings: {}", fixture.log("good"));
    fixture.finish();
}

#[tokio::test]
async fn abandoned_handshake_is_not_logged_as_a_rejection() {
    let mut fixture = TlsFixture::new("tls_abandoned_handshake");
    let good = fixture.tls_spec("good", 0);
    fixture.start_and_wait(&good).await;
    let internal_port = fixture.ports.first() + 50;

    let mut stream = TcpStream::connect((HOST, internal_port)).unwrap();
    stream.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    stream.write_all(&tls_1_1_client_hello()[..3]).unwrap();
    stream.shutdown(Shutdown::Write).unwrap();
    stream.read_to_end(&mut Vec::new()).unwrap();

    // The listener has closed that connection. This later rejection shows that the log is current.
    response_to_tls_1_1(internal_port);
    fixture.wait_for_log("good", &["the peer supports no secure TLS version"]).await;

    let log = fixture.log("good");
    assert_eq!(log.matches("rejected a connection").count(), 1, "{log}");
    fixture.finish();
}

#[tokio::test]
async fn coordinator_does_not_join_unverified_peer() {
    let mut fixture = TlsFixture::new("tls_unverified_peer");
    let good = fixture.tls_spec("good", 0);
    fixture.start_and_wait(&good).await;
    let url = fixture.internal_url(&good);
    // This coordinator uses the foreign CA, so neither side trusts the other.
    let untrusted = fixture.foreign_ca.issue(&[HOST], &fixture.file("untrusted-peers"));
    let untrusted = CoordinatorSpec {
        peers: Some((fixture.file("others.pem"), untrusted)),
        join: Some(url.clone()),
        ..fixture.tls_spec("untrusted", 1)
    };
    fixture.start(&untrusted);
    fixture.wait_for_log("untrusted", &["the certificate is not signed by a trusted CA: check ca_file"]).await;
    // The certificate must cover the host name in the join URL.
    let by_name = CoordinatorSpec { join: Some(url.replace(HOST, "localhost")), ..fixture.tls_spec("by-name", 2) };
    fixture.start(&by_name);
    fixture.wait_for_log("by-name", &["the certificate is not valid for localhost, only for"]).await;
    // A plain coordinator joins a TLS cluster, and the reverse.
    let plain =
        CoordinatorSpec { peers: None, join: Some(url.replace("https", "http")), ..fixture.tls_spec("plain", 3) };
    fixture.start(&plain);
    fixture.wait_for_log("plain", &["this port requires TLS"]).await;
    let standalone = CoordinatorSpec { peers: None, ..fixture.tls_spec("standalone", 4) };
    fixture.start_and_wait(&standalone).await;
    let to_plain = fixture.internal_url(&standalone).replace("http", "https");
    let to_plain = CoordinatorSpec { join: Some(to_plain), ..fixture.tls_spec("to-plain", 5) };
    fixture.start(&to_plain);
    fixture.wait_for_log("to-plain", &["the peer does not use TLS on this port"]).await;
    fixture.finish();
}

#[tokio::test]
async fn invalid_certificate_files_fail_startup_or_reload() {
    let mut fixture = TlsFixture::new("tls_invalid_files");
    let (ca_file, foreign_ca_file) = (fixture.ca_file(), fixture.file("others.pem"));
    let expired = fixture.trusted_ca.issue_expired(&[HOST], &fixture.file("expired"));
    let wrong_host = fixture.trusted_ca.issue(&["10.0.0.9"], &fixture.file("wrong-host"));
    let good = fixture.trusted_ca.issue(&[HOST], &fixture.file("good"));
    let mismatched = CertificateFiles { cert: good.cert.clone(), key: wrong_host.key.clone() };
    let missing = CertificateFiles { cert: good.cert.clone(), key: fixture.file("nowhere.pem") };
    for (port_offset, (ca_file, files, expected_log)) in (0..).zip([
        (&ca_file, expired, "would be rejected by peers: the certificate has expired"),
        (&ca_file, wrong_host, "would be rejected by peers: the certificate is not valid for 127.0.0.1"),
        (&foreign_ca_file, good, "would be rejected by peers: the certificate is not signed by a trusted CA"),
        (&ca_file, mismatched, "tls.key_file"),
        (&ca_file, missing, "tls.key_file: failed to read"),
    ]) {
        let name = ["expired", "wrong-host", "untrusted", "mismatched", "missing"][usize::from(port_offset)];
        let spec = CoordinatorSpec { peers: Some((ca_file.clone(), files)), ..fixture.tls_spec(name, port_offset) };
        fixture.start(&spec);
        fixture.wait_for_log(name, &[expected_log]).await;
        let status = fixture.running.pop().unwrap().wait().unwrap();
        assert_eq!(status.code(), Some(1), "{name}");
    }
    fixture.start_and_wait(&fixture.tls_spec("renewed", 5)).await;
    fixture.trusted_ca.issue_expired(&[HOST], &fixture.file("renewed-public"));
    signal(fixture.running[0].id(), Signal::HUP);
    fixture.wait_for_log("renewed", &["server.tls.cert_file", "has expired"]).await;
    fixture.finish();
}

/// Connections that send nothing, or only part of a handshake, must not delay other clients.
#[tokio::test]
async fn stalled_handshakes_time_out_without_blocking_others() {
    let mut fixture = TlsFixture::new("tls_stalled_handshakes");
    let good = fixture.tls_spec("good", 0);
    fixture.start_and_wait(&good).await;
    let address = format!("{HOST}:{}", fixture.ports.first());
    let mut stalled: Vec<TcpStream> = (0..100).map(|_| TcpStream::connect(&address).unwrap()).collect();
    for stream in stalled.iter_mut().step_by(2) {
        stream.write_all(&tls_1_1_client_hello()[..20]).unwrap();
    }
    let client = TestClient::with_tls(&fixture.public_url(&good), &fixture.ca_file(), None);
    let started = Instant::now();
    client.get("/version").await.expect(200);
    assert!(started.elapsed() < Duration::from_millis(IDLE_TIMEOUT_MS) / 2, "{:?}", started.elapsed());
    for mut stream in stalled {
        stream.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
        // The server closes the connection, with either EOF or a reset.
        assert_eq!(stream.read(&mut [0]).unwrap_or(0), 0);
    }
    assert!(started.elapsed() < WAIT_TIMEOUT, "{:?}", started.elapsed());
    fixture.finish();
}

/// Returns a `ClientHello` record that offers at most TLS 1.1.
fn tls_1_1_client_hello() -> Vec<u8> {
    let mut hello = vec![3, 2];
    hello.extend([7; 32]);
    // No session ID, four cipher suites of that era, and no compression.
    hello.extend([0, 0, 8, 0x00, 0x2f, 0x00, 0x35, 0xc0, 0x13, 0xc0, 0x14, 1, 0]);
    let handshake = [&[1, 0, 0, hello.len() as u8], &hello[..]].concat();
    [&[0x16, 3, 1, 0, handshake.len() as u8], &handshake[..]].concat()
}

fn response_to_tls_1_1(port: u16) -> Vec<u8> {
    let mut stream = TcpStream::connect((HOST, port)).unwrap();
    stream.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    stream.write_all(&tls_1_1_client_hello()).unwrap();
    let mut response = Vec::new();
    // Ignore a connection reset, because the alert arrives before it.
    let _ = stream.read_to_end(&mut response);
    response
}
