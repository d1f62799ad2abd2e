//! Serves Swagger UI at `/docs` as an interactive reference for `/openapi.json`. Its files are
//! compiled into the binary and need no API key.

use super::console::file_response;
use axum::Router;
use axum::body::Bytes;
use axum::extract::Path;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Redirect, Response};
use axum::routing::get;
use std::borrow::Cow;
use std::sync::Arc;
use utoipa_swagger_ui::Config;

/// Swagger UI needs inline styles, and its style sheet has `data:` images.
const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self' 'unsafe-inline'; \
                                       img-src 'self' data:; connect-src 'self'; base-uri 'none'; \
                                       form-action 'none'; frame-ancestors 'none'";

/// Returns the routes of the page and its files.
pub(super) fn routes() -> Router {
    Router::new()
        // The page's links are relative, so its path must end with a slash.
        .route("/docs", get(|| async { Redirect::temporary("/docs/") }))
        .route("/docs/", get(|| async { serve("index.html") }))
        .route("/docs/{file}", get(|Path(file): Path<String>| async move { serve(&file) }))
}

fn serve(name: &str) -> Response {
    // The default validator is an external service. The base layout omits the bar that loads other
    // documents.
    let config: Config<'static> = Config::new(["/openapi.json"]).validator_url("none").use_base_layout();

    match utoipa_swagger_ui::serve(name, Arc::new(config)) {
        Ok(Some(file)) => {
            let body = match file.bytes {
                Cow::Borrowed(bytes) => Bytes::from_static(bytes),
                Cow::Owned(bytes) => Bytes::from(bytes),
            };
            file_response(&file.content_type, CONTENT_SECURITY_POLICY, body)
        }
        // The middleware adds the problem documents.
        Ok(None) => StatusCode::NOT_FOUND.into_response(),
        Err(error) => {
            tracing::error!(%error, file = name, "failed to render a Swagger UI file");
            StatusCode::INTERNAL_SERVER_ERROR.into_response()
        }
    }
}
