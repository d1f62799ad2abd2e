//! Tests the liveness and readiness probes on `probe_listen`.
#![allow(clippy::unwrap_used)]

use crate::support::{WORKER, WorkerFixture, request};
use cluster_tests::support::poll;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(90);

#[tokio::test(flavor = "multi_thread")]
async fn primary_becomes_ready() {
    let fixture = fixture_with_probes("probes_primary").await;
    let agent = fixture.start_agent();

    wait_for_probe(&fixture, "/readyz", 200, "ready").await;
    agent.stop();
}

#[tokio::test(flavor = "multi_thread")]
async fn new_standby_is_not_ready_although_its_own_server_runs() {
    let fixture = fixture_with_probes("probes_standby").await;
    fixture.coordinator.set_worker(WORKER, false);
    let agent = fixture.start_agent();

    let is_running = |status: &atoll_proto::internal::agent::AgentStatus| status.worker.and(status.postgres_pid);
    fixture.wait_for_status(&agent, "a registered worker with a server", is_running).await;
    wait_for_probe(&fixture, "/readyz", 503, "has not received its role").await;
    agent.stop();
}

#[tokio::test(flavor = "multi_thread")]
async fn agent_that_waits_for_a_restore_is_alive_but_not_ready() {
    // The fake coordinator never instructs a restore, so the agent keeps waiting and runs no pgBackRest.
    let mut fixture = fixture_with_probes("probes_restore").await;
    fixture.extra_config.push_str("archive = { path = \"/nonexistent\" }\n");
    let agent = fixture.start_agent();
    poll::until("the agent to wait for a restore", TIMEOUT, async || {
        let log = fixture.log();
        if log.contains("whether to restore it") { Ok(()) } else { Err(log) }
    })
    .await;

    wait_for_probe(&fixture, "/healthz", 200, "ok").await;
    wait_for_probe(&fixture, "/readyz", 503, "being created or restored").await;
    assert!(!fixture.data_dir().exists());
    agent.stop();
}

async fn fixture_with_probes(name: &str) -> WorkerFixture {
    let mut fixture = WorkerFixture::new(name).await;
    fixture.extra_config = format!("probe_listen = \"127.0.0.1:{}\"\n", fixture.unused_port());
    fixture
}

async fn wait_for_probe(fixture: &WorkerFixture, path: &str, status: u16, text: &str) {
    let url = format!("http://127.0.0.1:{}{path}", fixture.unused_port());

    poll::until(&format!("{path} to return {status}"), TIMEOUT, async || {
        match request::send("GET", &url, None, None).await {
            Some((actual, body)) if actual == status && String::from_utf8_lossy(&body).contains(text) => Ok(()),
            response => Err(format!("{response:?}")),
        }
    })
    .await;
}
