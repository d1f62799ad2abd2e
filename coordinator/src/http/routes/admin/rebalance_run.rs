//! Admin handlers that start, pause, resume, cancel and show a rebalance run (the execution of a
//! plan). Any coordinator can record a request in the catalog, and the leader executes it.

use super::moves::move_info;
use super::propose::commit_command;
use crate::control::rebalance::can_acknowledge_writes;
use crate::http::extract::json::{Json, JsonBody};
use crate::http::extract::request_options::RequestOptions;
use crate::http::problem::ApiResult;
use crate::http::state::AppState;
use atoll_core::catalog::{Catalog, CatalogCommand};
use atoll_core::rebalance::{MAX_RUN_FAILURES, RebalanceRun, RequestedRunState, RunMove, RunMoveStatus, ShardMove};
use atoll_core::routing::RoutingTable;
use atoll_proto::MoveId;
use atoll_proto::api::problem::{Problem, ProblemCode};
use atoll_proto::api::rebalance::{
    ApplyPlanRequest, RebalanceRunState, RebalanceStatus, RunMoveCounts, RunMoveInfo, RunMoveState,
};
use atoll_proto::types::limits;
use axum::extract::State;

/// Apply a rebalance plan.
///
/// Send the request to the coordinator that computed the plan. The moves run in the background
/// while searches and writes continue.
#[utoipa::path(post, path = "/v1/admin/rebalance/apply", tag = "admin", request_body = ApplyPlanRequest,
    responses((status = 200, description = "The plan was accepted", body = RebalanceStatus)))]
pub(crate) async fn apply(
    State(app): State<AppState>,
    options: RequestOptions,
    body: JsonBody<ApplyPlanRequest>,
) -> ApiResult<Json<RebalanceStatus>> {
    let ApplyPlanRequest { plan_id, max_parallel_moves } = body.value;
    if !(1..=limits::MAX_PARALLEL_MOVES).contains(&max_parallel_moves) {
        let detail = format!("must be 1 to {}", limits::MAX_PARALLEL_MOVES);
        return Err(Problem::invalid("/max_parallel_moves", detail).into());
    }
    let Some(plan) = app.rebalancer.cached_plan(&plan_id) else {
        let detail = "plan not found: this coordinator retains only the last few plans that it computed; compute a \
             new plan on this coordinator";
        return Err(Problem::new(ProblemCode::OperationNotFound, detail).into());
    };

    let command = CatalogCommand::ApplyPlan {
        plan_id,
        planned_at: plan.summary.catalog_version,
        parallel: max_parallel_moves,
        moves: plan.moves.clone(),
    };
    commit_and_report(&app, options, command).await
}

/// Pause the rebalance.
///
/// No new moves start. Moves in progress continue.
#[utoipa::path(post, path = "/v1/admin/rebalance/pause", tag = "admin",
    responses((status = 200, description = "The run is paused", body = RebalanceStatus)))]
pub(crate) async fn pause(State(app): State<AppState>, options: RequestOptions) -> ApiResult<Json<RebalanceStatus>> {
    commit_and_report(&app, options, CatalogCommand::RequestRunState { requested: RequestedRunState::Pause }).await
}

/// Resume a paused rebalance.
#[utoipa::path(post, path = "/v1/admin/rebalance/resume", tag = "admin",
    responses((status = 200, description = "The run was resumed", body = RebalanceStatus)))]
pub(crate) async fn resume(State(app): State<AppState>, options: RequestOptions) -> ApiResult<Json<RebalanceStatus>> {
    commit_and_report(&app, options, CatalogCommand::RequestRunState { requested: RequestedRunState::Run }).await
}

/// Cancel the rebalance.
///
/// No new moves start, and moves in progress are rolled back. Shards that have already moved stay
/// where they are.
#[utoipa::path(post, path = "/v1/admin/rebalance/cancel", tag = "admin",
    responses((status = 200, description = "The cancellation was accepted", body = RebalanceStatus)))]
pub(crate) async fn cancel(State(app): State<AppState>, options: RequestOptions) -> ApiResult<Json<RebalanceStatus>> {
    commit_and_report(&app, options, CatalogCommand::RequestRunState { requested: RequestedRunState::Cancel }).await
}

/// Show the progress of the current or most recent rebalance.
#[utoipa::path(get, path = "/v1/admin/rebalance/status", tag = "admin",
    responses((status = 200, description = "The current or most recent run", body = RebalanceStatus)))]
pub(crate) async fn status(State(app): State<AppState>) -> Json<RebalanceStatus> {
    Json(run_status(&app))
}

async fn commit_and_report(
    app: &AppState,
    options: RequestOptions,
    command: CatalogCommand,
) -> ApiResult<Json<RebalanceStatus>> {
    commit_command(app, command, &options).await?;
    Ok(Json(run_status(app)))
}

fn run_status(app: &AppState) -> RebalanceStatus {
    let routing = app.node.routing_table();
    let Some(run) = &routing.catalog.rebalance else {
        return RebalanceStatus {
            plan_id: None,
            state: RebalanceRunState::None,
            max_parallel_moves: 0,
            counts: RunMoveCounts::default(),
            note: None,
            moves: Vec::new(),
        };
    };

    let RebalanceRun { plan_id, began_at: _, parallel: _, requested_state: _, failures: _, moves, scheduled: _ } = run;
    RebalanceStatus {
        plan_id: Some(plan_id.clone()),
        state: run.state(),
        max_parallel_moves: routing.catalog.max_parallel_moves(run),
        counts: count_moves(moves),
        note: run_note(app, &routing.catalog, run),
        moves: moves.iter().map(|run_move| run_move_info(app, &routing, run_move)).collect(),
    }
}

/// Explains why the run starts no further move, or returns `None` if nothing unusual blocks it.
fn run_note(app: &AppState, catalog: &Catalog, run: &RebalanceRun) -> Option<String> {
    if run.is_awaiting_window() {
        let hint = if catalog.schedule.as_ref().is_some_and(|stored| stored.policy.enabled) {
            "it continues at the next scheduled time; resume it to continue now"
        } else {
            "the schedule is disabled; resume or cancel the rebalance"
        };
        return Some(format!("the rebalance window has closed: {hint}"));
    }
    if run.state() == RebalanceRunState::Paused && run.failures >= MAX_RUN_FAILURES {
        return Some(format!("{} moves failed; check their errors, then resume or cancel", run.failures));
    }

    let has_capacity = run.moves_in_progress().count() < catalog.max_parallel_moves(run) as usize;
    let index = run.next_move().filter(|_| has_capacity)?;
    wait_reason(app, catalog, run.moves[index].planned)
}

/// Explains why the run's next move cannot start, or returns `None` if nothing blocks it.
fn wait_reason(app: &AppState, catalog: &Catalog, next: ShardMove) -> Option<String> {
    let mut groups = [next.from, next.to].into_iter().filter_map(|id| catalog.groups.get(&id));
    let unready = groups.find(|group| !group.has_stable_primary() || !can_acknowledge_writes(&app.status_cache, group));

    match unready {
        Some(group) if group.has_stable_primary() => {
            Some(format!("the next move is waiting until enough workers of group {} are in sync", group.name))
        }
        Some(group) => Some(format!("the next move is waiting until group {} has a new primary", group.name)),
        None => catalog.next_move_wait_reason(next).map(|reason| format!("the next move is waiting: {reason}")),
    }
}

fn count_moves(moves: &[RunMove]) -> RunMoveCounts {
    let mut counts = RunMoveCounts::default();
    for run_move in moves {
        counts.total += 1;
        let counter = match run_move.status {
            RunMoveStatus::Waiting => &mut counts.waiting,
            RunMoveStatus::InProgress(_) => &mut counts.in_progress,
            RunMoveStatus::Moved(_) => &mut counts.moved,
            RunMoveStatus::Cancelled(_) => &mut counts.cancelled,
            RunMoveStatus::Failed(..) => &mut counts.failed,
            RunMoveStatus::Skipped(_) | RunMoveStatus::DependencyFailed => &mut counts.skipped,
        };
        *counter += 1;
    }

    counts
}

fn run_move_info(app: &AppState, routing: &RoutingTable, run_move: &RunMove) -> RunMoveInfo {
    let (state, id, error): (RunMoveState, Option<MoveId>, Option<String>) = match &run_move.status {
        RunMoveStatus::Waiting => (RunMoveState::Waiting, None, None),
        RunMoveStatus::InProgress(id) => (RunMoveState::InProgress, Some(*id), None),
        RunMoveStatus::Moved(id) => (RunMoveState::Moved, Some(*id), None),
        RunMoveStatus::Cancelled(id) => (RunMoveState::Cancelled, Some(*id), None),
        RunMoveStatus::Failed(id, error) => (RunMoveState::Failed, Some(*id), Some(error.clone())),
        RunMoveStatus::Skipped(reason) => (RunMoveState::Skipped, None, Some(reason.to_string())),
        RunMoveStatus::DependencyFailed => {
            let error = "an earlier move that this one depends on did not complete; compute a new plan";
            (RunMoveState::Skipped, None, Some(error.to_owned()))
        }
    };

    let active_id = id.filter(|_| state == RunMoveState::InProgress);
    RunMoveInfo {
        shard: run_move.planned.shard,
        from: routing.catalog.group_name(run_move.planned.from),
        to: routing.catalog.group_name(run_move.planned.to),
        state,
        id,
        progress: active_id.and_then(|id| Some(move_info(app, routing, id, routing.catalog.moves.get(&id)?))),
        error,
    }
}
