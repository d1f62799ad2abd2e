//! The HTTP layer: the public API and the internal API for coordinators and agents.
//!
//! This module only parses requests and builds responses, and is the only one that uses axum
//! outside tests. A request passes from `listener` through `middleware` and `extract` to a handler
//! in `routes`. `problem` maps errors to responses, and `openapi` lists the routes.
//! `console` and `swagger_ui` serve the pages for browsers, and `mcp` serves AI agents.

mod connections;
mod console;
pub mod extract;
mod limits;
mod listener;
mod mcp;
mod middleware;
mod ndjson;
mod openapi;
mod openapi_examples;
mod origin;
mod problem;
mod response_body;
mod revocation;
pub mod routes;
mod spool;
mod state;
mod swagger_ui;

pub use limits::Admission;
pub use listener::{HttpListener, ServeTimeouts, serve, serve_while};
pub use openapi::openapi;
pub use origin::OriginPolicy;
pub use routes::starting::startup_router;
pub use state::{AppComponents, AppState};

use axum::Router;
use axum::middleware::from_fn_with_state;
use tower::ServiceBuilder;
use tower_http::CompressionLevel;
use tower_http::catch_panic::CatchPanicLayer;
use tower_http::compression::CompressionLayer;
use tower_http::compression::predicate::SizeAbove;

/// Responses of at least this size are compressed if the client accepts it. A typical search
/// response is smaller, and on a nearby network compressing it would take longer than sending it.
const MIN_COMPRESSION_BYTES: u64 = 32 * 1024;

fn compression() -> CompressionLayer<SizeAbove> {
    CompressionLayer::new().quality(CompressionLevel::Fastest).compress_when(SizeAbove::new(MIN_COMPRESSION_BYTES))
}

/// Builds the router of the public API.
pub fn router(app: AppState) -> Router {
    // The outermost layer comes first. They form a single stack because each `Router::layer` call
    // adds a box and a clone to every request.
    let layers = ServiceBuilder::new()
        .layer(from_fn_with_state(app.clone(), middleware::handle_public))
        .layer(compression())
        .layer(CatchPanicLayer::custom(problem::panic_response));

    let (router, _) = openapi::routes().with_state(app.clone()).split_for_parts();
    let mcp_routes = mcp::routes(app.clone(), router.clone().layer(layers.clone()));

    router
        .merge(mcp_routes)
        .merge(routes::service::undocumented_routes(app))
        .merge(console::routes())
        .merge(swagger_ui::routes())
        .fallback(problem::route_not_found)
        .method_not_allowed_fallback(problem::method_not_allowed)
        .layer(layers)
}
