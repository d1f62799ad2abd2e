//! Hides the switch of a re-embedding job from clients.
//!
//! A request that resolved its collection before the switch has the old model and the old tables, so it
//! can fail. It then runs again from the start. A write gets an idempotency key, so that its second
//! attempt skips the parts that have committed. See ADR 0038.

use crate::http::extract::json::read_raw_body;
use crate::http::extract::request_options::client_timeout;
use crate::http::problem::{ApiError, ApiResult};
use crate::http::state::AppState;
use atoll_core::catalog::Collection;
use atoll_core::routing::RoutingTable;
use atoll_proto::api::api_key::KeyAccess;
use atoll_proto::api::problem::ProblemCode;
use atoll_proto::{CollectionId, CollectionName};
use axum::body::{Body, Bytes};
use axum::extract::Request;
use axum::http::HeaderValue;
use axum::http::request::Parts;
use axum::middleware::Next;
use axum::response::Response;
use std::time::Duration;
use tokio::time::{Instant, timeout};

/// The longest wait for the old tables to be dropped, or for the last texts to be embedded.
const SWITCH_TIMEOUT: Duration = Duration::from_secs(10);
/// The longest wait for a switch that a worker has applied to reach this coordinator.
const CATALOG_TIMEOUT: Duration = Duration::from_secs(2);
const COLLECTION_ROUTES: &str = "/v1/collections/{c}/";
/// The last path segments of streams, which cannot be repeated, and of changes to the collection itself.
const EXEMPT_ROUTES: [&str; 5] = ["import", "export", "restore", "reembed", "reindex"];

/// A response extension that marks a batch whose entries failed on some shards.
#[derive(Debug, Clone, Copy)]
pub(crate) struct PartlyFailed;

/// A request to a collection that has a re-embedding job.
pub(super) struct SwitchRetry<'a> {
    app: &'a AppState,
    collection: CollectionName,
    route: &'a str,
    is_write: bool,
}

impl<'a> SwitchRetry<'a> {
    /// Returns `None` for a request that no switch can affect.
    pub(super) fn new(app: &'a AppState, route: &'a str, access: Option<KeyAccess>, path: &str) -> Option<Self> {
        let route = route.strip_prefix(COLLECTION_ROUTES).filter(|route| !EXEMPT_ROUTES.contains(route))?;
        let name = CollectionName::parse(path.split('/').nth(3)?).ok()?;

        let routing = app.node.routing_table();
        let collection = routing.collection(routing.catalog.resolve_alias(&name))?;
        let is_write = access == Some(KeyAccess::Write);

        collection.reembed.is_some().then(|| Self { app, collection: collection.name.clone(), route, is_write })
    }

    /// Runs the request, and runs it again if it has failed because of the switch.
    pub(super) async fn run(self, request: Request, next: Next) -> ApiResult<Response> {
        let deadline = client_timeout(request.headers(), self.app)?.map(|timeout| Instant::now() + timeout);
        let (mut parts, body, mut memory) = read_raw_body(request, self.app).await?;
        memory.resize(body.len());

        if self.is_write {
            parts.headers.entry("idempotency-key").or_insert_with(|| {
                let key = format!("{:032x}", rand::random::<u128>());
                HeaderValue::try_from(key).expect("digits are valid in a header")
            });
        }

        let id = self.collection_id(&self.app.node.routing_table());
        let response = self.attempt(parts.clone(), body.clone(), next.clone(), deadline).await;

        // A batch of searches reports its failures only in its body.
        let catalog_timeout = match (may_be_due_to_switch(&response), self.route) {
            (true, _) => CATALOG_TIMEOUT,
            (false, "search/batch") => Duration::ZERO,
            (false, _) => return Ok(response),
        };
        if !self.wait_for(catalog_timeout, deadline, |routing| self.collection_id(routing) != id).await {
            return Ok(response);
        }

        drop(response);
        Ok(self.attempt(parts, body, next, deadline).await)
    }

    async fn attempt(&self, mut parts: Parts, body: Bytes, next: Next, deadline: Option<Instant>) -> Response {
        let is_ready =
            |routing: &RoutingTable| routing.collection(&self.collection).is_none_or(|found| self.can_run(found));
        self.wait_for(SWITCH_TIMEOUT, deadline, is_ready).await;

        if let Some(deadline) = deadline {
            let remaining_ms = deadline.saturating_duration_since(Instant::now()).as_millis() as u64;
            parts.headers.insert("x-timeout-ms", remaining_ms.max(1).into());
        }
        next.run(Request::from_parts(parts, Body::from(body))).await
    }

    /// Returns false if the request should wait. A write needs the old tables to be gone, and a search needs
    /// the last vectors. Neither waits for a switch that has a problem.
    fn can_run(&self, collection: &Collection) -> bool {
        let has_problem = collection.reembed.as_ref().is_some_and(|job| job.progress.problem.is_some());
        let must_wait = if self.is_write { !collection.converged } else { self.route.starts_with("search") };

        !collection.is_switching() || has_problem || !must_wait
    }

    /// Waits for a condition, but for at most half of the time until the client's `deadline`.
    async fn wait_for(
        &self,
        limit: Duration,
        deadline: Option<Instant>,
        holds: impl Fn(&RoutingTable) -> bool,
    ) -> bool {
        let limit =
            deadline.map_or(limit, |deadline| limit.min(deadline.saturating_duration_since(Instant::now()) / 2));

        let mut routing_watch = self.app.node.watch_routing();
        let waited = timeout(limit, routing_watch.wait_for(|routing| holds(routing))).await;
        waited.is_ok_and(|routing| routing.is_ok())
    }

    fn collection_id(&self, routing: &RoutingTable) -> Option<CollectionId> {
        routing.catalog.collection(&self.collection).map(|(id, _)| id)
    }
}

/// Returns true for the failures that a dropped table causes. The drop may also end a write's session.
fn may_be_due_to_switch(response: &Response) -> bool {
    let codes = [ProblemCode::ShardUnavailable, ProblemCode::WriteOutcomeUnknown, ProblemCode::DeleteIncomplete];
    let extensions = response.extensions();

    extensions.get::<PartlyFailed>().is_some()
        || extensions.get::<ApiError>().is_some_and(|error| codes.contains(&error.problem.code))
}
