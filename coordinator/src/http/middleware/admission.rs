//! Admission control of the public API: rate limits, and each API key's share of the concurrent
//! requests, the streams and the memory. A rejected request gets status 429.

use crate::auth::ApiCaller;
use crate::config::RequestLimits;
use crate::fairness::memory::MemoryBudget;
use crate::fairness::{QuotaPermit, RateLimiters, SharedQuota};
use crate::http::connections::ConnectionSlot;
use crate::http::problem::{ApiError, ApiResult};
use crate::http::state::AppState;
use crate::routing::error::RequestError;
use crate::telemetry::Metrics;
use atoll_proto::api::api_key::RateLimit;
use atoll_proto::api::problem::{Problem, ProblemCode};
use axum::extract::Request;
use axum::http::{Method, StatusCode};
use axum::response::Response;
use std::sync::Arc;
use std::time::Duration;

const TIMEOUT_HEADER: &str = "x-timeout-ms";

/// The limited resources that requests to the public API share.
pub struct Admission {
    rate_limiters: RateLimiters,
    /// The concurrent non-streaming requests.
    requests: SharedQuota,
    /// The concurrent imports, exports, backups and restores.
    streams: SharedQuota,
    pub(super) memory: MemoryBudget,
}

/// A request extension that marks an MCP tool's request to the API. The MCP request has already
/// been counted against the rate limit, and holds a request permit.
#[derive(Debug, Clone, Copy)]
pub(crate) struct McpSubRequest;

/// The limit because of which a request was rejected or a connection was closed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Rejection {
    #[error("the API key has exceeded its rate limit of {0}; retry in 1 s, and send fewer requests")]
    RateLimit(RateLimit),
    #[error("too many requests are in progress, in total or with this API key; retry shortly")]
    Requests,
    #[error("too many imports and exports are in progress, in total or with this API key; retry when one has finished")]
    Streams,
    #[error("requests hold too much memory")]
    Memory,
    #[error("too many connections are open")]
    Connections,
    #[error("too many requests are queued for the workers")]
    Workers,
}

impl Admission {
    pub fn new(limits: &RequestLimits) -> Self {
        Self {
            rate_limiters: RateLimiters::new(limits.default_rate_limit()),
            requests: SharedQuota::new(limits.concurrency),
            streams: SharedQuota::new(limits.streams),
            memory: MemoryBudget::new(limits.memory_bytes.max(limits.body_bytes.saturating_mul(2))),
        }
    }

    /// Reserves a slot for an import, export, backup or restore. Fails at once if the current
    /// request's key has used up its share.
    pub(crate) fn stream_permit(&self) -> ApiResult<QuotaPermit> {
        self.streams.try_acquire().ok_or_else(|| Rejection::Streams.into())
    }
}

/// Charges the request's connection to the caller's key.
pub(super) fn claim_connection(request: &Request, caller: &ApiCaller) {
    if let (Some(key), Some(connection)) = (caller.key, request.extensions().get::<Arc<ConnectionSlot>>()) {
        connection.assign(key);
    }
}

/// Admits a request before its body is read. Returns its request permit, or `None` if it needs none.
pub(super) fn admit(
    app: &AppState,
    route: &str,
    request: &Request,
    caller: &ApiCaller,
) -> ApiResult<Option<QuotaPermit>> {
    let is_sub_request = request.extensions().get::<McpSubRequest>().is_some();
    if !is_sub_request {
        check_rate_limit(app, caller)?;
    }

    let is_streaming = matches!(
        (request.method(), route),
        (&Method::POST, "/v1/collections/{c}/import" | "/v1/collections/{c}/restore")
            | (&Method::GET, "/v1/collections/{c}/export" | "/v1/admin/backup")
    );
    if is_streaming {
        // Streaming handlers take a stream permit instead, and hold it until the stream ends.
        return Ok(None);
    }

    // If the workers cannot serve the request in time, reject it before reading the body: shedding
    // must cost less than serving.
    let needs_workers = route.starts_with("/v1/collections/{c}/") && route != "/v1/collections/{c}/recall";
    // A request with its own timeout is checked later, against that deadline.
    let uses_default_timeout = !request.headers().contains_key(TIMEOUT_HEADER);
    if needs_workers && uses_default_timeout && !app.pools.has_capacity(Duration::from_millis(app.limits.deadline_ms)) {
        return Err(RequestError::Overloaded.into());
    }

    if is_sub_request {
        return Ok(None);
    }

    let permit = app.admission.requests.try_acquire().ok_or(Rejection::Requests)?;
    Ok(Some(permit))
}

/// Counts one request, or one further search of a batch, against the caller's rate limit.
pub(crate) fn check_rate_limit(app: &AppState, caller: &ApiCaller) -> Result<(), Rejection> {
    let Some(key) = caller.key else { return Ok(()) };
    app.admission.rate_limiters.check(&app.node.routing_table().catalog, key).map_err(Rejection::RateLimit)
}

/// Counts a handler's response if it is a rejection with status 429.
pub(super) fn count_rejection(metrics: &Metrics, response: &Response) {
    let error = response.extensions().get::<ApiError>();
    let Some(error) = error.filter(|error| error.status() == StatusCode::TOO_MANY_REQUESTS) else { return };

    let cause = error.cause.as_deref();
    let rejection = cause.and_then(|cause| cause.downcast_ref::<Rejection>()).copied();
    let memory_error = cause.and_then(|cause| cause.downcast_ref::<RequestError>()?.memory_error());
    let fallback = if memory_error.is_some() { Rejection::Memory } else { Rejection::Workers };
    rejection.unwrap_or(fallback).count(metrics);
}

impl Rejection {
    pub(crate) fn to_problem(self) -> Problem {
        let is_rate_limit = matches!(self, Self::RateLimit(_));
        let code = if is_rate_limit { ProblemCode::RateLimited } else { ProblemCode::Overloaded };
        Problem::new(code, self.to_string())
    }

    pub(crate) fn count(self, metrics: &Metrics) {
        let reason = match self {
            Self::RateLimit(_) => "rate_limit",
            Self::Requests => "requests",
            Self::Streams => "streams",
            Self::Memory => "memory",
            Self::Connections => "connections",
            Self::Workers => "workers",
        };
        metrics.rejections.with_label_values(&[reason]).inc();
    }
}

impl From<Rejection> for ApiError {
    fn from(rejection: Rejection) -> Self {
        Self { problem: Box::new(rejection.to_problem()), cause: Some(Arc::new(rejection)) }
    }
}
