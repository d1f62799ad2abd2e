//! Restores a new cluster from an archive while its first coordinator starts. `atoll_core::restore`
//! makes the decisions. The plan becomes the first change of the catalog, which then instructs the
//! agents.

use crate::config::Config;
use atoll_core::catalog::{
    Catalog, CatalogCommand, CommandOutcome, CommandRejection, Coordinator, RestorePlan, RestoredClusterSettings,
};
use atoll_core::restore::{
    GroupProgress, RestoreError, RestorePlanner, RestoreRequest, RestoreStatus, RestoreTarget, format_unix_micros,
};
use atoll_proto::GroupName;
use atoll_proto::internal::restore::{RestoreInstruction, RestoreReport};
use atoll_raft::{CatalogNode, ProposeError};
use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;
use tokio::time::{Instant, sleep};

const DECIDE_INTERVAL: Duration = Duration::from_millis(500);
/// The shortest time between 2 log lines about one running recovery.
const PROGRESS_LOG_INTERVAL: Duration = Duration::from_secs(5);
/// Timeout for committing a command to the new catalog, which involves no other coordinator.
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(30);

/// The command-line options that request a restore. They override the configuration.
#[derive(Debug, Clone, Default)]
pub struct RestoreFlags {
    /// `--restore-to`.
    pub target: Option<String>,
    /// `--restore-from`.
    pub cluster_prefix: Option<String>,
}

/// The reason why a coordinator did not restore its cluster.
#[derive(Debug, thiserror::Error)]
pub enum RestoreStartError {
    #[error(transparent)]
    Failed(#[from] RestoreError),
    #[error("--restore-to requires cluster.bootstrap = true; start the other coordinators without it")]
    NotBootstrapping,
    #[error(
        "this coordinator already has a cluster, which this restore did not create. A restore builds a new \
         cluster: use empty data directories for the coordinators and the agents, or omit --restore-to"
    )]
    ClusterExists,
    #[error("the catalog did not commit the restore")]
    Propose(#[from] ProposeError),
    #[error("the catalog rejected the restore")]
    Rejected(#[source] Box<CommandRejection>),
}

/// Runs the restore that the command line or the configuration requests, if any. Clones share it.
#[derive(Clone)]
pub struct RestoreDriver {
    request: Option<RestoreRequest>,
    /// Whether the request comes from the command line, and so must not be ignored.
    is_explicit: bool,
    replicas: u32,
    coordinator: Coordinator,
    /// `None` until the restore starts.
    attempt: Arc<Mutex<Option<RestoreAttempt>>>,
}

/// The progress of a restore that has started.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreProgress {
    /// Empty until an agent has listed the archive.
    pub groups: BTreeMap<GroupName, GroupProgress>,
}

struct RestoreAttempt {
    planner: RestorePlanner,
    started_at: Instant,
    progress: BTreeMap<GroupName, GroupProgress>,
    /// The last logged progress of each group, and its time.
    logged: BTreeMap<GroupName, (GroupProgress, Instant)>,
    has_logged_source: bool,
}

impl RestoreDriver {
    /// Reads the request.
    ///
    /// # Errors
    ///
    /// Fails if the target is invalid, or if the flags are given to a coordinator that joins a cluster.
    pub fn new(config: &Config, flags: &RestoreFlags) -> Result<Self, RestoreStartError> {
        let cluster = &config.cluster;
        let is_explicit = flags.target.is_some();
        let mut target = flags.target.as_ref().or(cluster.restore_to.as_ref());
        if !config.may_bootstrap() && is_explicit {
            return Err(RestoreStartError::NotBootstrapping);
        }

        if !config.may_bootstrap() && target.take().is_some() {
            tracing::info!("cluster.restore_to is ignored, because this coordinator does not bootstrap the cluster");
        }

        let target = target.map(|text| RestoreTarget::parse(text)).transpose()?;
        let cluster_prefix = flags.cluster_prefix.clone().or_else(|| cluster.restore_from.clone()).unwrap_or_default();

        Ok(Self {
            request: target.map(|target| RestoreRequest { target, cluster_prefix }),
            is_explicit,
            replicas: cluster.replicas,
            coordinator: Coordinator { http: config.http_url(), internal: config.internal_url() },
            attempt: Arc::default(),
        })
    }

    /// Returns whether a restore is requested, in which case startup must leave a new catalog empty.
    pub fn is_requested(&self) -> bool {
        self.request.is_some()
    }

    /// Restores the cluster if that is requested and the catalog is uninitialized. Waits indefinitely
    /// for the agents of the required groups. Cancel safe: the next start begins a new attempt.
    ///
    /// # Errors
    ///
    /// Fails if the target cannot be reached, in which case the catalog stays uninitialized. Also fails
    /// if the command line requests a restore that did not create the existing catalog.
    pub async fn run(&self, node: &CatalogNode) -> Result<(), RestoreStartError> {
        let Some(request) = &self.request else { return Ok(()) };

        // The catalog of a coordinator that has just joined is empty too.
        if !node.has_created_cluster() {
            let catalog = node.routing_table().catalog.clone();
            return self.check_existing_cluster(request, &catalog);
        }

        if node.routing_table().catalog.cluster.is_none() {
            // A previous start may have written its decision to the log without applying it.
            node.catch_up(Instant::now() + PROPOSE_TIMEOUT).await?;
        }

        let catalog = node.routing_table().catalog.clone();
        if catalog.cluster.is_some() {
            return self.check_existing_cluster(request, &catalog);
        }

        request.check_not_future(Timestamp::now().as_microsecond())?;
        tracing::info!(restore_to = %request.target, "restoring the cluster; waiting for agents to list the archive");
        *self.lock() = Some(RestoreAttempt::new(request.clone()));

        loop {
            if let Some(plan) = self.decide()? {
                return self.commit(node, plan).await;
            }
            sleep(DECIDE_INTERVAL).await;
        }
    }

    /// Records an agent's report and returns its instruction. Returns `None` unless a restore has
    /// started, so that the agent asks another coordinator.
    pub fn handle_report(&self, report: RestoreReport) -> Option<RestoreInstruction> {
        let mut attempt = self.lock();
        let attempt = attempt.as_mut()?;

        let now_ms = attempt.now_ms();
        Some(attempt.planner.record(report, now_ms))
    }

    /// Returns `None` unless a restore has started.
    pub fn progress(&self) -> Option<RestoreProgress> {
        self.lock().as_ref().map(|attempt| RestoreProgress { groups: attempt.progress.clone() })
    }

    fn check_existing_cluster(&self, request: &RestoreRequest, catalog: &Catalog) -> Result<(), RestoreStartError> {
        if catalog.restore.as_ref().is_some_and(|record| request.matches(record)) {
            tracing::info!(restore_to = %request.target, "an earlier start has already restored the catalog");
        } else if self.is_explicit {
            return Err(RestoreStartError::ClusterExists);
        } else {
            tracing::info!("cluster.restore_to is ignored, because this coordinator already has a cluster");
        }

        Ok(())
    }

    fn decide(&self) -> Result<Option<Box<RestorePlan>>, RestoreError> {
        self.lock().as_mut().map_or(Ok(None), RestoreAttempt::decide)
    }

    async fn commit(&self, node: &CatalogNode, plan: Box<RestorePlan>) -> Result<(), RestoreStartError> {
        let settings = RestoredClusterSettings {
            cluster_id: node.cluster_id().to_owned(),
            replicas: self.replicas,
            coordinator_id: node.id(),
            coordinator: self.coordinator.clone(),
            now_s: Timestamp::now().as_second(),
        };
        let groups = plan.groups.clone();
        let version = plan.catalog.version;

        let command = CatalogCommand::RestoreCluster { settings, plan };
        let committed = node.propose(command, Instant::now() + PROPOSE_TIMEOUT).await?;
        if let CommandOutcome::Rejected(rejection) = committed.outcome {
            return Err(RestoreStartError::Rejected(Box::new(rejection)));
        }

        for group in &groups {
            let last_commit = group.last_commit_unix_micros.map_or_else(|| "none".to_owned(), format_unix_micros);
            tracing::info!(group = %group.name(), worker = %group.worker, last_commit, "group restored");
        }

        let catalog = node.routing_table().catalog.clone();
        for restored in groups.iter().filter(|group| catalog.losses.iter().any(|loss| loss.group == group.id())) {
            let group = restored.name();
            tracing::warn!(%group, "the group's archive ended early, so it may lack writes; run `atoll doctor`");
        }

        tracing::info!(archived_version = %version, "catalog restored; waiting for the restored groups to register");
        Ok(())
    }

    fn lock(&self) -> MutexGuard<'_, Option<RestoreAttempt>> {
        self.attempt.lock().expect("the planner does not panic")
    }
}

impl RestoreProgress {
    /// Describes each group's progress in one line, without error details.
    pub fn describe(&self) -> Vec<String> {
        if self.groups.is_empty() {
            return vec!["waiting for an agent to list the archive".to_owned()];
        }

        self.groups.iter().map(|(group, progress)| describe_progress(group, progress)).collect()
    }

    /// Returns true if a group's recovery is running.
    pub fn is_recovering(&self) -> bool {
        self.groups.values().any(|progress| matches!(progress, GroupProgress::Running { .. }))
    }
}

impl RestoreAttempt {
    fn new(request: RestoreRequest) -> Self {
        Self {
            planner: RestorePlanner::new(request, format!("{:016x}", rand::random::<u64>())),
            started_at: Instant::now(),
            progress: BTreeMap::new(),
            logged: BTreeMap::new(),
            has_logged_source: false,
        }
    }

    fn now_ms(&self) -> u64 {
        u64::try_from(self.started_at.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    fn decide(&mut self) -> Result<Option<Box<RestorePlan>>, RestoreError> {
        let now_ms = self.now_ms();
        let status = self.planner.decide(now_ms);

        if let Some(source_cluster) = self.planner.source_cluster().filter(|_| !self.has_logged_source) {
            tracing::info!(source_cluster, "found the cluster in the archive");
            self.has_logged_source = true;
        }

        match status? {
            RestoreStatus::Decided(plan) => return Ok(Some(plan)),
            RestoreStatus::InProgress(progress) => self.progress = progress,
        }

        self.log_progress();
        Ok(None)
    }

    /// Logs the groups whose progress has changed. A failure is no warning, because the restore may not
    /// need that group.
    fn log_progress(&mut self) {
        let is_running = |progress: &GroupProgress| matches!(progress, GroupProgress::Running { .. });

        for (group, progress) in &self.progress {
            let is_redundant = self.logged.get(group).is_some_and(|(logged, logged_at)| {
                let is_still_running = is_running(logged) && is_running(progress);
                logged == progress || (is_still_running && logged_at.elapsed() < PROGRESS_LOG_INTERVAL)
            });
            if is_redundant {
                continue;
            }

            let error = if let GroupProgress::Failed { error } = progress { Some(error.as_str()) } else { None };
            tracing::info!(%group, error, "{}", describe_progress(group, progress));
            self.logged.insert(group.clone(), (progress.clone(), Instant::now()));
        }
    }
}

fn describe_progress(group: &GroupName, progress: &GroupProgress) -> String {
    match progress {
        GroupProgress::NoAgent => format!("waiting for an agent of group {group}"),
        GroupProgress::Running { worker, progress } => format!("recovering group {group} on {worker}: {progress}"),
        GroupProgress::Recovered => format!("group {group} has reached the target"),
        GroupProgress::Failed { .. } => format!("group {group} cannot reach the target"),
    }
}
