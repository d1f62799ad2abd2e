//! The middleware around every request: request ID, authentication, admission control, session
//! token, decompression, problem documents (RFC 9457 error bodies), audit log and metrics. A
//! session token carries a client's position in the WAL and the catalog, so that its reads see its
//! earlier writes.

pub(crate) mod admission;
pub(crate) mod audit;
mod decompression;
mod permissions;
pub(crate) mod reembed;
mod unread_body;

use super::extract::session_token;
use super::extract::uri::reject_ignored_input;
use super::mcp::MCP_PATH;
use super::problem::{ApiError, ApiResult, problem_for_status};
use super::response_body::problem_response;
use super::state::AppState;
use crate::auth::{ApiCaller, AuthError, authorize, check_anonymous_access};
use crate::telemetry::Operation;
use crate::traces::ServerSpan;
use atoll_core::consistency::SessionToken;
use atoll_core::fairness::Claimant;
use atoll_core::recovery::CatalogStatus;
use atoll_core::routing::grants::AccessScope;
use atoll_proto::api::api_key::KeyAccess;
use atoll_proto::api::problem::{Problem, ProblemCode};
use atoll_proto::error_chain;
use audit::AuditGuard;
use axum::extract::{MatchedPath, Request, State};
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, Uri, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use decompression::decompress_request;
use jiff::Timestamp;
use permissions::required_access;
use reembed::SwitchRetry;
use std::pin::pin;
use std::time::{Duration, Instant};
use tracing::{Instrument, Span};

const REQUEST_ID_HEADER: HeaderName = HeaderName::from_static("x-request-id");
const TRACEPARENT_HEADER: HeaderName = HeaderName::from_static("traceparent");
/// Maximum length of a client-supplied `X-Request-Id` or `traceparent`. Longer values are ignored.
const MAX_REQUEST_ID_BYTES: usize = 128;
/// Maximum wait for an API key created through another coordinator to reach the local catalog.
const KEY_PROPAGATION_TIMEOUT: Duration = Duration::from_millis(500);

/// The paths that `atoll status`, `atoll doctor` and the list commands read. None returns entries.
const INSPECTION_PATHS: [&str; 9] = [
    "/v1/admin/builds",
    "/v1/admin/cluster",
    "/v1/admin/events",
    "/v1/admin/findings",
    "/v1/admin/groups",
    "/v1/admin/moves",
    "/v1/admin/shards",
    "/v1/admin/workers",
    "/v1/collections",
];

/// The middleware of the public API. Authenticates and admits the request, runs its handler, then
/// renders any error and records the outcome.
pub(super) async fn handle_public(State(app): State<AppState>, request: Request, next: Next) -> Response {
    let started = Instant::now();
    let method = request.method().clone();
    let route = request.extensions().get::<MatchedPath>().cloned();
    let route = route.as_ref().map(MatchedPath::as_str);
    let identity = RequestIdentity::from_request(&request);

    let label = method_label(&method);
    let server_span = ServerSpan::start(label, route.unwrap_or_default(), &identity.request_id, request.headers());
    let span = identity.span(server_span.trace_id.as_deref());

    let (request, body_state) = unread_body::track(request);
    let access = required_access(&method, route, identity.uri.path());
    // The keys of an outdated catalog prove nothing, so this check comes first.
    let catalog_check = check_catalog(&app, access, &method, identity.uri.path()).await;
    let mut caller = authenticate(&app, access, request.headers());
    let key = caller.as_ref().map_or_else(AuthError::key, |caller| caller.key);
    let is_awaiting_key =
        catalog_check.is_ok() && matches!(caller, Err(AuthError::Unauthenticated { claimed: Some(_) }));

    let mut audit = AuditGuard {
        method: &method,
        path: identity.uri.path(),
        span: &span,
        access,
        key,
        audit_all_requests: app.audit_all_requests,
        is_awaiting_key,
        is_finished: false,
    };
    if is_awaiting_key {
        caller = authenticate_after_wait(&app, access, request.headers()).await;
        audit.is_awaiting_key = false;
    }

    let route = route.unwrap_or("none");
    let caller = catalog_check.and_then(|()| caller.map_err(|denied| Box::new(Problem::from(denied))));
    let verified_key = if caller.is_ok() { key } else { None };
    let now_s = Timestamp::now().as_second();
    let claimant = Claimant::new(&app.node.routing_table().catalog, verified_key, access, now_s);
    let memory = app.admission.memory.begin_request(claimant);

    let response = match caller {
        Ok(caller) => {
            let serving = pin!(admit_and_run(&app, caller, access, route, request, next).instrument(span.clone()));
            let serving = atoll_fairness::scope(claimant, memory.run(serving));
            serving.instrument(server_span.span.clone()).await.into_response()
        }
        Err(denied) => {
            body_state.mark_denied();
            ApiError::from(denied).into_response()
        }
    };
    memory.end_handler();

    admission::count_rejection(&app.metrics, &response);
    let problem_code = response.extensions().get::<ApiError>().map(|error| error.problem.code.as_str());
    let mut response = span.in_scope(|| memory.in_scope(|| render_problem(response, &method, &identity, log_public)));
    body_state.close_if_unread(&mut response);
    add_response_headers(&mut response, &identity);

    let status = response.status();
    audit.finish(status);
    server_span.finish(status, problem_code);
    app.metrics.http_requests.with_label_values(&[label, route, status.as_str()]).inc();
    app.metrics.http_seconds.with_label_values(&[label, route]).observe(started.elapsed().as_secs_f64());
    if let Some(operation) = entry_operation(route, access) {
        app.metrics.requests.record(operation, status.as_u16(), started.elapsed());
    }
    tracing::debug!(
        parent: &span, status = status.as_u16(), ms = started.elapsed().as_secs_f64() * 1e3, "request finished"
    );

    response
}

/// Classifies a request for the traffic report. Returns `None` unless it searches, reads or writes entries.
fn entry_operation(route: &str, access: Option<KeyAccess>) -> Option<Operation> {
    let resource = route.strip_prefix("/v1/collections/{c}/")?;

    match access? {
        KeyAccess::Read if resource.starts_with("search") => Some(Operation::Search),
        KeyAccess::Read => (resource != "recall").then_some(Operation::Read),
        KeyAccess::Write => Some(Operation::Write),
        KeyAccess::Admin => None,
    }
}

/// Returns the request's IDs to the client, and adds the challenge to a 401 response.
fn add_response_headers(response: &mut Response, identity: &RequestIdentity) {
    if let Ok(value) = HeaderValue::from_str(&identity.request_id) {
        response.headers_mut().insert(REQUEST_ID_HEADER, value);
    }
    if let Some(Ok(value)) = identity.traceparent.as_deref().map(HeaderValue::from_str) {
        response.headers_mut().insert(TRACEPARENT_HEADER, value);
    }
    if response.status() == StatusCode::UNAUTHORIZED {
        response.headers_mut().insert(header::WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
    }
}

/// Rejects an API request while the workers may have a newer catalog. Until the first worker responds,
/// an operator can still inspect the cluster to find out why none does.
async fn check_catalog(
    app: &AppState,
    access: Option<KeyAccess>,
    method: &Method,
    path: &str,
) -> Result<(), Box<Problem>> {
    if access.is_none() {
        return Ok(());
    }

    let is_inspection = method.is_safe() && INSPECTION_PATHS.contains(&path);
    if is_inspection && app.node.comparison().status() == CatalogStatus::Unverified {
        return Ok(());
    }
    app.node.comparison().check_current().await
}

/// Validates and admits an authorized request, and runs its handler.
async fn admit_and_run(
    app: &AppState,
    caller: ApiCaller,
    access: Option<KeyAccess>,
    route: &str,
    mut request: Request,
    next: Next,
) -> ApiResult<Response> {
    admission::claim_connection(&request, &caller);
    let session = validate_headers(app, route, &request)?;

    // Service endpoints must respond under any load.
    let is_limited = route.starts_with("/v1/") || route == MCP_PATH;
    let _permit = if is_limited { admission::admit(app, route, &request, &caller)? } else { None };

    let path = request.uri().path();
    let headers = request.headers();
    session_token::wait_for_session_catalog(app, &session, &caller.grant, access, path, headers).await?;

    request.extensions_mut().insert(session.clone());
    request.extensions_mut().insert(caller);
    let request = decompress_request(request)?;

    let may_change_catalog = access == Some(KeyAccess::Admin) && !request.method().is_safe();
    let mut response = match SwitchRetry::new(app, route, access, request.uri().path()) {
        Some(retry) => Box::pin(retry.run(request, next)).await?,
        None => next.run(request).await,
    };

    if may_change_catalog && response.status().is_success() {
        app.node.wait_until_copied().await;
    }
    if !response.status().is_client_error() && !response.status().is_server_error() {
        session_token::set_if_absent(&mut response, &session);
    }

    Ok(response)
}

/// Retries authentication while the catalog updates, because another coordinator may have just
/// created the key. Unknown, expired and wrong keys all wait equally long, so the timing does not
/// reveal the reason for a rejection.
async fn authenticate_after_wait(
    app: &AppState,
    access: Option<KeyAccess>,
    headers: &HeaderMap,
) -> Result<ApiCaller, AuthError> {
    let mut routing_rx = app.node.watch_routing();
    let is_rejected = || matches!(authenticate(app, access, headers), Err(AuthError::Unauthenticated { .. }));
    let key_arrived = async { while is_rejected() && routing_rx.changed().await.is_ok() {} };

    // Whether or not the wait timed out, the latest catalog decides.
    let _ = tokio::time::timeout(KEY_PROPAGATION_TIMEOUT, key_arrived).await;
    authenticate(app, access, headers)
}

/// Authenticates the request against the latest catalog, and checks that its key allows `access`.
fn authenticate(app: &AppState, access: Option<KeyAccess>, headers: &HeaderMap) -> Result<ApiCaller, AuthError> {
    // Read the flag first, so that the snapshot includes all keys as of the catch-up.
    let has_caught_up = app.node.has_caught_up();
    let routing = app.node.routing_table();

    if access.is_some() && routing.catalog.keys.is_empty() {
        check_anonymous_access(has_caught_up, app.requires_api_keys)?;
    }

    let authorization = headers.get(header::AUTHORIZATION).map(HeaderValue::as_bytes);
    authorize(&routing.catalog, authorization, access, || Timestamp::now().as_second())
}

/// Returns true if an API request with these headers could list all namespaces. Does not wait for the
/// catalog.
pub(super) fn may_list_all_namespaces(app: &AppState, headers: &HeaderMap) -> bool {
    if app.node.comparison().status() != CatalogStatus::Current {
        return false;
    }

    let Ok(caller) = authenticate(app, Some(KeyAccess::Read), headers) else { return false };
    let is_foreign_page = caller.key.is_none() && app.origin_policy.rejection("/v1/", headers).is_some();
    !is_foreign_page && caller.grant.covers(AccessScope::All)
}

/// The middleware of the internal API. Logs a failure once and renders its problem document.
pub(super) async fn handle_internal(request: Request, next: Next) -> Response {
    let identity = RequestIdentity::from_request(&request);
    let method = request.method().clone();
    let span = identity.span(None);

    let response = next.run(request).instrument(span.clone()).await;
    span.in_scope(|| render_problem(response, &method, &identity, log_internal))
}

/// The values that identify a request in logs and problem documents.
struct RequestIdentity {
    uri: Uri,
    request_id: String,
    traceparent: Option<String>,
}

impl RequestIdentity {
    fn from_request(request: &Request) -> Self {
        let header_value = |name: HeaderName| request.headers().get(&name).and_then(|value| value.to_str().ok());
        let is_valid = |id: &&str| !id.is_empty() && id.len() <= MAX_REQUEST_ID_BYTES;

        let request_id = match header_value(REQUEST_ID_HEADER).filter(is_valid) {
            Some(id) => id.to_owned(),
            None => format!("{:032x}", rand::random::<u128>()),
        };
        let traceparent = header_value(TRACEPARENT_HEADER).filter(is_valid).map(str::to_owned);
        Self { uri: request.uri().clone(), request_id, traceparent }
    }

    /// Creates the request's log span. Its fields are formatted for every request, even if nothing
    /// is logged, so the method and path are added only to failure events.
    fn span(&self, trace_id: Option<&str>) -> Span {
        let Self { request_id, traceparent, .. } = self;
        tracing::error_span!("request", request_id, traceparent, trace_id)
    }
}

/// Maps the method to a metric label. Any token is a valid HTTP method, so unknown ones share a
/// label to bound the cardinality.
fn method_label(method: &Method) -> &'static str {
    match *method {
        Method::GET => "GET",
        Method::HEAD => "HEAD",
        Method::POST => "POST",
        Method::PUT => "PUT",
        Method::PATCH => "PATCH",
        Method::DELETE => "DELETE",
        _ => "other",
    }
}

/// Validates the request's headers, and returns its session token. Only the origin policy applies
/// outside `/v1/`.
fn validate_headers(app: &AppState, route: &str, request: &Request) -> ApiResult<SessionToken> {
    let is_open = !app.requires_api_keys && app.node.routing_table().catalog.keys.is_empty();
    if is_open && let Some(problem) = app.origin_policy.rejection(route, request.headers()) {
        return Err(problem.into());
    }

    if !route.starts_with("/v1/") {
        return Ok(SessionToken::default());
    }

    if !accepts_json(request) {
        return Err(Problem::new(ProblemCode::NotAcceptable, "the Accept header must allow application/json").into());
    }
    if !accepts_identity_encoding(request) {
        // Only large responses are compressed, and the size of this one is not known yet.
        let detail = "Accept-Encoding must allow identity, because small responses are not compressed";
        return Err(Problem::new(ProblemCode::NotAcceptable, detail).into());
    }

    reject_ignored_input(request.method(), route, request)?;
    session_token::from_headers(request.headers())
}

fn accepts_json(request: &Request) -> bool {
    let mut values =
        request.headers().get_all(header::ACCEPT).iter().filter_map(|value| value.to_str().ok()).peekable();
    if values.peek().is_none() {
        return true;
    }

    values.flat_map(|value| value.split(',')).any(|range| {
        let range = range.split(';').next().unwrap_or_default().trim().to_ascii_lowercase();
        matches!(
            range.as_str(),
            "*/*" | "application/*" | "application/json" | "application/x-ndjson" | "application/problem+json"
        )
    })
}

fn accepts_identity_encoding(request: &Request) -> bool {
    let mut identity = None;
    let mut wildcard = None;

    let values = request.headers().get_all(header::ACCEPT_ENCODING).iter().filter_map(|value| value.to_str().ok());
    for coding in values.flat_map(|value| value.split(',')) {
        let mut parts = coding.split(';').map(str::trim);
        let name = parts.next().unwrap_or_default().to_ascii_lowercase();
        let weight = parts.find_map(|part| part.strip_prefix("q=").or(part.strip_prefix("Q=")));
        let is_acceptable = weight.and_then(|weight| weight.parse::<f32>().ok()).is_none_or(|weight| weight > 0.0);

        match name.as_str() {
            "identity" => identity = Some(is_acceptable),
            "*" => wildcard = Some(is_acceptable),
            _ => {}
        }
    }

    // An encoding that is not listed follows `*`, and `identity` is acceptable unless it is
    // excluded (RFC 9110, section 12.5.3).
    identity.or(wildcard).unwrap_or(true)
}

/// Replaces a failed response with its problem document. `log` receives the error's causes, which
/// the client does not see.
fn render_problem(
    mut response: Response,
    method: &Method,
    identity: &RequestIdentity,
    log: fn(&Problem, &Method, Option<String>),
) -> Response {
    let error = match response.extensions_mut().remove::<ApiError>() {
        Some(error) => error,
        // MCP clients need the JSON-RPC error in the body, for example to negotiate a version.
        None if identity.uri.path() == MCP_PATH => return response,
        None if response.status().is_client_error() || response.status() == StatusCode::INTERNAL_SERVER_ERROR => {
            ApiError::from(problem_for_status(response.status()))
        }
        None => return response,
    };

    let ApiError { mut problem, cause } = error;
    problem.instance = Some(identity.uri.path().to_owned());
    problem.request_id = Some(identity.request_id.clone());
    problem.traceparent = identity.traceparent.clone();

    log(&problem, method, cause.map(|cause| error_chain(&*cause)));

    let mut rendered = problem_response(&problem);
    for name in [header::ALLOW, session_token::SESSION_HEADER] {
        if let Some(value) = response.headers_mut().remove(&name) {
            rendered.headers_mut().insert(name, value);
        }
    }
    rendered
}

fn log_public(problem: &Problem, method: &Method, chain: Option<String>) {
    let code = problem.code.as_str();
    let detail = &problem.detail;
    let path = problem.instance.as_deref();
    match problem.status {
        500 => tracing::error!(code, detail, chain, %method, path, "request failed"),
        501.. => tracing::warn!(code, detail, chain, %method, path, "request failed"),
        _ => tracing::debug!(code, detail, %method, path, "request rejected"),
    }
}

/// Logs at debug level except for 500, because coordinators and agents retry, and report persistent
/// failures themselves.
fn log_internal(problem: &Problem, method: &Method, chain: Option<String>) {
    let code = problem.code.as_str();
    let detail = &problem.detail;
    let path = problem.instance.as_deref();
    match problem.status {
        500 => tracing::error!(code, detail, chain, %method, path, "internal request failed"),
        _ => tracing::debug!(code, detail, chain, %method, path, "internal request rejected"),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn identity_encoding_is_acceptable_unless_excluded() {
        let accepts = |value: &str| {
            let request = Request::builder().header(header::ACCEPT_ENCODING, value).body(().into()).unwrap();
            accepts_identity_encoding(&request)
        };
        let accepted = ["", "br", "gzip", "gzip;q=0", "br, *;q=0.1", "identity, *;q=0", "gzip, identity;q=0.1"];
        assert!(accepted.into_iter().all(accepts));
        let rejected = ["*;q=0, gzip", "identity;q=0", "identity;q=0, gzip", "identity;q=0.000", "br;q=1.0, *; q=0"];
        assert!(!rejected.into_iter().any(accepts));
        assert!(accepts_identity_encoding(&Request::new(().into())));
    }
}
