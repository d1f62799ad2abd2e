//! The admin handler that changes the number of a group's workers.

use super::groups::{find_group_id, group_info, group_not_found};
use super::propose::{DEFAULT_PROPOSE_TIMEOUT, commit_command};
use crate::agents::AgentClient;
use crate::http::extract::json::{Json, JsonBody};
use crate::http::extract::request_options::RequestOptions;
use crate::http::extract::uri::PathParams;
use crate::http::problem::ApiResult;
use crate::http::state::AppState;
use atoll_core::catalog::{Catalog, CatalogCommand, CommandRejection, Group};
use atoll_core::failover::plan_size;
use atoll_proto::api::admin::{GroupInfo, ResizeGroupRequest, WorkerMode};
use atoll_proto::api::problem::{Problem, ProblemCode};
use atoll_proto::internal::replication::{GroupSize, ReplicaId};
use atoll_proto::types::limits::MAX_REPLICAS;
use atoll_proto::{WorkerId, error_chain};
use axum::extract::State;
use std::collections::BTreeSet;
use tokio::time::Instant;

/// Change the number of a group's workers.
///
/// The group keeps serving. A larger group admits further agents that name it, and a smaller one
/// removes standbys permanently. The change continues after the response, and is complete when
/// `resizing` is false. A new request replaces an unfinished one.
#[utoipa::path(patch, path = "/v1/admin/groups/{group}", tag = "admin", params(("group" = String, Path)),
    request_body = ResizeGroupRequest,
    responses((status = 200, description = "The change was accepted", body = GroupInfo)))]
pub(crate) async fn resize(
    State(app): State<AppState>,
    PathParams(name): PathParams<String>,
    options: RequestOptions,
    body: JsonBody<ResizeGroupRequest>,
) -> ApiResult<Json<GroupInfo>> {
    let ResizeGroupRequest { replicas, remove } = &body.value;
    if !(1..=MAX_REPLICAS).contains(replicas) {
        return Err(Problem::invalid("/replicas", format!("must be 1 to {MAX_REPLICAS}, got {replicas}")).into());
    }

    // A stale catalog could choose the wrong workers to remove.
    let deadline = options.deadline_or(DEFAULT_PROPOSE_TIMEOUT);
    app.node.catch_up(deadline).await?;

    let id = find_group_id(&app, &name)?;
    let catalog = app.node.routing_table().catalog.clone();
    let group = catalog.groups.get(&id).ok_or_else(|| group_not_found(&name))?;
    let named = find_members(&catalog, group, remove)?;

    let (primary, size) = match &group.replication {
        Some(state) => (state.primary, plan_size(state, *replicas, named, |worker| app.status_cache.is_up(worker))),
        None if *replicas == 1 => return Ok(Json(group_info(&app, &app.node.routing_table(), id, group))),
        None => (fetch_replica_id(&app, &catalog, group, deadline).await?, GroupSize::of(*replicas)),
    };

    tracing::info!(group = name, ?size, "resizing the group");
    commit_command(&app, CatalogCommand::ResizeGroup { id, primary, size }, &options).await?;

    let routing = app.node.routing_table();
    let group = routing.catalog.groups.get(&id).ok_or_else(|| group_not_found(&name))?;
    Ok(Json(group_info(&app, &routing, id, group)))
}

/// Looks up the members to remove. At least one other must remain.
fn find_members(catalog: &Catalog, group: &Group, names: &[String]) -> ApiResult<BTreeSet<WorkerId>> {
    let mut members = BTreeSet::new();
    for (index, name) in names.iter().enumerate() {
        let Some(member) = group.members.iter().find(|id| catalog.workers[id].name.as_str() == name) else {
            let detail = format!("{name} is not a member of group {}; omit it if it is already removed", group.name);
            return Err(Problem::invalid(format!("/remove/{index}"), detail).into());
        };
        members.insert(*member);
    }

    if members.len() == group.members.len() {
        let detail = "must leave at least one member that has the data: add the new workers first, or see \
             `atoll group drain --help`";
        return Err(Problem::invalid("/remove", detail).into());
    }
    Ok(members)
}

/// Asks the only worker of a group for the ID of its data directory.
async fn fetch_replica_id(app: &AppState, catalog: &Catalog, group: &Group, deadline: Instant) -> ApiResult<ReplicaId> {
    let worker = catalog.primary(group);
    if worker.mode == WorkerMode::External {
        return Err(CommandRejection::ReplicationUnsupported { name: worker.name.to_string() }.into());
    }

    let agents = AgentClient::new(app.node.client().clone());
    let report = agents.member_report(&worker.agent_url, deadline).await.map_err(|error| {
        let cause = error_chain(&error);
        let detail = format!("worker {} must be up before it can get standbys: {cause}", worker.name);
        Problem::new(ProblemCode::ShardUnavailable, detail)
    })?;

    Ok(report.replica)
}
