//! The service endpoints for load balancers and monitoring: liveness, readiness, metrics, version
//! and the OpenAPI document. They need no API key, except for the metrics that name a namespace.

use crate::http::extract::json::Json;
use crate::http::middleware::may_list_all_namespaces;
use crate::http::state::AppState;
use crate::telemetry::Metrics;
use atoll_core::catalog::{Catalog, Group};
use atoll_core::diagnostics::{GroupHealth, diagnose};
use atoll_proto::GroupId;
use atoll_proto::api::admin::{GroupState, ReadinessResponse, VersionInfo};
use atoll_proto::internal::host::{ADMIT_HOST_PATH, JOIN_LEASE_PATH};
use axum::Router;
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post, put};
use std::collections::BTreeMap;

/// Check that the process is running.
#[utoipa::path(get, path = "/healthz", tag = "service",
    responses((status = 200, description = "The process is running", body = String, content_type = "text/plain")))]
pub(crate) async fn healthz() -> &'static str {
    "ok\n"
}

/// Check that the coordinator is ready to serve requests.
///
/// A coordinator is not ready while it starts or shuts down, or while another coordinator would serve
/// better. A group that is down for all coordinators leaves them ready, and appears in `reasons`.
#[utoipa::path(get, path = "/readyz", tag = "service",
    responses((status = 200, description = "The coordinator is ready", body = ReadinessResponse),
        (status = 503, description = "Not ready; see `reasons`", body = ReadinessResponse)))]
pub(crate) async fn readyz(State(app): State<AppState>) -> Response {
    let readiness = app.readiness.check().await;

    let status = if readiness.ready { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    (status, Json(readiness)).into_response()
}

/// Show the server's name and version.
#[utoipa::path(get, path = "/version", tag = "service",
    responses((status = 200, description = "The server's name and version", body = VersionInfo)))]
pub(crate) async fn version() -> Json<VersionInfo> {
    Json(VersionInfo { name: "atoll".to_owned(), version: env!("CARGO_PKG_VERSION").to_owned() })
}

/// Returns the routes that are not part of the OpenAPI document.
pub(crate) fn undocumented_routes(app: AppState) -> Router {
    Router::new()
        .route("/metrics", get(metrics))
        .route("/openapi.json", get(openapi_json))
        .route(ADMIT_HOST_PATH, post(super::hosts::admit_host))
        .route(JOIN_LEASE_PATH, put(super::hosts::acquire_lease).delete(super::hosts::release_lease))
        .with_state(app)
}

/// An invalid key only omits the namespaces' series, so that its expiry does not stop all monitoring.
async fn metrics(State(app): State<AppState>, headers: HeaderMap) -> Response {
    let include_namespaces = may_list_all_namespaces(&app, &headers);

    let _guard = app.metrics.scrape_lock.lock().await;
    ([(header::CONTENT_TYPE, "text/plain; version=0.0.4")], scrape(&app, include_namespaces)).into_response()
}

/// Refreshes the gauges and renders the metrics. The caller must hold `scrape_lock`, because the
/// gauges are reset and refilled.
fn scrape(app: &AppState, include_namespaces: bool) -> String {
    let metrics = &app.metrics;
    debug_assert!(metrics.scrape_lock.try_lock().is_err(), "scrapes are serialized");

    reset_labeled_gauges(metrics);
    set_pool_gauges(app);

    let routing = app.node.routing_table();
    let mut shard_bytes_by_group: BTreeMap<GroupId, Vec<Option<u64>>> = BTreeMap::new();
    for route in routing.shards() {
        let size = app.status_cache.shard_size(&routing.catalog, route.shard);
        shard_bytes_by_group.entry(route.group).or_default().push(size.map(|size| size.bytes));

        let Some(size) = size else { continue };
        let shard = route.shard.to_string();
        metrics.shard_rows.with_label_values(&[shard.as_str()]).set(size.rows as i64);
        metrics.shard_bytes.with_label_values(&[shard.as_str()]).set(size.bytes as i64);
    }

    let snapshot = app.findings.cluster_health();
    for (id, group) in &routing.catalog.groups {
        let shards = shard_bytes_by_group.remove(id).unwrap_or_default();
        set_group_gauges(app, &routing.catalog, group, &shards);
        if let Some(health) = snapshot.replicated_groups.iter().find(|health| health.name == group.name.as_str()) {
            set_replication_gauges(app, &routing.catalog, group, health);
        }
    }

    for (id, worker) in &routing.catalog.workers {
        metrics.worker_up.with_label_values(&[worker.name.as_str()]).set(i64::from(app.status_cache.is_up(*id)));
    }
    for (collection, profile, recall) in app.recall.unfiltered_estimates(&routing) {
        metrics.recall_estimate.with_label_values(&[collection.as_str(), profile.as_str()]).set(recall);
    }

    metrics.retain_collections(|name| {
        routing.catalog.collections.values().any(|collection| collection.name.as_str() == name)
    });
    metrics.retain_shards(|shard| routing.catalog.placements.contains_key(&shard));

    for finding in diagnose(&snapshot) {
        let code = finding.code.to_string();
        let severity = finding.severity.to_string();
        metrics.findings.with_label_values(&[code.as_str(), severity.as_str()]).inc();
    }

    let moves = routing.catalog.moves.values().filter(|job| !job.phase.is_terminal());
    metrics.moves_active.set(moves.count() as i64);
    metrics.cache_bytes.set(app.searcher.cache_bytes() as i64);
    metrics.catalog_version.set(routing.version.0 as i64);
    metrics.leader.set(i64::from(app.node.is_effective_leader()));
    if let Some(disk) = app.findings.disk_space() {
        metrics.disk_bytes.set(disk.bytes as i64);
        metrics.disk_free_bytes.set(disk.free_bytes as i64);
    }

    metrics.render(include_namespaces)
}

/// Removes the series of the labeled gauges, so that removed workers and groups disappear.
fn reset_labeled_gauges(metrics: &Metrics) {
    for gauge in [
        &metrics.connections_active,
        &metrics.connections_idle,
        &metrics.connections_max,
        &metrics.connections_waiting,
        &metrics.worker_up,
        &metrics.group_shards,
        &metrics.group_bytes,
        &metrics.group_capacity,
        &metrics.group_has_primary,
        &metrics.group_members,
        &metrics.group_in_sync,
        &metrics.group_write_quorum,
        &metrics.lag_bytes,
        &metrics.findings,
    ] {
        gauge.reset();
    }
    metrics.lag_seconds.reset();
    metrics.recall_estimate.reset();
}

fn set_pool_gauges(app: &AppState) {
    let metrics = &app.metrics;
    for gauge in app.pools.gauges() {
        let labels = [gauge.worker.as_str()];
        metrics.connections_active.with_label_values(&labels).set(gauge.active as i64);
        metrics.connections_idle.with_label_values(&labels).set(gauge.idle as i64);
        metrics.connections_max.with_label_values(&labels).set(gauge.max as i64);
        metrics.connections_waiting.with_label_values(&labels).set(gauge.waiting as i64);
    }
}

/// Sets a group's size and capacity gauges. Each element of `shards` holds one shard's bytes, or
/// `None` for an unknown size.
fn set_group_gauges(app: &AppState, catalog: &Catalog, group: &Group, shards: &[Option<u64>]) {
    let metrics = &app.metrics;
    let labels = [group.name.as_str()];
    metrics.group_shards.with_label_values(&labels).set(shards.len() as i64);

    // Omit the gauge if any size is unknown, because a partial sum would make the group look
    // emptier than it is.
    if let Some(bytes) = shards.iter().copied().sum::<Option<u64>>() {
        metrics.group_bytes.with_label_values(&labels).set(bytes as i64);
    }

    // A draining group's target size is zero.
    let capacity = match group.state {
        GroupState::Active => catalog.primary(group).capacity,
        GroupState::Draining => 0,
    };
    metrics.group_capacity.with_label_values(&labels).set(i64::from(capacity));
}

/// Sets the replica count and replay lag gauges of a group with standbys.
fn set_replication_gauges(app: &AppState, catalog: &Catalog, group: &Group, health: &GroupHealth) {
    let metrics = &app.metrics;
    let labels = [group.name.as_str()];
    metrics.group_has_primary.with_label_values(&labels).set(i64::from(health.has_primary));
    metrics.group_members.with_label_values(&labels).set(health.size() as i64);
    metrics.group_in_sync.with_label_values(&labels).set(health.available_in_sync() as i64);
    if health.owns_shards {
        metrics.group_write_quorum.with_label_values(&labels).set(i64::from(health.write_quorum));
    }

    for (member, lag) in app.status_cache.replay_lags(group.primary) {
        let Some(worker) = catalog.workers.get(&member) else { continue };
        let labels = [group.name.as_str(), worker.name.as_str()];
        metrics.lag_bytes.with_label_values(&labels).set(i64::try_from(lag.bytes).unwrap_or(i64::MAX));
        metrics.lag_seconds.with_label_values(&labels).set(lag.ms as f64 / 1_000.0);
    }
}

async fn openapi_json() -> Json<utoipa::openapi::OpenApi> {
    Json(crate::http::openapi())
}
