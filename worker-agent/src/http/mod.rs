//! The agent's HTTP API, and the only module that depends on axum.
//!
//! Coordinators use it to read the worker's status, request search candidates, and send the desired
//! state, move commands and replication state. All routes except `/healthz` and `/metrics` require
//! the cluster secret. Errors are returned as `application/problem+json`.
//!
//! The *desired state* lists the collections and shards that the server must hold. A *member* is a
//! managed server's part in its replication group.

mod probes;

pub use probes::Probes;

use crate::archive::{ArchiveError, Archiver};
use crate::config::machine::MachineResources;
use crate::indexes::segments::{ScanError, Scanner};
use crate::moves::{MoveCommandError, MoveExecutor};
use crate::postgres::error::PgError;
use crate::replication::{GroupMember, MemberError};
use crate::schema::DriftMonitor;
use crate::schema::access::AccessReconciler;
use crate::schema::apply::{ApplyError, SchemaApplier};
use crate::state::worker::WorkerContext;
use crate::stats;
use crate::stats::postgres_metrics;
use atoll_common::{LogLevel, TlsListener, TlsStream};
use atoll_proto::api::archive::ArchiveStatus;
use atoll_proto::api::problem::{Problem, ProblemCode};
use atoll_proto::error_chain;
use atoll_proto::internal::agent::{
    AgentStatus, DESIRED_STATE_PATH, DesiredState, DesiredStateAck, FRESH_STATUS_PATH, KNOWN_INDEXES_QUERY,
    KNOWN_TABLES_QUERY, STATUS_PATH,
};
use atoll_proto::internal::archive::{ARCHIVE_COMMAND_PATH, ARCHIVE_STATUS_PATH, ArchiveCommand, ArchiveResponse};
use atoll_proto::internal::catalog_copy::{CATALOG_PATH, CatalogCopy, CopyStatus, StoredCatalog};
use atoll_proto::internal::index::{self, CANDIDATES_PATH, CATCH_UP_PATH, TERM_STATISTICS_PATH};
use atoll_proto::internal::moves::{MOVE_PATH, MoveCommand, MoveResponse, PERMANENT_FAILURE_CODE};
use atoll_proto::internal::namespace_usage::{NAMESPACE_USAGE_PATH, UsageRequest, UsageResponse};
use atoll_proto::internal::replication::{MemberReport, STATE_UPDATE_PATH, StateUpdate};
use atoll_proto::internal::server_issue::{ISSUES_PATH, ServerIssue};
use atoll_proto::internal::sql_access::{GROUP_REMOVAL_PATH, GroupRemoval, SQL_ACCESS_PATH, SqlAccessAck};
use axum::extract::rejection::JsonRejection;
use axum::extract::{DefaultBodyLimit, Request, State};
use axum::http::{HeaderMap, HeaderValue, StatusCode, Uri, header};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post, put};
use axum::serve::Listener;
use axum::{Json, Router};
use bytes::Bytes;
use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::{TcpListener, TcpStream};

const TLS_HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Time that a replication state waits for the catalog change that produced it. It is shorter than the
/// leader's timeout, so that the member still counts as responsive.
const CATALOG_WAIT_TIMEOUT: Duration = Duration::from_millis(250);
const MAX_BODY_BYTES: usize = 64 * 1024 * 1024;

/// The components that the request handlers share.
#[derive(Clone)]
pub struct AgentApiState {
    pub worker: Arc<WorkerContext>,
    /// Applies the desired state to PostgreSQL.
    pub applier: Arc<SchemaApplier>,
    /// Applies the SQL logins to PostgreSQL.
    pub access: Arc<AccessReconciler>,
    /// Executes this worker's steps of shard moves.
    pub mover: Arc<MoveExecutor>,
    /// The worker's failover logic. `None` for an external server.
    pub member: Option<Arc<GroupMember>>,
    /// Checks the tables for manual changes.
    pub drift: Arc<DriftMonitor>,
    /// Serves requests for candidates and term statistics.
    pub scanner: Arc<Scanner>,
    /// Archives WAL and takes base backups. `None` without an `[archive]` section.
    pub archiver: Option<Arc<Archiver>>,
}

/// Serves the API until `shutdown` completes, then waits for in-flight requests. Uses TLS if it is
/// configured.
///
/// # Errors
///
/// Fails if the TLS listener cannot be set up.
pub async fn serve(
    listener: TcpListener,
    state: AgentApiState,
    shutdown: impl Future<Output = ()> + Send + 'static,
) -> io::Result<()> {
    let peer_tls = state.worker.credentials.peer_tls.clone();
    let routes = Router::new()
        .route(STATUS_PATH, get(get_status))
        .route(FRESH_STATUS_PATH, get(get_fresh_status))
        .route(CANDIDATES_PATH, post(find_candidates))
        .route(TERM_STATISTICS_PATH, post(count_terms))
        .route(CATCH_UP_PATH, post(wait_for_index))
        .route(NAMESPACE_USAGE_PATH, post(post_usage_request))
        .route(ISSUES_PATH, get(get_issues))
        .route(DESIRED_STATE_PATH, put(put_desired_state))
        .route(CATALOG_PATH, put(put_catalog_copy).get(get_stored_catalog))
        .route(SQL_ACCESS_PATH, put(put_sql_access))
        .route(GROUP_REMOVAL_PATH, post(post_group_removal))
        .route(ARCHIVE_STATUS_PATH, get(get_archive_status))
        .route(ARCHIVE_COMMAND_PATH, post(post_archive_command))
        .route(MOVE_PATH, put(put_move_command))
        .route(STATE_UPDATE_PATH, put(put_replication_state).get(get_member_report))
        .layer(from_fn_with_state(state.clone(), require_cluster_secret))
        .route("/healthz", get(get_health))
        .route("/metrics", get(get_metrics))
        .fallback(route_not_found)
        .method_not_allowed_fallback(method_not_allowed)
        .layer(DefaultBodyLimit::max(MAX_BODY_BYTES))
        .with_state(state);

    let Some(peer_tls) = peer_tls else {
        return axum::serve(listener, routes).with_graceful_shutdown(shutdown).await;
    };

    let server_config = move || Arc::clone(&peer_tls.current().server);
    let listener = TlsListener::new(listener, server_config, TLS_HANDSHAKE_TIMEOUT, LogLevel::Warn)?;
    axum::serve(AgentTlsListener(listener), routes).with_graceful_shutdown(shutdown).await
}

/// Adapts [`TlsListener`] to axum. Accepted connections have completed their TLS handshake.
struct AgentTlsListener(TlsListener);

impl Listener for AgentTlsListener {
    type Io = TlsStream<TcpStream>;
    type Addr = SocketAddr;

    async fn accept(&mut self) -> (TlsStream<TcpStream>, SocketAddr) {
        self.0.accept().await
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.0.local_addr())
    }
}

/// Returns the status, without the table statistics if the caller already has them.
async fn get_status(State(state): State<AgentApiState>, uri: Uri) -> Json<AgentStatus> {
    let known_id = |name: &str| uri.query()?.split('&').find_map(|pair| pair.strip_prefix(name)?.parse::<u64>().ok());

    Json(build_status(&state, known_id(KNOWN_TABLES_QUERY), known_id(KNOWN_INDEXES_QUERY)))
}

/// Returns the status without the tables and the indexes whose IDs the caller knows.
fn build_status(state: &AgentApiState, known_tables: Option<u64>, known_indexes: Option<u64>) -> AgentStatus {
    let WorkerContext { status, config, .. } = &*state.worker;
    let member = state.member.as_ref().and_then(|member| member.status());
    let is_primary = state.worker.server.check_ready().is_ok();
    let indexes = state.worker.indexes.report(is_primary, known_indexes);

    AgentStatus {
        member,
        archive: state.archiver.as_ref().map(|archiver| archiver.status()),
        quantized_indexes: indexes.quantized,
        text_indexes: indexes.text,
        indexes_id: indexes.id,
        ..status.report(config, known_tables)
    }
}

/// Returns the status after recounting the tables' rows. Sets `stats_pending` if the recount did
/// not finish and a burst of writes is still uncounted.
async fn get_fresh_status(State(state): State<AgentApiState>) -> Json<AgentStatus> {
    let stats_pending = !stats::refresh(&state.worker).await && state.worker.status.has_uncounted_burst();
    Json(AgentStatus { stats_pending, ..build_status(&state, None, None) })
}

async fn post_usage_request(
    State(state): State<AgentApiState>,
    Json(request): Json<UsageRequest>,
) -> Json<UsageResponse> {
    Json(state.worker.status.namespace_usage(&request))
}

/// Scans the indexes for a search. The request and the response are binary, not JSON.
async fn find_candidates(State(state): State<AgentApiState>, body: Bytes) -> Result<Vec<u8>, ProblemResponse> {
    let request = index::decode(&body).ok_or_else(|| malformed_request("candidate"))?;
    let response = state.scanner.scan(request).await?;
    Ok(index::encode(&response))
}

/// Counts terms in the text indexes. The request and the response are binary, not JSON.
async fn count_terms(State(state): State<AgentApiState>, body: Bytes) -> Result<Vec<u8>, ProblemResponse> {
    let request = index::decode(&body).ok_or_else(|| malformed_request("statistics"))?;
    let response = state.scanner.statistics(request).await?;
    Ok(index::encode(&response))
}

/// Responds when a table's index has caught up. The request is binary, not JSON.
async fn wait_for_index(State(state): State<AgentApiState>, body: Bytes) -> Result<Vec<u8>, ProblemResponse> {
    let request = index::decode(&body).ok_or_else(|| malformed_request("catch-up"))?;
    state.scanner.catch_up(request).await;

    Ok(index::encode(&()))
}

fn malformed_request(kind: &str) -> ProblemResponse {
    ProblemResponse::new(Problem::new(ProblemCode::ValidationFailed, format!("the body is not a valid {kind} request")))
}

/// Checks the tables for manual changes and blocking locks, and returns the server's issues.
async fn get_issues(State(state): State<AgentApiState>) -> Json<Vec<ServerIssue>> {
    let ((), locks) = tokio::join!(state.drift.check_now(), stats::table_locks::find(&state.worker));
    Json([locks, state.worker.status.issues.report()].concat())
}

async fn put_desired_state(
    State(state): State<AgentApiState>,
    body: Result<Json<DesiredState>, JsonRejection>,
) -> Result<Json<DesiredStateAck>, ProblemResponse> {
    let Json(desired) = body?;
    let ack = state.applier.apply(desired).await;
    ack.map(Json).map_err(|error| ProblemResponse::new(apply_problem(&error)))
}

/// Stores a newer copy of the catalog. The response shows a coordinator whether its copy was rejected.
async fn put_catalog_copy(
    State(AgentApiState { worker, .. }): State<AgentApiState>,
    body: Result<Json<Option<CatalogCopy>>, JsonRejection>,
) -> Result<Json<CopyStatus>, ProblemResponse> {
    let Json(copy) = body?;
    let _ = worker.store_catalog(copy.as_ref()).await;

    Ok(Json(CopyStatus {
        name: worker.config.name.clone(),
        cluster_id: worker.membership().map(|membership| membership.cluster_id),
        position: worker.catalog.position(),
    }))
}

async fn get_stored_catalog(State(state): State<AgentApiState>) -> Json<StoredCatalog> {
    Json(state.worker.catalog.contents().await)
}

async fn put_sql_access(
    State(state): State<AgentApiState>,
    body: Result<Json<DesiredState>, JsonRejection>,
) -> Result<Json<SqlAccessAck>, ProblemResponse> {
    let Json(desired) = body?;
    let stored = state.worker.store_catalog(desired.catalog.as_ref()).await;
    stored.map_err(|error| ProblemResponse::new(apply_problem(&error.into())))?;

    let ack = state.access.apply(desired).await;
    ack.map(Json)
        .map_err(|error| ProblemResponse::new(Problem::new(ProblemCode::ShardUnavailable, error_chain(&error))))
}

async fn post_group_removal(
    State(state): State<AgentApiState>,
    body: Result<Json<GroupRemoval>, JsonRejection>,
) -> Result<Json<()>, ProblemResponse> {
    let Json(removal) = body?;
    let unavailable = |detail: String| ProblemResponse::new(Problem::new(ProblemCode::ShardUnavailable, detail));

    let membership = state.worker.membership();
    if !membership.is_some_and(|own| own.cluster_id == removal.cluster_id && own.group == removal.group) {
        return Err(unavailable("the worker belongs to another group".to_owned()));
    }

    state.access.revoke_all().await.map(Json).map_err(|error| unavailable(error_chain(&error)))
}

/// Accepts the group's replication state from a coordinator, and returns the member's report.
async fn put_replication_state(
    State(state): State<AgentApiState>,
    body: Result<Json<StateUpdate>, JsonRejection>,
) -> Result<Json<MemberReport>, ProblemResponse> {
    let Json(update) = body?;
    let member = state.member.as_ref().ok_or_else(not_a_managed_server)?;

    let report = if state.worker.catalog.wait_for(update.based_on, CATALOG_WAIT_TIMEOUT).await {
        member.handle_update(update, state.worker.membership()).await
    } else {
        member.ignore_update(&update, state.worker.membership())
    };
    report.map(Json).map_err(|error| ProblemResponse::new(member_problem(&error)))
}

/// Returns the member's report, even if it has no replication state yet. A group's initial state is
/// created from the replica ID in this report.
async fn get_member_report(State(state): State<AgentApiState>) -> Result<Json<MemberReport>, ProblemResponse> {
    let not_registered =
        || ProblemResponse::new(Problem::new(ProblemCode::ShardUnavailable, "the worker has not registered yet"));
    let membership = state.worker.membership().ok_or_else(not_registered)?;
    let member = state.member.as_ref().ok_or_else(not_a_managed_server)?;

    let report = member.report(membership.worker).await;
    report.map(Json).map_err(|error| ProblemResponse::new(member_problem(&error)))
}

fn not_a_managed_server() -> ProblemResponse {
    ProblemResponse::new(Problem::new(ProblemCode::Forbidden, "an external server is not a replication group member"))
}

fn member_problem(error: &MemberError) -> Problem {
    let code = match error {
        MemberError::MembershipMismatch => ProblemCode::Forbidden,
        MemberError::NotObserved(_) => ProblemCode::ShardUnavailable,
        MemberError::Persist(_) | MemberError::ReadNonce(_) | MemberError::WriteNonce(_) | MemberError::MarkUsed(_) => {
            ProblemCode::Internal
        }
    };
    Problem::new(code, error_chain(error))
}

/// Executes one step of a shard move.
async fn put_move_command(
    State(state): State<AgentApiState>,
    body: Result<Json<MoveCommand>, JsonRejection>,
) -> Result<Json<MoveResponse>, ProblemResponse> {
    let Json(command) = body?;
    let response = state.mover.execute(command).await;
    response.map(Json).map_err(|error| ProblemResponse::new(move_problem(&error)))
}

/// Reads the repository, and returns the archive's status.
async fn get_archive_status(State(state): State<AgentApiState>) -> Result<Json<ArchiveStatus>, ProblemResponse> {
    let archiver = state.archiver.ok_or(ArchiveError::NotConfigured)?;
    Ok(Json(archiver.fresh_status().await?))
}

async fn post_archive_command(
    State(state): State<AgentApiState>,
    body: Result<Json<ArchiveCommand>, JsonRejection>,
) -> Result<Json<ArchiveResponse>, ProblemResponse> {
    let Json(command) = body?;
    let archiver = state.archiver.ok_or(ArchiveError::NotConfigured)?;
    Ok(Json(archiver.execute(command).await?))
}

async fn get_metrics(State(state): State<AgentApiState>) -> Response {
    let metrics = &state.worker.metrics;
    metrics.resident_bytes.set(MachineResources::process_memory_bytes().unwrap_or_default() as i64);
    metrics.open_fds.set(MachineResources::process_open_files().unwrap_or_default() as i64);
    crate::indexes::segments::update_gauges(&state.worker);
    if let Some(archiver) = &state.archiver {
        archiver.update_gauges();
    }

    let text = metrics.render(&postgres_metrics::scrape_time_samples(&state.worker));
    ([(header::CONTENT_TYPE, "text/plain; version=0.0.4")], text).into_response()
}

async fn get_health(State(state): State<AgentApiState>) -> Json<serde_json::Value> {
    Json(serde_json::json!({ "status": "ok", "postgres_up": state.worker.status.postgres_up() }))
}

async fn route_not_found(uri: Uri) -> ProblemResponse {
    ProblemResponse::new(Problem::new(ProblemCode::RouteNotFound, format!("no route matches {}", uri.path())))
}

async fn method_not_allowed() -> ProblemResponse {
    ProblemResponse::new(Problem::new(ProblemCode::MethodNotAllowed, "this method is not allowed for this path"))
}

/// Middleware that rejects a request unless its bearer token is the cluster secret.
async fn require_cluster_secret(
    State(state): State<AgentApiState>,
    headers: HeaderMap,
    request: Request,
    next: Next,
) -> Response {
    let secret = &state.worker.credentials.cluster_secret;
    let authorization = headers.get(header::AUTHORIZATION);
    if authorization.is_some_and(|value| secret.accepts_header(value.as_bytes())) {
        return next.run(request).await;
    }

    let problem =
        Problem::new(ProblemCode::Unauthenticated, "the request must carry the cluster secret as a bearer token");
    ProblemResponse::new(problem).into_response()
}

fn apply_problem(error: &ApplyError) -> Problem {
    let code = match error {
        ApplyError::Stale { .. } | ApplyError::OutdatedCatalog(_) => ProblemCode::StalePlan,
        ApplyError::MembershipMismatch { .. } => ProblemCode::Forbidden,
        ApplyError::NotRegistered | ApplyError::NotReady { .. } | ApplyError::WrongDatabase { .. } => {
            ProblemCode::ShardUnavailable
        }
        ApplyError::Postgres { source } => postgres_problem_code(source),
    };
    Problem::new(code, error_chain(error))
}

fn move_problem(error: &MoveCommandError) -> Problem {
    let code = match error {
        MoveCommandError::Stale { .. } => ProblemCode::StalePlan,
        MoveCommandError::WrongCluster => ProblemCode::Forbidden,
        MoveCommandError::NotReady { .. } => ProblemCode::ShardUnavailable,
        MoveCommandError::Impossible { .. } => PERMANENT_FAILURE_CODE,
        MoveCommandError::Postgres { source } if source.is_permanent() => PERMANENT_FAILURE_CODE,
        MoveCommandError::Postgres { source } => postgres_problem_code(source),
    };
    // The leader shows this detail to operators, so it includes the error's causes.
    Problem::new(code, error_chain(error))
}

fn postgres_problem_code(error: &PgError) -> ProblemCode {
    if error.is_connection_unusable() { ProblemCode::ShardUnavailable } else { ProblemCode::Internal }
}

/// An error response whose body is a problem document.
struct ProblemResponse(Box<Problem>);

impl ProblemResponse {
    fn new(problem: Problem) -> Self {
        Self(Box::new(problem))
    }
}

impl From<JsonRejection> for ProblemResponse {
    fn from(rejection: JsonRejection) -> Self {
        let code = match rejection.status() {
            StatusCode::PAYLOAD_TOO_LARGE => ProblemCode::BodyTooLarge,
            StatusCode::UNSUPPORTED_MEDIA_TYPE => ProblemCode::UnsupportedMediaType,
            StatusCode::UNPROCESSABLE_ENTITY => ProblemCode::ValidationFailed,
            _ => ProblemCode::MalformedJson,
        };
        Self::new(Problem::new(code, rejection.body_text()))
    }
}

impl From<ScanError> for ProblemResponse {
    fn from(error: ScanError) -> Self {
        let code = match error {
            ScanError::Overloaded => ProblemCode::Overloaded,
            ScanError::Timeout => ProblemCode::DeadlineExceeded,
            ScanError::InvalidQuery(_) => ProblemCode::ValidationFailed,
            ScanError::Damaged => ProblemCode::ShardUnavailable,
        };
        Self::new(Problem::new(code, error_chain(&error)))
    }
}

impl From<ArchiveError> for ProblemResponse {
    fn from(error: ArchiveError) -> Self {
        let is_permanent = matches!(error, ArchiveError::NotConfigured | ArchiveError::NoBaseBackup);
        let code = if is_permanent { ProblemCode::ValidationFailed } else { ProblemCode::ShardUnavailable };
        Self::new(Problem::new(code, error_chain(&error)))
    }
}

impl IntoResponse for ProblemResponse {
    fn into_response(self) -> Response {
        let status = StatusCode::from_u16(self.0.status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
        let mut response = (status, Json(self.0)).into_response();
        response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("application/problem+json"));
        response
    }
}
