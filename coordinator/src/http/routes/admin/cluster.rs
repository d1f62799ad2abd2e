//! Admin handlers for coordinator membership, and for listing workers, shards and findings.

use crate::http::extract::json::{Json, JsonBody};
use crate::http::extract::request_options::RequestOptions;
use crate::http::extract::uri::{PathParams, QueryParams};
use crate::http::problem::ApiResult;
use crate::http::state::AppState;
use atoll_proto::api::admin::{AddCoordinatorRequest, ClusterInfo, ShardInfo, ShardList, WorkerInfo, WorkerList};
use atoll_proto::api::finding::FindingList;
use atoll_proto::internal::agent::PostgresAddress;
use atoll_proto::types::shard_map::ShardRange;
use atoll_proto::{CoordinatorId, error_chain};
use atoll_raft::RequestOrigin;
use axum::extract::State;
use futures::future::join_all;
use serde::Deserialize;
use std::time::Duration;

/// Default timeout for adding or removing a coordinator.
const DEFAULT_MEMBERSHIP_TIMEOUT: Duration = Duration::from_secs(25);
/// A shard is reported as unavailable if its schema is still missing after this long.
const CUTOVER_RECHECK_DELAY: Duration = Duration::from_secs(1);

/// Show the coordinators, the leader and the state of the catalog.
#[utoipa::path(get, path = "/v1/admin/cluster", tag = "admin",
    responses((status = 200, description = "The cluster and its coordinators", body = ClusterInfo)))]
pub(crate) async fn cluster(State(app): State<AppState>) -> ApiResult<Json<ClusterInfo>> {
    Ok(Json(app.node.cluster_info()))
}

/// Promote a coordinator to a Raft voter.
///
/// The coordinator must already have requested to join the cluster. If the cluster already has 5
/// voters, the request succeeds but the coordinator stays a learner.
#[utoipa::path(post, path = "/v1/admin/coordinators", tag = "admin", request_body = AddCoordinatorRequest,
    responses((status = 200, description = "The coordinator is a voter", body = ClusterInfo)))]
pub(crate) async fn add_coordinator(
    State(app): State<AppState>,
    options: RequestOptions,
    body: JsonBody<AddCoordinatorRequest>,
) -> ApiResult<Json<ClusterInfo>> {
    let deadline = options.deadline_or(DEFAULT_MEMBERSHIP_TIMEOUT);
    app.node.add_coordinator(body.value.id, RequestOrigin::Direct, deadline).await?;
    Ok(Json(app.node.cluster_info()))
}

/// Remove a coordinator permanently.
///
/// Its ID is never reused.
#[utoipa::path(delete, path = "/v1/admin/coordinators/{id}", tag = "admin", params(("id" = u64, Path)),
    responses((status = 200, description = "The coordinator was removed", body = ClusterInfo)))]
pub(crate) async fn remove_coordinator(
    State(app): State<AppState>,
    PathParams(id): PathParams<u64>,
    options: RequestOptions,
) -> ApiResult<Json<ClusterInfo>> {
    let deadline = options.deadline_or(DEFAULT_MEMBERSHIP_TIMEOUT);
    app.node.remove_coordinator(CoordinatorId(id), RequestOrigin::Direct, deadline).await?;
    Ok(Json(app.node.cluster_info()))
}

/// List workers.
#[utoipa::path(get, path = "/v1/admin/workers", tag = "admin",
    responses((status = 200, description = "The workers", body = WorkerList)))]
pub(crate) async fn workers(State(app): State<AppState>) -> ApiResult<Json<WorkerList>> {
    let routing = app.node.routing_table();
    let catalog = &routing.catalog;

    let mut workers = Vec::new();
    for (id, worker) in &catalog.workers {
        let group = &catalog.groups[&worker.group];
        let status = app.status_cache.status(*id);
        // Prefer the agent's latest status, which is newer than its registration.
        let server_info =
            status.as_ref().and_then(|status| status.server_info.clone()).unwrap_or_else(|| worker.server_info.clone());
        let is_up = app.status_cache.is_up(*id);
        let disk = status.as_ref().and_then(|status| status.disk);
        // Only a primary measures its data. A standby's values are 0, or date from its time as a primary.
        let measured = status.as_ref().filter(|status| *id == group.primary && status.stats_age_seconds.is_some());

        workers.push(WorkerInfo {
            worker: worker.name.to_string(),
            group: group.name.to_string(),
            role: role_name(*id == group.primary),
            mode: worker.mode,
            up: is_up,
            version: worker.agent_version.release.clone(),
            postgres: server_info.version,
            pgvector: server_info.pgvector,
            bytes: measured.map(|status| status.bytes),
            disk_bytes: disk.map(|disk| disk.bytes),
            disk_free_bytes: disk.filter(|_| app.status_cache.is_responsive(*id)).map(|disk| disk.free_bytes),
            index_bytes: measured.filter(|_| is_up).map(|status| status.index_bytes()),
            memory_bytes: status.as_ref().and_then(|status| status.memory_bytes),
            location: worker.location.clone(),
            archives: worker.archives,
        });
    }

    workers.sort_by(|a, b| a.worker.cmp(&b.worker));
    Ok(Json(WorkerList { workers }))
}

#[derive(Debug, Deserialize, utoipa::IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(crate) struct ShardListQuery {
    /// List only the shards of this group.
    group: Option<String>,
}

/// List shards.
#[utoipa::path(get, path = "/v1/admin/shards", tag = "admin", params(ShardListQuery),
    responses((status = 200, description = "The shards and their groups", body = ShardList)))]
pub(crate) async fn shards(
    State(app): State<AppState>,
    QueryParams(ShardListQuery { group }): QueryParams<ShardListQuery>,
) -> ApiResult<Json<ShardList>> {
    let routing = app.node.routing_table();

    let mut shards = Vec::new();
    for route in routing.shards() {
        if group.as_ref().is_some_and(|group| **group != *route.group_name) {
            continue;
        }

        let size = app.status_cache.shard_size(&routing.catalog, route.shard);
        let compacted = app.status_cache.compacted_size(&routing.catalog, route.shard);
        let (namespace, ring_points) = match routing.catalog.shard_range(route.shard) {
            ShardRange::Ring { points, .. } => (None, Some(points.end - points.start)),
            ShardRange::Namespace { namespace, .. } => (Some(namespace), None),
        };
        shards.push(ShardInfo {
            shard: route.shard,
            group: route.group_name.to_string(),
            generation: route.generation,
            schema: route.schema.to_string(),
            namespace,
            ring_points,
            rows: size.map(|size| size.rows),
            bytes: size.map(|size| size.bytes),
            reclaimable_bytes: size.zip(compacted).map(|(size, compacted)| size.bytes.saturating_sub(compacted.bytes)),
            move_id: routing.catalog.active_move(route.shard).map(|(id, _)| id.0),
        });
    }

    Ok(Json(ShardList { shards }))
}

/// List the cluster's problems and risks, each with a suggested action.
#[utoipa::path(get, path = "/v1/admin/findings", tag = "admin",
    responses((status = 200, description = "The current findings", body = FindingList)))]
pub(crate) async fn findings(State(app): State<AppState>) -> ApiResult<Json<FindingList>> {
    let (servers, shards) = tokio::join!(unreachable_servers(&app), unavailable_shards(&app));

    let findings = app.findings.findings(servers, shards).await;
    Ok(Json(FindingList { findings }))
}

/// Returns the name and the connection error of each primary that is up according to its agent.
async fn unreachable_servers(app: &AppState) -> Vec<(String, String)> {
    let primaries = app.node.routing_table().primaries();
    let probes = primaries.iter().filter(|route| app.status_cache.is_up(route.worker)).map(async |route| {
        // `probe_connection` returns `Some` only for an unreachable server, so `?` skips the rest.
        let error = app.pools.probe_connection(route).await?;
        // If the worker went down during the probe, a separate finding reports that.
        if !app.status_cache.is_up(route.worker) {
            return None;
        }

        let PostgresAddress { host, port, .. } = route.connect_address();
        Some((route.name.clone(), format!("{host}:{port}: {}", error_chain(&*error))))
    });

    join_all(probes).await.into_iter().flatten().collect()
}

/// Returns the shards whose schemas have been missing for longer than a cutover normally takes.
async fn unavailable_shards(app: &AppState) -> Vec<u32> {
    let mut shards = retired_shards(app).await;
    if shards.is_empty() {
        return shards;
    }

    tokio::time::sleep(CUTOVER_RECHECK_DELAY).await;
    let still_retired = retired_shards(app).await;

    shards.retain(|shard| still_retired.contains(shard));
    shards
}

/// Returns the source shards whose schemas a move has renamed, although the catalog still routes to them.
async fn retired_shards(app: &AppState) -> Vec<u32> {
    let routing = app.node.routing_table();

    let mut checks = Vec::new();
    for job in routing.catalog.moves.values().filter(|job| job.is_open() && job.verified && !job.phase.has_switched()) {
        for route in job.sources.iter().filter_map(|source| routing.shard(source.shard)) {
            let pool = app.pools.pool(&route.primary);
            checks.push(async move { pool.lacks_schema(&route.schema).await.then_some(route.shard.0) });
        }
    }

    join_all(checks).await.into_iter().flatten().collect()
}

pub(super) fn role_name(is_primary: bool) -> String {
    if is_primary { "primary".to_owned() } else { "standby".to_owned() }
}
