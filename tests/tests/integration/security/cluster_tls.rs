//! Verifies a cluster that uses TLS on every connection: from clients, between coordinators and
//! agents, and from coordinators to PostgreSQL. The cluster serves requests, survives the loss of
//! its leader, and rotates its certificates, CA and secret without a restart.

#![allow(clippy::unwrap_used)]

use cluster_tests::api::command_line::path_arg;
use cluster_tests::cluster::tls_proxy::PostgresTlsProxy;
use cluster_tests::support::certificates::{TestCa, agent_client, expiry_metric_line};
use cluster_tests::support::poll;
use cluster_tests::support::ports::PortRange;
use cluster_tests::support::processes::signal;
use cluster_tests::support::temp;
use cluster_tests::{Cluster, ClusterOptions, CommandLine, TestClient};
use http::Method;
use rustix::process::Signal;
use serde_json::json;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

const POLL_TIMEOUT: Duration = Duration::from_secs(40);
/// The address that workers advertise. A TLS proxy listens there and forwards to PostgreSQL on
/// 127.0.0.1.
const PROXY_HOST: &str = "127.0.0.2";
/// Offset of the first PostgreSQL port from the cluster's first port. See `atoll dev --help`.
const POSTGRES_PORT_OFFSET: u16 = 200;
/// The year in which the rotated certificate expires, and the start of that year as a Unix
/// timestamp.
const ROTATED_CERT_EXPIRY: (i32, u64) = (2100, 4_102_444_800);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tls_cluster_survives_leader_loss_and_credential_rotation() {
    let cert_dir = temp::create_directory("cluster-tls-certs");
    let ca = TestCa::new("postgres");
    let server_cert = ca.issue(&[PROXY_HOST], &cert_dir);
    let postgres_ca = ca.write(&cert_dir.join("ca.pem"));
    let options = ClusterOptions::new("cluster_tls").coordinators(3).workers(2).encrypted().without_cache();
    let options = options
        .env("ATOLL__POSTGRES__TLS", "verify-full")
        .env("ATOLL__POSTGRES__CA_FILE", path_arg(&postgres_ca))
        .env("ATOLL_AGENT__POSTGRES__ADVERTISE_HOST", PROXY_HOST);
    // Start the proxies first, because no coordinator becomes ready without them.
    let (ports, mut proxies) = (PortRange::reserve(), Vec::new());
    for worker in 0..2 {
        let port = ports.first() + POSTGRES_PORT_OFFSET + worker;
        let address = |host: &str| SocketAddr::new(host.parse().unwrap(), port);
        proxies.push(PostgresTlsProxy::start(address(PROXY_HOST), address("127.0.0.1"), &server_cert).await);
    }
    let mut cluster = Cluster::start_on(ports, options).await;

    let first = cluster.client();
    first.put("/v1/collections/c", &json!({"dimensions": 3})).await.expect(201);
    for number in 1..=3 {
        cluster.client_for(number).wait_until_active("c").await;
    }
    assert_serves(&first, "first").await;
    assert!(proxies.iter().all(|proxy| proxy.encrypted() > 0), "statements bypassed a TLS proxy");
    assert!(proxies.iter().all(|proxy| proxy.rejected() == 0), "a client connected without TLS");
    let ca_file = cluster.cert_dir().join("ca.pem");
    let atoll = CommandLine::new(first.base_url());
    atoll.run(&["status", "--ca-file", path_arg(&ca_file)]).await.expect(0).expect_stdout(&["https://127.0.0.1:"]);

    // Kill the leader. A surviving coordinator serves data requests at once, and catalog changes
    // after the election.
    let leader = cluster.leader().await;
    let survivor = if leader == 1 { 2 } else { 1 };
    cluster.kill(cluster.layout().coordinators[usize::from(leader - 1)].pid).await;
    assert_serves(&cluster.client_for(survivor), "without the leader").await;
    poll::until("a new collection to be created", POLL_TIMEOUT, async || {
        let put = cluster.client_for(survivor).put("/v1/collections/after", &json!({"dimensions": 2})).await;
        if [200, 201].contains(&put.status) { Ok(()) } else { Err(put.text()) }
    })
    .await;
    cluster.start_member(&format!("coordinator-{leader}"));
    cluster.wait_until_ready(leader).await;

    rotate_credentials(&cluster, leader).await;
    mismatched_key_is_not_loaded(&cluster).await;
    drop(proxies);
    let allowed_logs = [
        "\"target\":\"openraft::",
        "the coordinator is unreachable",
        "not registered",
        "is not responding",
        "failed to reload",
    ];
    cluster.finish(&allowed_logs).await;
    std::fs::remove_dir_all(cert_dir).unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watched_certificate_is_reloaded_without_a_signal() {
    let options = ClusterOptions::new("watched_certificate")
        .encrypted()
        .env("ATOLL__SERVER__WATCH_CREDENTIALS", "true")
        .env("ATOLL_AGENT__WATCH_CREDENTIALS", "true");
    let cluster = Cluster::start(options).await;
    let clients = [cluster.client(), agent_client(&cluster)];
    for client in &clients {
        client.get("/metrics").await.expect(200);
    }

    // The clients keep their connections, so they need not trust the new CA.
    let ca_file = cluster.cert_dir().join("ca.pem");
    let new_ca = TestCa::new("renewed");
    write(&ca_file, &format!("{}{}", read(&ca_file), new_ca.pem()));
    new_ca.issue_until(ROTATED_CERT_EXPIRY.0, &["127.0.0.1"], &cluster.cert_dir());

    let expected = expiry_metric_line("tls", ROTATED_CERT_EXPIRY.1);
    for client in &clients {
        poll::until("the renewed certificate to be in use", POLL_TIMEOUT, async || {
            let metrics = client.get("/metrics").await.expect(200).text();
            if metrics.contains(&expected) { Ok(()) } else { Err(format!("no {expected}")) }
        })
        .await;
    }

    // A process can read the files between 2 of these writes, and reloads before or after its peer.
    cluster.finish(&["failed to reload", "TLS", "not registered", "is not responding"]).await;
}

/// Writes entries to many shards and asserts that a search returns a hit.
async fn assert_serves(client: &TestClient, namespace: &str) {
    let namespace = namespace.replace(' ', "-");
    for number in 0..20 {
        let path = format!("/v1/collections/c/namespaces/{namespace}-{number}/entries/k");
        client.put(&path, &json!({"vector": [1, number, 1]})).await.expect(201);
    }
    let search = json!({"vector": [1, 7, 1], "all": true, "k": 1});
    let hits = client.post("/v1/collections/c/search", &search).await.expect(200).json()["hits"].clone();
    assert_eq!(hits.as_array().unwrap().len(), 1, "{hits}");
}

/// Rotates the CA, the certificates and the cluster secret in 3 steps, so that no peer ever rejects
/// another: trust both old and new, present the new, then trust only the new. `restarted` is the
/// number of the coordinator that the test restarted, whose PID in the layout is outdated.
async fn rotate_credentials(cluster: &Cluster, restarted: u16) {
    let cert_dir = cluster.cert_dir();
    let (ca_file, secret_file) = (cert_dir.join("ca.pem"), cluster.dev_dir().join("secrets/cluster.secret"));
    let (old_ca, old_secret) = (read(&ca_file), read(&secret_file));
    let old_ca_file = cluster.scratch_dir().join("old-ca.pem");
    std::fs::write(&old_ca_file, &old_ca).unwrap();
    let connected_client = cluster.client();
    connected_client.get("/version").await.expect(200);
    let new_ca = TestCa::new("rotated cluster");

    write(&ca_file, &format!("{old_ca}{}", new_ca.pem()));
    write(&secret_file, &format!("{}\nnew secret\n", old_secret.trim()));
    reload_all(cluster, restarted).await;
    assert_all_up(cluster, "both").await;

    new_ca.issue_until(ROTATED_CERT_EXPIRY.0, &["127.0.0.1"], &cert_dir);
    write(&secret_file, &format!("new secret\n{}\n", old_secret.trim()));
    reload_all(cluster, restarted).await;
    assert_all_up(cluster, "new").await;

    write(&ca_file, &new_ca.pem());
    write(&secret_file, "new secret\n");
    reload_all(cluster, restarted).await;
    assert_all_up(cluster, "only the new").await;
    assert_expiry_metrics(cluster).await;

    // An established connection keeps working, but a client that trusts only the old CA cannot open
    // a new one.
    connected_client.get("/version").await.expect(200);
    let old_ca_client = TestClient::with_tls(cluster.client().base_url(), &old_ca_file, None);
    let error = old_ca_client.request(Method::GET, "/version").try_send().await.unwrap_err();
    assert!(error.contains("not signed by a trusted CA"), "{error}");
}

/// Asserts that a coordinator and an agent export the expiry time of the rotated certificate.
async fn assert_expiry_metrics(cluster: &Cluster) {
    let (coordinator, agent) = (cluster.client(), agent_client(cluster));
    for (client, setting) in [(&coordinator, "server.tls"), (&coordinator, "tls"), (&agent, "tls")] {
        let (metrics, expected) =
            (client.get("/metrics").await.expect(200).text(), expiry_metric_line(setting, ROTATED_CERT_EXPIRY.1));
        assert!(metrics.contains(&expected), "no {expected} in {metrics}");
    }
}

/// A private key that does not match the certificate is logged on reload, and the previous key
/// stays in use.
async fn mismatched_key_is_not_loaded(cluster: &Cluster) {
    let pid = cluster.layout().coordinators[0].pid;
    let pid = cluster.spawned_pid("coordinator-1").unwrap_or(pid);
    let key_file = cluster.cert_dir().join("key.pem");
    let (valid_key, before) = (read(&key_file), read_log(cluster, "coordinator-1"));
    TestCa::new("other").issue(&["127.0.0.1"], &cluster.scratch_dir().join("other"));
    write(&key_file, &read(&cluster.scratch_dir().join("other/key.pem")));
    signal(pid, Signal::HUP);
    poll::until("the coordinator to log the mismatched key", POLL_TIMEOUT, async || {
        let log = read_log(cluster, "coordinator-1").split_off(before.len());
        let is_logged = log.contains("tls.key_file") && log.contains("does not match");
        if is_logged { Ok(()) } else { Err(log) }
    })
    .await;
    assert_all_up(cluster, "with a wrong key").await;
    write(&key_file, &valid_key);
}

/// Sends SIGHUP to every coordinator and agent, and waits until each has reloaded its credentials.
async fn reload_all(cluster: &Cluster, restarted: u16) {
    let layout = cluster.layout();
    let mut members = Vec::new();
    for (number, coordinator) in (1..).zip(&layout.coordinators) {
        let name = format!("coordinator-{number}");
        let pid = if number == restarted { cluster.spawned_pid(&name).unwrap() } else { coordinator.pid };
        members.push((name, pid));
    }
    members.extend(layout.workers.iter().map(|worker| (worker.name.clone(), worker.agent_pid)));
    for (name, pid) in members {
        // The password file is the last file that each process reloads.
        let reload_count =
            |log: &str| log.lines().filter(|line| line.contains("password_file") && line.contains("reloaded")).count();
        let before = reload_count(&read_log(cluster, &name));
        signal(pid, Signal::HUP);
        poll::until(&format!("{name} to reload its credentials"), POLL_TIMEOUT, async || {
            let log = read_log(cluster, &name);
            if reload_count(&log) > before { Ok(()) } else { Err(log.lines().last().unwrap_or_default().to_owned()) }
        })
        .await;
    }
}

/// Waits until every coordinator reaches all coordinators and agents, then asserts that a new
/// connection is served.
async fn assert_all_up(cluster: &Cluster, namespace: &str) {
    for number in 1..=3 {
        let client = cluster.client_for(number);
        poll::until("all coordinators and workers to be up", POLL_TIMEOUT, async || {
            let info = client.get("/v1/admin/cluster").await.expect(200).json();
            let workers = client.get("/v1/admin/workers").await.expect(200).json();
            let is_up = |member: &serde_json::Value| member["up"] == true;
            let all_up = [&info["coordinators"], &workers["workers"]]
                .iter()
                .all(|list| list.as_array().unwrap().iter().all(is_up));
            if all_up { Ok(()) } else { Err(format!("{info} {workers}")) }
        })
        .await;
    }
    assert_serves(&cluster.client(), namespace).await;
}

fn read_log(cluster: &Cluster, name: &str) -> String {
    read(&cluster.dev_dir().join("logs").join(format!("{name}.log")))
}

fn read(path: &Path) -> String {
    std::fs::read_to_string(path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

fn write(path: &Path, text: &str) {
    std::fs::write(path, text).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
}
