//! Starts a round's job, injects its fault, and plants defects.

use super::Defect;
use super::model::COLLECTION;
use super::schedule::{Fault, Job, Round, Victim};
use crate::cluster::layout::WorkerLayout;
use crate::cluster::small_disk::SmallDisk;
use crate::cluster::{Cluster, sql, standbys};
use crate::faults::harness::COORDINATORS;
use crate::faults::injectors::network::Network;
use crate::faults::injectors::processes::{Injection, Target, WorkerPart};
use crate::faults::injectors::{coordinator_name, kill_workers};
use crate::support::poll;
use serde_json::json;
use std::time::Duration;

pub(super) const GROUPS: [&str; 2] = ["g1", "g2"];
/// The worker whose files are on the small disk.
pub(super) const SMALL_DISK_WORKER: &str = "w1";
const RESIZE_TIMEOUT: Duration = Duration::from_secs(120);

/// Starts the job on a healthy cluster. Returns the worker that is being rebuilt, if any.
pub(super) async fn start_job(cluster: &mut Cluster, round: &Round) -> Option<String> {
    let client = cluster.client();

    // The jobs prefer large shards, so that they are still running when the fault starts.
    let list = client.get("/v1/admin/shards").await.expect(200).json();
    let mut shards = list["shards"].as_array().expect("the response lists shards").clone();
    shards.sort_by_key(|shard| std::cmp::Reverse(shard["rows"].as_u64()));
    let shard = &shards[round.subject % shards.len().div_ceil(2)];
    let id = &shard["shard"];
    let to = if shard["group"] == GROUPS[0] { GROUPS[1] } else { GROUPS[0] };

    let (path, body) = match round.job {
        Job::Move => ("moves".to_owned(), json!({"shard": id, "to": to})),
        Job::Split => (format!("shards/{id}/split"), json!({"to": to})),
        Job::Compact => (format!("shards/{id}/compact"), json!({})),
        Job::BaseBackup => ("archive/backups".to_owned(), json!({"full": round.subject.is_multiple_of(2)})),
        Job::ReplaceStandby => return Some(replace_standby(cluster, GROUPS[round.subject % GROUPS.len()]).await),
    };

    let response = client.post(&format!("/v1/admin/{path}"), &body).await;
    assert!(response.status < 300, "failed to start {:?}: {}", round.job, response.text());
    None
}

/// Removes a standby, and starts an empty worker under its name. Returns that name.
async fn replace_standby(cluster: &mut Cluster, group: &str) -> String {
    let client = cluster.client();
    let path = format!("/v1/admin/groups/{group}");
    let standby = find_worker(cluster, group, false, Some(SMALL_DISK_WORKER)).await;

    client.patch(&path, &json!({"replicas": 2, "remove": [standby.name]})).await.expect(200);
    poll::until("the group to shrink", RESIZE_TIMEOUT, async || {
        let info = standbys::group(&client, group).await;
        if info["resizing"] == false && standbys::is_healthy(&info, 2) { Ok(()) } else { Err(info.to_string()) }
    })
    .await;

    kill_workers(cluster, &[&standby]).await;
    let directory = cluster.dev_dir().join(&standby.name);
    let permissions = std::fs::metadata(&directory).expect("the worker has a directory").permissions();
    std::fs::remove_dir_all(&directory).expect("failed to delete the worker's directory");
    std::fs::create_dir(&directory).expect("failed to create the worker's directory");
    std::fs::set_permissions(&directory, permissions).expect("failed to set the directory's mode");

    client.patch(&path, &json!({"replicas": 3})).await.expect(200);
    cluster.start_member(&standby.name);
    standby.name
}

/// Injects the round's fault, waits for its duration, and ends it. A `spared` standby is not signalled.
pub(super) async fn run_fault(
    cluster: &mut Cluster,
    network: &Network,
    disk: &SmallDisk,
    round: &Round,
    spared: Option<&str>,
) {
    match round.fault {
        Fault::FullDisk => {
            let filler = disk.fill();
            tokio::time::sleep(round.duration).await;
            std::fs::remove_file(filler).expect("failed to delete the filler file");
        }
        Fault::Partition(victim) => {
            let name = match find_victim(cluster, victim, spared).await {
                Member::Coordinator(number) => coordinator_name(number),
                Member::Worker(worker, _) => worker.name,
            };

            network.partition(&[&name]);
            tokio::time::sleep(round.duration).await;
            network.heal();
        }
        Fault::Signal(signal, victim) => {
            let member = find_victim(cluster, victim, spared).await;
            let target = match &member {
                Member::Coordinator(number) => Target::Coordinator(*number),
                Member::Worker(worker, part) => Target::Worker(worker, *part),
            };

            let injection = Injection::inject(cluster, signal, &[target]);
            injection.wait_for_exit(cluster).await;
            tokio::time::sleep(round.duration).await;
            injection.recover(cluster);
        }
    }
}

/// Damages both primaries behind Atoll's back.
pub(super) async fn plant(cluster: &Cluster, defect: Defect) {
    let statement = match defect {
        Defect::LostWrite => format!(
            "do $$ declare name regclass; begin
                 for name in select oid from pg_class where relname = '{COLLECTION}' loop
                     execute format('delete from %s where key = ''7''', name);
                 end loop;
             end $$"
        ),
        // An updated row then looks as if the index already had it.
        Defect::StaleIndex => "create or replace function atoll.record_write() returns trigger language plpgsql as $$
             begin new.written := case when tg_op = 'UPDATE' then old.written else pg_current_xact_id() end; return new; end $$"
            .to_owned(),
    };

    for group in GROUPS {
        sql::rows(&find_worker(cluster, group, true, None).await.socket_dsn(), &statement).await;
    }
}

enum Member {
    Coordinator(u16),
    Worker(WorkerLayout, WorkerPart),
}

async fn find_victim(cluster: &Cluster, victim: Victim, spared: Option<&str>) -> Member {
    match victim {
        Victim::Coordinator { is_leader: true } => Member::Coordinator(cluster.leader().await),
        Victim::Coordinator { is_leader: false } => Member::Coordinator(cluster.leader().await % COORDINATORS + 1),
        Victim::Worker { group, is_primary, part } => {
            Member::Worker(find_worker(cluster, GROUPS[group], is_primary, spared).await, part)
        }
    }
}

async fn find_worker(cluster: &Cluster, group: &str, is_primary: bool, spared: Option<&str>) -> WorkerLayout {
    let primary = standbys::primary(&cluster.client(), group).await;
    let has_role = |worker: &WorkerLayout| worker.group == group && (worker.name == primary) == is_primary;

    let mut workers = cluster.layout().workers.into_iter().filter(has_role);
    workers.find(|worker| Some(worker.name.as_str()) != spared).expect("a group has a primary and 2 standbys")
}
