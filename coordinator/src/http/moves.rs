//! Moves of shards: begun, shown, cancelled. The leader drives them, whoever was asked.

use super::json::{Body, Json};
use super::problem::{Answer, ApiError};
use super::record::{proposed, record};
use super::state::App;
use super::terms::Terms;
use super::uri::InPath;
use crate::rebalance::acknowledges;
use atoll_core::catalog::{Catalog, Command, Group, Outcome, Refusal};
use atoll_core::findings::cannot_move;
use atoll_core::moves::MoveJob;
use atoll_core::reach::Silence;
use atoll_core::rebalance::ShardSize;
use atoll_core::routing::RoutingTable;
use atoll_proto::agent::MoveFacts;
use atoll_proto::moves::{MoveInfo, MoveList, MovePhase, MoveSeen, StartMove, WRITE_PAUSE_MS_RANGE};
use atoll_proto::problem::{Problem, ProblemCode};
use atoll_proto::{GroupId, MoveId};
use axum::extract::State;

/// Begin to move a shard to another group. Searches and writes go on.
#[utoipa::path(post, path = "/v1/admin/moves", tag = "moves", request_body = StartMove,
    responses((status = 200, description = "It is recorded and will be carried out", body = MoveInfo)))]
pub(super) async fn start(State(app): State<App>, terms: Terms, body: Body<StartMove>) -> Answer<Json<MoveInfo>> {
    let StartMove { shard, to, max_write_pause_ms } = body.value;
    if !WRITE_PAUSE_MS_RANGE.contains(&max_write_pause_ms) {
        let (least, most) = (WRITE_PAUSE_MS_RANGE.start(), WRITE_PAUSE_MS_RANGE.end());
        return Err(Problem::invalid("/max_write_pause_ms", format!("{least} to {most}")).into());
    }
    let view = app.node.view();
    let Some((to, taker)) = view.catalog.groups.iter().find(|(_, group)| group.name.as_str() == to) else {
        let detail = format!("there is no group {to}; GET /v1/admin/groups lists them");
        return Err(Problem::invalid("/to", detail).into());
    };
    let owner = view.catalog.placements.get(&shard).and_then(|placement| view.catalog.groups.get(&placement.group));
    let both = || [Some(taker), owner].into_iter().flatten();
    if let Some(group) = both().find(|group| !app.board.was_up_lately(group.primary)) {
        let detail = format!(
            "the agent or the PostgreSQL of worker {} does not answer, and a move needs both in group {}; try again when atoll \
             worker list shows it up",
            view.catalog.primary(group).name,
            group.name
        );
        return Err(Problem::new(ProblemCode::ShardUnavailable, detail).into());
    }
    if let Some(group) = both().find(|group| !acknowledges(&app.board, group)) {
        let detail = format!(
            "too few workers of group {} are in sync to acknowledge writes, and a move writes on both sides; wait until \
             atoll group list shows more",
            group.name
        );
        return Err(Problem::new(ProblemCode::NotEnoughReplicas, detail).into());
    }
    if let Some(detail) = owner.and_then(|giver| unable(&app, &view.catalog, giver, MoveFacts::can_give)) {
        return Err(Problem::invalid("/shard", detail).into());
    }
    if let Some(detail) = unable(&app, &view.catalog, taker, MoveFacts::can_take) {
        return Err(Problem::invalid("/to", detail).into());
    }
    let token = format!("{:032x}", rand::random::<u128>());
    let command = Command::StartMove { token, shard, to: *to, max_write_pause_ms };
    match proposed(&app, command, &terms).await? {
        Outcome::MoveStarted { id } => Ok(Json(info_of(&app, id)?)),
        Outcome::Refused(refusal @ (Refusal::NoSuchShard { .. } | Refusal::OwnsAlready { .. })) => {
            Err(Problem::invalid("/shard", refusal.to_string()).into())
        }
        Outcome::Refused(refusal @ (Refusal::GroupDraining { .. } | Refusal::NoSuchGroup { .. })) => {
            Err(Problem::invalid("/to", refusal.to_string()).into())
        }
        Outcome::Refused(refusal) => Err(refusal.into()),
        other @ (Outcome::Done
        | Outcome::Unchanged
        | Outcome::CoordinatorAdded { .. }
        | Outcome::WorkerRegistered { .. }
        | Outcome::CollectionPut { .. }) => {
            Err(Problem::new(ProblemCode::Internal, format!("unexpected outcome: {other:?}")).into())
        }
    }
}

/// What a group's server lacks to do its part of a move, and what to do about it; none unless its agent says that it is unable.
fn unable(app: &App, catalog: &Catalog, group: &Group, is_able: fn(MoveFacts) -> bool) -> Option<String> {
    let facts = app.board.status(group.primary)?.move_facts.filter(|facts| !is_able(*facts))?;
    let found = cannot_move(catalog.primary(group).name.as_str(), facts)?;
    Some(format!("{}; {}", found.detail, found.action))
}

/// List moves, the newest first.
#[utoipa::path(get, path = "/v1/admin/moves", tag = "moves", responses((status = 200, body = MoveList)))]
pub(super) async fn list(State(app): State<App>) -> Answer<Json<MoveList>> {
    let view = app.node.view();
    let moves = view.catalog.moves.iter().rev().map(|(id, job)| info(&app, &view, *id, job));
    Ok(Json(MoveList { moves: moves.collect() }))
}

/// Show a move.
#[utoipa::path(get, path = "/v1/admin/moves/{id}", tag = "moves", params(("id" = u64, Path)),
    responses((status = 200, body = MoveInfo)))]
pub(super) async fn show(State(app): State<App>, InPath(id): InPath<u64>) -> Answer<Json<MoveInfo>> {
    Ok(Json(info_of(&app, MoveId(id))?))
}

/// Give a move up and put everything back, as long as the target does not own the shard.
#[utoipa::path(post, path = "/v1/admin/moves/{id}/cancel", tag = "moves", params(("id" = u64, Path)),
    responses((status = 200, description = "It is recorded and will be carried out", body = MoveInfo)))]
pub(super) async fn cancel(State(app): State<App>, InPath(id): InPath<u64>, terms: Terms) -> Answer<Json<MoveInfo>> {
    let id = MoveId(id);
    record(&app, Command::CancelMove { id }, &terms).await?;
    Ok(Json(info_of(&app, id)?))
}

fn info_of(app: &App, id: MoveId) -> Result<MoveInfo, ApiError> {
    let view = app.node.view();
    match view.catalog.moves.get(&id) {
        Some(job) => Ok(info(app, &view, id, job)),
        None => Err(Refusal::NoSuchMove { id }.into()),
    }
}

/// Why a group's primary gets no orders, if it does not.
fn silent(app: &App, catalog: &Catalog, group: GroupId) -> Option<String> {
    let primary = catalog.groups.get(&group)?.primary;
    let name = &catalog.workers.get(&primary)?.name;
    Some(match app.findings.silence(primary)? {
        Silence::Down => format!("worker {name} does not answer (atoll doctor)"),
        Silence::LeaderCutOff(id) => format!("coordinator {id} leads, and does not hear worker {name} (atoll doctor)"),
    })
}

/// The record, and what the two agents said last.
pub(super) fn info(app: &App, view: &RoutingTable, id: MoveId, job: &MoveJob) -> MoveInfo {
    let seen = |group| app.board.move_seen(&view.catalog, group, id);
    let size = ShardSize::copied(&view.catalog, |collection| app.board.size(Some(job.shard), collection));
    let ShardSize { rows, bytes } = size.unwrap_or_default();
    let (source, target) = (seen(job.from), seen(job.to));
    // What a silent agent said last is old.
    let told =
        |group, seen: &Option<MoveSeen>| silent(app, &view.catalog, group).or_else(|| seen.as_ref()?.waits.clone());
    let waits = if job.phase == MovePhase::Planned {
        view.catalog.planned_waits(id)
    } else {
        // Also of one that is over, as long as something is left of it.
        let both = told(job.from, &source).into_iter().chain(told(job.to, &target));
        both.reduce(|one, other| format!("{one}; and on the target: {other}")).filter(|_| job.is_open())
    };
    let has_moved = job.phase.has_switched();
    let rows_total = if has_moved { job.rows.unwrap_or(rows) } else { rows };
    let rows_done = target.as_ref().and_then(|seen| seen.rows).unwrap_or(0);
    let bytes_done = target.as_ref().and_then(|seen| seen.bytes).unwrap_or(0);
    MoveInfo {
        id,
        shard: job.shard,
        from: view.catalog.group_name(job.from),
        to: view.catalog.group_name(job.to),
        phase: job.phase,
        rows_done: if has_moved { rows_total } else { rows_done.min(rows_total) },
        rows_total,
        bytes_done: if has_moved { bytes } else { bytes_done },
        bytes_total: bytes,
        indexes: target.and_then(|seen| seen.indexes).filter(|_| !job.phase.is_over()),
        lag_bytes: source.and_then(|seen| seen.lag_bytes),
        write_pause_ms: job.write_pause_ms,
        // Until one has held, verifications are counted.
        attempts: if job.verified { job.attempts } else { 0 },
        waits,
        error: job.error.clone(),
    }
}
