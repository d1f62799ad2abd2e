//! Verifies that a coordinator notices when a worker's address no longer leads to that worker.

#![allow(clippy::unwrap_used)]

use cluster_tests::api::findings;
use cluster_tests::cluster::logs::WORKER_LOSS_LOGS;
use cluster_tests::faults::injectors::{SwitchedAddress, coordinator_name, coordinator_pid, restart_member};
use cluster_tests::support::poll;
use cluster_tests::{Cluster, ClusterOptions};
use serde_json::json;
use std::net::SocketAddr;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(60);
/// The distances of the first worker's agent and server from the cluster's first port.
const AGENT_PORT_OFFSET: u16 = 100;
const SERVER_PORT_OFFSET: u16 = 200;
/// The loopback address at which `w1` is advertised.
const ADVERTISED_IP: [u8; 4] = [127, 0, 0, 2];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn worker_recovers_after_its_address_led_to_another_worker() {
    let options = ClusterOptions { shards: 2, pooled: false, ..ClusterOptions::new("reused_address") }.workers(2);
    let mut cluster = Cluster::start(options).await;
    let client = cluster.client();
    client.put("/v1/collections/c", &json!({"dimensions": 3})).await.expect(201);
    let (agent, server) = advertise_through_proxies(&mut cluster).await;

    // The restart closes the coordinator's connections, so that the next ones lead to `w2`.
    agent.switch_to(Some(local_address(&cluster, AGENT_PORT_OFFSET + 1)));
    server.switch_to(Some(local_address(&cluster, SERVER_PORT_OFFSET + 1)));
    let pid = coordinator_pid(&cluster, 1);
    restart_member(&mut cluster, &coordinator_name(1), pid).await;
    poll::until("the coordinator to reach w2 at both addresses", TIMEOUT, async || {
        let workers = client.request(http::Method::GET, "/v1/admin/workers").try_send().await?;
        let is_polled = workers.status == 200 && workers.json()["workers"][1]["up"] == true;
        if is_polled { Ok(()) } else { Err(workers.text()) }
    })
    .await;
    findings::wait_for(&client, "worker-down", &["worker w1"]).await;

    agent.switch_to(Some(local_address(&cluster, AGENT_PORT_OFFSET)));
    findings::wait_for(&client, "worker-unreachable", &["leads to the server of worker w2"]).await;

    server.switch_to(Some(local_address(&cluster, SERVER_PORT_OFFSET)));
    findings::wait_for_none(&client).await;
    client.post("/v1/collections/c/entries/count", &json!({})).await.expect(200);

    // A poll can reach the restarted coordinator before it has caught up with the catalog.
    cluster.finish(&[&WORKER_LOSS_LOGS[..], &[r#""code":"no-leader""#]].concat()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn server_that_never_responds_to_new_connections_is_reported() {
    let options = ClusterOptions { shards: 1, pooled: false, ..ClusterOptions::new("closed_port") }.workers(1);
    let mut cluster = Cluster::start(options).await;
    let client = cluster.client();
    client.put("/v1/collections/c", &json!({"dimensions": 3})).await.expect(201);
    let (_agent, server) = advertise_through_proxies(&mut cluster).await;
    // This request leaves an idle connection in the pool, which must not hide the fault.
    client.post("/v1/collections/c/entries/count", &json!({})).await.expect(200);

    server.switch_to(None);
    findings::wait_for(&client, "worker-unreachable", &["worker w1", "no response within"]).await;
    poll::until("readiness to name the worker", TIMEOUT, async || {
        let text = client.get("/readyz").await.text();
        if text.contains("cannot use the PostgreSQL of worker w1") { Ok(()) } else { Err(text) }
    })
    .await;

    server.switch_to(Some(local_address(&cluster, SERVER_PORT_OFFSET)));
    findings::wait_for_none(&client).await;
    cluster.wait_until_ready(1).await;
    cluster.finish(&WORKER_LOSS_LOGS).await;
}

fn local_address(cluster: &Cluster, port_offset: u16) -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], cluster.first_port() + port_offset))
}

/// Restarts `w1` so that it advertises proxies for its agent and its server, and returns them.
async fn advertise_through_proxies(cluster: &mut Cluster) -> (SwitchedAddress, SwitchedAddress) {
    let agent = local_address(cluster, AGENT_PORT_OFFSET);
    let server = local_address(cluster, SERVER_PORT_OFFSET);
    let advertised = SocketAddr::from((ADVERTISED_IP, agent.port()));
    let agent_proxy = SwitchedAddress::start(advertised, agent).await;
    let server_proxy = SwitchedAddress::start((ADVERTISED_IP, server.port()).into(), server).await;

    let path = cluster.dev_dir().join("config/w1.toml");
    let config = std::fs::read_to_string(&path).unwrap();
    let config = config.replace("[postgres]", &format!("[postgres]\nadvertise_host = \"{}\"", advertised.ip()));
    std::fs::write(&path, format!("advertise = \"http://{advertised}\"\n{config}")).unwrap();
    let client = cluster.client();
    let catalog_version = async || client.get("/v1/admin/cluster").await.json()["catalog_version"].clone();
    let old_version = catalog_version().await;
    let pid = cluster.layout().workers[0].agent_pid;
    restart_member(cluster, "w1", pid).await;

    poll::until("w1 to register its new address", TIMEOUT, async || {
        if catalog_version().await == old_version { Err("the catalog is unchanged".to_owned()) } else { Ok(()) }
    })
    .await;
    findings::wait_for_none(&client).await;
    (agent_proxy, server_proxy)
}
