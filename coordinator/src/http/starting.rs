//! What a coordinator says before it has a catalog. It may wait long for others that let it join, and whoever asks it meanwhile should not
//! have to guess why nothing comes.

use super::json::Json;
use super::{problem, service};
use atoll_proto::admin::Readiness;
use atoll_proto::problem::{Problem, ProblemCode};
use axum::Router;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use axum::routing::get;

const REASON: &str = "this coordinator has not joined its cluster yet; its log says what it waits for";

/// The public API until there is a catalog, and what other coordinators and agents are told meanwhile.
pub fn starting() -> Router {
    Router::new().route("/healthz", get(service::healthz)).route("/readyz", get(unready)).fallback(ask_another)
}

async fn unready() -> Response {
    (StatusCode::SERVICE_UNAVAILABLE, Json(Readiness { ready: false, reasons: vec![REASON.to_owned()] }))
        .into_response()
}

async fn ask_another() -> Response {
    problem::respond(&Problem::new(ProblemCode::NoLeader, REASON))
}
