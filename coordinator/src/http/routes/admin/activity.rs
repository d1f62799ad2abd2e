//! Admin handlers for the cluster's recent events and traffic.

use crate::http::extract::json::Json;
use crate::http::extract::uri::QueryParams;
use crate::http::problem::ApiResult;
use crate::http::state::AppState;
use atoll_core::routing::request_history::RequestHistory;
use atoll_proto::api::admin::CoordinatorInfo;
use atoll_proto::api::admin::events::{EventKind, EventList};
use atoll_proto::api::admin::traffic::TrafficReport;
use axum::extract::State;
use futures::future::join_all;
use jiff::Timestamp;
use serde::Deserialize;
use std::time::Duration;
use tokio::time::Instant;

/// Internal endpoint that returns a coordinator's own [`RequestHistory`].
pub(crate) const REQUEST_HISTORY_PATH: &str = "/internal/v1/requests";
const PEER_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Debug, Deserialize, utoipa::IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(crate) struct EventQuery {
    /// List only the events of this kind.
    #[param(inline)]
    kind: Option<EventKind>,
    /// List only this many of the newest events.
    limit: Option<u16>,
}

/// List recent events, such as failovers, finished moves and changes of membership.
///
/// The cluster retains the last 50 events of each kind.
#[utoipa::path(get, path = "/v1/admin/events", tag = "admin", params(EventQuery),
    responses((status = 200, description = "The events, newest first", body = EventList)))]
pub(crate) async fn events(
    State(app): State<AppState>,
    QueryParams(EventQuery { kind, limit }): QueryParams<EventQuery>,
) -> ApiResult<Json<EventList>> {
    let routing = app.node.routing_table();

    let matching = routing.catalog.events.newest_first().filter(|event| kind.is_none_or(|kind| event.kind == kind));
    let events = matching.take(limit.map_or(usize::MAX, usize::from)).cloned().collect();
    Ok(Json(EventList { events }))
}

/// Show the number, errors and latency of the last 10 minutes' requests.
///
/// The figures cover all coordinators. A coordinator that restarts loses its share.
#[utoipa::path(get, path = "/v1/admin/traffic", tag = "admin",
    responses((status = 200, description = "The traffic in intervals of 10 s", body = TrafficReport)))]
pub(crate) async fn traffic(State(app): State<AppState>) -> ApiResult<Json<TrafficReport>> {
    let mut peers = app.node.cluster_info().coordinators;
    peers.retain(|peer| peer.id != app.node.id());
    let responses = join_all(peers.iter().map(|peer| fetch_history(&app, peer))).await;

    let mut history = app.metrics.requests.snapshot();
    let mut unresponsive = Vec::new();
    for (peer, response) in peers.iter().zip(responses) {
        match response {
            Some(other) => history.merge(&other),
            None => unresponsive.push(peer.id),
        }
    }

    Ok(Json(history.report(Timestamp::now().as_second(), unresponsive)))
}

/// Returns `None` if the peer is down or does not respond.
async fn fetch_history(app: &AppState, peer: &CoordinatorInfo) -> Option<RequestHistory> {
    if !peer.up {
        return None;
    }

    app.node.client().get(&peer.internal, REQUEST_HISTORY_PATH, Instant::now() + PEER_TIMEOUT).await.ok()
}
