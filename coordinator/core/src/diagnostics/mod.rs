//! Derives findings (problems and risks, each with a recommended action) from one coordinator's
//! view of the cluster.
//!
//! The coordinator collects a [`ClusterHealth`] and passes it to [`diagnose`]. The result is served
//! by `GET /v1/admin/findings` and printed by `atoll doctor`. `docs/reference/findings.md` lists
//! the codes.

mod archives;
mod blocked;
mod catalog_copies;
mod deployment;
mod groups;
pub mod index_status;
mod indexes;
mod losses;
mod moves;
mod namespaces;
mod partitions;
pub mod reachability;
pub mod readiness;
mod reference_copies;
mod resources;
mod servers;
mod stalls;
mod worker_health;

pub use archives::ArchiveHealth;
pub use deployment::{DeploymentSettings, deployment_findings, ignored_setting_findings, mixed_versions_finding};
pub use groups::{GroupHealth, MemberHealth};
pub use moves::{MoveHealth, move_capability_finding};
pub use partitions::CoordinatorPartition;
pub use reference_copies::StaleCopy;
pub use resources::ShardSpace;
pub use stalls::{MoveObservation, MoveStall, StallTracker};
pub use worker_health::{WorkerHealth, WorkerIndexes};

use crate::catalog::WriteLoss;
use crate::recovery::CatalogStatus;
use crate::routing::traffic::HotNamespace;
use atoll_proto::WorkerName;
use atoll_proto::api::collection::CollectionState;
use atoll_proto::api::finding::{Finding, FindingCode, Severity};
use atoll_proto::api::rebalance::ReshardSuggestion;
use atoll_proto::api::search::SearchProfile;
use atoll_proto::internal::agent::{DiskSpace, MIN_PGVECTOR_VERSION};

/// The age at which row counts are reported as stale. Agents count rows every 10 seconds, or less
/// often if the tables are large.
const MAX_STATISTICS_AGE_SECONDS: u64 = 600;
/// A shard is reported as skewed if it has more than this multiple of the mean row count, and at
/// least `MIN_SKEW_ROWS` rows.
const SKEW_FACTOR: f64 = 3.0;
const MIN_SKEW_ROWS: u64 = 50_000;

/// One coordinator's view of the cluster at a point in time. The input of [`diagnose`].
#[derive(Debug, Clone, Default, PartialEq)]
pub struct ClusterHealth {
    /// Whether the catalog has a Raft leader.
    pub has_leader: bool,
    /// Whether a worker has applied a catalog change that has not reached this coordinator.
    pub is_behind_workers: bool,
    /// The result of comparing the catalog with the workers' copies.
    pub catalog_status: CatalogStatus,
    /// The workers of other clusters that are trying to register.
    pub foreign_workers: Vec<WorkerName>,
    /// The number of fully registered groups, and the number that the initial shard placement
    /// requires.
    pub groups: (u32, u32),
    /// The number of placed shards, and the total number of shards.
    pub placed_shards: (u32, u32),
    /// A description of each group that a pending restore waits for.
    pub restore_waits_for: Vec<String>,
    /// The archiving state of every group.
    pub archives: Vec<ArchiveHealth>,
    /// The losses of writes that no operator has acknowledged, each with its group's name.
    pub losses: Vec<(String, WriteLoss)>,
    /// The ID and URL of each coordinator that has not responded recently.
    pub coordinators_down: Vec<(u64, String)>,
    /// The IDs of the coordinators that cannot flush their Raft logs.
    pub stalled_coordinators: Vec<u64>,
    /// The coordinators that are partitioned from workers, which may include the local coordinator.
    pub partitions: Vec<CoordinatorPartition>,
    /// The ID and the impairments of each other coordinator that is unready because a peer serves better.
    pub impaired_peers: Vec<(u64, Vec<String>)>,
    pub workers: Vec<WorkerHealth>,
    /// Workers that are up according to their agents, but whose PostgreSQL this coordinator cannot
    /// connect to. Each item is the worker's name and `host:port: error`.
    pub unreachable_servers: Vec<(String, String)>,
    /// The moving shards whose schemas are missing from their primaries.
    pub unavailable_shards: Vec<u32>,
    /// The groups that have standbys.
    pub replicated_groups: Vec<GroupHealth>,
    /// The name and state of each collection whose creation, change or removal is still in
    /// progress.
    pub unconverged_collections: Vec<(String, CollectionState)>,
    /// The search profiles whose estimated recall is below the target.
    pub recall_shortfalls: Vec<RecallShortfall>,
    /// The ID and row count of each shared shard.
    pub shard_rows: Vec<(u32, u64)>,
    /// The disk space of the shards that have been counted and have no job in progress.
    pub shard_space: Vec<ShardSpace>,
    /// The remedy for each shard that is over the rebalance policy's size limit.
    pub oversized_shards: Vec<ReshardSuggestion>,
    /// The namespace that has recently dominated this coordinator's requests, if any.
    pub hot_namespace: Option<HotNamespace>,
    /// The copies of reference collections (one per group) that may lack writes.
    pub stale_copies: Vec<StaleCopy>,
    /// The moves that are in progress or still require cleanup.
    pub moves: Vec<MoveHealth>,
    /// The certificates that this coordinator presents or trusts: the setting's name, and the
    /// seconds until expiry.
    pub certificates: Vec<(&'static str, u64)>,
    /// The number of API keys that have not expired.
    pub unexpired_api_keys: usize,
    /// The space on the file system of this coordinator's catalog. `None` if unknown.
    pub coordinator_disk: Option<DiskSpace>,
    /// The shared cache's address and connection error. `None` if the cache works or is not
    /// configured.
    pub shared_cache_failure: Option<String>,
    /// The results of [`deployment_findings`] and [`mixed_versions_finding`].
    pub deployment: Vec<Finding>,
}

/// A search profile whose estimated recall on a collection is below its target.
#[derive(Debug, Clone, PartialEq)]
pub struct RecallShortfall {
    pub collection: String,
    pub profile: SearchProfile,
    /// Whether the estimate covers filtered or unfiltered searches. The two are estimated
    /// separately.
    pub filtered: bool,
    /// The profile's recall target, from 0 to 1.
    pub target_recall: f64,
    /// The estimated recall, from 0 to 1.
    pub recall: f64,
}

/// Returns all findings for the cluster, most severe first.
pub fn diagnose(cluster: &ClusterHealth) -> Vec<Finding> {
    let mut findings = Vec::new();
    findings.extend(catalog_copies::outdated_catalog_finding(&cluster.catalog_status));
    findings.extend(cluster.foreign_workers.iter().map(catalog_copies::foreign_worker_finding));
    check_catalog(cluster, &mut findings);
    check_placement(cluster, &mut findings);
    check_convergence(cluster, &mut findings);
    findings.extend(cluster.stalled_coordinators.iter().copied().map(resources::stalled_coordinator_finding));
    findings.extend(cluster.partitions.iter().map(partitions::partition_finding));
    findings.extend(partitions::impaired_peer_findings(cluster));

    // Skip the workers that this coordinator is partitioned from. They are not down, and the local
    // copy of their status is stale.
    let is_partitioned = |worker: &&WorkerHealth| {
        cluster.partitions.iter().any(|partition| partition.is_local && partition.workers.contains(&worker.name))
    };
    let (partitioned, visible): (Vec<_>, Vec<_>) = cluster.workers.iter().partition(is_partitioned);
    for worker in visible {
        check_worker(worker, &mut findings);
        findings.extend(worker.issues.iter().map(|issue| servers::server_finding(&worker.name, issue)));
        findings.extend(blocked::blocked_collection_findings(worker));
        findings.extend(moves::worker_capability_finding(worker));
        findings.extend(moves::orphaned_rows_finding(worker));
        findings.extend(moves::emptied_shards_finding(worker));
        findings.extend(resources::disk_finding(worker));
        findings.extend(indexes::index_findings(worker));
    }

    findings.extend(cluster.unreachable_servers.iter().map(|(name, reason)| unreachable_server_finding(name, reason)));

    let is_primary_visible =
        |group: &&GroupHealth| partitioned.iter().all(|worker| worker.is_standby || worker.group != group.name);
    for group in cluster.replicated_groups.iter().filter(is_primary_visible) {
        groups::check_group(group, cluster.has_leader && !cluster.is_behind_workers, &mut findings);
    }

    check_data(cluster, &mut findings);
    findings.extend(archives::archive_findings(&cluster.archives));
    findings.extend(cluster.losses.iter().map(|(group, loss)| losses::loss_finding(group, loss)));
    findings.extend(cluster.stale_copies.iter().filter_map(reference_copies::stale_copy_finding));

    findings.extend(cluster.unavailable_shards.iter().copied().map(moves::unavailable_shard_finding));
    for shard_move in &cluster.moves {
        findings.extend(moves::move_finding(shard_move));
    }

    for (setting, seconds_left) in &cluster.certificates {
        findings.extend(resources::certificate_finding(setting, *seconds_left));
    }

    findings.extend(resources::api_keys_finding(cluster.unexpired_api_keys));
    findings.extend(cluster.coordinator_disk.and_then(resources::coordinator_disk_finding));
    findings.extend(cluster.shared_cache_failure.as_deref().map(unused_cache_finding));
    findings.extend(cluster.deployment.iter().cloned());

    findings.sort_by_key(|finding| finding.severity);
    findings
}

fn unreachable_server_finding(name: &str, reason: &str) -> Finding {
    Finding {
        severity: Severity::Error,
        code: FindingCode::WorkerUnreachable,
        subject: format!("worker {name}"),
        detail: format!("worker {name} is up, but this coordinator cannot connect to its PostgreSQL at {reason}"),
        action: "if no connection is free, limit other clients with `alter role … connection limit`. If a pooler \
             is named, apply that remedy. Otherwise \
             compare the coordinator's postgres.password_file, tls and ca_file with the agent's, and check \
             the agent's postgres.advertise_host and any firewalls. If no coordinator can connect and the \
             group has standbys, see `atoll group failover --help`"
            .to_owned(),
    }
}

fn unused_cache_finding(failure: &str) -> Finding {
    Finding {
        severity: Severity::Warning,
        code: FindingCode::SharedCacheUnused,
        subject: "shared cache".to_owned(),
        detail: format!("this coordinator is running without the shared cache at {failure}"),
        action: "check the cache server and the coordinator's [cache.shared] settings; the coordinator \
             reconnects automatically"
            .to_owned(),
    }
}

fn check_catalog(cluster: &ClusterHealth, findings: &mut Vec<Finding>) {
    if !cluster.has_leader {
        let impact = if cluster.replicated_groups.is_empty() {
            "but searches and writes continue"
        } else {
            "and no failed primary is replaced; a primary keeps serving while its standbys stream from it"
        };
        findings.push(Finding {
            severity: Severity::Error,
            code: FindingCode::NoLeader,
            subject: "catalog".to_owned(),
            detail: format!("the catalog has no leader: catalog changes are blocked, {impact}"),
            action: "start coordinators until a majority of the Raft voters is up; if they are already running, \
                 this coordinator is partitioned from them, so query another one"
                .to_owned(),
        });
    }

    for (id, url) in &cluster.coordinators_down {
        findings.push(Finding {
            severity: Severity::Error,
            code: FindingCode::CoordinatorDown,
            subject: format!("coordinator {id}"),
            detail: format!("coordinator {id} at {url} is down"),
            action: "restart the coordinator and check its log; if it is running, check the network between the \
                 coordinators; if its data is lost, run `atoll coordinator remove ID` and join a new \
                 coordinator"
                .to_owned(),
        });
    }
}

fn check_placement(cluster: &ClusterHealth, findings: &mut Vec<Finding>) {
    let (registered, required) = cluster.groups;
    let (placed, shards) = cluster.placed_shards;

    // Too few groups matter only before the initial placement, because groups may be removed later.
    // The shard count is 0 while there is no catalog.
    if !cluster.restore_waits_for.is_empty() {
        findings.push(archives::pending_restore_finding(&cluster.restore_waits_for));
    } else if registered < required && (placed < shards || shards == 0) {
        findings.push(Finding {
            severity: Severity::Error,
            code: FindingCode::NotPlaced,
            subject: "shards".to_owned(),
            detail: format!("shards are not placed yet: {registered} of {required} required groups have registered"),
            action: "start the missing agents, and check their logs for a wrong cluster secret or coordinator address"
                .to_owned(),
        });
    } else if placed != shards {
        findings.push(Finding {
            severity: Severity::Error,
            code: FindingCode::NotPlaced,
            subject: "shards".to_owned(),
            detail: format!("{placed} of {shards} shards are placed"),
            action: "wait for the placement to finish; if this persists, check the leader's log".to_owned(),
        });
    }
}

fn check_convergence(cluster: &ClusterHealth, findings: &mut Vec<Finding>) {
    for (name, state) in &cluster.unconverged_collections {
        let activity = match state {
            CollectionState::Active => "being altered",
            CollectionState::Creating => "being created",
            CollectionState::Dropping => "being dropped",
        };
        findings.push(Finding {
            severity: Severity::Warning,
            code: FindingCode::CollectionNotConverged,
            subject: format!("collection {name}"),
            detail: format!("the tables of collection {name} are still {activity}"),
            action: "every worker must apply the change; if this persists, see the finding about a worker that \
                 is down or on which the collection is blocked"
                .to_owned(),
        });
    }
}

fn check_worker(worker: &WorkerHealth, findings: &mut Vec<Finding>) {
    let WorkerHealth { name, group, is_standby, up, pgvector, config_problem, statistics_age_seconds, .. } = worker;
    let subject = || format!("worker {name}");

    if !up {
        let (severity, impact) = if *is_standby && worker.is_lost_primary {
            (Severity::Warning, "it was the primary until a failover, and rejoins as a standby when it is started")
        } else if *is_standby {
            (Severity::Warning, "it is a standby, and the group's other workers keep running")
        } else {
            (Severity::Error, "its shards are unavailable, unless only the agent is down")
        };
        findings.push(Finding {
            severity,
            code: FindingCode::WorkerDown,
            subject: subject(),
            detail: format!("worker {name} of group {group} is down: {impact}"),
            action: "check the logs of its agent and its PostgreSQL; a restarted agent also starts its server. \
                 If both are running, this coordinator's log shows why requests fail: check `advertise`, the \
                 cluster secret and the certificates"
                .to_owned(),
        });
    }

    if let Some(config_problem) = config_problem {
        findings.push(Finding {
            severity: Severity::Error,
            code: FindingCode::WorkerMisconfigured,
            subject: subject(),
            detail: format!("worker {name} is misconfigured: {config_problem}"),
            action: "correct the reported problem; the agent retries automatically".to_owned(),
        });
    }

    if parse_version(pgvector).is_none_or(|version| version < MIN_PGVECTOR_VERSION) {
        let (major, minor, patch) = MIN_PGVECTOR_VERSION;
        findings.push(Finding {
            severity: Severity::Error,
            code: FindingCode::PgvectorOld,
            subject: subject(),
            detail: format!(
                "worker {name} has pgvector {pgvector}, but {major}.{minor}.{patch} or newer is required: \
                 in older versions, VACUUM can corrupt HNSW indexes"
            ),
            action: "install a newer pgvector on the worker, run `alter extension vector update`, then reindex \
                 the vector indexes"
                .to_owned(),
        });
    }

    // Stale statistics are expected while a worker is down.
    if let Some(age) = statistics_age_seconds.filter(|age| *up && *age > MAX_STATISTICS_AGE_SECONDS) {
        findings.push(Finding {
            severity: Severity::Warning,
            code: FindingCode::StatisticsStale,
            subject: subject(),
            detail: format!(
                "the rows of worker {name} were last counted {age} s ago, so searches are planned with \
                 stale statistics"
            ),
            action: "check the agent's log; a session may hold locks on the tables, or the disk may be too slow"
                .to_owned(),
        });
    }
}

fn check_data(cluster: &ClusterHealth, findings: &mut Vec<Finding>) {
    for RecallShortfall { collection, profile, filtered, target_recall, recall } in &cluster.recall_shortfalls {
        let profile = profile.as_str();
        let kind = if *filtered { "filtered searches" } else { "searches" };
        findings.push(Finding {
            severity: Severity::Warning,
            code: FindingCode::RecallBelowTarget,
            subject: format!("collection {collection}"),
            detail: format!(
                "{kind} with profile {profile} have an estimated recall of {recall:.3}, below the target of \
                 {target_recall:.2}"
            ),
            action: "search with the accuracy profile or with `exact`. If this persists, measure with `atoll \
                 recall` and consider a denser index profile"
                .to_owned(),
        });
    }

    findings.extend(skew_finding(&cluster.shard_rows));
    findings.extend(cluster.shard_space.iter().filter_map(resources::bloat_finding));
    findings.extend(cluster.oversized_shards.iter().filter_map(namespaces::oversized_finding));
    findings.extend(cluster.hot_namespace.as_ref().and_then(|hot| namespaces::hot_finding(hot, cluster.groups.0)));
}

fn skew_finding(shard_rows: &[(u32, u64)]) -> Option<Finding> {
    let (shard, rows) = *shard_rows.iter().max_by_key(|(_, rows)| *rows)?;
    let mean = shard_rows.iter().map(|(_, rows)| *rows as f64).sum::<f64>() / shard_rows.len() as f64;

    let is_skewed = rows >= MIN_SKEW_ROWS && rows as f64 > mean * SKEW_FACTOR;
    is_skewed.then(|| Finding {
        severity: Severity::Info,
        code: FindingCode::ShardSkew,
        subject: format!("shard {shard}"),
        detail: format!("shard {shard} has {rows} rows, against a mean of {mean:.0}"),
        action: format!(
            "if one namespace dominates the shard, run `atoll namespace isolate NS`; otherwise run `atoll shard \
             split {shard}`"
        ),
    })
}

/// Parses `major.minor` or `major.minor.patch`, ignoring further components. Returns `None` for any
/// other format.
fn parse_version(text: &str) -> Option<(u32, u32, u32)> {
    let mut numbers = text.split('.').map(|part| part.parse().ok());
    let major = numbers.next()??;
    let minor = numbers.next()??;
    let patch = numbers.next().unwrap_or(Some(0))?;

    Some((major, minor, patch))
}

#[cfg(test)]
#[path = "tests.rs"]
mod tests;
