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
use atoll_core::moves::{MoveJob, MoveSide};
use atoll_core::rebalance::ShardSize;
use atoll_core::routing::RoutingTable;
use atoll_proto::api::moves::{
    MAX_WRITE_PAUSE_MS_RANGE, MoveIndexProgress, MoveInfo, MoveList, MovePhase, MoveShard, StartMoveRequest,
};
use atoll_proto::api::problem::{Problem, ProblemCode};
use atoll_proto::internal::agent::MoveCapabilities;
use atoll_proto::internal::moves::MoveProgress;
use atoll_proto::{GroupId, MoveId, ShardId};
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
    check_max_write_pause(max_write_pause_ms)?;

    let routing = app.node.routing_table();
    let catalog = &routing.catalog;
    let to = find_target_group(catalog, &to)?;
    let target = &catalog.groups[&to];
    let source = catalog.placements.get(&shard).and_then(|placement| catalog.groups.get(&placement.group));

    let groups: Vec<&Group> = [Some(target), source].into_iter().flatten().collect();
    check_groups_available(&app, catalog, &groups)?;
    if let Some(source) = source
        && let Some(detail) = missing_capability(&app, catalog, source, MoveCapabilities::can_be_source)
    {
        return Err(Problem::invalid("/shard", detail).into());
    }
    if let Some(detail) = missing_capability(&app, catalog, target, MoveCapabilities::can_be_target) {
        return Err(Problem::invalid("/to", detail).into());
    }

    let command = CatalogCommand::StartMove { token: new_token(), shard, to, max_write_pause_ms };
    propose_job(&app, command, "/shard", &options).await
}

pub(super) fn check_max_write_pause(max_write_pause_ms: u32) -> ApiResult<()> {
    if !MAX_WRITE_PAUSE_MS_RANGE.contains(&max_write_pause_ms) {
        let min = MAX_WRITE_PAUSE_MS_RANGE.start();
        let max = MAX_WRITE_PAUSE_MS_RANGE.end();
        return Err(Problem::invalid("/max_write_pause_ms", format!("must be {min} to {max}")).into());
    }
    Ok(())
}

/// Resolves the group name in a request's field `to`.
pub(super) fn find_target_group(catalog: &Catalog, name: &str) -> ApiResult<GroupId> {
    let Some((id, _)) = catalog.groups.iter().find(|(_, group)| group.name.as_str() == name) else {
        let detail = format!("group {name} does not exist; GET /v1/admin/groups lists the groups");
        return Err(Problem::invalid("/to", detail).into());
    };
    Ok(*id)
}

/// Checks that the primary of each group is up and can acknowledge writes.
pub(super) fn check_groups_available(app: &AppState, catalog: &Catalog, groups: &[&Group]) -> ApiResult<()> {
    if let Some(group) = groups.iter().find(|group| !app.status_cache.was_up_recently(group.primary)) {
        let detail = format!(
            "the agent or PostgreSQL of worker {} is not responding, and a move needs both in group {}; \
             retry when atoll worker list shows the worker as up",
            catalog.primary(group).name,
            group.name
        );
        return Err(Problem::new(ProblemCode::ShardUnavailable, detail).into());
    }

    if let Some(group) = groups.iter().find(|group| !can_acknowledge_writes(&app.status_cache, group)) {
        let detail = format!(
            "too few workers of group {} are in sync to acknowledge writes, and a move writes to both \
             its source and its target; wait until atoll group list shows more workers in sync",
            group.name
        );
        return Err(Problem::new(ProblemCode::NotEnoughReplicas, detail).into());
    }

    Ok(())
}

/// Returns a random token, with which a proposal that is repeated starts only one job.
pub(super) fn new_token() -> String {
    format!("{:032x}", rand::random::<u128>())
}

/// Proposes a command that starts a job, and returns the job. `shard_pointer` is the JSON pointer to
/// the request's shard, or empty if the body names none.
pub(super) async fn propose_job(
    app: &AppState,
    command: CatalogCommand,
    shard_pointer: &str,
    options: &RequestOptions,
) -> ApiResult<Json<MoveInfo>> {
    match propose_command(app, command, options).await? {
        CommandOutcome::MoveStarted { id } => Ok(Json(find_move_info(app, id)?)),
        CommandOutcome::Rejected(
            rejection @ (CommandRejection::NoSuchShard { .. } | CommandRejection::AlreadyOwner { .. }),
        ) => Err(Problem::invalid(shard_pointer, rejection.to_string()).into()),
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
    let capabilities = app.status_cache.status(group.primary)?.move_capabilities?;
    if is_capable(capabilities) {
        return None;
    }

    let finding = move_capability_finding(catalog.primary(group).name.as_str(), capabilities)?;
    Some(format!("{}; {}", finding.detail, finding.action))
}

/// List moves and resharding jobs, newest first.
#[utoipa::path(get, path = "/v1/admin/moves", tag = "moves",
    responses((status = 200, description = "The moves", body = MoveList)))]
pub(crate) async fn list(State(app): State<AppState>) -> ApiResult<Json<MoveList>> {
    let routing = app.node.routing_table();
    let moves = routing.catalog.moves.iter().rev().map(|(id, job)| move_info(&app, &routing, *id, job));
    Ok(Json(MoveList { moves: moves.collect() }))
}

/// Show a move or a resharding job.
#[utoipa::path(get, path = "/v1/admin/moves/{id}", tag = "moves", params(("id" = u64, Path)),
    responses((status = 200, description = "The move's status", body = MoveInfo)))]
pub(crate) async fn show(State(app): State<AppState>, PathParams(id): PathParams<u64>) -> ApiResult<Json<MoveInfo>> {
    Ok(Json(find_move_info(&app, MoveId(id))?))
}

/// Cancel a move or a resharding job.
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
    app.findings.is_down(primary).then(|| format!("worker {name} is not responding (atoll doctor)"))
}

/// Describes the obstacles to an open job, or to its cleanup. Returns `None` if none is known.
fn wait_reason(app: &AppState, catalog: &Catalog, id: MoveId, job: &MoveJob) -> Option<String> {
    if job.phase == MovePhase::Planned {
        return catalog.move_wait_reason(id);
    }

    // An unreachable agent's last wait reason is stale, so report that it is unreachable instead.
    let reason_of = |group: GroupId| {
        unreachable_reason(app, catalog, group)
            .or_else(|| app.status_cache.move_progress(catalog, group, id)?.wait_reason)
    };

    if !job.is_reshard() {
        let reasons = [job.source_group(), job.target_group()].into_iter().filter_map(reason_of);
        return reasons.reduce(|first, second| format!("{first}; and on the target: {second}"));
    }

    let groups = &job.groups(MoveSide::Source) | &job.groups(MoveSide::Target);
    let describe = |group: GroupId| Some(format!("group {}: {}", catalog.group_name(group), reason_of(group)?));
    groups.into_iter().filter_map(describe).reduce(|first, second| format!("{first}; {second}"))
}

/// Returns the total size of the tables that a job copies. Shards that have not been counted are
/// omitted.
fn copied_size(app: &AppState, catalog: &Catalog, shards: &[MoveShard]) -> ShardSize {
    let mut total = ShardSize::default();
    for size in shards.iter().filter_map(|shard| app.status_cache.compacted_size(catalog, shard.shard)) {
        total.rows += size.rows;
        total.bytes += size.bytes;
    }
    total
}

/// Adds up the index builds of `group_count` target groups. A group without a report is at 0 %.
fn total_index_progress(reports: &[MoveProgress], group_count: usize) -> Option<MoveIndexProgress> {
    debug_assert!(reports.len() <= group_count, "each group has at most one report");

    let builds: Vec<MoveIndexProgress> = reports.iter().filter_map(|report| report.indexes).collect();
    if builds.is_empty() {
        return None;
    }

    let percent_sum: usize = builds.iter().map(|build| usize::from(build.percent)).sum();
    Some(MoveIndexProgress {
        done: builds.iter().map(|build| build.done).sum(),
        total: builds.iter().map(|build| build.total).sum(),
        percent: (percent_sum / group_count) as u8,
    })
}

/// Combines a job's catalog record with the latest progress from its source and target agents.
pub(crate) fn move_info(app: &AppState, routing: &RoutingTable, id: MoveId, job: &MoveJob) -> MoveInfo {
    let catalog: &Catalog = &routing.catalog;
    let reports_of = |side: MoveSide| -> Vec<MoveProgress> {
        job.groups(side).into_iter().filter_map(|group| app.status_cache.move_progress(catalog, group, id)).collect()
    };
    let source_reports = reports_of(MoveSide::Source);
    let target_reports = reports_of(MoveSide::Target);

    let move_shard = |shard: ShardId, group: GroupId| MoveShard { shard, group: catalog.group_name(group) };
    let sources: Vec<MoveShard> = job.sources.iter().map(|source| move_shard(source.shard, source.group)).collect();
    let targets: Vec<MoveShard> = job.targets.iter().map(|target| move_shard(target.shard, target.group)).collect();

    let has_moved = job.phase.has_switched();
    let ShardSize { rows, bytes } = copied_size(app, catalog, if has_moved { &targets } else { &sources });
    let rows_total = if has_moved { job.rows.unwrap_or(rows) } else { rows };
    let rows_done: u64 = target_reports.iter().filter_map(|report| report.rows).sum();
    let bytes_done: u64 = target_reports.iter().filter_map(|report| report.bytes).sum();
    let indexes = total_index_progress(&target_reports, job.groups(MoveSide::Target).len());

    MoveInfo {
        id,
        kind: job.kind,
        namespace: job.namespace.clone(),
        shard: job.shard(),
        from: catalog.group_name(job.source_group()),
        to: catalog.group_name(job.target_group()),
        sources,
        targets,
        phase: job.phase,
        rows_done: if has_moved { rows_total } else { rows_done.min(rows_total) },
        rows_total,
        bytes_done: if has_moved { bytes } else { bytes_done },
        bytes_total: bytes,
        indexes: indexes.filter(|_| !job.phase.is_terminal()),
        lag_bytes: source_reports.iter().filter_map(|report| report.lag_bytes).max(),
        write_pause_ms: job.write_pause_ms,
        // Until the target's copy is verified, `job.attempts` counts verification attempts, not
        // cutover attempts.
        attempts: if job.verified { job.attempts } else { 0 },
        // A finished move can still be waiting, as long as its cleanup is pending.
        waits: if job.is_open() { wait_reason(app, catalog, id, job) } else { None },
        error: job.error.clone(),
    }
}
