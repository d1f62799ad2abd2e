//! Admin handlers for coordinator membership, and for listing workers, shards and findings.

use crate::http::extract::json::{Json, JsonBody};
use crate::http::extract::request_options::RequestOptions;
use crate::http::extract::uri::{PathParams, QueryParams};
use crate::http::problem::ApiResult;
use crate::http::state::AppState;
use crate::raft::RequestOrigin;
use atoll_proto::api::admin::{AddCoordinatorRequest, ClusterInfo, ShardInfo, ShardList, WorkerInfo, WorkerList};
use atoll_proto::api::finding::FindingList;
use atoll_proto::internal::agent::PostgresAddress;
use atoll_proto::types::shard_map::ShardRange;
use atoll_proto::{CoordinatorId, Generation, WorkerId, error_chain};
use axum::extract::State;
use futures::future::join_all;
use serde::Deserialize;
use std::time::Duration;

/// Default timeout for adding or removing a coordinator.
const DEFAULT_MEMBERSHIP_TIMEOUT: Duration = Duration::from_secs(25);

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
    app.node
        .add_coordinator(body.value.id, RequestOrigin::Direct, options.deadline_or(DEFAULT_MEMBERSHIP_TIMEOUT))
        .await?;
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
    app.node
        .remove_coordinator(CoordinatorId(id), RequestOrigin::Direct, options.deadline_or(DEFAULT_MEMBERSHIP_TIMEOUT))
        .await?;
    Ok(Json(app.node.cluster_info()))
}

/// List workers.
#[utoipa::path(get, path = "/v1/admin/workers", tag = "admin",
    responses((status = 200, description = "The workers", body = WorkerList)))]
pub(crate) async fn workers(State(app): State<AppState>) -> ApiResult<Json<WorkerList>> {
    let routing = app.node.routing_table();
    let catalog = &routing.catalog;
    let worker_info = |(id, worker): (&WorkerId, &atoll_core::catalog::Worker)| {
        let group = &catalog.groups[&worker.group];
        let status = app.status_cache.status(*id);
        // Prefer the agent's latest status, which is newer than its registration.
        let server_info =
            status.as_ref().and_then(|status| status.server_info.clone()).unwrap_or_else(|| worker.server_info.clone());
        WorkerInfo {
            worker: worker.name.to_string(),
            group: group.name.to_string(),
            role: role_name(*id == group.primary),
            mode: worker.mode,
            up: app.status_cache.is_up(*id),
            postgres: server_info.version,
            pgvector: server_info.pgvector,
            bytes: status.map_or(0, |status| status.bytes),
        }
    };
    let mut workers: Vec<WorkerInfo> = catalog.workers.iter().map(worker_info).collect();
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
    let selected =
        routing.shards().iter().filter(|route| group.as_ref().is_none_or(|group| **group == *route.group_name));
    let shards = selected.map(|route| {
        let size = app.status_cache.shard_size(&routing.catalog, route.shard);
        let generation: Generation = route.generation;
        let (namespace, ring_points) = match routing.catalog.shard_range(route.shard) {
            ShardRange::Ring { points, .. } => (None, Some(points.end - points.start)),
            ShardRange::Namespace { namespace, .. } => (Some(namespace), None),
        };
        ShardInfo {
            shard: route.shard,
            group: route.group_name.to_string(),
            generation,
            schema: route.schema.to_string(),
            namespace,
            ring_points,
            rows: size.map(|size| size.rows),
            bytes: size.map(|size| size.bytes),
            move_id: routing.catalog.active_move(route.shard).map(|(id, _)| id.0),
        }
    });
    Ok(Json(ShardList { shards: shards.collect() }))
}

/// List the cluster's problems and risks, each with a suggested action.
#[utoipa::path(get, path = "/v1/admin/findings", tag = "admin",
    responses((status = 200, description = "The current findings", body = FindingList)))]
pub(crate) async fn findings(State(app): State<AppState>) -> ApiResult<Json<FindingList>> {
    let primaries = app.node.routing_table().primaries();
    let probes = primaries.iter().filter(|route| app.status_cache.is_up(route.worker)).map(async |route| {
        // `probe_connection` returns `Some` only for an unreachable server, so `?` skips the rest.
        let error = app.pools.probe_connection(route).await?;
        let PostgresAddress { host, port, .. } = route.connect_address();
        // If the worker went down during the probe, a separate finding reports that.
        app.status_cache
            .is_up(route.worker)
            .then(|| (route.name.clone(), format!("{host}:{port}: {}", error_chain(&*error))))
    });
    let unreachable = join_all(probes).await.into_iter().flatten().collect();
    Ok(Json(FindingList { findings: app.findings.findings(unreachable).await }))
}

pub(super) fn role_name(is_primary: bool) -> String {
    if is_primary { "primary".to_owned() } else { "standby".to_owned() }
}
