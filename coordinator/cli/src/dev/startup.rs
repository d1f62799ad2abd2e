//! Cluster startup: launches the processes, shows progress, waits until every coordinator is ready,
//! and writes `cluster.json`, which describes the running cluster.

use super::DevCluster;
use super::cluster_file::ClusterFile;
use super::probe::{POLL_INTERVAL, fetch, probe};
use super::progress::{self, StallReporter};
use super::restore;
use super::supervisor::{Supervisor, report_exit};
use super::topology::{coordinator_name, worker_name};
use crate::output::error::CommandError;
use crate::output::print_stderr;
use atoll_client::{Client, StatusCode};
use atoll_proto::api::admin::ReadinessResponse;
use atoll_proto::api::collection::{CollectionList, CollectionState};
use atoll_proto::internal::agent::{AgentStatus, STATUS_PATH};
use atoll_proto::{CoordinatorId, WorkerId};
use atoll_raft::{HEALTH_PATH, PeerHealth};
use futures::future::{join, join_all};
use indicatif::ProgressBar;
use secrecy::SecretString;
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::Duration;
use tokio::time::Instant;

/// Timeout for the startup, after any restore. Running `initdb` for many workers takes minutes on a busy
/// machine.
const STARTUP_TIMEOUT: Duration = Duration::from_mins(5);
/// Time that a restarted cluster waits for its remaining PostgreSQL servers once it is otherwise
/// ready. The wait is bounded because the primary of a removed group never starts again.
const POSTGRES_START_TIMEOUT: Duration = Duration::from_secs(30);
/// Startup fails once a process has exited this many times.
const MAX_STARTUP_EXITS: u32 = 5;

/// Clients for the cluster's listeners. Process number `n` is at index `n - 1`.
struct ClusterClients {
    /// The coordinators' public listeners.
    public: Vec<Client>,
    /// The coordinators' internal listeners. These take the cluster secret instead of an API key.
    internal: Vec<Client>,
    agents: Vec<Client>,
}

impl ClusterClients {
    fn new(cluster: &DevCluster) -> Result<Self, CommandError> {
        let topology = &cluster.topology;
        let secret = cluster.directory.read_or_create_secret(&cluster.directory.cluster_secret_file())?;
        let secret = Some(SecretString::from(secret));

        let build = |url: String, token: &Option<SecretString>| topology.client_builder(&url, token.clone()).build();
        let public = topology.coordinators().map(|number| build(topology.client_url(number), &cluster.api_key));
        let internal = topology.coordinators().map(|number| build(topology.internal_url(number), &secret));
        let agents = topology.workers().map(|number| build(topology.agent_url(number), &secret));

        Ok(Self {
            public: public.collect::<Result<_, _>>()?,
            internal: internal.collect::<Result<_, _>>()?,
            agents: agents.collect::<Result<_, _>>()?,
        })
    }
}

/// Starts all processes, waits until the cluster is ready, and writes `cluster.json`. A readiness
/// timeout is only a warning if all local processes are up.
pub(super) async fn start_cluster(
    cluster: &DevCluster,
    supervisor: &mut Supervisor,
) -> Result<ClusterFile, CommandError> {
    let clients = ClusterClients::new(cluster)?;
    let spinner = progress::spinner();

    tokio::select! {
        cluster_file = start_and_wait(cluster, supervisor, &clients, &spinner) => cluster_file,
        never = show_counts(&clients, &spinner), if !spinner.is_hidden() => match never {},
    }
}

/// Updates the spinner with the number of running coordinators and workers, until it is cancelled.
async fn show_counts(clients: &ClusterClients, spinner: &ProgressBar) -> Infallible {
    let fraction = |up: Vec<bool>| format!("{}/{}", up.iter().filter(|up| **up).count(), up.len());
    loop {
        let coordinators = join_all(clients.public.iter().map(is_healthy));
        let workers = join_all(clients.agents.iter().map(is_worker_up));
        let (coordinators, workers) = join(coordinators, workers).await;

        spinner.set_message(format!(": {} coordinators, {} workers up", fraction(coordinators), fraction(workers)));
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn start_and_wait(
    cluster: &DevCluster,
    supervisor: &mut Supervisor,
    clients: &ClusterClients,
    spinner: &ProgressBar,
) -> Result<ClusterFile, CommandError> {
    let is_new = cluster.directory.postgres_major_version(&cluster.topology)?.is_none();
    let (first, others) = clients.public.split_first().expect("a cluster has at least one coordinator");

    supervisor.start(cluster.coordinator_spec(1));
    for number in cluster.topology.workers() {
        supervisor.start(cluster.agent_spec(number));
    }
    if cluster.recovery.is_restore() {
        restore::wait_for_catalog(cluster, supervisor, &clients.internal[0], spinner).await?;
    }

    let mut waiter = StartupWaiter {
        cluster,
        supervisor,
        deadline: Instant::now() + STARTUP_TIMEOUT,
        coordinators: cluster.topology.coordinators().collect(),
        exit_counts: BTreeMap::new(),
        spinner,
        stall_reporter: StallReporter::new(Instant::now()),
    };
    if !others.is_empty() {
        // The other coordinators join the first one. Starting them before it is up would only fill
        // their logs with errors.
        waiter.poll_until(async |_| check_first_coordinator(first).await).await?;
        for number in cluster.topology.coordinators().skip(1) {
            waiter.supervisor.start(cluster.coordinator_spec(number));
        }
    }

    if let Err(error) = waiter.poll_until(async |coordinators| check_ready(clients, coordinators).await).await {
        if Instant::now() < waiter.deadline {
            return Err(error);
        }
        // A timeout is not fatal here: the cluster may be waiting for a group that runs outside
        // `atoll dev`, or for a server that is replaying a lot of WAL. The steps below still check
        // the local processes, but without waiting, because the deadline has passed.
        spinner.suspend(|| print_stderr(format_args!("{error}; continuing anyway")));
    }

    let coordinators = waiter.poll_until(async |coordinators| coordinator_ids(clients, coordinators).await).await?;
    let workers = waiter.poll_until(async |_| worker_ids(clients).await).await?;
    let password = cluster.directory.read_or_create_secret(&cluster.directory.postgres_password_file())?;
    let mut cluster_file = ClusterFile::new(&cluster.directory, &cluster.topology, &password, &coordinators, &workers);

    waiter.wait_for_pids(&mut cluster_file, is_new).await?;
    cluster_file.write(&cluster.directory)?;
    Ok(cluster_file)
}

/// Polls the startup conditions under one shared deadline, and watches for processes that exit.
struct StartupWaiter<'a> {
    cluster: &'a DevCluster,
    supervisor: &'a mut Supervisor,
    deadline: Instant,
    /// Numbers of the coordinators to wait for. Excludes those that were removed from the cluster.
    coordinators: Vec<u16>,
    exit_counts: BTreeMap<String, u32>,
    spinner: &'a ProgressBar,
    stall_reporter: StallReporter,
}

impl StartupWaiter<'_> {
    /// Calls `check` with the coordinators to wait for until it succeeds. An `Err` from `check` is
    /// the reason to keep waiting.
    async fn poll_until<T>(
        &mut self,
        mut check: impl AsyncFnMut(&[u16]) -> Result<T, String>,
    ) -> Result<T, CommandError> {
        loop {
            match check(&self.coordinators).await {
                Ok(value) => return Ok(value),
                Err(reason) => self.pause(&reason).await?,
            }
        }
    }

    /// Records the PID of every process in `cluster_file`. Unless the cluster is new, a PostgreSQL
    /// server that does not start within `POSTGRES_START_TIMEOUT` causes only a warning.
    async fn wait_for_pids(&mut self, cluster_file: &mut ClusterFile, is_new: bool) -> Result<(), CommandError> {
        let postgres_deadline = self.deadline.min(Instant::now() + POSTGRES_START_TIMEOUT);
        loop {
            cluster_file.refresh_pids(self.supervisor);
            let stopped = cluster_file.workers_without_postgres().join(", ");
            if cluster_file.has_all_process_ids() && stopped.is_empty() {
                return Ok(());
            }

            if cluster_file.has_all_process_ids() && !is_new && Instant::now() >= postgres_deadline {
                let warning = format!(
                    "PostgreSQL is not running on {stopped}; unless its group was removed, check the agent's log"
                );
                self.spinner.suspend(|| print_stderr(warning));
                return Ok(());
            }

            self.pause("not all processes have started").await?;
        }
    }

    /// Waits for one poll interval or until a process exits.
    ///
    /// # Errors
    /// Fails if the deadline has passed, or if a process exits too often or will not be restarted.
    /// The exit of a removed coordinator is tolerated as long as another coordinator remains.
    async fn pause(&mut self, reason: &str) -> Result<(), CommandError> {
        self.stall_reporter.report(self.spinner, reason);

        if Instant::now() >= self.deadline {
            return Err(CommandError::Failed(format!(
                "the cluster is not ready after {} s: {reason}; see the logs in {}",
                STARTUP_TIMEOUT.as_secs(),
                self.cluster.directory.logs_dir().display()
            )));
        }

        tokio::select! {
            exit = self.supervisor.next_exit() => {
                self.spinner.suspend(|| report_exit(&exit));
                if exit.is_removed && self.coordinators.len() > 1 {
                    self.coordinators.retain(|number| coordinator_name(*number) != exit.name);
                    return Ok(());
                }

                let exit_count = self.exit_counts.entry(exit.name.clone()).or_default();
                *exit_count += 1;
                if exit.restart_delay.is_none() || *exit_count >= MAX_STARTUP_EXITS {
                    return Err(self.cluster.startup_failure(&exit.name));
                }
            }
            () = tokio::time::sleep(POLL_INTERVAL) => {}
        }

        Ok(())
    }
}

/// Succeeds if the first coordinator responds. An `Err` is the reason to keep waiting.
async fn check_first_coordinator(first: &Client) -> Result<(), String> {
    if is_healthy(first).await { Ok(()) } else { Err("coordinator-1: no response yet".to_owned()) }
}

/// Succeeds if all of these coordinators are ready. An `Err` is the reason to keep waiting.
async fn check_ready(clients: &ClusterClients, numbers: &[u16]) -> Result<(), String> {
    let mut names_by_reason: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for &number in numbers {
        if let Some(reason) = not_ready_reason(&clients.public[usize::from(number - 1)]).await {
            names_by_reason.entry(reason).or_default().push(coordinator_name(number));
        }
    }

    if names_by_reason.is_empty() { Ok(()) } else { Err(format_reasons(&names_by_reason, numbers.len())) }
}

/// Formats each reason with the coordinators that report it. Omits the names if all of them do.
fn format_reasons(names_by_reason: &BTreeMap<String, Vec<String>>, coordinator_count: usize) -> String {
    let parts = names_by_reason.iter().map(|(reason, names)| {
        if names.len() == coordinator_count { reason.clone() } else { format!("{}: {reason}", names.join(", ")) }
    });
    parts.collect::<Vec<_>>().join("; ")
}

async fn is_healthy(coordinator: &Client) -> bool {
    probe(coordinator, "/healthz").await.is_some_and(|response| response.status.is_success())
}

async fn is_worker_up(agent: &Client) -> bool {
    fetch::<AgentStatus>(agent, STATUS_PATH).await.is_some_and(|status| status.worker.is_some() && status.postgres_up)
}

/// Returns the reason why a coordinator cannot serve all requests, or `None` if it can.
async fn not_ready_reason(client: &Client) -> Option<String> {
    let Some(response) = probe(client, "/readyz").await else {
        return Some("no response yet".to_owned());
    };

    match response.json::<ReadinessResponse>() {
        Ok(readiness) if !readiness.reasons.is_empty() => Some(readiness.reasons.join(", ")),
        Ok(readiness) if readiness.ready => pending_collections(client).await,
        Ok(_) | Err(_) => Some("not ready yet".to_owned()),
    }
}

/// Describes the collections that are still being created, or returns `None` if there are none.
/// `/readyz` ignores them, but users expect to use a collection right after startup.
async fn pending_collections(client: &Client) -> Option<String> {
    let probe_response = probe(client, "/v1/collections").await;
    if probe_response.as_ref().is_some_and(|response| response.status == StatusCode::UNAUTHORIZED) {
        // The cluster requires an API key and no valid one was supplied, so skip this check.
        return None;
    }

    let list = probe_response.and_then(|response| response.json::<CollectionList>().ok());
    let Some(CollectionList { collections }) = list else {
        return Some("no response yet".to_owned());
    };

    let creating = collections.iter().filter(|collection| collection.state == CollectionState::Creating);
    let names: Vec<String> =
        creating.map(|collection| format!("collection {} is being created", collection.name)).collect();
    (!names.is_empty()).then(|| names.join(", "))
}

/// Returns each coordinator's number and ID. An `Err` is the reason to keep waiting.
async fn coordinator_ids(clients: &ClusterClients, numbers: &[u16]) -> Result<Vec<(u16, CoordinatorId)>, String> {
    let mut ids = Vec::new();
    for &number in numbers {
        let health = fetch::<PeerHealth>(&clients.internal[usize::from(number - 1)], HEALTH_PATH).await;
        let health = health.ok_or_else(|| format!("{} has not reported its ID", coordinator_name(number)))?;
        ids.push((number, health.id));
    }

    Ok(ids)
}

/// Returns the workers' IDs, in order of their numbers. An `Err` is the reason to keep waiting.
async fn worker_ids(clients: &ClusterClients) -> Result<Vec<WorkerId>, String> {
    let mut ids = Vec::new();
    for (agent, number) in clients.agents.iter().zip(1..) {
        let id = fetch::<AgentStatus>(agent, STATUS_PATH).await.and_then(|status| status.worker);
        ids.push(id.ok_or_else(|| format!("{} has not reported its ID", worker_name(number)))?);
    }

    Ok(ids)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reason_shared_by_all_coordinators_omits_their_names() {
        let mut names_by_reason = BTreeMap::from([("no leader".to_owned(), vec!["a".to_owned(), "b".to_owned()])]);
        assert_eq!(format_reasons(&names_by_reason, 2), "no leader");
        names_by_reason.insert("no response yet".to_owned(), vec!["c".to_owned()]);
        assert_eq!(format_reasons(&names_by_reason, 3), "a, b: no leader; c: no response yet");
    }
}
