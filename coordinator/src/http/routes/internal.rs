//! The internal API for coordinators and agents: Raft messages, membership changes, worker
//! registration, relaying the leader's commands to agents that it cannot reach, and the
//! recovery of an admin key or the catalog. Every route requires the cluster secret.

use super::admin::activity::REQUEST_HISTORY_PATH;
use super::admin::keys;
use crate::agents::AgentClient;
use crate::agents::relay::{self, RELAY_PATH};
use crate::config::Config;
use crate::control::archive::RestoreDriver;
use crate::control::recovery::{self, RecoverCatalogError};
use crate::control::wal_positions;
use crate::http::middleware::{audit, handle_internal};
use crate::http::problem::{ApiError, ApiResult, rejection_problem};
use crate::telemetry::RecentRequests;
use atoll_common::ClusterSecret;
use atoll_common::http::client::{FORWARDED_HEADER, MAX_BODY_BYTES};
use atoll_core::catalog::{Catalog, CatalogCommand, CommandOutcome, CommandRejection, RegistrationEffect};
use atoll_proto::api::api_key::RECOVER_KEY_PATH;
use atoll_proto::api::problem::{Problem, ProblemCode};
use atoll_proto::internal::agent::{
    PostgresAddress, REGISTER_PATH, RegistrationRequest, RegistrationResponse, WorkerRegistration,
};
use atoll_proto::internal::archive::Stanza;
use atoll_proto::internal::catalog_copy::{CopyStatus, RECOVER_CATALOG_PATH};
use atoll_proto::internal::catalog_history::CatalogPosition;
use atoll_proto::internal::join::{JOIN_PATH, JoinReady, JoinRequest, READY_PATH, UNJOINED_PATH};
use atoll_proto::internal::restore::{RESTORE_PATH, RestoreReport};
use atoll_proto::internal::version::MemberVersion;
use atoll_proto::{GroupId, WorkerId};
use atoll_raft::{
    APPEND_PATH, CatalogNode, ForwardedCommand, HEALTH_PATH, PROPOSE_PATH, PeerHealth, REMOVE_PATH,
    RemoveCoordinatorRequest, RequestOrigin, SNAPSHOT_PATH, VOTE_PATH, lacks_identity,
};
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

/// Timeout for committing a registration to the Raft log.
const REGISTER_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for a status request to an agent whose identity or address conflicts with a
/// registration.
const AGENT_PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// Time for a follower to apply a catalog change that a registering worker already stores.
const FOLLOWER_LAG_TIMEOUT: Duration = Duration::from_millis(500);
/// Timeout for committing a recovery key to the Raft log.
const RECOVER_KEY_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for a membership change, which includes copying the catalog to a new coordinator. It
/// must be shorter than the joining coordinator's own request timeout.
const MEMBERSHIP_TIMEOUT: Duration = Duration::from_secs(25);

/// Builds the router of the internal API. `health` returns the response to a peer's health check.
pub fn router(
    node: CatalogNode,
    secret: ClusterSecret,
    health: impl Fn(&CatalogNode) -> PeerHealth + Clone + Send + Sync + 'static,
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
        .route(RESTORE_PATH, post(restore_instruction))
        .route(RELAY_PATH, put(relay_to_agent))
        .route(RECOVER_KEY_PATH, post(recover_key))
        .route(RECOVER_CATALOG_PATH, post(recover_catalog))
        .route(HEALTH_PATH, get(move |State(node)| std::future::ready(json_response(to_json(&health(&node))))))
        .fallback(no_such_route)
        .layer(DefaultBodyLimit::max(MAX_BODY_BYTES))
        .layer(from_fn_with_state(secret, require_secret))
        .layer(from_fn(handle_internal))
        .with_state(node)
}

/// Builds the internal route from which other coordinators read this one's recent requests.
pub fn history_router(requests: RecentRequests, secret: ClusterSecret) -> Router {
    let history = move || std::future::ready(json_response(to_json(&requests.snapshot())));

    Router::new()
        .route(REQUEST_HISTORY_PATH, get(history))
        .route_layer(from_fn_with_state(secret, require_secret))
        .route_layer(from_fn(handle_internal))
}

/// Builds the router of the internal API until the catalog is available.
pub fn startup_router(config: &Config, restore: RestoreDriver, secret: ClusterSecret) -> Router {
    let data_dir = config.cluster.data_dir.clone();
    let own_url = config.internal_url();
    let unjoined = move || std::future::ready(json_response(to_json(&lacks_identity(&data_dir).then_some(&own_url))));

    let reports: Router = Router::new()
        .route(UNJOINED_PATH, get(unjoined))
        .route(RESTORE_PATH, post(restore_report).get(restore_progress))
        .route_layer(DefaultBodyLimit::max(MAX_BODY_BYTES))
        .route_layer(from_fn_with_state(secret, require_secret))
        .route_layer(from_fn(handle_internal))
        .with_state(restore.clone());
    super::starting::startup_router(restore).merge(reports)
}

type HandlerResult = ApiResult<Response>;

async fn require_secret(State(secret): State<ClusterSecret>, request: Request, next: Next) -> Response {
    let authorization = request.headers().get(header::AUTHORIZATION);
    if authorization.is_some_and(|presented| secret.accepts_header(presented.as_bytes())) {
        return next.run(request).await;
    }

    if request.uri().path() == RECOVER_KEY_PATH {
        audit::log_request(request.method(), RECOVER_KEY_PATH, "none", StatusCode::UNAUTHORIZED);
    }
    let problem = Problem::new(ProblemCode::Unauthenticated, "the cluster secret is missing or wrong");
    ApiError::from(problem).into_response()
}

async fn no_such_route() -> ApiError {
    Problem::new(ProblemCode::RouteNotFound, "no such internal route").into()
}

async fn append(State(node): State<CatalogNode>, body: Bytes) -> HandlerResult {
    Ok(json_response(node.receive_append(&body).await?))
}

async fn vote(State(node): State<CatalogNode>, body: Bytes) -> HandlerResult {
    Ok(json_response(node.receive_vote(&body).await?))
}

async fn snapshot(State(node): State<CatalogNode>, body: Bytes) -> HandlerResult {
    Ok(json_response(node.receive_snapshot(&body).await?))
}

async fn propose(State(node): State<CatalogNode>, body: Bytes) -> HandlerResult {
    let forwarded: ForwardedCommand = parse_json(&body)?;
    let committed = node.propose_forwarded(forwarded).await?;
    Ok(json_response(to_json(&committed)))
}

async fn join(State(node): State<CatalogNode>, headers: HeaderMap, body: Bytes) -> HandlerResult {
    let request: JoinRequest = parse_json(&body)?;
    let joined = node.join(request, request_origin(&headers), Instant::now() + MEMBERSHIP_TIMEOUT).await?;
    Ok(json_response(to_json(&joined)))
}

/// Adds a joined coordinator, whose Raft is now listening, to the Raft membership.
async fn ready(State(node): State<CatalogNode>, headers: HeaderMap, body: Bytes) -> HandlerResult {
    let JoinReady { id } = parse_json(&body)?;
    node.add_coordinator(id, request_origin(&headers), Instant::now() + MEMBERSHIP_TIMEOUT).await?;
    Ok(json_response(to_json(&())))
}

async fn remove(State(node): State<CatalogNode>, headers: HeaderMap, body: Bytes) -> HandlerResult {
    let RemoveCoordinatorRequest { id } = parse_json(&body)?;
    node.remove_coordinator(id, request_origin(&headers), Instant::now() + MEMBERSHIP_TIMEOUT).await?;
    Ok(json_response(to_json(&())))
}

/// Forwards another coordinator's request to an agent. The body of the response reports a failure.
async fn relay_to_agent(State(node): State<CatalogNode>, body: Bytes) -> HandlerResult {
    let response = relay::forward(&node, parse_json(&body)?).await;
    Ok(json_response(to_json(&response)))
}

/// Creates an admin key on the authority of the cluster secret. Every attempt is audited, because
/// it bypasses API key authorization.
async fn recover_key(State(node): State<CatalogNode>, body: Bytes) -> HandlerResult {
    // Run in a separate task, so that the audit event is written even if the client disconnects.
    // The catalog may commit the key in either case.
    let recovering = tokio::spawn(async move {
        let result = match parse_json(&body) {
            Ok(registration) => keys::recover(&node, registration, Instant::now() + RECOVER_KEY_TIMEOUT).await,
            Err(error) => Err(error),
        };

        let status = result.as_ref().map_or_else(|error| error.status(), Response::status);
        audit::log_request(&Method::POST, RECOVER_KEY_PATH, "the cluster secret", status);
        result
    });

    recovering.await.expect("the recovery task neither panics nor is cancelled")
}

/// Replaces the catalog with the workers' newest copy, on the authority of the cluster secret.
async fn recover_catalog(State(node): State<CatalogNode>, body: Bytes) -> HandlerResult {
    match recovery::recover_catalog(&node, &parse_json(&body)?).await {
        Ok(response) => Ok(json_response(to_json(&response))),
        Err(RecoverCatalogError::Propose(error)) => Err(error.into()),
        Err(RecoverCatalogError::Rejected(problem)) => Err(problem.into()),
    }
}

/// Instructs an agent while this coordinator starts. Without a restore, the error makes the agent retry.
async fn restore_report(State(restore): State<RestoreDriver>, body: Bytes) -> HandlerResult {
    let instruction = restore.handle_report(parse_json(&body)?).ok_or(CommandRejection::NotInitialized)?;
    Ok(json_response(to_json(&instruction)))
}

/// Returns the restore's progress while this coordinator starts, or `null` unless a restore has started.
async fn restore_progress(State(restore): State<RestoreDriver>) -> Response {
    json_response(to_json(&restore.progress()))
}

/// Tells an agent with an empty data directory whether to run `initdb`. That discards its recovered
/// data, so the catalog must have caught up.
async fn restore_instruction(State(node): State<CatalogNode>, body: Bytes) -> HandlerResult {
    let report: RestoreReport = parse_json(&body)?;
    if !node.has_caught_up() {
        return Err(Problem::new(ProblemCode::NoLeader, "the catalog has not caught up with the leader yet").into());
    }

    let instruction = node.routing_table().catalog.restore_instruction(&report);
    let instruction = instruction.ok_or(CommandRejection::NotInitialized)?;
    Ok(json_response(to_json(&instruction)))
}

/// Registers an agent's worker in the catalog, and returns its IDs and its group's desired state.
async fn register(State(node): State<CatalogNode>, body: Bytes) -> HandlerResult {
    let RegistrationRequest { cluster_id, applied_version, wal, stored_catalog, worker } = parse_json(&body)?;

    let copy = CopyStatus { name: worker.name.clone(), cluster_id: cluster_id.clone(), position: stored_catalog };
    node.comparison().record(&node.routing_table().catalog, &copy, &worker.agent_url);
    node.comparison().check_current().await?;

    reject_other_cluster(&node.routing_table().catalog, cluster_id)?;
    reject_incompatible_agent(&node.routing_table().catalog, &worker.agent_version)?;
    reject_newer_copy(&node, stored_catalog).await?;
    reject_duplicate_worker(&node.routing_table().catalog, &worker)?;

    // Agents register every few seconds, so avoid a Raft log entry if the local catalog shows that
    // the registration changes nothing or is rejected. If that catalog is stale, a later
    // registration corrects the result.
    let effect = node.routing_table().catalog.check_registration(&worker);
    let (worker_id, group) = match effect {
        RegistrationEffect::Unchanged { worker, group } => (worker, group),
        // A coordinator that has just joined still has an empty catalog, so let the leader decide.
        RegistrationEffect::Rejected(rejection) if !matches!(rejection, CommandRejection::NotInitialized) => {
            return Err(rejection_problem(&rejection).into());
        }
        RegistrationEffect::Rejected(_) | RegistrationEffect::Update { .. } | RegistrationEffect::Admit => {
            commit_registration(&node, worker).await?
        }
    };

    if let Some(report) = wal {
        wal_positions::record(&node, group, report);
    }

    let routing = node.routing_table();
    let Some(mut desired) = routing.desired_state(worker_id) else {
        return Err(rejection_problem(&CommandRejection::NotInitialized).into());
    };
    let as_primary = routing.catalog.groups.get(&group).filter(|found| found.primary == worker_id);

    // A primary also stores the copy in its database, when it applies the state.
    let is_applied = as_primary.is_none() || applied_version == Some(routing.version);
    if is_applied && stored_catalog == routing.catalog.history.latest() {
        desired.catalog = None;
    }

    let cluster_id = desired.cluster_id.clone();
    let stanza =
        as_primary.map(|found| Stanza { cluster_id: cluster_id.clone(), group, group_name: found.name.clone() });
    let coordinators = routing.catalog.coordinators.values().map(|coordinator| coordinator.internal.clone()).collect();
    let is_in_quorum = node.is_in_quorum();
    let response =
        RegistrationResponse { cluster_id, worker: worker_id, group, desired, stanza, coordinators, is_in_quorum };
    Ok(json_response(to_json(&response)))
}

/// Records a new or changed registration in the catalog, and returns the worker's ID and group.
async fn commit_registration(node: &CatalogNode, registration: WorkerRegistration) -> ApiResult<(WorkerId, GroupId)> {
    reject_cloned_worker(node, &registration).await?;
    reject_taken_address(node, &registration).await?;

    let name = registration.name.clone();
    let command = CatalogCommand::RegisterWorker(registration);
    let proposed = node.propose(command, Instant::now() + REGISTER_TIMEOUT).await?;
    if let CommandOutcome::Rejected(rejection) = &proposed.outcome {
        return Err(rejection_problem(rejection).into());
    }

    let routing = node.routing_table();
    let Some((id, worker)) = routing.catalog.worker(&name) else {
        let detail = "the worker is registered, but the change has not reached this coordinator yet";
        return Err(Problem::new(ProblemCode::WriteOutcomeUnknown, detail).into());
    };

    tracing::info!(worker = %name, %id, group = %worker.group, "worker registered");
    Ok((id, worker.group))
}

/// Rejects an agent of another cluster, which would be assigned shards and not serve them.
fn reject_other_cluster(catalog: &Catalog, theirs: Option<String>) -> ApiResult<()> {
    let Some(theirs) = theirs else { return Ok(()) };
    let ours = catalog.cluster_id().ok_or(CommandRejection::NotInitialized)?;
    if theirs == ours {
        return Ok(());
    }

    let detail = format!(
        "this agent belongs to cluster {theirs}, but this is cluster {ours}: if the coordinators have lost their \
         data, run `atoll coordinator recover`; otherwise configure the agent with its own cluster's coordinators"
    );
    Err(Problem::new(ProblemCode::Forbidden, detail).into())
}

/// Rejects an agent that shares no protocol with this coordinator, or lacks a feature that is in use.
fn reject_incompatible_agent(catalog: &Catalog, theirs: &MemberVersion) -> ApiResult<()> {
    let ours = MemberVersion::current();
    if ours.is_compatible(theirs, catalog.min_format()) {
        return Ok(());
    }

    let detail = format!(
        "this agent runs Atoll {}, which cannot work with this cluster's {}: install that release, and upgrade by \
         one minor version at a time",
        theirs.release, ours.release
    );
    Err(Problem::new(ProblemCode::Forbidden, detail).into())
}

/// Rejects an agent whose copy of the catalog has a change that the local catalog lacks. Either this
/// coordinator lags, or the catalog has gone back in time and must not admit the worker a second time.
async fn reject_newer_copy(node: &CatalogNode, stored: Option<CatalogPosition>) -> ApiResult<()> {
    let Some(stored) = stored else { return Ok(()) };

    let mut routing_watch = node.watch_routing();
    let applied = async { routing_watch.wait_for(|routing| routing.catalog.history.includes(stored)).await.is_ok() };
    if tokio::time::timeout(FOLLOWER_LAG_TIMEOUT, applied).await.unwrap_or(false) {
        return Ok(());
    }

    node.comparison().check_current().await?;
    Err(Problem::new(ProblemCode::NoLeader, "this coordinator's catalog lags behind the worker's copy").into())
}

/// Rejects an agent that would register an existing worker's data under a second name.
fn reject_duplicate_worker(catalog: &Catalog, registration: &WorkerRegistration) -> ApiResult<()> {
    let existing = catalog.find_renamed_worker(registration).or_else(|| catalog.find_worker_on_database(registration));
    let Some(existing) = existing else { return Ok(()) };

    let detail = format!(
        "this agent's data belongs to worker {}, not {}: if the worker was renamed, restore its name; to \
         add a new worker, start the agent with an empty data directory under a different name (for an \
         external server: a database with a different name and a new identity file)",
        existing.name, registration.name
    );
    Err(Problem::new(ProblemCode::AlreadyExists, detail).into())
}

/// Rejects a clone of a worker's data directory, such as a snapshot started on another host, while
/// the original still responds at its registered address. Otherwise writes would go to whichever
/// agent registered last.
async fn reject_cloned_worker(node: &CatalogNode, registration: &WorkerRegistration) -> ApiResult<()> {
    let routing = node.routing_table();
    let Some((id, existing)) = routing.catalog.worker(&registration.name) else { return Ok(()) };
    if existing.uid != registration.uid || existing.agent_url == registration.agent_url {
        return Ok(());
    }

    let agents = AgentClient::new(node.client().clone());
    let Ok(existing_status) = agents.status(&existing.agent_url, Instant::now() + AGENT_PROBE_TIMEOUT).await else {
        return Ok(());
    };
    let new_status = agents.status(&registration.agent_url, Instant::now() + AGENT_PROBE_TIMEOUT).await;

    // Both addresses may lead to the same agent.
    let is_same_agent = new_status.is_ok_and(|new_status| new_status.instance_id == existing_status.instance_id);
    if existing_status.worker != Some(id) || is_same_agent {
        return Ok(());
    }

    let detail =
        format!("worker {} is still running at {}: stop one of the two agents", existing.name, existing.agent_url);
    Err(Problem::new(ProblemCode::AlreadyExists, detail).into())
}

/// Rejects a new worker that advertises the PostgreSQL address of a running worker, because its
/// reads and writes would go to the wrong server. Registered workers are exempt, since two of them
/// may swap addresses.
async fn reject_taken_address(node: &CatalogNode, registration: &WorkerRegistration) -> ApiResult<()> {
    let routing = node.routing_table();
    if routing.catalog.worker(&registration.name).is_some() {
        return Ok(());
    }

    let agents = AgentClient::new(node.client().clone());
    for (id, existing) in &routing.catalog.workers {
        if existing.postgres != registration.postgres {
            continue;
        }

        let status = agents.status(&existing.agent_url, Instant::now() + AGENT_PROBE_TIMEOUT).await;
        if status.is_ok_and(|status| status.worker == Some(*id) && status.postgres_up) {
            let PostgresAddress { host, port, .. } = &registration.postgres;
            let detail = format!(
                "{host}:{port} is the PostgreSQL address of worker {}: set postgres.advertise_host to the \
                 address of this agent's own server",
                existing.name
            );
            return Err(Problem::new(ProblemCode::AlreadyExists, detail).into());
        }
    }

    Ok(())
}

fn request_origin(headers: &HeaderMap) -> RequestOrigin {
    if headers.contains_key(FORWARDED_HEADER) { RequestOrigin::Forwarded } else { RequestOrigin::Direct }
}

fn parse_json<T: DeserializeOwned>(body: &[u8]) -> ApiResult<T> {
    serde_json::from_slice(body).map_err(|error| Problem::new(ProblemCode::MalformedJson, error.to_string()).into())
}

fn to_json(value: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(value).expect("internal messages have only string keys, so they serialize to JSON")
}

fn json_response(body: Vec<u8>) -> Response {
    ([(header::CONTENT_TYPE, "application/json")], body).into_response()
}
