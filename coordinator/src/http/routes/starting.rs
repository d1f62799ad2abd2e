//! The routes that a coordinator serves before it has a catalog. Joining a cluster can take a long
//! time, so clients get an explanation instead of a hanging connection.

use super::service;
use crate::control::archive::RestoreDriver;
use crate::http::extract::json::Json;
use crate::http::response_body;
use atoll_proto::api::admin::ReadinessResponse;
use atoll_proto::api::problem::{Problem, ProblemCode};
use axum::Router;
use axum::extract::State;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use axum::routing::get;

const NOT_JOINED_REASON: &str = "this coordinator has not joined its cluster yet; see its log for the reason";
const RESTORING_REASON: &str = "the cluster is being restored; GET /readyz shows the progress";

/// Builds the router that both the public and the internal listener serve until the catalog is
/// available.
pub fn startup_router(restore: RestoreDriver) -> Router {
    let router = Router::new().route("/healthz", get(service::healthz)).route("/readyz", get(not_ready));
    router.fallback(not_joined).with_state(restore)
}

async fn not_ready(State(restore): State<RestoreDriver>) -> Response {
    let reasons = match restore.progress() {
        Some(progress) => progress.describe(),
        None => vec![NOT_JOINED_REASON.to_owned()],
    };

    (StatusCode::SERVICE_UNAVAILABLE, Json(ReadinessResponse { ready: false, reasons })).into_response()
}

async fn not_joined(State(restore): State<RestoreDriver>) -> Response {
    let reason = if restore.progress().is_some() { RESTORING_REASON } else { NOT_JOINED_REASON };
    response_body::problem_response(&Problem::new(ProblemCode::NoLeader, reason))
}
