//! The admin handler that lists HNSW index builds, based on the agents' cached statuses.

use crate::http::extract::json::Json;
use crate::http::problem::ApiResult;
use crate::http::state::AppState;
use atoll_proto::ShardId;
use atoll_proto::api::admin::IndexBuildList;
use axum::extract::State;
use std::cmp::Reverse;

/// List the running and queued HNSW index builds.
#[utoipa::path(get, path = "/v1/admin/builds", tag = "admin",
    responses((status = 200, description = "The index builds", body = IndexBuildList)))]
pub(crate) async fn builds(State(app): State<AppState>) -> ApiResult<Json<IndexBuildList>> {
    let routing = app.node.routing_table();
    let mut list = IndexBuildList { builds: Vec::new(), unresponsive_workers: Vec::new() };

    for group in routing.catalog.groups.values() {
        if !app.status_cache.is_responsive(group.primary) {
            list.unresponsive_workers.push(routing.catalog.workers[&group.primary].name.to_string());
        }

        let Some(status) = app.status_cache.status(group.primary) else { continue };
        // The status may still list a shard that has moved away.
        let is_owned = |shard: ShardId| routing.shard(shard).is_some_and(|route| route.primary.worker == group.primary);
        list.builds.extend(status.builds.iter().filter(|build| build.shard.is_none_or(is_owned)).cloned());
    }

    list.builds.sort_by_key(|build| (build.state, Reverse(build.rows)));
    list.unresponsive_workers.sort_unstable();
    Ok(Json(list))
}
