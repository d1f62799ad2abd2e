//! Node startup: opens the data directory, establishes the coordinator's identity and starts Raft.
//!
//! The first coordinator bootstraps the cluster. Every other one obtains an ID from a member and
//! persists it before starting Raft. The log file is always created before the identity file. An
//! identity without a log therefore means that a vote may have been lost, and such a coordinator
//! must not vote again.

use super::comparison::SharedComparison;
use super::first_start::{FIRST_ID, IDENTITY_FILE, obtain_identity};
use super::membership_status::RemovalDetector;
use super::network::HttpNetworkFactory;
use super::node::{CatalogNode, NodeState, Raft, is_acknowledged_leader};
use super::peer_health::{PeerHealth, PeerMonitor, probe_peers, wait_for_any_peer};
use super::propose::ProposeError;
use super::rejoin::{PersistedState, force_new_cluster};
use super::storage::identity::{CoordinatorIdentity, IdentityFileError};
use super::storage::log_store::{LogStore, OpenLogError};
use super::storage::snapshot_file::ReadSnapshotError;
use super::storage::state_machine::{AppliedWatch, CatalogStateMachine};
use super::types::{MetricsWatch, RaftMember};
use atoll_common::http::client::InternalClient;
use atoll_common::{ClusterSecret, PeerTls, Reloadable};
use atoll_core::catalog::{CatalogCommand, CommandOutcome, CommandRejection};
use atoll_proto::CoordinatorId;
use atoll_proto::internal::catalog_history::TimelineId;
use atoll_proto::internal::join::JoinRequest;
use atoll_proto::internal::replication::FailoverTiming;
use futures::future::BoxFuture;
use openraft::async_runtime::WatchReceiver;
use openraft::errors::{InitializeError, RaftError};
use openraft::{Config, SnapshotPolicy};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, OnceLock};
use std::thread::JoinHandle;
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// Timeout for committing a new cluster's first command, which involves no other node.
const INIT_TIMEOUT: Duration = Duration::from_secs(30);

/// Settings for starting a [`CatalogNode`].
#[derive(Debug, Clone)]
pub struct RaftSettings {
    /// The data directory, which is locked while the node runs.
    pub data_dir: PathBuf,
    pub first_start: FirstStart,
    /// Internal base URLs of the coordinators that must all lack an identity before `first_start` creates
    /// a cluster. If one of them is in a cluster, this coordinator joins that cluster instead.
    pub bootstrap_peers: Vec<String>,
    /// Set by `--force-new-cluster`: if no peer responds within this time, remove all peers and
    /// continue as the only member.
    pub force_new_cluster_after: Option<Duration>,
    /// The shared secret that authenticates internal requests.
    pub secret: ClusterSecret,
    /// TLS configuration for traffic between coordinators and agents. `None` disables encryption.
    pub tls: Option<Reloadable<PeerTls>>,
    /// The advertised base URL for clients.
    pub http: String,
    /// The advertised base URL for coordinators and agents.
    pub internal: String,
    /// Determines the heartbeat interval and the election timeouts.
    pub timing: FailoverTiming,
}

impl RaftSettings {
    /// Returns the internal base URLs of the other configured coordinators.
    fn seed_urls(&self) -> Vec<String> {
        let urls = match &self.first_start {
            FirstStart::Join(urls) => urls,
            FirstStart::Bootstrap { .. } | FirstStart::Restore => &self.bootstrap_peers,
        };

        // All coordinators may share one configuration. A join request to itself would only wait for a
        // leader.
        urls.iter().filter(|url| **url != self.internal).cloned().collect()
    }
}

/// The action to take if the data directory is empty. On later starts, `Bootstrap` only resumes an
/// interrupted initialization, and `Join` only supplies peers for detecting a removal.
#[derive(Debug, Clone)]
pub enum FirstStart {
    /// Creates a new cluster. Exactly one coordinator per cluster is configured this way.
    Bootstrap {
        /// Number of shards in the hash ring.
        shard_count: u32,
        /// Number of groups to wait for before the initial shard placement.
        initial_groups: u32,
        /// Number of workers per group.
        replicas: u32,
    },
    /// Like `Bootstrap`, but leaves the catalog uninitialized. The caller restores it from an archive.
    Restore,
    /// Joins an existing cluster through any of these internal base URLs.
    Join(Vec<String>),
}

/// The end of the error messages for a coordinator whose data directory must not be reused.
pub const REJOIN_HINT: &str =
    "join it as a new coordinator with cluster.join (cluster.bootstrap alone creates a separate cluster)";
/// The advice for a damaged data directory that may hold the only copy of the catalog.
const ONLY_COPY_HINT: &str =
    "if it is the only coordinator, keep the directory, and restore the missing file or the directory from a backup";

/// The reason why a node failed to start. In each variant, `path` is the data directory.
#[derive(Debug, thiserror::Error)]
pub enum RaftStartError {
    #[error("failed to create the data directory {}", path.display())]
    DataDir { path: PathBuf, source: std::io::Error },
    /// The identity exists but the log does not, so a vote may have been lost.
    #[error(
        "{} belongs to coordinator {id}, but its Raft log is missing, so it must not vote again: if \
         other coordinators are running, remove coordinator {id} from the cluster, empty the directory and {}; {}",
        path.display(), REJOIN_HINT, ONLY_COPY_HINT
    )]
    LogMissing { path: PathBuf, id: CoordinatorId },
    /// A log or snapshot exists, but no identity.
    #[error(
        "{} contains a Raft log or snapshot but no identity file: if other coordinators are running, remove \
         its coordinator from the cluster, empty the directory and {}; {}",
        path.display(), REJOIN_HINT, ONLY_COPY_HINT
    )]
    IdentityMissing { path: PathBuf },
    /// The log was purged beyond the snapshot on disk, or the snapshot is missing.
    #[error(
        "{} is missing the snapshot that its Raft log depends on: if other coordinators are running, remove \
         coordinator {id} from the cluster, empty the directory and {}; {}",
        path.display(), REJOIN_HINT, ONLY_COPY_HINT
    )]
    SnapshotMissing { path: PathBuf, id: CoordinatorId },
    /// The coordinator was removed, or has lost entries and votes that it had acknowledged.
    #[error(
        "{} does not match the leader's state for coordinator {id}: the coordinator was removed, or its \
         data was restored from an older backup; it must not vote again: remove coordinator {id} from the \
         cluster, empty the directory and {}", path.display(), REJOIN_HINT
    )]
    Outdated { path: PathBuf, id: CoordinatorId },
    /// `--force-new-cluster` was given, but there is no catalog, or this coordinator was removed
    /// from it.
    #[error(
        "{} contains no catalog that lists this coordinator: --force-new-cluster requires the data \
         directory of a coordinator that was still a member of the cluster", path.display()
    )]
    NoRecoverableCatalog { path: PathBuf },
    /// `--force-new-cluster` was given, but another coordinator is running.
    #[error(
        "cannot force a new cluster, because coordinator {peer} is responding. If a majority of the \
         coordinators can be started with their data, start them without --force-new-cluster. Otherwise, \
         stop coordinator {peer} permanently; it can join again with an empty data directory"
    )]
    PeerStillRunning { peer: CoordinatorId },
    #[error("failed to load or save the coordinator's identity")]
    Identity(#[from] IdentityFileError),
    #[error("failed to open the Raft log")]
    Log(#[from] OpenLogError),
    #[error("failed to load the catalog snapshot")]
    Snapshot(#[from] ReadSnapshotError),
    #[error("failed to start Raft: {reason}")]
    Raft { reason: String },
    /// The first command of a new cluster was not committed.
    #[error("failed to initialize the new cluster")]
    Init(#[source] ProposeError),
}

impl CatalogNode {
    /// Starts the node. When joining for the first time, waits indefinitely for a coordinator to
    /// admit it. On return, the previous run's catalog is available even if no peer is reachable.
    ///
    /// The caller must start the internal listener promptly, because peers cannot reach this node
    /// until then. Cancel safe: the next start resumes from the state on disk.
    ///
    /// # Errors
    ///
    /// Fails if the data directory is unusable, incomplete or outdated. See [`RaftStartError`].
    // The future is boxed, so that openraft's generic core is compiled here and not in the caller.
    #[inline(never)]
    pub fn start(settings: RaftSettings) -> BoxFuture<'static, Result<Self, RaftStartError>> {
        Box::pin(Self::open_and_start(settings))
    }

    /// Returns true if this coordinator created its cluster, and false if it joined it.
    pub fn has_created_cluster(&self) -> bool {
        self.id() == FIRST_ID
    }

    async fn open_and_start(settings: RaftSettings) -> Result<Self, RaftStartError> {
        let seed_urls = settings.seed_urls();
        let RaftSettings {
            data_dir, first_start, force_new_cluster_after, secret, tls, http, internal, timing, ..
        } = settings;
        let may_create = !matches!(first_start, FirstStart::Join(_));

        std::fs::create_dir_all(&data_dir)
            .map_err(|source| RaftStartError::DataDir { path: data_dir.clone(), source })?;
        let identity_path = data_dir.join(IDENTITY_FILE);
        let stored_identity = CoordinatorIdentity::read(&identity_path)?;
        let mut storage = RaftStorage::open(&data_dir, stored_identity.as_ref())?;

        let storage_error = |error: std::io::Error| RaftStartError::Raft { reason: error.to_string() };
        let persisted =
            PersistedState::read(&mut storage.log, &mut storage.state_machine).await.map_err(storage_error)?;
        if force_new_cluster_after.is_some() && persisted.members.is_empty() {
            return Err(RaftStartError::NoRecoverableCatalog { path: data_dir });
        }

        let client = InternalClient::new(&secret, tls);
        let local_member = RaftMember { http, internal, leaving: false };
        storage.check_complete(&data_dir, stored_identity.as_ref())?;
        let identity = match stored_identity {
            Some(identity) => identity,
            None => {
                let request = JoinRequest { http: local_member.http.clone(), internal: local_member.internal.clone() };
                let identity = obtain_identity(&client, &seed_urls, &request, may_create).await;
                identity.write(&identity_path)?;
                identity
            }
        };

        let id = identity.id;
        if let Some(timeout) = force_new_cluster_after {
            tracing::info!(
                seconds = timeout.as_secs(),
                "checking for running coordinators before forcing a new cluster"
            );
            if let Some(peer) = wait_for_any_peer(&client, id, persisted.members, timeout).await {
                return Err(RaftStartError::PeerStillRunning { peer });
            }

            let RaftStorage { log, state_machine, applied, .. } = &mut storage;
            let recovered = force_new_cluster(log, state_machine, applied, id, local_member.clone()).await;
            if !recovered.map_err(storage_error)? {
                return Err(RaftStartError::NoRecoverableCatalog { path: data_dir });
            }
        } else {
            let local_health = PeerHealth::new(&identity.cluster_id, id);
            let peers = probe_peers(&client, &local_health, persisted.members.clone()).await;
            if persisted.is_outdated(id, &peers) {
                return Err(RaftStartError::Outdated { path: data_dir, id });
            }

            persisted.step_down(&mut storage.log, id).await.map_err(storage_error)?;
        }

        let node = Self::start_raft(identity, storage, client, seed_urls, timing).await?;
        node.reconcile_addresses(&local_member).await;

        if id == FIRST_ID && may_create {
            node.init_membership(local_member.clone()).await?;
        }
        if let FirstStart::Bootstrap { shard_count, initial_groups, replicas } = first_start
            && id == FIRST_ID
        {
            let command = CatalogCommand::InitCluster {
                cluster_id: node.cluster_id().to_owned(),
                shard_count,
                initial_groups,
                replicas,
                coordinator: id,
                http: local_member.http,
                internal: local_member.internal,
            };
            node.init_cluster(command).await?;
        }

        Ok(node)
    }

    /// Starts Raft and the node's background tasks.
    async fn start_raft(
        identity: CoordinatorIdentity,
        storage: RaftStorage,
        client: InternalClient,
        seed_urls: Vec<String>,
        timing: FailoverTiming,
    ) -> Result<Self, RaftStartError> {
        let RaftStorage { log, log_writer, state_machine, applied } = storage;
        debug_assert!(log.purged() <= state_machine.last_applied(), "the snapshot covers every purged entry");

        let id = identity.id;
        tracing::info!(%id, cluster_id = identity.cluster_id, "starting Raft");

        let cluster_id: Arc<str> = identity.cluster_id.into();
        let network = HttpNetworkFactory::new(client.clone(), cluster_id.clone(), timing);
        let flush_timer = log.flush_timer();
        let raft = Raft::new(id.0, Arc::new(raft_config(timing)), network, log, state_machine)
            .await
            .map_err(|error| RaftStartError::Raft { reason: error.to_string() })?;

        let mut tasks = JoinSet::new();
        let (leadership_tx, leadership) = watch::channel(false);
        tasks.spawn(track_leadership(raft.metrics(), leadership_tx));

        let local_health = PeerHealth::new(&cluster_id, id);
        let peers = PeerMonitor::default();
        let comparison = SharedComparison::new();
        let routing = applied.routing.clone();
        tasks.spawn(peers.clone().run(local_health.clone(), client.clone(), routing, comparison.clone()));

        let leader_contact = Arc::new(AtomicBool::new(false));
        let removal_detector = RemovalDetector {
            local: local_health,
            seed_urls,
            client: client.clone(),
            routing: applied.routing.clone(),
            metrics: raft.metrics(),
            leader_contact: leader_contact.clone(),
        };
        let removed = CancellationToken::new();
        let on_removal = removed.clone();
        tasks.spawn(async move {
            removal_detector.wait_until_removed().await;
            on_removal.cancel();
        });

        Ok(Self::new(NodeState {
            id,
            cluster_id,
            timeline: TimelineId(rand::random()),
            comparison,
            raft,
            applied,
            client,
            leadership,
            timing,
            flush_timer,
            peers,
            leader_contact,
            removed,
            caught_up: AtomicBool::new(false),
            commit_observer: OnceLock::new(),
            membership_change: tokio::sync::Mutex::new(()),
            tasks: Mutex::new(tasks),
            log_writer: Mutex::new(Some(log_writer)),
        }))
    }

    /// Makes this coordinator the only voter of a new Raft cluster, unless Raft is initialized.
    async fn init_membership(&self, local_member: RaftMember) -> Result<(), RaftStartError> {
        let raft_failed = |reason: String| RaftStartError::Raft { reason };
        let initialized = self.raft().is_initialized().await.map_err(|error| raft_failed(error.to_string()))?;
        if initialized {
            return Ok(());
        }

        let members = BTreeMap::from([(self.id().0, local_member)]);
        match self.raft().initialize(members).await {
            Ok(()) | Err(RaftError::APIError(InitializeError::NotAllowed(_))) => Ok(()),
            Err(error) => Err(raft_failed(error.to_string())),
        }
    }

    /// Initializes a new cluster's catalog. Resumes an interrupted initialization.
    async fn init_cluster(&self, command: CatalogCommand) -> Result<(), RaftStartError> {
        if self.routing_table().catalog.cluster.is_some() {
            return Ok(());
        }

        // No coordinator can join before this command commits, so it depends on no other node.
        let committed = self.propose(command, Instant::now() + INIT_TIMEOUT).await.map_err(RaftStartError::Init)?;
        if let CommandOutcome::Rejected(CommandRejection::AlreadyInitialized { cluster_id }) = &committed.outcome {
            tracing::info!(cluster_id, "the cluster was already initialized by an earlier start");
        }
        Ok(())
    }
}

/// The log and the state machine, before Raft takes them over.
struct RaftStorage {
    log: LogStore,
    log_writer: JoinHandle<()>,
    state_machine: CatalogStateMachine,
    applied: AppliedWatch,
}

impl RaftStorage {
    /// Opens the log and the snapshot. Creates the log only if no identity is stored.
    fn open(data_dir: &Path, identity: Option<&CoordinatorIdentity>) -> Result<Self, RaftStartError> {
        let log_path = data_dir.join("raft.redb");
        if let Some(identity) = identity
            && !log_path.exists()
        {
            return Err(RaftStartError::LogMissing { path: data_dir.to_path_buf(), id: identity.id });
        }

        let (log, log_writer) = LogStore::open(&log_path)?;
        let (state_machine, applied) = CatalogStateMachine::open(data_dir.join("catalog.json"))?;

        Ok(Self { log, log_writer, state_machine, applied })
    }

    /// Fails if one of the identity, the log and the snapshot shows that another is missing.
    fn check_complete(&self, data_dir: &Path, identity: Option<&CoordinatorIdentity>) -> Result<(), RaftStartError> {
        let path = data_dir.to_path_buf();
        let last_applied = self.state_machine.last_applied();

        match identity {
            // A snapshot exists but the log is empty, so this is not the original log file.
            Some(identity) if self.log.is_pristine() && last_applied.is_some() => {
                Err(RaftStartError::LogMissing { path, id: identity.id })
            }
            Some(identity) if self.log.purged() > last_applied => {
                Err(RaftStartError::SnapshotMissing { path, id: identity.id })
            }
            None if !self.log.is_pristine() || last_applied.is_some() => Err(RaftStartError::IdentityMissing { path }),
            Some(_) | None => Ok(()),
        }
    }
}

/// Publishes the leadership flag from Raft's metrics.
async fn track_leadership(mut metrics: MetricsWatch, leadership_tx: watch::Sender<bool>) {
    loop {
        let is_leader = {
            let metrics = metrics.borrow_and_update();
            is_acknowledged_leader(&metrics) && metrics.running_state.is_ok()
        };
        leadership_tx.send_if_modified(|previous| std::mem::replace(previous, is_leader) != is_leader);

        if metrics.changed().await.is_err() {
            leadership_tx.send_replace(false);
            return;
        }
    }
}

/// Returns the Raft configuration. It is the same for every coordinator, so that the time of an
/// election does not depend on which coordinator was lost.
fn raft_config(timing: FailoverTiming) -> Config {
    let election_timeout_ms = timing.election_timeout_ms();
    Config {
        cluster_name: "atoll".to_owned(),
        heartbeat_interval: timing.heartbeat_ms(),
        election_timeout_min: election_timeout_ms.start,
        election_timeout_max: election_timeout_ms.end,
        install_snapshot_timeout: 10_000,
        snapshot_policy: SnapshotPolicy::LogsSinceLast(1_000),
        max_in_snapshot_log_to_keep: 1_000,
        ..Config::default()
    }
}
