//! The state that all handlers of the public API share.

use super::limits::Admission;
use super::origin::OriginPolicy;
use super::routes::hosts::HostAdmitter;
use crate::agents::AgentStatusCache;
use crate::config::RequestLimits;
use crate::control::diagnostics::Diagnostics;
use crate::control::readiness::Readiness;
use crate::control::rebalance::Rebalancer;
use crate::embedding::Embedders;
use crate::read::EntryReader;
use crate::recall::RecallMonitor;
use crate::search::Searcher;
use crate::telemetry::Metrics;
use crate::write::{Importer, Writer};
use atoll_postgres::pool::WorkerPools;
use atoll_raft::CatalogNode;
use std::ops::Deref;
use std::path::PathBuf;
use std::sync::Arc;

/// A handle to the shared state. It is a single `Arc`, because every layer clones it for each
/// request.
#[derive(Clone)]
pub struct AppState(Arc<AppComponents>);

/// The services and limits that handlers use.
pub struct AppComponents {
    /// This coordinator's Raft node, which holds the catalog.
    pub node: CatalogNode,
    /// The latest status of each agent.
    pub status_cache: AgentStatusCache,
    /// The connection pools to the workers' PostgreSQL servers.
    pub pools: Arc<WorkerPools>,
    /// Diagnoses problems and risks in the cluster.
    pub findings: Diagnostics,
    pub rebalancer: Rebalancer,
    pub searcher: Searcher,
    /// Measures and estimates recall.
    pub recall: Arc<RecallMonitor>,
    pub writer: Writer,
    pub importer: Importer,
    pub reader: EntryReader,
    pub embedders: Arc<Embedders>,
    pub metrics: Metrics,
    pub limits: RequestLimits,
    /// The directory for a backup's temporary files.
    pub spool_dir: PathBuf,
    /// Whether the API listens beyond loopback without `server.insecure`. If so, all `/v1/`
    /// requests are rejected until the first key exists.
    pub requires_api_keys: bool,
    /// `None` if this coordinator does not serve `atoll join`.
    pub host_admitter: Option<HostAdmitter>,
    /// The setting `server.audit_all_requests`.
    pub audit_all_requests: bool,
    /// Rejects requests from foreign web pages while the cluster has no API keys.
    pub origin_policy: OriginPolicy,
    /// The rate limits, and the API keys' shares of requests, streams and body memory.
    pub admission: Admission,
    pub readiness: Arc<Readiness>,
}

impl AppState {
    pub fn new(components: AppComponents) -> Self {
        Self(Arc::new(components))
    }
}

impl Deref for AppState {
    type Target = AppComponents;

    fn deref(&self) -> &AppComponents {
        &self.0
    }
}
