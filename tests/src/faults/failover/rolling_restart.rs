//! Restarts every worker and coordinator with SIGTERM, one at a time. After each restart, waits for
//! the group (the primary and its standbys) to be healthy.

use super::group::{self, ADMIN_REQUEST_TIMEOUT, Members};
use crate::cluster::layout::WorkerLayout;
use crate::cluster::sql;
use crate::faults::harness::{COORDINATORS, Harness};
use crate::faults::injectors::{agent_pid, coordinator_name, coordinator_pid, restart_member};
use crate::support::poll;
use http::Method;
use serde_json::json;
use std::time::Duration;

/// The timeout for each step of a switchover, and for a standby to resume streaming.
const STEP_TIMEOUT: Duration = Duration::from_secs(20);

/// Restarts the standbys, then the primary after a switchover, and then the coordinators.
pub(super) async fn run(harness: &mut Harness) -> Result<(), String> {
    let Members { primary, standbys } = group::members(harness).await?;
    for standby in &standbys {
        restart_worker(harness, standby).await?;
    }
    switch_over(harness, &primary, &standbys[0]).await?;
    restart_worker(harness, &primary).await?;
    for number in 1..=COORDINATORS {
        let pid = coordinator_pid(&harness.cluster, number);
        restart(harness, &coordinator_name(number), pid).await?;
    }
    Ok(())
}

async fn switch_over(harness: &Harness, from: &WorkerLayout, to: &WorkerLayout) -> Result<(), String> {
    let (path, body) = (format!("/v1/admin/groups/{}/failover", from.group), json!({"to": to.name}));
    // The coordinator rejects the request until it sees that the restarted standby is streaming.
    poll::try_until("the switchover to be accepted", STEP_TIMEOUT, async || {
        let sending =
            harness.client.try_send(ADMIN_REQUEST_TIMEOUT, |client| client.request(Method::POST, &path).json(&body));
        let response = sending.await?;
        if (200..300).contains(&response.status) { Ok(()) } else { Err(response.text()) }
    })
    .await?;
    group::wait_for_new_primary(harness, &from.name, STEP_TIMEOUT).await
}

async fn restart_worker(harness: &mut Harness, worker: &WorkerLayout) -> Result<(), String> {
    let pid = agent_pid(&harness.cluster, worker);
    restart(harness, &worker.name, pid).await?;
    // Coordinators poll the agents once a second. They can miss a quick restart and report the
    // group as healthy too early, so check PostgreSQL too.
    poll::try_until("the worker to resume streaming", STEP_TIMEOUT, async || {
        let receivers = sql::try_rows(&worker.dsn, "select pid from pg_stat_wal_receiver").await?;
        if receivers.is_empty() { Err(format!("{} has no WAL receiver", worker.name)) } else { Ok(()) }
    })
    .await
}

async fn restart(harness: &mut Harness, name: &str, pid: u32) -> Result<(), String> {
    restart_member(&mut harness.cluster, name, pid).await;
    group::wait_until_healthy(harness).await.map_err(|error| format!("after restarting {name}: {error}"))
}
