//! Observes the replicated group: its roles, its health, and its progress through a failover.

use crate::api::command_line::CommandLine;
use crate::cluster::layout::WorkerLayout;
use crate::cluster::sql;
use crate::cluster::standbys::is_healthy;
use crate::faults::harness::{COORDINATORS, Harness};
use crate::support::poll;
use http::Method;
use serde_json::{Value, json};
use std::time::Duration;

pub(super) const WORKERS: u16 = 3;
/// The timeout for an election, for a failover, and for clients to be served afterwards.
pub(super) const FAILOVER_TIMEOUT: Duration = Duration::from_secs(30);
pub(super) const ADMIN_REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// Long enough for a member to take a new base backup.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);
const BLOCKED_COMMIT_TIMEOUT: Duration = Duration::from_secs(10);
const REPAIR_TIMEOUT: Duration = Duration::from_secs(40);

/// The group's workers by role.
pub(super) struct Members {
    pub(super) primary: WorkerLayout,
    pub(super) standbys: Vec<WorkerLayout>,
}

/// Returns the cluster's only group, as the admin API reports it.
pub(super) async fn status(harness: &Harness) -> Result<Value, String> {
    Ok(harness.client.try_get(ADMIN_REQUEST_TIMEOUT, "/v1/admin/groups").await?["groups"][0].clone())
}

pub(super) async fn members(harness: &Harness) -> Result<Members, String> {
    let group = status(harness).await?;
    let mut standbys = harness.cluster.layout().workers;
    let primary = standbys.iter().position(|worker| group["primary"] == worker.name.as_str());
    let primary = standbys.remove(primary.ok_or_else(|| format!("the group has no primary: {group}"))?);
    Ok(Members { primary, standbys })
}

/// Waits until every coordinator is ready and reports all members up and in sync, and the CLI
/// agrees.
pub(super) async fn wait_until_healthy(harness: &Harness) -> Result<(), String> {
    // The outer result means "retry". The inner result is final.
    poll::try_until("the group to be healthy", RECOVERY_TIMEOUT, async || {
        for number in 1..=COORDINATORS {
            let client = harness.cluster.client_for(number);
            for path in ["/readyz", "/v1/admin/groups"] {
                let request = client.request(Method::GET, path).try_send();
                let response = tokio::time::timeout(ADMIN_REQUEST_TIMEOUT, request).await;
                let response = response.unwrap_or_else(|_| Err("request timed out".to_owned()));
                let response = response.map_err(|error| format!("coordinator {number}: {error}"))?;
                let has_passed = match path {
                    "/readyz" => response.is_fully_ready(),
                    _ => response.status == 200 && is_healthy(&response.json()["groups"][0], WORKERS),
                };
                if !has_passed {
                    return Err(format!("coordinator {number}: {}", response.text()));
                }
            }
        }
        let run = CommandLine::new(harness.cluster.client().base_url()).run(&["group", "list", "--json"]).await;
        let output = format!("group list: {} {}", run.stdout, run.stderr);
        if run.code != 0 {
            return Ok(Err(output));
        }
        // The coordinators may detect a standby's earlier absence only now.
        if is_healthy(&run.json()["groups"][0], WORKERS) { Ok(Ok(())) } else { Err(output) }
    })
    .await?
}

/// Waits until a coordinator other than `old_leader` leads.
pub(super) async fn wait_for_new_leader(harness: &Harness, old_leader: u16) -> Result<(), String> {
    let old_id = harness.cluster.layout().coordinators[usize::from(old_leader) - 1].id;
    poll::try_until("a new leader", FAILOVER_TIMEOUT, async || {
        let cluster = harness.client.try_get(ADMIN_REQUEST_TIMEOUT, "/v1/admin/cluster").await?;
        if cluster["leader"].as_u64().is_some_and(|id| id != old_id) { Ok(()) } else { Err(cluster.to_string()) }
    })
    .await
}

/// Waits until the group is steady with a primary other than `old_primary`.
pub(super) async fn wait_for_new_primary(
    harness: &Harness,
    old_primary: &str,
    timeout: Duration,
) -> Result<(), String> {
    poll::try_until("a new primary", timeout, async || {
        let group = status(harness).await?;
        if group["primary"] != old_primary && group["phase"] == "steady" { Ok(()) } else { Err(group.to_string()) }
    })
    .await
}

/// Waits until all coordinators attribute a partition to the coordinator `partitioned` and not to
/// the group. That coordinator must also explain why it is unready and why it rejects
/// `accept-loss`.
pub(super) async fn wait_for_partition_diagnosis(harness: &Harness, partitioned: u16) -> Result<(), String> {
    poll::try_until("the partition to be diagnosed", FAILOVER_TIMEOUT, async || {
        for number in 1..=COORDINATORS {
            let findings = harness.cluster.client_for(number).get("/v1/admin/findings").await.text();
            if !findings.contains("coordinator-partitioned") || findings.contains("no-primary") {
                return Err(format!("coordinator {number}: {findings}"));
            }
        }
        let client = harness.cluster.client_for(partitioned);
        let readiness = client.get("/readyz").await.text();
        let rejection = client.post("/v1/admin/groups/g1/accept-loss", &json!({"survivor": "w1"})).await.text();
        let is_explained = [&readiness, &rejection].iter().all(|text| text.contains("other coordinators can reach"));
        if is_explained { Ok(()) } else { Err(format!("{readiness} {rejection}")) }
    })
    .await
}

/// Waits until a transaction has committed on the primary and is waiting for a synchronous standby.
pub(super) async fn wait_for_blocked_commit(primary: &WorkerLayout) -> Result<(), String> {
    let blocked = "select pid from pg_stat_activity where wait_event = 'SyncRep' and backend_type = 'client backend'";
    poll::try_until("a commit to wait for standbys", BLOCKED_COMMIT_TIMEOUT, async || {
        let pids = sql::try_rows(&primary.owner_dsn(), blocked).await?;
        if pids.is_empty() { Err("no commit is waiting".to_owned()) } else { Ok(()) }
    })
    .await
}

/// Counts the rewinds and base backups in an agent's log.
pub(super) fn repair_count(harness: &Harness, worker: &str) -> usize {
    let path = harness.cluster.dev_dir().join("logs").join(format!("{worker}.log"));
    let log = std::fs::read_to_string(path).unwrap_or_default();
    let actions = log.lines().filter(|line| line.contains("executed a replication action"));
    actions.filter(|line| line.contains("Rewind") || line.contains("BaseBackup")).count()
}

/// Waits until the worker's [`repair_count`] exceeds `before`.
pub(super) async fn wait_for_repair(harness: &Harness, worker: &str, before: usize) -> Result<(), String> {
    poll::try_until("the old primary to be repaired", REPAIR_TIMEOUT, async || {
        let is_repaired = repair_count(harness, worker) > before;
        if is_repaired { Ok(()) } else { Err(format!("{worker} logged no rewind or base backup")) }
    })
    .await
}
