//! Admin handlers that start, show and cancel shard moves. Any coordinator can record a request in
//! the catalog, and the leader executes it.

use super::propose::{commit_command, propose_command};
use crate::control::rebalance::can_acknowledge_writes;
use crate::http::extract::json::{Json, JsonBody};
use crate::http::extract::request_options::RequestOptions;
use crate::http::extract::uri::PathParams;
use crate::http::problem::{ApiError, ApiResult};
use crate::http::state::AppState;
use atoll_core::catalog::{Catalog, CatalogCommand, CommandOutcome, CommandRejection, Group};
use atoll_core::diagnostics::move_capability_finding;
use atoll_core::diagnostics::reachability::UnreachableCause;
use atoll_core::moves::MoveJob;
use atoll_core::rebalance::ShardSize;
use atoll_core::routing::RoutingTable;
use atoll_proto::api::moves::{MAX_WRITE_PAUSE_MS_RANGE, MoveInfo, MoveList, MovePhase, StartMoveRequest};
use atoll_proto::api::problem::{Problem, ProblemCode};
use atoll_proto::internal::agent::MoveCapabilities;
use atoll_proto::internal::moves::MoveProgress;
use atoll_proto::{GroupId, MoveId};
use axum::extract::State;

/// Start moving a shard to another group.
///
/// The move runs in the background. Searches and writes continue, except for a brief write pause
/// when the target group takes over the shard (the cutover).
#[utoipa::path(post, path = "/v1/admin/moves", tag = "moves", request_body = StartMoveRequest,
    responses((status = 200, description = "The move was accepted", body = MoveInfo)))]
pub(crate) async fn start(
    State(app): State<AppState>,
    options: RequestOptions,
    body: JsonBody<StartMoveRequest>,
) -> ApiResult<Json<MoveInfo>> {
    let StartMoveRequest { shard, to, max_write_pause_ms } = body.value;
    if !MAX_WRITE_PAUSE_MS_RANGE.contains(&max_write_pause_ms) {
        let (min, max) = (MAX_WRITE_PAUSE_MS_RANGE.start(), MAX_WRITE_PAUSE_MS_RANGE.end());
        return Err(Problem::invalid("/max_write_pause_ms", format!("must be {min} to {max}")).into());
    }
    let routing = app.node.routing_table();
    let Some((to, target)) = routing.catalog.groups.iter().find(|(_, group)| group.name.as_str() == to) else {
        let detail = format!("group {to} does not exist; GET /v1/admin/groups lists the groups");
        return Err(Problem::invalid("/to", detail).into());
    };
    let source =
        routing.catalog.placements.get(&shard).and_then(|placement| routing.catalog.groups.get(&placement.group));
    let both_groups = || [Some(target), source].into_iter().flatten();
    if let Some(group) = both_groups().find(|group| !app.status_cache.was_up_recently(group.primary)) {
        let detail = format!(
            "the agent or PostgreSQL of worker {} is not responding, and a move needs both in group {}; \
             retry when atoll worker list shows the worker as up",
            routing.catalog.primary(group).name,
            group.name
        );
        return Err(Problem::new(ProblemCode::ShardUnavailable, detail).into());
    }
    if let Some(group) = both_groups().find(|group| !can_acknowledge_writes(&app.status_cache, group)) {
        let detail = format!(
            "too few workers of group {} are in sync to acknowledge writes, and a move writes to both \
             groups; wait until atoll group list shows more workers in sync",
            group.name
        );
        return Err(Problem::new(ProblemCode::NotEnoughReplicas, detail).into());
    }
    if let Some(detail) =
        source.and_then(|source| missing_capability(&app, &routing.catalog, source, MoveCapabilities::can_be_source))
    {
        return Err(Problem::invalid("/shard", detail).into());
    }
    if let Some(detail) = missing_capability(&app, &routing.catalog, target, MoveCapabilities::can_be_target) {
        return Err(Problem::invalid("/to", detail).into());
    }
    let token = format!("{:032x}", rand::random::<u128>());
    let command = CatalogCommand::StartMove { token, shard, to: *to, max_write_pause_ms };
    match propose_command(&app, command, &options).await? {
        CommandOutcome::MoveStarted { id } => Ok(Json(find_move_info(&app, id)?)),
        CommandOutcome::Rejected(
            rejection @ (CommandRejection::NoSuchShard { .. } | CommandRejection::AlreadyOwner { .. }),
        ) => Err(Problem::invalid("/shard", rejection.to_string()).into()),
        CommandOutcome::Rejected(
            rejection @ (CommandRejection::GroupDraining { .. } | CommandRejection::NoSuchGroup { .. }),
        ) => Err(Problem::invalid("/to", rejection.to_string()).into()),
        CommandOutcome::Rejected(rejection) => Err(rejection.into()),
        other @ (CommandOutcome::Done
        | CommandOutcome::Unchanged
        | CommandOutcome::CoordinatorAdded { .. }
        | CommandOutcome::WorkerRegistered { .. }
        | CommandOutcome::CollectionPut { .. }) => {
            Err(Problem::new(ProblemCode::Internal, format!("unexpected outcome: {other:?}")).into())
        }
    }
}

/// Describes the capability that the group's primary lacks for its role in a move, and the fix.
/// Returns `None` unless its agent has reported a missing capability.
fn missing_capability(
    app: &AppState,
    catalog: &Catalog,
    group: &Group,
    is_capable: fn(MoveCapabilities) -> bool,
) -> Option<String> {
    let capabilities =
        app.status_cache.status(group.primary)?.move_capabilities.filter(|capabilities| !is_capable(*capabilities))?;
    let finding = move_capability_finding(catalog.primary(group).name.as_str(), capabilities)?;
    Some(format!("{}; {}", finding.detail, finding.action))
}

/// List moves, newest first.
#[utoipa::path(get, path = "/v1/admin/moves", tag = "moves",
    responses((status = 200, description = "The moves", body = MoveList)))]
pub(crate) async fn list(State(app): State<AppState>) -> ApiResult<Json<MoveList>> {
    let routing = app.node.routing_table();
    let moves = routing.catalog.moves.iter().rev().map(|(id, job)| move_info(&app, &routing, *id, job));
    Ok(Json(MoveList { moves: moves.collect() }))
}

/// Show a move.
#[utoipa::path(get, path = "/v1/admin/moves/{id}", tag = "moves", params(("id" = u64, Path)),
    responses((status = 200, description = "The move's status", body = MoveInfo)))]
pub(crate) async fn show(State(app): State<AppState>, PathParams(id): PathParams<u64>) -> ApiResult<Json<MoveInfo>> {
    Ok(Json(find_move_info(&app, MoveId(id))?))
}

/// Cancel a move.
///
/// The move is rolled back in the background. It can be cancelled only until the target group owns
/// the shard.
#[utoipa::path(post, path = "/v1/admin/moves/{id}/cancel", tag = "moves", params(("id" = u64, Path)),
    responses((status = 200, description = "The cancellation was accepted", body = MoveInfo)))]
pub(crate) async fn cancel(
    State(app): State<AppState>,
    PathParams(id): PathParams<u64>,
    options: RequestOptions,
) -> ApiResult<Json<MoveInfo>> {
    let id = MoveId(id);
    commit_command(&app, CatalogCommand::CancelMove { id }, &options).await?;
    Ok(Json(find_move_info(&app, id)?))
}

fn find_move_info(app: &AppState, id: MoveId) -> Result<MoveInfo, ApiError> {
    let routing = app.node.routing_table();
    match routing.catalog.moves.get(&id) {
        Some(job) => Ok(move_info(app, &routing, id, job)),
        None => Err(CommandRejection::NoSuchMove { id }.into()),
    }
}

/// Explains why the leader cannot send commands to the group's primary. Returns `None` if no
/// obstacle is known.
fn unreachable_reason(app: &AppState, catalog: &Catalog, group: GroupId) -> Option<String> {
    let primary = catalog.groups.get(&group)?.primary;
    let name = &catalog.workers.get(&primary)?.name;
    Some(match app.findings.unreachable_cause(primary)? {
        UnreachableCause::Down => format!("worker {name} is not responding (atoll doctor)"),
        UnreachableCause::LeaderPartitioned(id) => {
            format!("the leader, coordinator {id}, cannot reach worker {name} (atoll doctor)")
        }
    })
}

/// Combines a move's catalog record with the latest progress from its source and target agents.
pub(crate) fn move_info(app: &AppState, routing: &RoutingTable, id: MoveId, job: &MoveJob) -> MoveInfo {
    let progress_of = |group| app.status_cache.move_progress(&routing.catalog, group, id);
    let size = routing.catalog.movable_shard_size(|collection| app.status_cache.size(Some(job.shard), collection));
    let ShardSize { rows, bytes } = size.unwrap_or_default();
    let (source, target) = (progress_of(job.from), progress_of(job.to));
    // An unreachable agent's last wait reason is stale, so report that it is unreachable instead.
    let wait_reason_of = |group, progress: &Option<MoveProgress>| {
        unreachable_reason(app, &routing.catalog, group).or_else(|| progress.as_ref()?.wait_reason.clone())
    };
    let waits = if job.phase == MovePhase::Planned {
        routing.catalog.move_wait_reason(id)
    } else {
        // A finished move can still be waiting, as long as its cleanup is pending.
        let reasons = wait_reason_of(job.from, &source).into_iter().chain(wait_reason_of(job.to, &target));
        reasons.reduce(|first, second| format!("{first}; and on the target: {second}")).filter(|_| job.is_open())
    };
    let has_moved = job.phase.has_switched();
    let rows_total = if has_moved { job.rows.unwrap_or(rows) } else { rows };
    let rows_done = target.as_ref().and_then(|progress| progress.rows).unwrap_or(0);
    let bytes_done = target.as_ref().and_then(|progress| progress.bytes).unwrap_or(0);
    MoveInfo {
        id,
        shard: job.shard,
        from: routing.catalog.group_name(job.from),
        to: routing.catalog.group_name(job.to),
        phase: job.phase,
        rows_done: if has_moved { rows_total } else { rows_done.min(rows_total) },
        rows_total,
        bytes_done: if has_moved { bytes } else { bytes_done },
        bytes_total: bytes,
        indexes: target.and_then(|progress| progress.indexes).filter(|_| !job.phase.is_terminal()),
        lag_bytes: source.and_then(|progress| progress.lag_bytes),
        write_pause_ms: job.write_pause_ms,
        // Until the target's copy is verified, `job.attempts` counts verification attempts, not
        // cutover attempts.
        attempts: if job.verified { job.attempts } else { 0 },
        waits,
        error: job.error.clone(),
    }
}
