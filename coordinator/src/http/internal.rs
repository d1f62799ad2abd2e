//! The internal listener: Raft's messages, coordinators that join and leave, agents that register, records for members that the leader does not reach, the way back where all admin keys are
//! lost. Every route asks for the cluster secret.

use super::middleware::around_internal;
use super::problem::{ApiError, refusal_problem};
use super::{audit, keys};
use crate::agents::AgentClient;
use crate::failover::{self, RELAY_PATH};
use crate::internal_client::{BODY_BYTES_MAX, FORWARDED_HEADER};
use crate::raft::{
    APPEND_PATH, Alive, CatalogNode, ForwardedCommand, HEALTH_PATH, Hop, PROPOSE_PATH, REMOVE_PATH, RemoveCoordinator,
    SNAPSHOT_PATH, VOTE_PATH,
};
use atoll_core::catalog::{Catalog, Command, Outcome, Refusal};
use atoll_core::reach::Reach;
use atoll_proto::agent::{PostgresAddress, REGISTER_PATH, RegisterWorker, Registered, Registering};
use atoll_proto::join::{JOIN_PATH, JoinCluster, JoinReady, READY_PATH};
use atoll_proto::key::RECOVER_PATH;
use atoll_proto::problem::{Problem, ProblemCode};
use atoll_proto::{GroupId, WorkerId};
use atoll_trust::ClusterSecret;
use axum::Router;
use axum::body::Bytes;
use axum::extract::{DefaultBodyLimit, Request, State};
use axum::http::{HeaderMap, Method, StatusCode, header};
use axum::middleware::{Next, from_fn, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post, put};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::time::Duration;
use tokio::time::Instant;

/// For a registration to go through the log.
const REGISTER_WITHIN: Duration = Duration::from_secs(5);
/// For an agent to answer that is known by another address.
const ANSWERS_WITHIN: Duration = Duration::from_secs(1);
/// For a key to go through the log.
const RECOVER_WITHIN: Duration = Duration::from_secs(5);
/// For a coordinator to become a member: the catalog has to be carried over to it first. Below what a newcomer waits.
const MEMBERSHIP_WITHIN: Duration = Duration::from_secs(25);

/// The routes of the internal listener. `reach` tells which workers this coordinator hears.
pub fn router(
    node: CatalogNode,
    secret: ClusterSecret,
    reach: impl Fn() -> Reach + Clone + Send + Sync + 'static,
) -> Router {
    Router::new()
        .route(APPEND_PATH, post(append))
        .route(VOTE_PATH, post(vote))
        .route(SNAPSHOT_PATH, post(snapshot))
        .route(PROPOSE_PATH, post(propose))
        .route(JOIN_PATH, post(join))
        .route(READY_PATH, post(ready))
        .route(REMOVE_PATH, post(remove))
        .route(REGISTER_PATH, post(register))
        .route(RELAY_PATH, put(relay))
        .route(RECOVER_PATH, post(recover_key))
        .route(HEALTH_PATH, get(move |State(node)| std::future::ready(health(&node, reach()))))
        .fallback(no_such_route)
        .layer(DefaultBodyLimit::max(BODY_BYTES_MAX))
        .layer(from_fn_with_state(secret, require_secret))
        .layer(from_fn(around_internal))
        .with_state(node)
}

type Answer = super::problem::Answer<Response>;

async fn require_secret(State(secret): State<ClusterSecret>, request: Request, next: Next) -> Response {
    let authorization = request.headers().get(header::AUTHORIZATION);
    if authorization.is_some_and(|presented| secret.is_presented_by(presented.as_bytes())) {
        return next.run(request).await;
    }
    if request.uri().path() == RECOVER_PATH {
        audit::note(request.method(), RECOVER_PATH, "none", StatusCode::UNAUTHORIZED);
    }
    ApiError::from(Problem::new(ProblemCode::Unauthenticated, "the cluster secret is missing or wrong")).into_response()
}

async fn no_such_route() -> ApiError {
    Problem::new(ProblemCode::RouteNotFound, "there is no such internal route").into()
}

async fn append(State(node): State<CatalogNode>, body: Bytes) -> Answer {
    Ok(json_response(node.receive_append(&body).await?))
}

async fn vote(State(node): State<CatalogNode>, body: Bytes) -> Answer {
    Ok(json_response(node.receive_vote(&body).await?))
}

async fn snapshot(State(node): State<CatalogNode>, body: Bytes) -> Answer {
    Ok(json_response(node.receive_snapshot(&body).await?))
}

async fn propose(State(node): State<CatalogNode>, body: Bytes) -> Answer {
    let forwarded: ForwardedCommand = parsed(&body)?;
    Ok(json_response(json(&node.propose_forwarded(forwarded).await?)))
}

async fn join(State(node): State<CatalogNode>, headers: HeaderMap, body: Bytes) -> Answer {
    let asked: JoinCluster = parsed(&body)?;
    Ok(json_response(json(&node.join(asked, hop(&headers), Instant::now() + MEMBERSHIP_WITHIN).await?)))
}

async fn ready(State(node): State<CatalogNode>, headers: HeaderMap, body: Bytes) -> Answer {
    let JoinReady { id } = parsed(&body)?;
    Ok(json_response(json(&node.add_coordinator(id, hop(&headers), Instant::now() + MEMBERSHIP_WITHIN).await?)))
}

async fn remove(State(node): State<CatalogNode>, headers: HeaderMap, body: Bytes) -> Answer {
    let RemoveCoordinator { id } = parsed(&body)?;
    Ok(json_response(json(&node.remove_coordinator(id, hop(&headers), Instant::now() + MEMBERSHIP_WITHIN).await?)))
}

async fn relay(State(node): State<CatalogNode>, body: Bytes) -> Answer {
    Ok(json_response(json(&failover::relay(&node, &parsed(&body)?).await)))
}

/// Noted whatever becomes of it: who keeps an eye on keys has to hear of one that no key allowed.
async fn recover_key(State(node): State<CatalogNode>, body: Bytes) -> Answer {
    // A task of its own: the catalog takes the key also if who asked goes away.
    let recovering = tokio::spawn(async move {
        let done = match parsed(&body) {
            Ok(asked) => keys::recover(&node, asked, Instant::now() + RECOVER_WITHIN).await,
            Err(error) => Err(error),
        };
        let status = done.as_ref().map_or_else(|error| error.status(), Response::status);
        audit::note(&Method::POST, RECOVER_PATH, "the cluster secret", status);
        done
    });
    recovering.await.expect("it neither panics nor is cancelled")
}

fn health(node: &CatalogNode, reach: Reach) -> Response {
    json_response(json(&Alive { reach, ..node.alive() }))
}

async fn register(State(node): State<CatalogNode>, body: Bytes) -> Answer {
    let Registering { cluster_id, worker } = parsed(&body)?;
    refuse_other_cluster(node.cluster_id(), cluster_id)?;
    refuse_second_worker(&node.view().catalog, &worker)?;
    // Agents register every few seconds. What the view already knows, or refuses, needs no entry in the log; a view that
    // is out of date is put right by the next registration.
    let (worker_id, group) = match rehearse(&node.view().catalog, worker.clone()) {
        Rehearsal::Known { worker, group } => (worker, group),
        Rehearsal::Refused(refusal) => return Err(refusal_problem(&refusal).into()),
        Rehearsal::Changes => {
            refuse_copy(&node, &worker).await?;
            refuse_taken_address(&node, &worker).await?;
            let name = worker.name.clone();
            let command = Command::RegisterWorker(worker);
            let proposed = node.propose(command, Instant::now() + REGISTER_WITHIN).await?;
            if let Outcome::Refused(refusal) = &proposed.outcome {
                return Err(refusal_problem(refusal).into());
            }
            let view = node.view();
            let Some((worker, known)) = view.catalog.worker(&name) else {
                let detail = "the worker is registered; this coordinator has not heard of it yet";
                return Err(Problem::new(ProblemCode::WriteOutcomeUnknown, detail).into());
            };
            tracing::info!(worker = %name, id = %worker, group = %known.group, "worker registered");
            (worker, known.group)
        }
    };
    let Some(desired) = node.view().catalog.desired_state(group) else {
        return Err(refusal_problem(&Refusal::NotInitialised).into());
    };
    let cluster_id = node.cluster_id().to_owned();
    Ok(json_response(json(&Registered { cluster_id, worker: worker_id, group, desired })))
}

/// Refuses an agent of another cluster: let in, it would be given shards, and not serve them.
fn refuse_other_cluster(ours: &str, theirs: Option<String>) -> super::problem::Answer<()> {
    let Some(theirs) = theirs.filter(|theirs| theirs != ours) else { return Ok(()) };
    let detail = format!(
        "this agent belongs to cluster {theirs}, and this is cluster {ours}: name that one's coordinators in its \
         configuration, or stop it and start it with an empty data directory of another name (of an external server: with \
         a new database and a new identity file)"
    );
    Err(Problem::new(ProblemCode::Forbidden, detail).into())
}

/// Refuses an agent that would become a second worker on the data of another.
fn refuse_second_worker(catalog: &Catalog, asked: &RegisterWorker) -> super::problem::Answer<()> {
    let Some(known) = catalog.renamed(asked).or_else(|| catalog.shares_data(asked)) else { return Ok(()) };
    let detail = format!(
        "the data of this agent belongs to worker {}, not {}: give it that name if it was renamed; to have a new worker, \
         start it with an empty data directory of another name (of an external server: with a database of another name \
         and a new identity file)",
        known.name, asked.name
    );
    Err(Problem::new(ProblemCode::AlreadyExists, detail).into())
}

/// Refuses a second copy of a worker's disk, such as a snapshot that was started elsewhere, while the worker answers where it is known: writes
/// would go to whichever spoke last.
async fn refuse_copy(node: &CatalogNode, asked: &RegisterWorker) -> super::problem::Answer<()> {
    let view = node.view();
    let Some((id, known)) = view.catalog.worker(&asked.name) else { return Ok(()) };
    if known.uid != asked.uid || known.agent_url == asked.agent_url {
        return Ok(());
    }
    let agents = AgentClient::new(node.client().clone());
    let Ok(there) = agents.status(&known.agent_url, Instant::now() + ANSWERS_WITHIN).await else { return Ok(()) };
    let here = agents.status(&asked.agent_url, Instant::now() + ANSWERS_WITHIN).await;
    // One agent may be reached by both addresses. An earlier version's does not say so, and is let in.
    let is_same = here.is_ok_and(|here| here.process == there.process);
    if there.worker != Some(id) || is_same {
        return Ok(());
    }
    let detail = format!("worker {} still answers at {}: stop one of the two agents", known.name, known.agent_url);
    Err(Problem::new(ProblemCode::AlreadyExists, detail).into())
}

/// Refuses a new worker that names the server of one that runs: what is meant for it would be read and written there. Known ones are let be,
/// for two of them may swap their addresses.
async fn refuse_taken_address(node: &CatalogNode, asked: &RegisterWorker) -> super::problem::Answer<()> {
    let view = node.view();
    let is_new = view.catalog.worker(&asked.name).is_none();
    let agents = AgentClient::new(node.client().clone());
    for (id, known) in view.catalog.workers.iter().filter(|(_, known)| is_new && known.postgres == asked.postgres) {
        let there = agents.status(&known.agent_url, Instant::now() + ANSWERS_WITHIN).await;
        if there.is_ok_and(|there| there.worker == Some(*id) && there.postgres_up) {
            let PostgresAddress { host, port, .. } = &asked.postgres;
            let detail = format!(
                "{host}:{port} is the PostgreSQL of worker {}: set postgres.advertise_host to where others reach this agent's own",
                known.name
            );
            return Err(Problem::new(ProblemCode::AlreadyExists, detail).into());
        }
    }
    Ok(())
}

/// What a registration would come to.
enum Rehearsal {
    Known { worker: WorkerId, group: GroupId },
    Refused(Refusal),
    Changes,
}

/// Applies a registration to a copy: the catalog's own rules say whether it would change anything.
fn rehearse(catalog: &Catalog, asked: RegisterWorker) -> Rehearsal {
    let name = asked.name.clone();
    let mut copy = catalog.clone();
    match copy.apply(catalog.version.0 + 1, Command::RegisterWorker(asked)) {
        // A coordinator that has just joined has an empty catalog yet; the leader's has more.
        Outcome::Refused(Refusal::NotInitialised) => Rehearsal::Changes,
        Outcome::Refused(refusal) => Rehearsal::Refused(refusal),
        Outcome::Unchanged => match catalog.worker(&name) {
            Some((worker, known)) => Rehearsal::Known { worker, group: known.group },
            None => Rehearsal::Changes,
        },
        Outcome::Done
        | Outcome::CoordinatorAdded { .. }
        | Outcome::WorkerRegistered { .. }
        | Outcome::MoveStarted { .. }
        | Outcome::CollectionPut { .. } => Rehearsal::Changes,
    }
}

fn hop(headers: &HeaderMap) -> Hop {
    if headers.contains_key(FORWARDED_HEADER) { Hop::Forwarded } else { Hop::First }
}

fn parsed<T: DeserializeOwned>(body: &[u8]) -> super::problem::Answer<T> {
    serde_json::from_slice(body).map_err(|error| Problem::new(ProblemCode::MalformedJson, error.to_string()).into())
}

fn json(value: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(value).expect("wire shapes are plain structs with string keys, which serialise")
}

fn json_response(body: Vec<u8>) -> Response {
    ([(header::CONTENT_TYPE, "application/json")], body).into_response()
}
