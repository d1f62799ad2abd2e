//! The routes that a coordinator serves before it has a catalog. Joining a cluster can take a long
//! time, so clients get an explanation instead of a hanging connection.

use super::service;
use crate::http::extract::json::Json;
use crate::http::problem;
use atoll_proto::api::admin::ReadinessResponse;
use atoll_proto::api::problem::{Problem, ProblemCode};
use axum::Router;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use axum::routing::get;

const NOT_JOINED_REASON: &str = "this coordinator has not joined its cluster yet; see its log for the reason";

/// Builds the router that both the public and the internal listener serve until the catalog is
/// available.
pub fn startup_router() -> Router {
    Router::new().route("/healthz", get(service::healthz)).route("/readyz", get(not_ready)).fallback(not_joined)
}

async fn not_ready() -> Response {
    (
        StatusCode::SERVICE_UNAVAILABLE,
        Json(ReadinessResponse { ready: false, reasons: vec![NOT_JOINED_REASON.to_owned()] }),
    )
        .into_response()
}

async fn not_joined() -> Response {
    problem::to_response(&Problem::new(ProblemCode::NoLeader, NOT_JOINED_REASON))
}
