//! Admin handlers that list, drain, reactivate and remove groups. A group is a primary and its
//! standbys, which hold the same shards. Draining only marks a group. A rebalance plan then moves
//! its shards away.

use super::cluster::role_name;
use super::propose::commit_command;
use crate::agents::AgentClient;
use crate::control::recovery::check_no_orphaned_rows;
use crate::http::extract::json::Json;
use crate::http::extract::request_options::RequestOptions;
use crate::http::extract::uri::{PathParams, QueryParams};
use crate::http::problem::{ApiError, ApiResult};
use crate::http::state::AppState;
use atoll_core::catalog::{CatalogCommand, CommandRejection, Group};
use atoll_core::routing::RoutingTable;
use atoll_proto::api::admin::{GroupInfo, GroupList, GroupState, MemberInfo, WalPositionInfo};
use atoll_proto::internal::replication::{ReplayLag, WalPosition};
use atoll_proto::internal::sql_access::{GroupRemoval, MEMBERSHIP_LEASE};
use atoll_proto::{Distribution, GroupId, WorkerId, error_chain};
use axum::extract::State;
use serde::Deserialize;
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::Instant;

/// Default timeout for comparing the copies of reference collections before a group is removed.
const DEFAULT_COMPARE_TIMEOUT: Duration = Duration::from_secs(20);
/// The longest wait for a removed group to revoke its SQL logins. Reference collections accept no writes meanwhile.
const REVOKE_TIMEOUT: Duration = Duration::from_secs(2);
/// Covers the age of a coordinator's contact with the quorum, and the delay with which an agent shows that
/// its lease has ended.
const LEASE_MARGIN: Duration = Duration::from_secs(5);

/// List groups.
#[utoipa::path(get, path = "/v1/admin/groups", tag = "admin",
    responses((status = 200, description = "The groups and their members", body = GroupList)))]
pub(crate) async fn groups(State(app): State<AppState>) -> ApiResult<Json<GroupList>> {
    Ok(Json(group_list(&app)))
}

/// Mark a group as draining.
///
/// A draining group receives no new shards, and rebalance plans move its shards away. This call
/// does not move anything.
#[utoipa::path(post, path = "/v1/admin/groups/{group}/drain", tag = "admin", params(("group" = String, Path)),
    responses((status = 200, description = "The group is draining", body = GroupInfo)))]
pub(crate) async fn drain(
    State(app): State<AppState>,
    PathParams(name): PathParams<String>,
    options: RequestOptions,
) -> ApiResult<Json<GroupInfo>> {
    set_state(&app, &name, options, GroupState::Draining).await
}

/// Make a draining group active again.
///
/// The group can receive shards again. Shards that have already left return only if a rebalance
/// plan moves them.
#[utoipa::path(post, path = "/v1/admin/groups/{group}/activate", tag = "admin", params(("group" = String, Path)),
    responses((status = 200, description = "The group is active", body = GroupInfo)))]
pub(crate) async fn activate(
    State(app): State<AppState>,
    PathParams(name): PathParams<String>,
    options: RequestOptions,
) -> ApiResult<Json<GroupInfo>> {
    set_state(&app, &name, options, GroupState::Active).await
}

/// Acknowledge that a group has lost writes.
///
/// This clears the group's `writes-lost` findings, and changes no data.
#[utoipa::path(post, path = "/v1/admin/groups/{group}/acknowledge-loss", tag = "admin",
    params(("group" = String, Path)),
    responses((status = 200, description = "The group has no unacknowledged loss", body = GroupInfo)))]
pub(crate) async fn acknowledge_loss(
    State(app): State<AppState>,
    PathParams(name): PathParams<String>,
    options: RequestOptions,
) -> ApiResult<Json<GroupInfo>> {
    let id = find_group_id(&app, &name)?;
    commit_command(&app, CatalogCommand::AcknowledgeLoss { group: id }, &options).await?;

    let routing = app.node.routing_table();
    let group = routing.catalog.groups.get(&id).ok_or_else(|| group_not_found(&name))?;
    Ok(Json(group_info(&app, &routing, id, group)))
}

#[derive(Debug, Deserialize, utoipa::IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(crate) struct RemoveGroupQuery {
    /// Declare the group's servers permanently lost, and abandon any move cleanup that is pending
    /// on them.
    #[serde(default)]
    lost: bool,
}

/// Remove a drained group and its workers permanently.
///
/// Returns the remaining groups.
#[utoipa::path(delete, path = "/v1/admin/groups/{group}", tag = "admin",
    params(("group" = String, Path), RemoveGroupQuery),
    responses((status = 200, description = "The remaining groups", body = GroupList)))]
pub(crate) async fn remove(
    State(app): State<AppState>,
    PathParams(name): PathParams<String>,
    QueryParams(query): QueryParams<RemoveGroupQuery>,
    options: RequestOptions,
) -> ApiResult<Json<GroupList>> {
    let id = find_group_id(&app, &name)?;
    let lost = query.lost;

    // Every group has a copy of each reference collection, and the oldest group's copy serves
    // reads. Before the next copy takes over, mark it stale if it is out of date.
    let stale_copies = if lost {
        app.node.routing_table().catalog.unmarked_stale_successors(id)
    } else {
        let deadline = options.deadline_or(DEFAULT_COMPARE_TIMEOUT);
        // A stale catalog could wrongly allow or reject the removal.
        app.node.catch_up(deadline).await?;

        let routing = app.node.routing_table();
        let catalog = &routing.catalog;
        if let Some(rejection) = catalog.check_group_removal(id, lost).or_else(|| catalog.check_last_in_sync_copy(id)) {
            return Err(rejection.into());
        }
        check_no_orphaned_rows(&app.node, &app.status_cache, id).await?;

        // The reference copies that will serve reads next may differ without being marked stale, if
        // a writer crashed between two copies.
        app.writer.references().diverged_copies_on_removal(id, deadline).await?
    };
    for (collection, group) in stale_copies {
        let groups = BTreeSet::from([group]);
        commit_command(&app, CatalogCommand::MarkCopiesStale { collection, groups }, &options).await?;
    }

    let removal = Box::pin(commit_removal(&app, id, lost, &options));
    if lost {
        removal.await?;
    } else {
        app.writer.references().with_writes_paused(id, removal).await?;
    }

    tracing::info!(group = name, %id, "group removed");
    Ok(Json(group_list(&app)))
}

/// Removes the group, and has its primary revoke the SQL logins, which could read stale reference
/// collections there. If its agent misses the message, waits until no link reads them any more.
async fn commit_removal(app: &AppState, id: GroupId, lost: bool, options: &RequestOptions) -> ApiResult<()> {
    let routing = app.node.routing_table();
    commit_command(app, CatalogCommand::RemoveGroup { id, lost }, options).await?;

    let catalog = &routing.catalog;
    let Some((cluster_id, group)) = catalog.cluster_id().zip(catalog.groups.get(&id)) else { return Ok(()) };
    let removal = GroupRemoval { cluster_id: cluster_id.to_owned(), group: id };

    let agents = AgentClient::with_relays(&app.node);
    let deadline = Instant::now() + REVOKE_TIMEOUT;
    let Err(error) = agents.report_group_removal(&catalog.primary(group).agent_url, &removal, deadline).await else {
        return Ok(());
    };

    tracing::info!(group = %group.name, error = error_chain(&error), "failed to report the removal to the group");
    if may_serve_links(&routing, id) {
        tokio::time::sleep(MEMBERSHIP_LEASE + LEASE_MARGIN).await;
    }
    Ok(())
}

/// Returns true if `atoll sql link` can have linked a reference collection on this group.
fn may_serve_links(routing: &RoutingTable, id: GroupId) -> bool {
    let mut distributions = routing.catalog.collections.values().map(|collection| collection.settings.distribution);
    let has_references = distributions.any(|distribution| distribution == Distribution::Reference);

    has_references
        && !routing.catalog.sql_logins.is_empty()
        && routing.reference().is_some_and(|route| route.group == id)
}

async fn set_state(
    app: &AppState,
    name: &str,
    options: RequestOptions,
    state: GroupState,
) -> ApiResult<Json<GroupInfo>> {
    let id = find_group_id(app, name)?;
    commit_command(app, CatalogCommand::SetGroupState { id, state }, &options).await?;

    let routing = app.node.routing_table();
    match routing.catalog.groups.get(&id) {
        Some(group) => Ok(Json(group_info(app, &routing, id, group))),
        None => Err(group_not_found(name)),
    }
}

pub(super) fn find_group_id(app: &AppState, name: &str) -> Result<GroupId, ApiError> {
    let routing = app.node.routing_table();
    let found = routing.catalog.groups.iter().find(|(_, group)| group.name.as_str() == name);
    found.map(|(id, _)| *id).ok_or_else(|| group_not_found(name))
}

pub(super) fn group_not_found(name: &str) -> ApiError {
    CommandRejection::NoSuchGroup { group: name.to_owned() }.into()
}

pub(crate) fn group_list(app: &AppState) -> GroupList {
    let routing = app.node.routing_table();
    let groups = routing.catalog.groups.iter().map(|(id, group)| group_info(app, &routing, *id, group));
    let mut groups: Vec<GroupInfo> = groups.collect();
    groups.sort_by(|a, b| a.group.cmp(&b.group));
    GroupList { groups }
}

pub(crate) fn group_info(app: &AppState, routing: &RoutingTable, id: GroupId, group: &Group) -> GroupInfo {
    let worker_name = |id: &WorkerId| routing.catalog.workers[id].name.to_string();
    let owned_shards = || routing.shards().iter().filter(|route| route.group == id);
    let lags = app.status_cache.replay_lags(group.primary);

    let member = |member: &WorkerId| {
        let member_status = app.status_cache.status(*member).and_then(|status| status.member.clone());
        // Lag is measured against the primary, so the primary's own lag is zero.
        let lag = if *member == group.primary { Some(ReplayLag::default()) } else { lags.get(member).copied() };
        let position = member_status.as_ref().and_then(|member_status| member_status.report.position);

        MemberInfo {
            restored: member_status.as_ref().is_some_and(|member_status| member_status.report.restored),
            worker: worker_name(member),
            role: role_name(*member == group.primary),
            up: app.status_cache.is_up(*member),
            lag_bytes: lag.map(|lag| lag.bytes),
            lag_seconds: lag.map(|lag| lag.ms as f64 / 1_000.0),
            position: position
                .map(|WalPosition { generation, lsn }| WalPositionInfo { generation, lsn: lsn.to_string() }),
            last_seen_seconds_ago: app.status_cache.last_seen_seconds_ago(*member),
        }
    };
    let shard_sizes = owned_shards().map(|route| app.status_cache.shard_size(&routing.catalog, route.shard));

    let replication = group.replication.as_ref();
    let leaving = replication.iter().flat_map(|state| &state.latest_size().leaving).map(worker_name).collect();

    GroupInfo {
        group: group.name.to_string(),
        state: group.state,
        generation: group.generation,
        primary: worker_name(&group.primary),
        phase: replication.map(|state| state.phase.name().to_owned()),
        replicas: group.replicas(),
        write_quorum: replication.map_or(1, |state| state.write_quorum),
        resizing: replication.is_some_and(|state| state.is_resizing()),
        leaving,
        in_sync: group.in_sync.iter().map(worker_name).collect(),
        members: group.members.iter().map(member).collect(),
        shards: owned_shards().count() as u32,
        bytes: shard_sizes.map(|size| Some(size?.bytes)).sum(),
    }
}
