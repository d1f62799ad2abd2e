//! Reads and writes the `X-Session-Token` header, which provides read-your-writes and monotonic
//! reads across coordinators. A response returns the client's token, merged with whatever the
//! request wrote or read.
//!
//! The token also carries a catalog version, so a lagging coordinator does not return 404 for a
//! collection that the session has seen elsewhere.

use super::request_options::{client_timeout, default_timeout};
use crate::http::problem::{ApiError, ApiResult};
use crate::http::state::AppState;
use crate::routing::error::RequestError;
use crate::routing::scope::{CollectionScope, wait_for_catalog_version};
use atoll_core::catalog::Group;
use atoll_core::consistency::SessionToken;
use atoll_core::routing::grants::NamespaceGrant;
use atoll_proto::api::api_key::KeyAccess;
use atoll_proto::api::problem::{Problem, ProblemCode};
use atoll_proto::{CollectionName, GroupId};
use axum::http::{HeaderMap, HeaderName, HeaderValue};
use axum::response::Response;
use std::time::Duration;
use tokio::time::Instant;

/// Maximum wait for a catalog that includes a failover that the session has seen. It is short
/// because the update arrives either promptly or, on a partitioned coordinator, never, and requests
/// for unaffected groups wait too.
const NEW_PRIMARY_TIMEOUT: Duration = Duration::from_millis(200);

pub(crate) const SESSION_HEADER: HeaderName = HeaderName::from_static("x-session-token");

/// Parses the request's session token. Returns an empty token if the header is absent.
pub(crate) fn from_headers(headers: &HeaderMap) -> ApiResult<SessionToken> {
    let Some(value) = headers.get(SESSION_HEADER) else { return Ok(SessionToken::default()) };

    let invalid = |detail: String| {
        let detail =
            format!("X-Session-Token: {detail}; send the token exactly as you received it, or omit the header");
        ApiError::from(Problem::new(ProblemCode::BadSessionToken, detail))
    };
    let text = value.to_str().map_err(|_| invalid("the value is not printable ASCII".to_owned()))?;
    text.trim().parse().map_err(|error: atoll_core::consistency::ParseTokenError| invalid(error.to_string()))
}

/// Sets the response header to an already encoded token, such as the one in the response body.
pub(crate) fn set_encoded(response: &mut Response, token: Option<&str>) {
    if let Some(Ok(value)) = token.map(HeaderValue::from_str) {
        response.headers_mut().insert(SESSION_HEADER, value);
    }
}

/// Sets the response header to `token`, unless the handler has already set the header.
pub(crate) fn set_if_absent(response: &mut Response, token: &SessionToken) {
    if let Some(Ok(value)) = token.encode().map(HeaderValue::try_from) {
        response.headers_mut().entry(SESSION_HEADER).or_insert(value);
    }
}

/// Waits for the local catalog to reach the session's version: up to the request timeout if the
/// collection is missing or not ready locally or is named by an alias, or up to
/// `NEW_PRIMARY_TIMEOUT` if the session has seen a newer primary.
///
/// # Errors
///
/// Returns a retryable `NoLeader` problem if the collection is still missing and the local catalog
/// may be stale: either the wait timed out, or this coordinator has not caught up since it started.
/// An alias also fails if the wait timed out, because the session may have seen it change.
pub(crate) async fn wait_for_session_catalog(
    app: &AppState,
    session: &SessionToken,
    grant: &NamespaceGrant,
    access: Option<KeyAccess>,
    path: &str,
    headers: &HeaderMap,
) -> ApiResult<()> {
    // Read the flag first, so that any snapshot taken afterwards includes the catch-up.
    let has_caught_up = app.node.has_caught_up();
    if has_caught_up && (session.is_empty() || session.catalog_version() <= app.node.routing_table().version) {
        return Ok(());
    }

    let Some(name) = target_collection(access, path) else { return Ok(()) };
    let routing_rx = app.node.watch_routing();
    let scope = CollectionScope::resolve(&routing_rx, &name, grant);
    let is_missing_or_not_ready =
        matches!(scope, Err(RequestError::CollectionNotFound(_) | RequestError::CollectionNotReady(_)));

    let routing = app.node.routing_table();
    let has_newer_primary =
        |(id, group): (&GroupId, &Group)| session.has_newer_generation(*id, group.generation, routing.version);
    let is_alias = routing.catalog.aliases.contains_key(&name);
    let wait_timeout = if is_missing_or_not_ready || is_alias {
        client_timeout(headers, app)?.unwrap_or_else(|| default_timeout(app))
    } else if routing.catalog.groups.iter().any(has_newer_primary) {
        NEW_PRIMARY_TIMEOUT
    } else {
        return Ok(());
    };

    let deadline = Instant::now() + wait_timeout;
    let is_current = wait_for_catalog_version(&routing_rx, session.catalog_version(), deadline).await;

    if is_alias && !is_current {
        let detail = format!(
            "alias {name} may have changed, because this coordinator's catalog is older than the session's; \
             retry shortly, or use another coordinator"
        );
        return Err(Problem::new(ProblemCode::NoLeader, detail).into());
    }

    let may_be_stale = !has_caught_up || !is_current;
    let is_missing =
        || matches!(CollectionScope::resolve(&routing_rx, &name, grant), Err(RequestError::CollectionNotFound(_)));
    if may_be_stale && is_missing() {
        let detail = format!(
            "collection {name} is unknown to this coordinator, but its catalog may be out of date; retry \
             shortly, or use another coordinator"
        );
        return Err(Problem::new(ProblemCode::NoLeader, detail).into());
    }

    Ok(())
}

/// Returns the collection that a data request reads or writes. Returns `None` for admin requests
/// such as create and drop, which go through the leader anyway.
fn target_collection(access: Option<KeyAccess>, path: &str) -> Option<CollectionName> {
    match access? {
        KeyAccess::Read | KeyAccess::Write => {}
        KeyAccess::Admin => return None,
    }

    let name = path.strip_prefix("/v1/collections/")?.split('/').next()?;
    CollectionName::parse(name).ok()
}
