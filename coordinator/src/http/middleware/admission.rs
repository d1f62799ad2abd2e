//! Admission control of the public API: rate limits, and each API key's share of the concurrent
//! requests, the streams and the memory. A rejected request gets status 429.

use crate::auth::ApiCaller;
use crate::http::connections::ConnectionSlot;
use crate::http::limits::Rejection;
use crate::http::mcp::McpSubRequest;
use crate::http::problem::{ApiError, ApiResult};
use crate::http::state::AppState;
use crate::routing::error::RequestError;
use crate::telemetry::Metrics;
use atoll_fairness::QuotaPermit;
use axum::extract::Request;
use axum::http::{Method, StatusCode};
use axum::response::Response;
use std::sync::Arc;
use std::time::Duration;

const TIMEOUT_HEADER: &str = "x-timeout-ms";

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
