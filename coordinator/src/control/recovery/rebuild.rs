//! Executes `atoll coordinator recover`: fetches the workers' copies, and commits the newest one.

use crate::agents::AgentClient;
use atoll_core::catalog::{Catalog, CommandOutcome, FORMAT};
use atoll_core::recovery::{CatalogBranch, CatalogStatus, RecoveryError, WorkerCopy, plan_recovery};
use atoll_proto::WorkerName;
use atoll_proto::api::problem::{Problem, ProblemCode};
use atoll_proto::internal::catalog_copy::{RecoverRequest, RecoverResponse, StoredCatalog};
use atoll_raft::{CatalogNode, ProposeError};
use futures::future::join_all;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::time::{Instant, timeout};

const FETCH_TIMEOUT: Duration = Duration::from_secs(3);
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(5);
/// Time that the response waits for this coordinator to serve requests again.
const RESUME_TIMEOUT: Duration = Duration::from_secs(3);
/// The number of times that the copies may name further workers to fetch from.
const MAX_FETCH_ROUNDS: usize = 3;

/// The reason why the catalog was not recovered.
#[derive(Debug, thiserror::Error)]
pub enum RecoverCatalogError {
    #[error(transparent)]
    Propose(#[from] ProposeError),
    /// The problem names the operator's next step, and says whether a retry can succeed.
    #[error("{0}")]
    Rejected(Box<Problem>),
}

impl From<Problem> for RecoverCatalogError {
    fn from(problem: Problem) -> Self {
        Self::Rejected(Box::new(problem))
    }
}

/// Replaces the catalog with the workers' newest copy, unless it already contains every copy. Safe to
/// repeat.
///
/// # Errors
///
/// Fails if the coordinators have no leader, or if the newest copy is uncertain.
pub async fn recover_catalog(
    node: &CatalogNode,
    request: &RecoverRequest,
) -> Result<RecoverResponse, RecoverCatalogError> {
    let comparison = node.comparison().snapshot();
    let mut urls: BTreeSet<String> = comparison.registrant_urls().map(str::to_owned).collect();
    urls.extend(agent_urls(&node.routing_table().catalog));
    let responses = fetch_copies(node, urls).await?;

    // The barrier comes after the fetch, so that a copy is never newer merely because of a lag.
    node.catch_up(Instant::now() + PROPOSE_TIMEOUT).await?;
    let local = node.routing_table().catalog.clone();
    let ahead = comparison.workers_ahead(&local);
    let plan = plan_recovery(&local, &responses, &ahead, request).map_err(to_problem)?;

    if let Some(command) = plan.command {
        let committed = node.propose(command, Instant::now() + PROPOSE_TIMEOUT).await?;
        if committed.outcome != CommandOutcome::Done {
            return Err(Problem::new(ProblemCode::NoLeader, "the catalog changed during the recovery; retry").into());
        }
        let from = plan.from.as_ref().map(WorkerName::as_str);
        tracing::info!(from, missing = ?plan.missing, "recovered the catalog from the workers");
    }

    accept_catalog(node, &responses);
    let mut status = node.comparison().watch_status();
    let resumed = async { status.wait_for(|status| *status == CatalogStatus::Current).await.is_ok() };
    let _ = timeout(RESUME_TIMEOUT, resumed).await;

    let catalog = node.routing_table().catalog.clone();
    Ok(RecoverResponse {
        from: plan.from,
        cluster_id: catalog.cluster_id().unwrap_or_default().to_owned(),
        workers: catalog.workers.len() as u64,
        shards: catalog.placements.len() as u64,
        collections: catalog.collections.len() as u64,
        aliases: catalog.aliases.len() as u64,
        api_keys: catalog.keys.len() as u64,
        missing: plan.missing,
    })
}

/// Lets the coordinators act on the catalog, and on each group of which a member has sent its copy. The
/// plan has ensured that the other members have responded too, or that the operator does without them.
fn accept_catalog(node: &CatalogNode, responses: &BTreeMap<WorkerName, WorkerCopy>) {
    node.comparison().accept();

    for (id, worker) in &node.routing_table().catalog.workers {
        if responses.get(&worker.name).is_some_and(|response| response.catalog.is_some()) {
            node.comparison().accept_survivor(*id);
        }
    }
}

fn agent_urls(catalog: &Catalog) -> impl Iterator<Item = String> {
    catalog.workers.values().map(|worker| worker.agent_url.clone())
}

/// Fetches the copies at `urls`, and then those of the further workers that the copies name.
async fn fetch_copies(
    node: &CatalogNode,
    mut urls: BTreeSet<String>,
) -> Result<BTreeMap<WorkerName, WorkerCopy>, RecoverCatalogError> {
    let agents = AgentClient::new(node.client().clone());
    let mut responses: BTreeMap<WorkerName, WorkerCopy> = BTreeMap::new();
    let mut attempted = BTreeSet::new();

    for _ in 0..MAX_FETCH_ROUNDS {
        let deadline = Instant::now() + FETCH_TIMEOUT;
        let requests: Vec<_> = urls.difference(&attempted).map(|url| agents.stored_catalog(url, deadline)).collect();
        let fetched = join_all(requests).await;
        attempted.clone_from(&urls);

        for stored in fetched.into_iter().flatten() {
            let copy = parse_copy(&stored)?;
            urls.extend(copy.catalog.iter().flat_map(agent_urls));

            // An emptied replacement must not hide the copy of an agent with the same name.
            if copy.catalog.is_some() || !responses.contains_key(&stored.name) {
                responses.insert(stored.name, copy);
            }
        }
    }
    Ok(responses)
}

fn parse_copy(stored: &StoredCatalog) -> Result<WorkerCopy, RecoverCatalogError> {
    let Some(copy) = &stored.copy else { return Ok(WorkerCopy::default()) };

    let Some(catalog) = serde_json::from_str::<Catalog>(&copy.json).ok().filter(|catalog| catalog.format <= FORMAT)
    else {
        let detail = format!(
            "this version of Atoll cannot read the catalog copy of worker {}: install the version that the \
             coordinators last ran",
            stored.name
        );
        return Err(Problem::new(ProblemCode::ValidationFailed, detail).into());
    };
    Ok(WorkerCopy { catalog: Some(catalog), takeovers: stored.takeovers.clone() })
}

fn to_problem(error: RecoveryError) -> Problem {
    let join = |workers: &[WorkerName]| workers.iter().map(WorkerName::as_str).collect::<Vec<_>>().join(", ");

    match error {
        RecoveryError::NoCopies => Problem::new(
            ProblemCode::ShardUnavailable,
            "no worker with a copy of the catalog has responded: start the agents, and check that their \
             `coordinators` setting lists this coordinator. If no worker has a copy, --allow-missing keeps the \
             coordinators' catalog",
        ),
        RecoveryError::Missing(workers) => Problem::new(
            ProblemCode::ShardUnavailable,
            format!(
                "these workers do not respond and may have a newer catalog: {}. Start their agents, or pass \
                 --allow-missing to continue without them",
                join(&workers)
            ),
        ),
        RecoveryError::Diverged(branches) => {
            let branches: Vec<String> = branches.iter().map(describe_branch).collect();
            let detail = format!(
                "the workers' copies have diverged, so choose one with --from WORKER. The other copies' \
                 changes are discarded. {}",
                branches.join(". ")
            );
            Problem::new(ProblemCode::StalePlan, detail)
        }
        RecoveryError::UnusableSource(worker) => Problem::new(
            ProblemCode::ValidationFailed,
            format!(
                "worker {worker} does not respond, has no copy, or has an older one than another worker: omit --from"
            ),
        ),
        RecoveryError::ClusterInUse(workers) => Problem::new(
            ProblemCode::AlreadyExists,
            format!(
                "these workers belong to another cluster, and this cluster has shards of its own: {}. To \
                 recover their cluster, stop this cluster's agents and coordinators, empty the coordinators' \
                 data directories, start the coordinators and run this command again",
                join(&workers)
            ),
        ),
    }
}

fn describe_branch(branch: &CatalogBranch) -> String {
    let CatalogBranch { worker, collections, api_keys, moved_shards } = branch;
    format!(
        "The copy of {worker} has {collections} collections, {api_keys} API keys and {moved_shards} shard moves of its own"
    )
}
