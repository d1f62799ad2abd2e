//! For machines that look after this one: health, readiness, metrics, version, and the API's own description.

use super::json::Json;
use super::state::App;
use atoll_core::catalog::{Catalog, Group};
use atoll_core::findings::{KnownGroup, findings};
use atoll_core::rebalance::ShardSize;
use atoll_proto::GroupId;
use atoll_proto::admin::{GroupState, Readiness, VersionInfo};
use axum::Router;
use axum::extract::State;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

/// Whether the process is up.
#[utoipa::path(get, path = "/healthz", tag = "service", responses((status = 200, description = "It is", body = String, content_type = "text/plain")))]
pub(super) async fn healthz() -> &'static str {
    "ok\n"
}

/// Whether requests will be served: a view of the catalog, shards placed, a member of every group in reach, no primary that only others reach, and a first connection to PostgreSQL.
#[utoipa::path(get, path = "/readyz", tag = "service",
    responses((status = 200, body = Readiness), (status = 503, description = "Not yet, or not any more", body = Readiness)))]
pub(super) async fn readyz(State(app): State<App>) -> Response {
    let mut reasons = not_ready_because(&app);
    // With a wrong password or authority it would take its share of the requests, and fail them all.
    if reasons.is_empty() && !app.workers.have_connected(&app.node.view()).await {
        reasons.push("it gets no connection to a worker's PostgreSQL: `atoll doctor` tells why".to_owned());
    }
    let status = if reasons.is_empty() { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    (status, Json(Readiness { ready: reasons.is_empty(), reasons })).into_response()
}

fn not_ready_because(app: &App) -> Vec<String> {
    let view = app.node.view();
    if app.leaving.load(Ordering::Relaxed) {
        return vec!["it was told to stop".to_owned()];
    }
    let mut reasons = Vec::new();
    let Some(cluster) = &view.catalog.cluster else {
        return vec!["the catalog is not loaded yet".to_owned()];
    };
    if !view.is_placed() {
        let registered = view.catalog.full_groups().count();
        reasons.push(format!("{registered} of {} groups have registered", cluster.initial_groups));
    }
    if !app.node.has_caught_up() {
        reasons.push("the catalog's leader has not been heard of yet".to_owned());
    }
    let out_of_reach = app.findings.out_of_reach();
    for group in view.catalog.groups.values() {
        if out_of_reach.contains(&group.primary) {
            reasons.push(format!("other coordinators hear the primary of group {}, and this one does not", group.name));
        } else if !group.members.iter().any(|member| app.board.was_up_lately(*member)) {
            reasons.push(format!("no worker of group {} answers", group.name));
        }
    }
    reasons
}

/// Name and version of the program.
#[utoipa::path(get, path = "/version", tag = "service", responses((status = 200, body = VersionInfo)))]
pub(super) async fn version() -> Json<VersionInfo> {
    Json(VersionInfo { name: "atoll".to_owned(), version: env!("CARGO_PKG_VERSION").to_owned() })
}

/// What is no JSON: metrics and the API's own description.
pub(super) fn untyped_routes(app: App) -> Router {
    Router::new().route("/metrics", get(metrics)).route("/openapi.json", get(openapi_json)).with_state(app)
}

async fn metrics(State(app): State<App>) -> Response {
    let _alone = app.metrics.scraping.lock().await;
    ([(header::CONTENT_TYPE, "text/plain; version=0.0.4")], scrape(&app)).into_response()
}

/// Measures what is so at this moment, and gives it with all that was counted. Who asks holds `scraping`.
fn scrape(app: &App) -> String {
    let metrics = &app.metrics;
    // A worker or a group that was removed has no figures.
    for of_something in [
        &metrics.connections_active,
        &metrics.connections_idle,
        &metrics.connections_max,
        &metrics.connections_waiting,
        &metrics.worker_up,
        &metrics.group_shards,
        &metrics.group_bytes,
        &metrics.group_weighed,
        &metrics.group_capacity,
        &metrics.group_has_primary,
        &metrics.group_members,
        &metrics.group_in_sync,
        &metrics.group_copies,
        &metrics.lag_bytes,
        &metrics.findings,
    ] {
        of_something.reset();
    }
    metrics.lag_seconds.reset();
    metrics.recall_estimate.reset();
    for gauge in app.workers.gauges() {
        let labels = [gauge.worker.as_str()];
        metrics.connections_active.with_label_values(&labels).set(gauge.active as i64);
        metrics.connections_idle.with_label_values(&labels).set(gauge.idle as i64);
        metrics.connections_max.with_label_values(&labels).set(gauge.max as i64);
        metrics.connections_waiting.with_label_values(&labels).set(gauge.waiting as i64);
    }
    let view = app.node.view();
    let mut held: BTreeMap<GroupId, Vec<[Option<u64>; 2]>> = BTreeMap::new();
    for route in view.shards() {
        let size = app.board.shard_size(&view.catalog, route.shard);
        let copied = ShardSize::copied(&view.catalog, |collection| app.board.size(Some(route.shard), collection));
        held.entry(route.group).or_default().push([size, copied].map(|known| known.map(|size| size.bytes)));
        let Some(size) = size else { continue };
        let shard = route.shard.to_string();
        metrics.shard_rows.with_label_values(&[shard.as_str()]).set(size.rows as i64);
        metrics.shard_bytes.with_label_values(&[shard.as_str()]).set(size.bytes as i64);
    }
    let known = app.findings.known();
    for (id, group) in &view.catalog.groups {
        measure_group(app, &view.catalog, group, &held.remove(id).unwrap_or_default());
        if let Some(known) = known.replicated.iter().find(|known| known.name == group.name.as_str()) {
            measure_replication(app, &view.catalog, group, known);
        }
    }
    for (id, worker) in &view.catalog.workers {
        metrics.worker_up.with_label_values(&[worker.name.as_str()]).set(i64::from(app.board.is_up(*id)));
    }
    for (collection, profile, recall) in app.searcher.recall_estimates(&view) {
        metrics.recall_estimate.with_label_values(&[collection.as_str(), profile.word()]).set(recall);
    }
    metrics.keep_collections(|name| view.catalog.collections.values().any(|one| one.name.as_str() == name));
    for finding in findings(&known) {
        let (code, severity) = (finding.code.to_string(), finding.severity.to_string());
        metrics.findings.with_label_values(&[code.as_str(), severity.as_str()]).inc();
    }
    let moves = view.catalog.moves.values().filter(|job| !job.phase.is_over());
    metrics.moves_active.set(moves.count() as i64);
    metrics.cache_bytes.set(app.searcher.cache_bytes() as i64);
    metrics.catalog_version.set(view.version.0 as i64);
    metrics.leader.set(i64::from(app.node.is_able_leader()));
    if let Ok(disk) = rustix::fs::statvfs(&app.data_dir) {
        let bytes = |blocks: u64| blocks.saturating_mul(disk.f_frsize) as i64;
        metrics.disk_bytes.set(bytes(disk.f_blocks));
        // What only root may take is not free.
        metrics.disk_free_bytes.set(bytes(disk.f_bavail));
    }
    metrics.render()
}

/// What a group holds, by the bytes of each of its shards, and should.
fn measure_group(app: &App, catalog: &Catalog, group: &Group, shards: &[[Option<u64>; 2]]) {
    let (metrics, labels) = (&app.metrics, [group.name.as_str()]);
    metrics.group_shards.with_label_values(&labels).set(shards.len() as i64);
    // One that was not counted would make the group seem emptier than it is.
    if let Some(bytes) = shards.iter().map(|[all, _]| *all).sum::<Option<u64>>() {
        metrics.group_bytes.with_label_values(&labels).set(bytes as i64);
    }
    if let Some(bytes) = shards.iter().map(|[_, copied]| *copied).sum::<Option<u64>>() {
        metrics.group_weighed.with_label_values(&labels).set(bytes as i64);
    }
    // One that is being emptied should hold nothing.
    let capacity = match group.state {
        GroupState::Active => catalog.primary(group).capacity,
        GroupState::Draining => 0,
    };
    metrics.group_capacity.with_label_values(&labels).set(i64::from(capacity));
}

/// A group with standbys: who could take over, and how far each lies behind.
fn measure_replication(app: &App, catalog: &Catalog, group: &Group, known: &KnownGroup) {
    let (metrics, labels) = (&app.metrics, [group.name.as_str()]);
    metrics.group_has_primary.with_label_values(&labels).set(i64::from(known.has_primary));
    metrics.group_members.with_label_values(&labels).set(known.size() as i64);
    metrics.group_in_sync.with_label_values(&labels).set(known.in_sync() as i64);
    if known.owns_shards {
        metrics.group_copies.with_label_values(&labels).set(i64::from(known.copies));
    }
    for (member, lag) in app.board.lags(group.primary) {
        let Some(worker) = catalog.workers.get(&member) else { continue };
        let labels = [group.name.as_str(), worker.name.as_str()];
        metrics.lag_bytes.with_label_values(&labels).set(i64::try_from(lag.bytes).unwrap_or(i64::MAX));
        metrics.lag_seconds.with_label_values(&labels).set(lag.ms as f64 / 1_000.0);
    }
}

async fn openapi_json() -> Json<utoipa::openapi::OpenApi> {
    Json(super::openapi())
}
