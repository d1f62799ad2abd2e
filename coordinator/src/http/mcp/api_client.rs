//! Sends a tool's requests to the public API in process, with the MCP caller's API key.

use crate::auth::ApiCaller;
use crate::http::state::AppState;
use crate::routing::error::RequestError;
use crate::write::json_size::estimate_value_bytes;
use atoll_core::routing::grants::NamespaceGrant;
use atoll_fairness::memory::{self, MemoryError, Reservation};
use atoll_proto::CollectionName;
use atoll_proto::api::collection::CollectionSettings;
use atoll_proto::api::problem::{Problem, ProblemCode};
use axum::Router;
use axum::body::Body;
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderValue, Method, Request, header};
use futures::TryStreamExt;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tower::Service;

/// The headers that are copied from the MCP request to the API request.
const FORWARDED_HEADERS: [&str; 5] = ["authorization", "host", "traceparent", "x-request-id", "x-timeout-ms"];

/// A tool holds this many parsed copies of the API's response.
const PARSED_COPIES: usize = 2;
/// The size of a tool's texts, as a multiple of the API's response. The reply contains the result
/// both as JSON and as an escaped string, and the buffers for them grow by doubling.
const TEXT_COPIES: usize = 6;
/// The response to a write is below this size. It is never rejected, because the write has
/// committed.
const SMALL_RESPONSE_BYTES: usize = 16 * 1024;

/// The outcome of a tool, or of one of its steps.
pub(super) type ToolResult<T> = Result<T, Box<Problem>>;

/// A request extension that marks an MCP tool's request to the API. The MCP request has already
/// been counted against the rate limit, and holds a request permit.
#[derive(Debug, Clone, Copy)]
pub(crate) struct McpSubRequest;

/// A client of the public API for one tool call.
pub(super) struct ApiClient<'a> {
    app: &'a AppState,
    api: &'a Router,
    headers: HeaderMap,
    /// The caller's namespaces. Tools use them only to choose defaults, and the API enforces them.
    pub(super) grant: NamespaceGrant,
}

impl<'a> ApiClient<'a> {
    /// Creates a client for the sender of an MCP request. Returns `None` if the request has not
    /// passed through the middleware.
    pub(super) fn new(app: &'a AppState, api: &'a Router, request: &Parts) -> Option<Self> {
        let grant = request.extensions.get::<ApiCaller>()?.grant.clone();

        let mut headers = HeaderMap::new();
        headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
        for name in FORWARDED_HEADERS {
            if let Some(value) = request.headers.get(name) {
                headers.insert(name, value.clone());
            }
        }

        Some(Self { app, api, headers, grant })
    }

    /// Returns the settings of a collection or alias, which every API key may read, or `None` if
    /// the name is unknown. Reads the catalog, because the API's route waits for a recount.
    pub(super) fn settings(&self, name: &CollectionName) -> Option<CollectionSettings> {
        let routing = self.app.node.routing_table();
        routing.collection(routing.catalog.resolve_alias(name)).map(|collection| collection.settings.clone())
    }

    /// Sends a GET request. The caller must percent-encode any free text in `uri`.
    pub(super) async fn get<T: DeserializeOwned>(&self, uri: &str) -> ToolResult<T> {
        self.send(Method::GET, uri, Body::empty()).await
    }

    /// Posts `body` to one of a collection's routes. A collection name has no reserved characters,
    /// and namespaces and keys are in the body, so no argument can select another route.
    pub(super) async fn post<T: DeserializeOwned>(
        &self,
        collection: &CollectionName,
        route: &'static str,
        body: Value,
    ) -> ToolResult<T> {
        let uri = format!("/v1/collections/{collection}/{route}");
        self.send(Method::POST, &uri, Body::from(body.to_string())).await
    }

    async fn send<T: DeserializeOwned>(&self, method: Method, uri: &str, body: Body) -> ToolResult<T> {
        let request = Request::builder().method(method).uri(uri).extension(McpSubRequest).body(body);
        let mut request = request.map_err(|_| Problem::invalid("", "an argument is too long; shorten it"))?;
        *request.headers_mut() = self.headers.clone();

        // A router is always ready, so `poll_ready` is unnecessary.
        let responding = self.api.clone().call(request);
        let Ok(response) = responding.await;
        let is_success = response.status().is_success();
        let body = read_body(response.into_body()).await?;

        if !is_success {
            let problem: Problem = serde_json::from_slice(&body).map_err(unreadable_response)?;
            return Err(Box::new(problem));
        }
        serde_json::from_slice(&body).map_err(unreadable_response)
    }
}

/// Reads a response of the API, and reserves the memory for turning it into an MCP reply.
async fn read_body(body: Body) -> ToolResult<Vec<u8>> {
    let to_problem = |error: MemoryError| Box::new(RequestError::Memory(error).to_problem());
    let mut reservation = Reservation::default();
    let mut json = Vec::new();

    let mut chunks = body.into_data_stream();
    while let Some(chunk) = chunks.try_next().await.map_err(unreadable_response)? {
        json.extend_from_slice(&chunk);
        if json.len() > SMALL_RESPONSE_BYTES {
            reservation.grow_to(json.len()).map_err(to_problem)?;
            memory::offload_remaining_steps().await;
        }
    }

    // The API's response has been released, so only a reply that can never fit counts as too large.
    let reply_bytes = TEXT_COPIES * json.len() + PARSED_COPIES * estimate_value_bytes(&json);
    if json.len() > SMALL_RESPONSE_BYTES {
        reservation.grow_to(reply_bytes).map_err(to_problem)?;
    } else {
        reservation.resize(reply_bytes);
    }

    reservation.hold_until_response();
    memory::offload_remaining_steps().await;
    Ok(json)
}

fn unreadable_response(error: impl std::error::Error) -> Box<Problem> {
    tracing::error!(%error, "failed to read the API's response to an MCP tool");
    Box::new(Problem::new(ProblemCode::Internal, "failed to read the API's response; see the coordinator's log"))
}
