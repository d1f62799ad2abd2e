//! Compares a coordinator's catalog with the copies that the workers store.

use crate::catalog::Catalog;
use atoll_proto::internal::catalog_copy::CopyStatus;
use atoll_proto::internal::catalog_history::CatalogPosition;
use atoll_proto::internal::replication::ReplicationState;
use atoll_proto::{WorkerId, WorkerName};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// A worker of another cluster is forgotten this long after its last attempt to register.
const FOREIGN_WORKER_TTL_MS: u64 = 30_000;

/// Whether a coordinator may act on its catalog.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum CatalogStatus {
    /// No worker's copy has been compared since the coordinators started.
    Unverified,
    /// The catalog contains every copy that was compared.
    #[default]
    Current,
    /// These workers store changes that the catalog lacks.
    Outdated(Vec<WorkerName>),
    /// The catalog is that of a new cluster, and these workers store the catalog of an older one.
    Lost(Vec<WorkerName>),
}

impl CatalogStatus {
    /// Describes why the coordinator serves no requests, or returns `None` if it does.
    pub fn problem(&self) -> Option<String> {
        match self {
            Self::Current => None,
            Self::Unverified => Some(
                "no worker has confirmed yet that the catalog is current since this coordinator started".to_owned(),
            ),
            Self::Outdated(workers) => Some(format!(
                "the catalog is older than the copy on {}: the coordinators were restored from a backup, or \
                 lost their latest changes",
                list(workers)
            )),
            Self::Lost(workers) => Some(format!(
                "this cluster is new, but the catalog of an existing cluster is on {}: the coordinators lost \
                 their data",
                list(workers)
            )),
        }
    }

    /// Returns the operator's next step.
    pub fn remedy(&self) -> &'static str {
        match self {
            Self::Current => "no action is needed",
            Self::Unverified => {
                "start the agents and a majority of the coordinators. If they are running, or if no worker has \
                 its data, run `atoll coordinator recover --allow-missing` on a coordinator's host"
            }
            Self::Outdated(_) => "start all agents, and run `atoll coordinator recover` on a coordinator's host",
            Self::Lost(_) => {
                "start all agents, and run `atoll coordinator recover` on a coordinator's host. If you want a \
                 new cluster instead, stop those agents"
            }
        }
    }
}

fn list(workers: &[WorkerName]) -> String {
    let noun = if workers.len() == 1 { "worker" } else { "workers" };
    let names: Vec<&str> = workers.iter().map(WorkerName::as_str).collect();
    format!("{noun} {}", names.join(", "))
}

/// The results that coordinators share with each other. A coordinator that restarts alone thus
/// benefits from its peers' comparisons, and one that cannot reach a worker learns of its copy.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopyPositions {
    /// The latest change of each worker's copy. An emptied worker has none, and so confirms nothing.
    workers: BTreeMap<WorkerName, CatalogPosition>,
    /// True if an operator has accepted the catalog without a worker's confirmation.
    is_accepted: bool,
    /// The workers that an operator lets confirm their group's state without the other members.
    survivors: BTreeSet<WorkerId>,
}

/// A worker that has tried to register with a copy which the catalog does not contain.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Registrant {
    agent_url: String,
    cluster_id: String,
    seen_at_ms: u64,
}

/// One coordinator's knowledge of the workers' copies. It is not persisted, because it must not
/// outlive a restore of the coordinator's data directory. Times are on any monotonic clock.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CatalogComparison {
    positions: CopyPositions,
    registrants: BTreeMap<WorkerName, Registrant>,
}

impl CatalogComparison {
    /// Records the copy of the agent at `agent_url`.
    pub fn record(&mut self, catalog: &Catalog, status: &CopyStatus, agent_url: &str, now_ms: u64) {
        let is_foreign = status.cluster_id.is_some() && status.cluster_id.as_deref() != catalog.cluster_id();
        let is_unknown = status.position.is_some_and(|position| is_foreign || !catalog.history.includes(position));

        match status.cluster_id.clone().filter(|_| is_unknown) {
            Some(cluster_id) => {
                let registrant = Registrant { agent_url: agent_url.to_owned(), cluster_id, seen_at_ms: now_ms };
                self.registrants.insert(status.name.clone(), registrant);
            }
            None => drop(self.registrants.remove(&status.name)),
        }

        if let Some(position) = status.position.filter(|_| !is_foreign) {
            self.record_position(catalog, &status.name, position);
        }
    }

    /// Adds the results of another coordinator.
    pub fn merge(&mut self, catalog: &Catalog, peer: &CopyPositions) {
        self.positions.is_accepted |= peer.is_accepted;
        self.positions.survivors.extend(&peer.survivors);

        for (name, position) in &peer.workers {
            self.record_position(catalog, name, *position);
        }
    }

    /// Keeps the most telling position of a worker: one that the catalog lacks, or else the latest.
    /// The evidence of a lost change thus survives the loss of the worker's disk.
    fn record_position(&mut self, catalog: &Catalog, name: &WorkerName, position: CatalogPosition) {
        let rank = |position: CatalogPosition| (!catalog.history.includes(position), position.version);

        let known = self.positions.workers.entry(name.clone()).or_insert(position);
        if rank(position) > rank(*known) {
            *known = position;
        }
    }

    /// Records that an operator has accepted the catalog, although no worker may have confirmed it.
    pub fn accept(&mut self) {
        self.positions.is_accepted = true;
    }

    /// Records that an operator lets a worker confirm its group's state without the other members.
    pub fn accept_survivor(&mut self, survivor: WorkerId) {
        self.positions.survivors.insert(survivor);
    }

    /// Returns the results to share with other coordinators.
    pub fn positions(&self) -> &CopyPositions {
        &self.positions
    }

    /// Returns the status that the recorded copies imply. A catalog without workers is unverified too.
    ///
    /// A follower's catalog can lag behind the copies. [`CatalogStatus::Outdated`] is therefore final
    /// only if the catalog has caught up with the leader since the copies were recorded.
    pub fn status(&self, catalog: &Catalog, now_ms: u64) -> CatalogStatus {
        let ahead = self.workers_ahead(catalog);
        if !ahead.is_empty() {
            return CatalogStatus::Outdated(ahead.into_keys().collect());
        }

        let foreign = self.foreign_workers(catalog, now_ms);
        if !foreign.is_empty() && catalog.is_new() {
            return CatalogStatus::Lost(foreign);
        }

        if self.positions.is_accepted || !self.positions.workers.is_empty() {
            return CatalogStatus::Current;
        }
        CatalogStatus::Unverified
    }

    /// Returns the workers whose copies have a change that the catalog lacks.
    pub fn workers_ahead(&self, catalog: &Catalog) -> BTreeMap<WorkerName, CatalogPosition> {
        let mut ahead = self.positions.workers.clone();
        ahead.retain(|_, position| !catalog.history.includes(*position));
        ahead
    }

    /// Returns the workers of other clusters that have recently tried to register.
    pub fn foreign_workers(&self, catalog: &Catalog, now_ms: u64) -> Vec<WorkerName> {
        let is_foreign = |registrant: &Registrant| {
            let is_recent = now_ms.saturating_sub(registrant.seen_at_ms) < FOREIGN_WORKER_TTL_MS;
            is_recent && catalog.cluster_id().is_some_and(|id| id != registrant.cluster_id)
        };
        let foreign = self.registrants.iter().filter(|(_, registrant)| is_foreign(registrant));
        foreign.map(|(name, _)| name.clone()).collect()
    }

    /// Returns the agent URLs of the workers whose copies the catalog did not contain. The catalog may
    /// not know these workers, or may have their previous addresses.
    pub fn registrant_urls(&self) -> impl Iterator<Item = &str> {
        self.registrants.values().map(|registrant| registrant.agent_url.as_str())
    }

    /// Returns true if some worker stores the change at `position`, or a later one.
    pub fn is_stored(&self, position: CatalogPosition) -> bool {
        self.positions.workers.values().any(|stored| stored.version >= position.version)
    }

    /// Returns true if the leader may act on a group's replication state. See [`has_compared_quorum`].
    pub fn is_group_verified(&self, catalog: &Catalog, state: &ReplicationState) -> bool {
        let is_accepted = !self.positions.survivors.is_disjoint(&state.workers);
        is_accepted || has_compared_quorum(state, |id| self.has_confirmed(catalog, id))
    }

    /// Returns true if the worker has a copy, and the catalog contains it.
    pub fn has_confirmed(&self, catalog: &Catalog, id: WorkerId) -> bool {
        let position = catalog.workers.get(&id).and_then(|worker| self.positions.workers.get(&worker.name));
        position.is_some_and(|position| catalog.history.includes(*position))
    }
}

/// Returns true if enough members have no newer catalog to rule out a failover that the catalog lacks.
///
/// A failover fences N - W + 1 in-sync replicas, each of which first stores the catalog change. Any W
/// in-sync replicas therefore include one of them. A former primary alone cannot know. A set of fewer
/// than W may have grown by any member before the failover, so it needs all members.
///
/// A resize changes the members and W without a failover. Any W in-sync replicas know that one has begun,
/// and the primary knows its later steps. The exception is a raise of W to the synchronous quorum, after which
/// a failover fences fewer replicas, so that quorum counts in place of W.
pub fn has_compared_quorum(state: &ReplicationState, is_compared: impl Fn(WorkerId) -> bool) -> bool {
    let write_quorum = state.write_quorum as usize;
    if state.in_sync.len() < write_quorum {
        return state.workers.iter().all(|worker| is_compared(*worker));
    }

    let compared = state.in_sync.iter().filter(|replica| is_compared(replica.worker)).count();
    compared >= state.synchronous_quorum as usize && (!state.is_resizing() || is_compared(state.primary.worker))
}
