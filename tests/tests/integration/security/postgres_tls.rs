//! Verifies managed PostgreSQL servers that accept only TLS connections, with certificates
//! installed by their agents. Covers writes, searches, a shard move, a split and certificate rotation.
//!
//! Requires an installed PostgreSQL with TLS support and pgvector, such as a distribution package.
//! The bundle that the tests download lacks TLS.

#![allow(clippy::unwrap_used)]

use cluster_tests::api::command_line::path_arg;
use cluster_tests::cluster::external_postgres::installed_bin_dirs;
use cluster_tests::cluster::moves::{shard_of, start, wait_until_finished};
use cluster_tests::cluster::{reshard, sql};
use cluster_tests::support::certificates::{TestCa, agent_client, expiry_metric_line};
use cluster_tests::support::poll;
use cluster_tests::support::processes::signal;
use cluster_tests::support::temp;
use cluster_tests::{Cluster, ClusterOptions, TestClient};
use rustix::process::Signal;
use serde_json::json;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

const RELOAD_TIMEOUT: Duration = Duration::from_secs(30);
const HOST: &str = "127.0.0.1";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs PostgreSQL with TLS"]
async fn tls_only_postgres_supports_moves_and_certificate_rotation() {
    let bin_dir = find_postgres_with_tls().expect("this test needs a PostgreSQL with TLS in ATOLL_TEST_PG_BINS");
    println!("using the PostgreSQL binaries in {}", bin_dir.display());
    let cert_dir = temp::create_directory("postgres-tls-certs");
    let ca = TestCa::new("postgres");
    let server_cert = ca.issue(&[HOST], &cert_dir);
    let ca_file = ca.write(&cert_dir.join("ca.pem"));
    let options = ClusterOptions { shards: 2, ..ClusterOptions::new("postgres_tls") };
    let options = options.coordinators(1).workers(2).encrypted().without_cache();
    let options = options
        .env("ATOLL_PG_BIN", path_arg(&bin_dir))
        // The bug in old versions affects only HNSW indexes, and this test has none.
        .env("ATOLL_AGENT__ALLOW_OLD_PGVECTOR", "true")
        .env("ATOLL__POSTGRES__TLS", "verify-full")
        .env("ATOLL__POSTGRES__CA_FILE", path_arg(&ca_file))
        .env("ATOLL_AGENT__POSTGRES__TLS", "verify-full")
        .env("ATOLL_AGENT__POSTGRES__CA_FILE", path_arg(&ca_file))
        .env("ATOLL_AGENT__POSTGRES__CERT_FILE", path_arg(&server_cert.cert))
        .env("ATOLL_AGENT__POSTGRES__KEY_FILE", path_arg(&server_cert.key));
    let cluster = Cluster::start(options).await;
    let client = cluster.client();
    client.put("/v1/collections/c", &json!({"dimensions": 3})).await.expect(201);
    client.wait_until_active("c").await;
    write_entries(&client, "first").await;
    assert_hit_count(&client, 20).await;

    // A connection without TLS is rejected, even with valid credentials.
    for worker in cluster.layout().workers {
        let error = sql::try_rows(&worker.owner_dsn(), "select 1").await.unwrap_err();
        assert!(error.contains("no encryption"), "{error}");
    }

    // The target's agent uses TLS to read the source.
    let (shard, from) = shard_of(&client, "c", "first-0").await;
    let to = cluster.layout().workers.into_iter().find(|worker| worker.group != from).unwrap().group;
    let id = start(&client, shard, &to).await;
    let finished = wait_until_finished(&client, id).await;
    assert_eq!(finished["phase"], "done", "{finished}");
    assert_eq!(shard_of(&client, "c", "first-0").await, (shard, to));
    assert_hit_count(&client, 20).await;

    // Both targets of a split use TLS to read the source, although one of them is on its server.
    reshard::split_and_compare(&client, "c", shard, &from).await;
    assert_hit_count(&client, 20).await;

    // The agent installs a valid new certificate for the server, but not one from an untrusted CA.
    let worker = cluster.layout().workers.into_iter().next().unwrap();
    let installed_cert = worker.data_dir.with_extension("tls").join("server.crt");
    ca.issue_until(2100, &[HOST], &cert_dir);
    signal(worker.agent_pid, Signal::HUP);
    poll::until("the new certificate to be installed", RELOAD_TIMEOUT, async || {
        if read(&installed_cert) == read(&server_cert.cert) { Ok(()) } else { Err(read_log(&cluster, &worker.name)) }
    })
    .await;
    // 4,102,444,800 is the start of the year 2100 as a Unix timestamp.
    poll::until("the agent to export the new expiry time", RELOAD_TIMEOUT, async || {
        let metrics = agent_client(&cluster).get("/metrics").await.expect(200).text();
        if metrics.contains(&expiry_metric_line("postgres", 4_102_444_800)) { Ok(()) } else { Err(metrics) }
    })
    .await;
    TestCa::new("other").issue(&[HOST], &cert_dir);
    signal(worker.agent_pid, Signal::HUP);
    poll::until("the agent to log the untrusted certificate", RELOAD_TIMEOUT, async || {
        let log = read_log(&cluster, &worker.name);
        let is_logged = log.contains("would be rejected by clients") && log.contains("not signed by a trusted CA");
        if is_logged { Ok(()) } else { Err(log) }
    })
    .await;
    assert_ne!(read(&installed_cert), read(&server_cert.cert));
    write_entries(&client, "second").await;
    assert_hit_count(&client, 40).await;
    cluster.finish(&["failed to reload"]).await;
    std::fs::remove_dir_all(cert_dir).unwrap();
}

/// Returns the binary directory of an installed PostgreSQL that has both TLS support and pgvector.
fn find_postgres_with_tls() -> Option<PathBuf> {
    installed_bin_dirs().into_iter().filter(|bin_dir| has_tls_and_pgvector(bin_dir)).max()
}

/// Checks that `postgres` links `libssl`, and leaves the pgvector check to `atoll-agent pg`.
fn has_tls_and_pgvector(bin_dir: &Path) -> bool {
    let linked = Command::new("ldd").arg(bin_dir.join("postgres")).output();
    let with_tls = linked.is_ok_and(|output| String::from_utf8_lossy(&output.stdout).contains("libssl"));
    let agent = cluster_tests::support::processes::binary_path("atoll-agent");
    let agent_check =
        Command::new(agent).args(["pg", "--no-fetch", "--allow-old-pgvector", "--pg-bin"]).arg(bin_dir).output();
    with_tls && agent_check.is_ok_and(|output| output.status.success())
}

async fn write_entries(client: &TestClient, namespace: &str) {
    for number in 0..20 {
        let path = format!("/v1/collections/c/namespaces/{namespace}-{number}/entries/k");
        client.put(&path, &json!({"vector": [1, number, 1]})).await.expect(201);
    }
}

async fn assert_hit_count(client: &TestClient, expected: usize) {
    let search = json!({"vector": [1, 7, 1], "all": true, "k": 100});
    let hits = client.post("/v1/collections/c/search", &search).await.expect(200).json()["hits"].clone();
    assert_eq!(hits.as_array().unwrap().len(), expected, "{hits}");
}

fn read_log(cluster: &Cluster, name: &str) -> String {
    read(&cluster.dev_dir().join("logs").join(format!("{name}.log")))
}

fn read(path: &Path) -> String {
    std::fs::read_to_string(path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}
