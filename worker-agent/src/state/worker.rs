//! The context that all of the agent's tasks share.

use crate::config::AgentConfig;
use crate::config::credentials::AgentCredentials;
use crate::postgres::connect::ConnectOptions;
use crate::state::catalog_store::{CatalogStore, OutdatedCatalog};
use crate::state::identity::{ClusterMembership, IdentityError, WorkerIdentity};
use crate::state::index_registry::IndexRegistry;
use crate::state::server_info::ServerInfo;
use crate::state::status::StatusStore;
use crate::telemetry::AgentMetrics;
use atoll_proto::internal::agent::PostgresInfo;
use atoll_proto::internal::archive::Stanza;
use atoll_proto::internal::catalog_copy::CatalogCopy;
use atoll_proto::internal::sql_access::MEMBERSHIP_LEASE;
use parking_lot::Mutex;
use std::path::PathBuf;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;
use tokio::sync::watch;

/// The local worker's configuration, identity and runtime state.
#[derive(Debug)]
pub struct WorkerContext {
    pub config: AgentConfig,
    pub credentials: AgentCredentials,
    /// The PostgreSQL server's availability.
    pub server: SharedServerState,
    /// The status that the agent reports to coordinators.
    pub status: StatusStore,
    /// The worker's copy of the catalog.
    pub catalog: CatalogStore,
    /// The search indexes.
    pub indexes: IndexRegistry,
    pub metrics: AgentMetrics,
    /// The group's stanza in the archive. It is set once this worker has registered as the primary.
    pub stanza: OnceLock<Stanza>,
    /// True if the server is a member of a replicated group but not its active primary.
    passive: AtomicBool,
    /// True once a coordinator has reported that the catalog removed this worker.
    removed: AtomicBool,
    /// The start of the latest registration that a coordinator in the quorum has accepted.
    membership_confirmed_at: Mutex<Option<Instant>>,
    connect_options: watch::Sender<ConnectOptions>,
    identity: Mutex<WorkerIdentity>,
    identity_file: PathBuf,
}

/// The availability of the worker's PostgreSQL server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ServerState {
    /// The server does not respond.
    Down { reason: String },
    /// The server responds but does not qualify as a worker.
    Rejected {
        /// The problem and how to fix it.
        reason: String,
    },
    /// The server is a standby, or may not accept writes yet. The agent must not change its schema
    /// or data.
    Standby,
    /// The server is ready for use.
    Ready(Box<ServerInfo>),
}

/// A [`ServerState`] that tasks can read and watch.
#[derive(Debug)]
pub struct SharedServerState(watch::Sender<ServerState>);

impl SharedServerState {
    /// Returns the initial state, in which the server counts as down.
    pub fn unknown() -> Self {
        Self(watch::Sender::new(ServerState::Down { reason: "PostgreSQL has not responded yet".to_owned() }))
    }

    /// Sets the state, and notifies watchers if it changed.
    pub fn set(&self, state: ServerState) {
        self.0.send_if_modified(|current| {
            let changed = *current != state;
            *current = state;
            changed
        });
    }

    /// Watches the state.
    pub fn watch(&self) -> watch::Receiver<ServerState> {
        self.0.subscribe()
    }

    /// Returns the server's version, such as 180004, or `None` unless the server is ready.
    pub fn version_num(&self) -> Option<u32> {
        match &*self.0.borrow() {
            ServerState::Ready(info) => Some(info.version_num),
            ServerState::Down { .. } | ServerState::Rejected { .. } | ServerState::Standby => None,
        }
    }

    /// Returns the identifier of the server's data, or `None` unless the server is ready.
    pub fn system_identifier(&self) -> Option<String> {
        match &*self.0.borrow() {
            ServerState::Ready(info) => Some(info.system_identifier.clone()),
            ServerState::Down { .. } | ServerState::Rejected { .. } | ServerState::Standby => None,
        }
    }

    /// Returns the server's start time in microseconds since the Unix epoch.
    ///
    /// # Errors
    ///
    /// Returns the reason if the server is not ready.
    pub fn check_ready(&self) -> Result<i64, String> {
        match &*self.0.borrow() {
            ServerState::Ready(info) => Ok(info.started_at_us),
            ServerState::Down { reason } | ServerState::Rejected { reason } => Err(reason.clone()),
            ServerState::Standby => Err("this worker is not its group's primary".to_owned()),
        }
    }
}

impl WorkerContext {
    /// Creates the context, and loads or creates the worker's identity.
    ///
    /// # Errors
    ///
    /// Fails if the identity file is corrupt or inaccessible.
    pub fn new(
        config: AgentConfig,
        credentials: AgentCredentials,
        connect_options: ConnectOptions,
        identity_file: PathBuf,
    ) -> Result<Self, IdentityError> {
        let identity = WorkerIdentity::load_or_create(&identity_file)?;
        let status = StatusStore::default();
        status.set_worker_id(identity.membership.as_ref().map(|membership| membership.worker));

        let cluster_id = identity.membership.as_ref().map(|membership| membership.cluster_id.as_str());
        Ok(Self {
            catalog: CatalogStore::open(&identity_file, config.name.clone(), cluster_id),
            indexes: IndexRegistry::default(),
            config,
            credentials,
            server: SharedServerState::unknown(),
            status,
            metrics: AgentMetrics::new(),
            stanza: OnceLock::new(),
            passive: AtomicBool::new(false),
            removed: AtomicBool::new(false),
            membership_confirmed_at: Mutex::new(None),
            connect_options: watch::Sender::new(connect_options),
            identity: Mutex::new(identity),
            identity_file,
        })
    }

    /// Returns true if tasks must leave the server alone, because it is not its group's active
    /// primary.
    pub fn is_passive(&self) -> bool {
        self.passive.load(Ordering::Acquire)
    }

    /// Returns true if the worker was removed. Its copies of reference collections then receive no writes.
    pub fn is_removed(&self) -> bool {
        self.removed.load(Ordering::Acquire)
    }

    /// Records the worker's removal until the agent stops.
    pub fn mark_removed(&self) {
        self.removed.store(true, Ordering::Release);
    }

    /// Returns false if the worker's group may have been removed without its agent's knowledge.
    pub fn has_membership_lease(&self) -> bool {
        self.membership_confirmed_at.lock().is_some_and(|confirmed_at| confirmed_at.elapsed() < MEMBERSHIP_LEASE)
    }

    /// Records that the worker was in the catalog at `confirmed_at`.
    pub fn renew_membership_lease(&self, confirmed_at: Instant) {
        *self.membership_confirmed_at.lock() = Some(confirmed_at);
    }

    /// Suspends or resumes the tasks that use the server.
    pub fn set_passive(&self, passive: bool) {
        self.passive.store(passive, Ordering::Release);
        if passive {
            self.server.set(ServerState::Standby);
        }
    }

    /// Returns the options for connecting to the current server.
    pub fn connect_options(&self) -> ConnectOptions {
        self.connect_options.borrow().clone()
    }

    /// Watches the connection options, which change when an external primary fails over.
    pub fn watch_connect_options(&self) -> watch::Receiver<ConnectOptions> {
        self.connect_options.subscribe()
    }

    /// Directs new connections to another server.
    pub fn switch_server(&self, connect_options: ConnectOptions) {
        // The recorded status describes the previous server.
        self.status.set_postgres_up(false);
        self.connect_options.send_replace(connect_options);
    }

    /// Returns a copy of the worker's identity.
    pub fn identity(&self) -> WorkerIdentity {
        self.lock_identity().clone()
    }

    /// Returns the worker's random UID.
    pub fn uid(&self) -> String {
        self.lock_identity().uid.clone()
    }

    /// Persists the identifier of an external server's data, unless one is already set.
    pub fn save_system_identifier(&self, system_identifier: String) -> Result<(), IdentityError> {
        self.update_identity(|identity| {
            identity.system_identifier.get_or_insert(system_identifier);
        })
    }

    /// Persists that the worker's database has been provisioned.
    pub fn mark_provisioned(&self) -> Result<(), IdentityError> {
        self.update_identity(|identity| identity.provisioned = true)
    }

    /// Persists the server info that is sent to coordinators.
    pub fn save_server_info(&self, info: PostgresInfo) -> Result<(), IdentityError> {
        self.update_identity(|identity| identity.server_info = Some(info))
    }

    /// Persists the coordinators that registration returned.
    pub fn save_coordinators(&self, urls: Vec<String>) -> Result<(), IdentityError> {
        self.update_identity(|identity| identity.coordinators = urls)
    }

    /// Returns the configured coordinators, followed by the others that registration has returned.
    pub fn coordinator_urls(&self) -> Vec<String> {
        let mut urls: Vec<String> =
            self.config.coordinators.iter().map(|url| url.trim_end_matches('/').to_owned()).collect();

        // URLs from before a switch to TLS, or from TLS, are unusable.
        let scheme = if self.config.tls.is_some() { "https://" } else { "http://" };
        for url in &self.lock_identity().coordinators {
            if url.starts_with(scheme) && !urls.contains(url) {
                urls.push(url.clone());
            }
        }
        urls
    }

    /// Returns the worker's cluster membership, or `None` before it has registered.
    pub fn membership(&self) -> Option<ClusterMembership> {
        self.lock_identity().membership.clone()
    }

    /// Stores the copy of the catalog that came with an instruction, if it is newer. A worker that has not
    /// joined a cluster stores nothing.
    ///
    /// # Errors
    ///
    /// Fails if the catalog has gone back in time. The caller must then ignore the instruction.
    pub async fn store_catalog(&self, copy: Option<&CatalogCopy>) -> Result<(), OutdatedCatalog> {
        let Some((copy, membership)) = copy.zip(self.membership()) else { return Ok(()) };
        self.catalog.offer(copy, &membership.cluster_id).await
    }

    /// Persists the membership that registration returned.
    pub fn save_membership(&self, membership: ClusterMembership) -> Result<(), IdentityError> {
        let worker = membership.worker;
        self.update_identity(|identity| identity.membership = Some(membership))?;
        self.status.set_worker_id(Some(worker));
        Ok(())
    }

    /// Changes the identity, on disk first and then in memory.
    fn update_identity(&self, mutate: impl FnOnce(&mut WorkerIdentity)) -> Result<(), IdentityError> {
        let mut identity = self.lock_identity();
        let mut updated = identity.clone();
        mutate(&mut updated);

        if updated != *identity {
            updated.save(&self.identity_file)?;
            *identity = updated;
        }
        Ok(())
    }

    fn lock_identity(&self) -> parking_lot::MutexGuard<'_, WorkerIdentity> {
        self.identity.lock()
    }
}
