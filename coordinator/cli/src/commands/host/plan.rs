//! Decides which workers a new host runs.
//!
//! Each host runs one worker of each of 3 groups. The first host creates the groups, and the next 2 add
//! their standbys. The fourth host starts 3 further groups, and so on.

use atoll_proto::CoordinatorId;
use atoll_proto::api::admin::{CoordinatorInfo, GroupInfo, WorkerInfo};
use atoll_proto::internal::host::HostAdmission;
use serde::{Deserialize, Serialize};
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

pub(super) const GROUPS_PER_HOST: usize = 3;
/// The smallest group that survives the loss of a host.
const REPLICAS: u32 = 3;

const API_PORT: u16 = 7700;
const INTERNAL_PORT: u16 = 7750;
const FIRST_AGENT_PORT: u16 = 7800;
const FIRST_POSTGRES_PORT: u16 = 5433;

/// Everything that the setup of a host does. It is saved until the setup has finished.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct HostPlan {
    pub(super) address: IpAddr,
    pub(super) zone: Option<String>,
    pub(super) pg_bin: PathBuf,
    /// The number of shards of a new cluster. `None` if the host joins a cluster.
    pub(super) shards: Option<u32>,
    pub(super) membership: Membership,
}

/// A host's relation to the rest of its cluster.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct Membership {
    /// The coordinators of the other hosts.
    pub(super) peers: Vec<CoordinatorInfo>,
    /// The coordinators of the host that this one replaces.
    pub(super) lost_coordinators: Vec<CoordinatorId>,
    pub(super) workers: Vec<WorkerPlan>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct WorkerPlan {
    pub(super) name: String,
    pub(super) group: String,
    /// The size to request if the group exists.
    pub(super) replicas: u32,
    /// The lost worker that this one replaces.
    pub(super) replaces: Option<String>,
    /// True if the group has never had a write quorum above 1.
    pub(super) is_first_growth: bool,
}

impl HostPlan {
    pub(super) fn api_address(&self) -> SocketAddr {
        SocketAddr::new(self.address, API_PORT)
    }

    pub(super) fn internal_address(&self) -> SocketAddr {
        SocketAddr::new(self.address, INTERNAL_PORT)
    }

    /// Returns the listen address of the agent of the worker at `index`.
    pub(super) fn agent_address(&self, index: usize) -> SocketAddr {
        SocketAddr::new(self.address, FIRST_AGENT_PORT + index as u16)
    }

    pub(super) fn postgres_address(&self, index: usize) -> SocketAddr {
        SocketAddr::new(self.address, FIRST_POSTGRES_PORT + index as u16)
    }

    /// Returns the internal URLs of all coordinators, starting with this host's.
    pub(super) fn internal_urls(&self) -> Vec<String> {
        let peers = self.membership.peers.iter().map(|peer| peer.internal.clone());
        [format!("https://{}", self.internal_address())].into_iter().chain(peers).collect()
    }
}

/// Plans the first host of a cluster. `suffix` makes the workers' names unique.
pub(super) fn plan_first_host(suffix: &str) -> Membership {
    Membership { workers: new_groups(&[], suffix), ..Membership::default() }
}

/// Plans a further host at `address`, which may replace the host at `lost`.
///
/// # Errors
///
/// Returns a message with the next step if the host cannot join now.
pub(super) fn plan_further_host(
    cluster: &HostAdmission,
    address: IpAddr,
    lost: Option<IpAddr>,
    suffix: &str,
) -> Result<Membership, String> {
    let HostAdmission { coordinators, groups, workers, secrets: _ } = cluster;
    let is_known = |host: IpAddr| {
        workers.iter().any(|worker| is_on_host(worker, host)) || coordinators.iter().any(|peer| runs_on(peer, host))
    };
    if lost != Some(address) && is_known(address) {
        return Err(format!(
            "host {address} is already in the cluster; if it has lost its data, add --replace {address}"
        ));
    }
    if let Some(lost) = lost.filter(|lost| !is_known(*lost)) {
        return Err(format!("the cluster has no host {lost}; see `atoll worker list`"));
    }

    let planned_workers = match lost {
        Some(lost) => replacements(cluster, lost, suffix)?,
        None => additions(groups, workers, suffix)?,
    };

    let is_lost = |peer: &CoordinatorInfo| lost.is_some_and(|lost| runs_on(peer, lost));
    let (lost_peers, peers): (Vec<_>, Vec<_>) = coordinators.iter().cloned().partition(is_lost);
    Ok(Membership {
        peers,
        lost_coordinators: lost_peers.iter().map(|peer| peer.id).collect(),
        workers: planned_workers,
    })
}

/// Plans one worker for each worker of the lost host.
fn replacements(cluster: &HostAdmission, lost: IpAddr, suffix: &str) -> Result<Vec<WorkerPlan>, String> {
    let lost_workers: Vec<&WorkerInfo> = cluster.workers.iter().filter(|worker| is_on_host(worker, lost)).collect();
    let has_live_coordinator = cluster.coordinators.iter().any(|peer| peer.up && runs_on(peer, lost));
    if has_live_coordinator || lost_workers.iter().any(|worker| worker.up) {
        return Err(format!("host {lost} is still running: stop its Atoll services, wait 10 seconds, and retry"));
    }

    let mut planned = Vec::new();
    for group in &cluster.groups {
        let Some(worker) = lost_workers.iter().find(|worker| worker.group == group.group) else { continue };
        if group.primary == worker.worker && group.write_quorum == 1 {
            return Err(describe_lost_single_copy(group, lost));
        }
        if group.primary == worker.worker {
            return Err(format!(
                "group {} has not failed over from host {lost}: retry in a few seconds, or run `atoll doctor`",
                group.group
            ));
        }

        planned.push(WorkerPlan { replaces: Some(worker.worker.clone()), ..standby(group, group.replicas, suffix) });
    }

    // The lost host may not have finished joining.
    let others = cluster.groups.iter().filter(|group| planned.iter().all(|worker| worker.group != group.group));
    let missing = missing_standbys(others, GROUPS_PER_HOST.saturating_sub(planned.len()), suffix);
    planned.extend(missing);

    Ok(if planned.is_empty() { new_groups(&cluster.groups, suffix) } else { planned })
}

fn describe_lost_single_copy(group: &GroupInfo, lost: IpAddr) -> String {
    let name = &group.group;
    let step = if group.shards == 0 {
        format!("It owns no shards, so remove it with `atoll group remove {name} --lost`")
    } else if group.members.len() > 1 {
        "Start that host if you can, or see `atoll group accept-loss --help`".to_owned()
    } else {
        "Start that host if you can, or restore a backup into a new cluster".to_owned()
    };

    format!("group {name} cannot fail over, because only host {lost} is certain to have all its writes. {step}")
}

/// Plans standbys for the groups that lack some, or else new groups.
fn additions(groups: &[GroupInfo], workers: &[WorkerInfo], suffix: &str) -> Result<Vec<WorkerPlan>, String> {
    let is_host_up = |host: &str| workers.iter().any(|worker| worker.up && worker.location.host == host);
    if let Some(host) = workers.iter().map(|worker| &worker.location.host).find(|host| !is_host_up(host)) {
        return Err(format!("host {host} is down: start it, or add --replace {host} if it is permanently lost"));
    }
    if let Some(group) = groups.iter().find(|group| !group.leaving.is_empty()) {
        return Err(format!(
            "group {} is removing a worker: retry once `atoll group list` no longer says so",
            group.group
        ));
    }

    let standbys = missing_standbys(groups.iter(), GROUPS_PER_HOST, suffix);
    Ok(if standbys.is_empty() { new_groups(groups, suffix) } else { standbys })
}

/// Plans a standby for each of the first `limit` groups that lack one.
fn missing_standbys<'a>(groups: impl Iterator<Item = &'a GroupInfo>, limit: usize, suffix: &str) -> Vec<WorkerPlan> {
    let size = |group: &GroupInfo| group.replicas.max(REPLICAS);
    let incomplete = groups.filter(|group| group.members.len() < size(group) as usize);
    incomplete.take(limit).map(|group| standby(group, size(group), suffix)).collect()
}

fn standby(group: &GroupInfo, replicas: u32, suffix: &str) -> WorkerPlan {
    WorkerPlan {
        name: format!("{}-{suffix}", group.group),
        group: group.group.clone(),
        replicas,
        replaces: None,
        is_first_growth: group.write_quorum == 1,
    }
}

fn new_groups(existing: &[GroupInfo], suffix: &str) -> Vec<WorkerPlan> {
    let names = (1..).map(|number| format!("g{number}"));
    let unused = names.filter(|name| existing.iter().all(|group| group.group != *name));

    let founder = |group: String| WorkerPlan {
        name: format!("{group}-{suffix}"),
        group,
        replicas: REPLICAS,
        replaces: None,
        is_first_growth: true,
    };
    unused.take(GROUPS_PER_HOST).map(founder).collect()
}

fn is_on_host(worker: &WorkerInfo, host: IpAddr) -> bool {
    worker.location.host.parse() == Ok(host)
}

fn runs_on(coordinator: &CoordinatorInfo, host: IpAddr) -> bool {
    let address = coordinator.internal.trim_start_matches("https://").parse::<SocketAddr>();
    address.is_ok_and(|address| address.ip() == host)
}

#[cfg(test)]
#[path = "plan_tests.rs"]
pub(super) mod tests;
