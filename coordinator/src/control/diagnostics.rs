//! Collects this coordinator's view of the cluster's health. [`atoll_core::diagnostics`] turns that
//! view into the findings that `atoll doctor` and the metrics report.
//!
//! A reference collection is not sharded: every group stores a full copy.

use super::rebalance::shard_size_limit;
use crate::agents::{AgentClient, AgentStatusCache, largest_tenant};
use crate::cache::shared::SharedCache;
use crate::config::{Config, Credentials};
use crate::recall::RecallMonitor;
use crate::telemetry::NamespaceTraffic;
use atoll_core::catalog::{Catalog, Group, Worker};
use atoll_core::diagnostics::reachability::find_partitions;
use atoll_core::diagnostics::{
    ArchiveHealth, ClusterHealth, CoordinatorPartition, DeploymentSettings, GroupHealth, MemberHealth, MoveHealth,
    MoveObservation, ShardSpace, StaleCopy, StallTracker, WorkerHealth, WorkerIndexes, deployment_findings, diagnose,
    ignored_setting_findings, mixed_versions_finding,
};
use atoll_core::moves::MoveSide;
use atoll_core::rebalance::suggest_for_size;
use atoll_core::routing::traffic::HotNamespace;
use atoll_core::routing::{RoutingTable, ShardRoute};
use atoll_proto::api::finding::Finding;
use atoll_proto::api::rebalance::ReshardSuggestion;
use atoll_proto::internal::agent::{AgentStatus, DiskSpace};
use atoll_proto::internal::server_issue::ServerIssue;
use atoll_proto::{CollectionId, CoordinatorId, GroupId, Namespace, ShardId, WorkerId};
use atoll_raft::CatalogNode;
use futures::future::join_all;
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tokio::sync::watch;
use tokio::time::{Instant, interval};
use tokio_util::task::AbortOnDropHandle;

/// Interval between checks for stale reference copies and stalled moves.
const TRACKING_INTERVAL: Duration = Duration::from_secs(10);

/// The period over which requests are counted to find the busy namespaces and a hot one.
const REQUEST_WINDOW: Duration = Duration::from_secs(60);

/// Timeout for querying an agent's current issues. After it, the agent's cached status is used.
const AGENT_CHECK_TIMEOUT: Duration = Duration::from_millis(1_500);

const NOT_POISONED: &str = "the lock is only held to read or replace the value, which does not panic";

/// Produces the cluster's findings. Clones share a background task, which stops when the last clone
/// is dropped.
#[derive(Clone)]
pub struct Diagnostics {
    node: CatalogNode,
    status_cache: AgentStatusCache,
    recall: Arc<RecallMonitor>,
    credentials: Credentials,
    shared_cache: Option<SharedCache>,
    /// The directory of the catalog's files.
    data_dir: PathBuf,
    settings: DeploymentSettings,
    tracked: Arc<Mutex<TrackedProblems>>,
    _tracking_task: Arc<AbortOnDropHandle<()>>,
}

/// Conditions that become findings only if they persist.
#[derive(Debug, Clone, Default)]
struct TrackedProblems {
    /// The time at which this coordinator first observed each stale copy of a reference collection.
    stale_since: BTreeMap<(CollectionId, GroupId), Instant>,
    stalls: StallTracker,
    /// The time since which each archiving group has been observed without a base backup.
    no_backup_since: BTreeMap<GroupId, Instant>,
    /// The hot namespace of the last complete [`REQUEST_WINDOW`].
    hot_namespace: Option<HotNamespace>,
}

impl Diagnostics {
    /// Spawns the task that tracks stale copies, stalled moves and the hot namespace.
    pub(crate) fn start(
        node: CatalogNode,
        status_cache: AgentStatusCache,
        recall: Arc<RecallMonitor>,
        credentials: Credentials,
        shared_cache: Option<SharedCache>,
        traffic: NamespaceTraffic,
        config: &Config,
    ) -> Self {
        let data_dir = config.cluster.data_dir.clone();
        let settings = config.deployment_settings();
        for finding in ignored_setting_findings(&node.routing_table().catalog, &settings) {
            tracing::warn!("{}: {}", finding.detail, finding.action);
        }

        let tracked = Arc::default();
        let tracking = track_problems(node.watch_routing(), status_cache.clone(), Arc::clone(&tracked), traffic);
        let _tracking_task = Arc::new(AbortOnDropHandle::new(tokio::spawn(tracking)));

        Self { node, status_cache, recall, credentials, shared_cache, data_dir, settings, tracked, _tracking_task }
    }

    /// Returns all findings, the most severe first. Agents check their schemas first, so that the
    /// result covers a change made a moment ago. The arguments are described in
    /// [`ClusterHealth`].
    pub async fn findings(
        &self,
        unreachable_servers: Vec<(String, String)>,
        unavailable_shards: Vec<u32>,
    ) -> Vec<Finding> {
        let mut fresh_issues = self.fetch_issues().await;
        let mut health = ClusterHealth { unreachable_servers, unavailable_shards, ..self.cluster_health() };

        for worker in &mut health.workers {
            if let Some(issues) = fresh_issues.remove(&worker.name) {
                worker.issues = issues;
            }
        }

        diagnose(&health)
    }

    /// Queries the agent of every worker that is up for its server's problems, by worker name.
    async fn fetch_issues(&self) -> BTreeMap<String, Vec<ServerIssue>> {
        let routing = self.node.routing_table();
        let client = AgentClient::new(self.node.client().clone());
        let deadline = Instant::now() + AGENT_CHECK_TIMEOUT;

        let workers = routing.catalog.workers.iter().filter(|(id, _)| self.status_cache.is_up(**id));
        let requests = workers.map(async |(_, worker)| {
            let issues = client.issues(&worker.agent_url, deadline).await.ok()?;
            Some((worker.name.to_string(), issues))
        });

        join_all(requests).await.into_iter().flatten().collect()
    }

    /// Returns the workers that other coordinators can reach but this one cannot.
    pub fn partitioned_workers(&self) -> BTreeSet<WorkerId> {
        self.partitions().remove(&self.node.id()).unwrap_or_default()
    }

    /// Returns true if `worker` is down, and not merely partitioned from this coordinator.
    pub fn is_down(&self, worker: WorkerId) -> bool {
        // A worker that has not been polled yet is assumed to be up.
        let is_up = self.status_cache.is_up(worker) || self.status_cache.entry(worker).is_none();
        !is_up && !self.partitioned_workers().contains(&worker)
    }

    fn partitions(&self) -> BTreeMap<CoordinatorId, BTreeSet<WorkerId>> {
        let mut reachability = self.node.peer_reachability();
        reachability.insert(self.node.id(), self.status_cache.reachability());
        find_partitions(&reachability)
    }

    /// Builds the input of [`diagnose`] from cached state, without any network request.
    pub fn cluster_health(&self) -> ClusterHealth {
        let routing = self.node.routing_table();
        let cluster = self.node.cluster_info();
        let catalog = &routing.catalog;
        let down = cluster.coordinators.iter().filter(|coordinator| !coordinator.up);

        let partitions = self.partitions();
        let partitioned = partitions.get(&self.node.id()).cloned().unwrap_or_default();
        let partitions = partitions.into_iter().map(|(id, workers)| CoordinatorPartition {
            coordinator: id.0,
            is_local: id == self.node.id(),
            workers: workers.iter().filter_map(|id| Some(catalog.workers.get(id)?.name.to_string())).collect(),
            includes_primary: catalog.groups.values().any(|group| workers.contains(&group.primary)),
        });

        let workers = catalog.workers.iter().map(|(id, worker)| self.worker_health(&routing, *id, worker));
        let replicated_groups =
            catalog.groups.values().filter_map(|group| self.group_health(catalog, group, &partitioned));
        let unconverged =
            catalog.unconverged_collections().map(|(_, collection)| (collection.name.to_string(), collection.state));

        let TrackedProblems { stale_since, stalls, no_backup_since, hot_namespace } =
            self.tracked.lock().expect(NOT_POISONED).clone();
        let stale_copies = stale_since.into_iter().filter_map(|((collection, group), since)| {
            let collection = catalog.collections.get(&collection)?.name.to_string();
            Some(StaleCopy { collection, group: catalog.group_name(group), seconds: since.elapsed().as_secs() })
        });

        let open_moves = catalog.moves.iter().filter(|(_, job)| job.is_open());
        let moves = open_moves.map(|(id, job)| MoveHealth {
            id: id.0,
            shard: job.shard().0,
            attempts: job.attempts,
            stall: stalls.get(*id),
            is_terminal: job.phase.is_terminal(),
        });

        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let expiry_times = self.credentials.expiry_times().into_iter();
        let certificates =
            expiry_times.filter_map(|(setting, expires_at)| Some((setting, expires_at?.saturating_sub(now).as_secs())));

        let row_count =
            |route: &ShardRoute| Some((route.shard.0, self.status_cache.shard_size(catalog, route.shard)?.rows));
        let shared_shards =
            routing.shards().iter().filter(|route| catalog.shard_range(route.shard).namespace().is_none());
        let placed_shards = routing.shards().len() as u32;

        let mut deployment = deployment_findings(catalog, &self.settings);
        deployment.extend(mixed_versions_finding(&catalog.members_by_release(&self.node.coordinator_versions())));

        ClusterHealth {
            has_leader: cluster.leader.is_some(),
            is_behind_workers: self.status_cache.is_ahead_of(&routing),
            catalog_status: self.node.comparison().status(),
            foreign_workers: self.node.comparison().foreign_workers(catalog),
            // At least one group is required, even before the catalog is loaded.
            groups: (catalog.full_groups().count() as u32, cluster.initial_groups.max(1)),
            // Resharding adds shards to the initial ones.
            placed_shards: (placed_shards, cluster.shard_count.max(placed_shards)),
            restore_waits_for: catalog.restore_waits_for(),
            archives: self.archive_health(catalog, &no_backup_since),
            losses: catalog.losses.iter().map(|loss| (catalog.group_name(loss.group), loss.clone())).collect(),
            coordinators_down: down.map(|coordinator| (coordinator.id.0, coordinator.http.clone())).collect(),
            stalled_coordinators: self.node.stalled_coordinators().into_iter().map(|id| id.0).collect(),
            partitions: partitions.collect(),
            impaired_peers: self.node.impaired_peers().into_iter().map(|(id, reasons)| (id.0, reasons)).collect(),
            workers: workers.collect(),
            // Finding these requires connection attempts, so `findings` fills them in.
            unreachable_servers: Vec::new(),
            unavailable_shards: Vec::new(),
            replicated_groups: replicated_groups.collect(),
            unconverged_collections: unconverged.collect(),
            recall_shortfalls: self.recall.shortfalls(&routing),
            stale_copies: stale_copies.collect(),
            moves: moves.collect(),
            certificates: certificates.collect(),
            unexpired_api_keys: catalog.unexpired_key_count(now.as_secs() as i64),
            coordinator_disk: self.disk_space(),
            shared_cache_failure: self.shared_cache.as_ref().and_then(SharedCache::failure),
            shard_rows: shared_shards.filter_map(row_count).collect(),
            shard_space: self.shard_space(catalog),
            oversized_shards: self.oversized_shards(catalog),
            hot_namespace,
            deployment,
        }
    }

    /// Returns the sizes of the counted shards that no job is rewriting.
    fn shard_space(&self, catalog: &Catalog) -> Vec<ShardSpace> {
        let measure = |shard: &ShardId| {
            let bytes = self.status_cache.shard_size(catalog, *shard)?.bytes;
            let compacted_bytes = self.status_cache.compacted_size(catalog, *shard)?.bytes;
            Some(ShardSpace { shard: *shard, bytes, compacted_bytes })
        };

        let idle = catalog.placements.keys().filter(|shard| catalog.active_move(**shard).is_none());
        idle.filter_map(measure).collect()
    }

    /// Returns the space on the catalog's file system, or `None` if it cannot be read.
    pub fn disk_space(&self) -> Option<DiskSpace> {
        let disk = rustix::fs::statvfs(&self.data_dir).ok()?;
        // `f_bavail` excludes the blocks that are reserved for root.
        let bytes = |blocks: u64| blocks.saturating_mul(disk.f_frsize);
        Some(DiskSpace { bytes: bytes(disk.f_blocks), free_bytes: bytes(disk.f_bavail) })
    }

    fn worker_health(&self, routing: &RoutingTable, id: WorkerId, worker: &Worker) -> WorkerHealth {
        let catalog = &routing.catalog;
        let group = &catalog.groups[&worker.group];
        let is_standby = group.primary != id;

        let cached = self.status_cache.status(id);
        let status = cached.as_deref();
        // A standby's values date from the time when it was a primary.
        let primary_status = status.filter(|_| !is_standby);

        // The agent may report a shard as unplaced because it has not yet received the shard's
        // new placement.
        let is_placed = |schema: &str| {
            catalog.is_restoring()
                || routing.shards().iter().any(|route| route.group == worker.group && *route.schema == *schema)
        };
        let unplaced = primary_status.into_iter().flat_map(|status| &status.unplaced_schemas);
        let emptied = primary_status.into_iter().flat_map(|status| status.emptied_schemas.clone());
        let partial_applies = primary_status.into_iter().flat_map(|status| status.partial_apply.iter());

        let server_info = status.and_then(|status| status.server_info.as_ref()).unwrap_or(&worker.server_info);
        let config_problem = status
            .and_then(|status| if is_standby { status.standby_problem.clone() } else { status.apply_error.clone() });
        let indexes = WorkerIndexes {
            missing_vectorchord: catalog.collections_missing_vectorchord(worker),
            ..status.map(worker_indexes).unwrap_or_default()
        };

        WorkerHealth {
            name: worker.name.to_string(),
            group: group.name.to_string(),
            is_standby,
            is_lost_primary: catalog.events.lost_primaries.contains(&id),
            up: self.status_cache.is_up(id),
            pgvector: server_info.pgvector.clone(),
            config_problem,
            unplaced_schemas: unplaced.filter(|schema| !is_placed(schema)).cloned().collect(),
            emptied_schemas: emptied.collect(),
            blocked_collections: partial_applies.flat_map(|ack| ack.blocked.clone()).collect(),
            issues: status.map(|status| status.issues.clone()).unwrap_or_default(),
            move_capabilities: primary_status.and_then(|status| status.move_capabilities),
            disk: status.and_then(|status| status.disk),
            indexes,
            statistics_age_seconds: primary_status.and_then(|status| status.stats_age_seconds),
        }
    }

    fn archive_health(&self, catalog: &Catalog, no_backup_since: &BTreeMap<GroupId, Instant>) -> Vec<ArchiveHealth> {
        let with_data = catalog.groups_with_data();

        let health = catalog.groups.iter().map(|(id, group)| {
            let members = || group.members.iter().filter_map(|member| catalog.workers.get(member));
            let unarchived = members().filter(|worker| !worker.archives);
            let status = self.status_cache.status(group.primary).filter(|_| self.status_cache.is_up(group.primary));

            ArchiveHealth {
                group: group.name.to_string(),
                has_data: with_data.contains(id),
                archives: members().any(|worker| worker.archives),
                unarchived_workers: unarchived.map(|worker| worker.name.to_string()).collect(),
                status: status.and_then(|status| status.archive.clone()),
                seconds_without_backup: no_backup_since.get(id).map_or(0, |since| since.elapsed().as_secs()),
            }
        });

        health.collect()
    }

    /// Returns the remedy for each shard that is over the size limit and has no job in progress.
    fn oversized_shards(&self, catalog: &Catalog) -> Vec<ReshardSuggestion> {
        let limit = shard_size_limit(catalog);
        let remedy = |shard: ShardId| {
            let size = self.status_cache.shard_size(catalog, shard)?;
            if size.bytes <= limit || catalog.active_move(shard).is_some() {
                return None;
            }

            let tenant = largest_tenant(&self.status_cache, catalog, shard);
            suggest_for_size(shard, size, tenant.as_ref(), limit)
        };

        catalog.placements.keys().copied().filter_map(remedy).collect()
    }

    /// Returns the replication health of a group, or `None` if the group is not replicated. The
    /// `partitioned` workers count as up, because other coordinators can reach them.
    fn group_health(&self, catalog: &Catalog, group: &Group, partitioned: &BTreeSet<WorkerId>) -> Option<GroupHealth> {
        let state = group.replication.as_ref()?;
        let primary = state.primary.worker;

        let streaming =
            self.status_cache.member_statuses([&primary]).remove(&primary).map(|status| status.report.streaming);
        let streaming: BTreeSet<WorkerId> = streaming.into_iter().flatten().map(|replica| replica.worker).collect();

        let member_health = |id: &WorkerId| {
            let in_sync = group.in_sync.contains(id);
            let up = if in_sync { self.status_cache.is_up_in_sync(state, *id) } else { self.status_cache.is_up(*id) };
            let up = up || partitioned.contains(id);

            let member = self.status_cache.status(*id).and_then(|status| status.member.clone());
            let restored = member.is_some_and(|member| member.report.restored);
            let is_streaming = *id == primary || streaming.contains(id);

            MemberHealth { name: catalog.workers[id].name.to_string(), in_sync, up, is_streaming, restored }
        };

        let id = catalog.primary(group).group;
        Some(GroupHealth {
            name: group.name.to_string(),
            has_primary: self.status_cache.has_primary(state),
            is_unverified: !self.node.comparison().watch().borrow().is_group_verified(catalog, state),
            write_quorum: state.write_quorum,
            replicas: group.replicas(),
            owns_shards: catalog.placements.values().any(|placement| placement.group == id),
            members: group.members.iter().map(member_health).collect(),
        })
    }
}

fn worker_indexes(status: &AgentStatus) -> WorkerIndexes {
    WorkerIndexes {
        quantized: status.quantized_indexes.clone(),
        text: status.text_indexes.clone(),
        hnsw_builds: status.builds.clone(),
        ..WorkerIndexes::default()
    }
}

/// Periodically updates `tracked` with the stale copies, the progress of moves and the hot namespace.
async fn track_problems(
    routing_watch: watch::Receiver<Arc<RoutingTable>>,
    status_cache: AgentStatusCache,
    tracked: Arc<Mutex<TrackedProblems>>,
    traffic: NamespaceTraffic,
) {
    let mut window_start = Instant::now();
    let mut ticker = interval(TRACKING_INTERVAL);

    loop {
        ticker.tick().await;

        let routing = routing_watch.borrow().clone();
        let stale = routing.catalog.stale_copies();
        let moves = observe_moves(&routing.catalog, &status_cache);
        let now = Instant::now();

        let mut tracked = tracked.lock().expect(NOT_POISONED);
        tracked.stale_since = observed_since(stale, &tracked.stale_since, now);
        let without_backup = groups_without_backup(&routing.catalog, &status_cache);
        tracked.no_backup_since = observed_since(without_backup, &tracked.no_backup_since, now);
        tracked.stalls = tracked.stalls.advance(TRACKING_INTERVAL.as_secs(), moves);

        if now - window_start >= REQUEST_WINDOW {
            let counter = traffic.end_window();
            let dedicated_shards = |namespace: &Namespace| routing.catalog.dedicated_shards(namespace).len();
            tracked.hot_namespace = counter.hot_namespace((now - window_start).as_secs(), dedicated_shards);
            window_start = now;
        }
    }
}

/// Returns the time at which each of the `current` items was first observed, which is `now` for a new one.
fn observed_since<K: Ord + Copy>(
    current: impl IntoIterator<Item = K>,
    previous: &BTreeMap<K, Instant>,
    now: Instant,
) -> BTreeMap<K, Instant> {
    current.into_iter().map(|item| (item, previous.get(&item).copied().unwrap_or(now))).collect()
}

/// Returns the groups whose primary reports an archive without a base backup.
fn groups_without_backup(catalog: &Catalog, status_cache: &AgentStatusCache) -> Vec<GroupId> {
    let lacks_backup = |status: Arc<AgentStatus>| status.archive.as_ref().is_some_and(|found| found.backups.is_empty());
    let groups =
        catalog.groups.iter().filter(|(_, group)| status_cache.status(group.primary).is_some_and(lacks_backup));
    groups.map(|(id, _)| *id).collect()
}

/// Returns the progress of the moves that have neither switched nor started to roll back.
fn observe_moves(catalog: &Catalog, status_cache: &AgentStatusCache) -> Vec<MoveObservation> {
    let in_progress = catalog.moves.iter().filter(|(_, job)| job.phase.is_cancellable());
    let observations = in_progress.map(|(id, job)| {
        // One waiting group holds up the whole job, so its report represents its side.
        let [source, target] = [MoveSide::Source, MoveSide::Target].map(|side| {
            let reports =
                job.groups(side).into_iter().filter_map(|group| status_cache.move_progress(catalog, group, *id));
            reports.min_by_key(|report| report.wait_reason.is_none())
        });
        MoveObservation { id: *id, phase: job.phase, changed_at: job.changed_at, source, target }
    });

    observations.collect()
}
