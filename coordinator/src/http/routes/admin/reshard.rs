//! Admin handlers that start resharding jobs. The handlers in [`super::moves`] show and cancel them.

use super::moves::{check_groups_available, check_max_write_pause, find_target_group, new_token, propose_job};
use crate::http::extract::json::{Json, JsonBody, OptionalJsonBody};
use crate::http::extract::request_options::RequestOptions;
use crate::http::extract::uri::PathParams;
use crate::http::problem::ApiResult;
use crate::http::state::AppState;
use atoll_core::catalog::{Catalog, CatalogCommand, CommandOutcome, CommandRejection, Group, ReshardRequest};
use atoll_core::moves::{MoveJob, MoveSide};
use atoll_proto::api::moves::{CompactRequest, MoveInfo, MoveKind, NewShardRequest, SpreadRequest};
use atoll_proto::api::problem::Problem;
use atoll_proto::internal::agent::MOVE_ROLE;
use atoll_proto::types::limits::MAX_SPREAD_SHARDS;
use atoll_proto::{GroupId, Namespace, ShardId};
use axum::extract::State;
use std::collections::BTreeMap;

/// Start splitting a shard.
///
/// A new shard receives half of the shard's ring points or, if the shard is dedicated to a
/// namespace, half of its keys. The job runs in the background, like a move.
#[utoipa::path(post, path = "/v1/admin/shards/{shard}/split", tag = "moves", params(("shard" = u32, Path)),
    request_body = Option<NewShardRequest>,
    responses((status = 200, description = "The job was accepted", body = MoveInfo)))]
pub(crate) async fn split(
    State(app): State<AppState>,
    PathParams(shard): PathParams<u32>,
    options: RequestOptions,
    OptionalJsonBody(body): OptionalJsonBody<NewShardRequest>,
) -> ApiResult<Json<MoveInfo>> {
    let request = ReshardRequest::Split { shard: ShardId(shard), to: requested_group(&app, &body)? };
    start_job(&app, request, body.max_write_pause_ms, &options).await
}

/// Start compacting a shard.
///
/// The job rewrites the shard's tables and indexes on its own group, which returns the space of deleted
/// rows to the file system. It runs in the background, like a move.
#[utoipa::path(post, path = "/v1/admin/shards/{shard}/compact", tag = "moves", params(("shard" = u32, Path)),
    request_body = Option<CompactRequest>,
    responses((status = 200, description = "The job was accepted", body = MoveInfo)))]
pub(crate) async fn compact(
    State(app): State<AppState>,
    PathParams(shard): PathParams<u32>,
    options: RequestOptions,
    OptionalJsonBody(body): OptionalJsonBody<CompactRequest>,
) -> ApiResult<Json<MoveInfo>> {
    start_job(&app, ReshardRequest::Compact { shard: ShardId(shard) }, body.max_write_pause_ms, &options).await
}

/// Start giving a namespace a shard of its own.
///
/// The job applies to all hash-distributed collections. It runs in the background, like a move.
#[utoipa::path(post, path = "/v1/admin/namespaces/{ns}/isolate", tag = "moves", params(("ns" = Namespace, Path)),
    request_body = Option<NewShardRequest>,
    responses((status = 200, description = "The job was accepted", body = MoveInfo)))]
pub(crate) async fn isolate(
    State(app): State<AppState>,
    PathParams(namespace): PathParams<Namespace>,
    options: RequestOptions,
    OptionalJsonBody(body): OptionalJsonBody<NewShardRequest>,
) -> ApiResult<Json<MoveInfo>> {
    let request = ReshardRequest::Isolate { namespace, to: requested_group(&app, &body)? };
    start_job(&app, request, body.max_write_pause_ms, &options).await
}

/// Start distributing a namespace over several shards by key.
///
/// The job applies to all hash-distributed collections, and runs in the background, like a move.
/// Afterwards, the namespace's batches, updates and deletes are atomic only per shard.
#[utoipa::path(post, path = "/v1/admin/namespaces/{ns}/spread", tag = "moves", params(("ns" = Namespace, Path)),
    request_body = SpreadRequest,
    responses((status = 200, description = "The job was accepted", body = MoveInfo)))]
pub(crate) async fn spread(
    State(app): State<AppState>,
    PathParams(namespace): PathParams<Namespace>,
    options: RequestOptions,
    body: JsonBody<SpreadRequest>,
) -> ApiResult<Json<MoveInfo>> {
    let SpreadRequest { shards, max_write_pause_ms } = body.value;
    if !(1..=MAX_SPREAD_SHARDS).contains(&shards) {
        let detail = CommandRejection::InvalidSpread { shards }.to_string();
        return Err(Problem::invalid("/shards", detail).into());
    }

    start_job(&app, ReshardRequest::Spread { namespace, shards }, max_write_pause_ms, &options).await
}

fn requested_group(app: &AppState, body: &NewShardRequest) -> ApiResult<Option<GroupId>> {
    let Some(name) = &body.to else { return Ok(None) };
    find_target_group(&app.node.routing_table().catalog, name).map(Some)
}

async fn start_job(
    app: &AppState,
    request: ReshardRequest,
    max_write_pause_ms: u32,
    options: &RequestOptions,
) -> ApiResult<Json<MoveInfo>> {
    check_max_write_pause(max_write_pause_ms)?;

    let command = CatalogCommand::StartReshard { token: new_token(), request, max_write_pause_ms };
    check_workers(app, &command)?;
    propose_job(app, command, "", options).await
}

/// Checks that the workers can execute the job that `command` would start. The catalog chooses the
/// job's groups, so this function applies the command to a copy of the catalog.
fn check_workers(app: &AppState, command: &CatalogCommand) -> ApiResult<()> {
    let routing = app.node.routing_table();
    let mut catalog = Catalog::clone(&routing.catalog);
    // The local catalog may be stale, so only the leader's rejection is final.
    let CommandOutcome::MoveStarted { id } = catalog.apply(routing.version.0 + 1, command.clone()) else {
        return Ok(());
    };

    let job = &catalog.moves[&id];
    let groups = |side| -> Vec<&Group> { job.groups(side).iter().filter_map(|id| catalog.groups.get(id)).collect() };
    let sources = groups(MoveSide::Source);
    let targets = groups(MoveSide::Target);

    check_groups_available(app, &catalog, &sources)?;
    // The catalog does not know which groups are up. It only avoids those that are draining.
    check_groups_available(app, &catalog, &targets).map_err(|mut error| {
        error.problem.detail.push_str(
            "; the job would put a new shard on this group, so recover the group, or exclude it with atoll group drain",
        );
        error
    })?;

    for source in sources {
        let capabilities = app.status_cache.status(source.primary).and_then(|status| status.move_capabilities);
        if capabilities.is_some_and(|capabilities| !capabilities.has_move_role) {
            let detail = format!(
                "the job reads from worker {} as role {MOVE_ROLE}, which is missing; grant CREATEROLE to the \
                 agent's user and restart the agent, or create the role",
                catalog.primary(source).name
            );
            return Err(Problem::invalid("", detail).into());
        }
    }

    check_disk_space(app, &catalog, job)
}

/// Rejects a job whose copies clearly would not fit on a worker. Shards that have not been counted, and
/// workers that do not report their disk space, pass the check.
fn check_disk_space(app: &AppState, catalog: &Catalog, job: &MoveJob) -> ApiResult<()> {
    let sizes = job.sources.iter().filter_map(|source| app.status_cache.compacted_size(catalog, source.shard));
    let source_bytes = sizes.map(|size| size.bytes).sum();
    let needed_by_group = copy_bytes_by_group(job, source_bytes, leaving_bytes(app, catalog, job));

    for (group, needed) in needed_by_group {
        for worker in catalog.groups.get(&group).into_iter().flat_map(|group| &group.members) {
            let Some(disk) = app.status_cache.status(*worker).and_then(|status| status.disk) else { continue };
            if is_clearly_too_small(disk.free_bytes, needed) {
                let detail = format!(
                    "the job's copies need about {} MiB on worker {}, which has {} MiB free; rows that stay in a \
                     group are copied too, so add disk space, or first move shards away from group {}",
                    needed >> 20,
                    catalog.workers[worker].name,
                    disk.free_bytes >> 20,
                    catalog.group_name(group)
                );
                return Err(Problem::invalid("", detail).into());
            }
        }
    }

    Ok(())
}

/// Returns true if less than half of the estimate is free. The estimate can be much too high: it
/// is based on a sample, and assumes that a split is even.
fn is_clearly_too_small(free_bytes: u64, estimated_bytes: u64) -> bool {
    free_bytes < estimated_bytes / 2
}

/// Estimates the bytes of the job's namespace in the first source, from its share of the rows.
fn leaving_bytes(app: &AppState, catalog: &Catalog, job: &MoveJob) -> u64 {
    let size = catalog.shard_size(|collection| {
        let shard = Some(job.shard());
        let namespaces = job.namespace.as_slice();
        let (rows, bytes) = app.status_cache.size(shard, collection)?;
        let leaving_rows = app.status_cache.max_namespace_rows(shard, collection, namespaces)?.min(rows);
        Some((leaving_rows, bytes / rows.max(1) * leaving_rows))
    });
    size.map_or(0, |size| size.bytes)
}

/// Estimates the bytes that a job writes to each group. Its targets get equal shares of
/// `source_bytes`, unless a namespace of `leaving_bytes` leaves a shared shard.
fn copy_bytes_by_group(job: &MoveJob, source_bytes: u64, leaving_bytes: u64) -> BTreeMap<GroupId, u64> {
    let count = job.targets.len() as u64;
    let leaves_shared_shard =
        matches!(job.kind, MoveKind::Isolate | MoveKind::Spread) && job.targets[0].range.namespace().is_none();

    let mut bytes_by_group = BTreeMap::new();
    for target in &job.targets {
        let bytes = if !leaves_shared_shard {
            source_bytes / count
        } else if target.range.namespace().is_none() {
            source_bytes.saturating_sub(leaving_bytes)
        } else {
            leaving_bytes / (count - 1)
        };
        *bytes_by_group.entry(target.group).or_insert(0) += bytes;
    }

    bytes_by_group
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use atoll_core::moves::{MoveSource, MoveTarget};
    use atoll_proto::types::shard_map::ShardRange;
    use atoll_proto::{CatalogVersion, Generation};

    /// Returns the bytes for groups 1 and 2 of a job on a 1,000-byte shard with a 600-byte namespace.
    fn estimate(kind: MoveKind, targets: Vec<(u64, ShardRange)>) -> [u64; 2] {
        let sources = vec![MoveSource { shard: ShardId(0), group: GroupId(1), generation: Generation(1) }];
        let targets = (0..).zip(targets);
        let targets =
            targets.map(|(id, (group, range))| MoveTarget { shard: ShardId(id), group: GroupId(group), range });
        let job = MoveJob::new(String::new(), sources, targets.collect(), Generation(2), CatalogVersion(1), 500);
        let bytes = copy_bytes_by_group(&MoveJob { kind, ..job }, 1_000, 600);
        [1, 2].map(|group| bytes.get(&GroupId(group)).copied().unwrap_or(0))
    }

    #[test]
    fn only_a_clear_lack_of_space_is_rejected() {
        assert_eq!([499, 500, 999].map(|free| is_clearly_too_small(free, 1_000)), [true, false, false]);
    }

    #[test]
    fn copies_include_the_rows_that_stay() {
        let shared = ShardRange::initial(ShardId(0));
        let [kept, given] = shared.halves().unwrap();
        assert_eq!(estimate(MoveKind::Split, vec![(1, kept.clone()), (2, given.clone())]), [500, 500]);
        assert_eq!(estimate(MoveKind::Split, vec![(1, kept), (1, given)]), [1_000, 0]);
        let parts = ShardRange::spread(&Namespace::parse("large").unwrap(), 2);
        let first = (1, parts[0].clone());
        let second = (2, parts[1].clone());
        assert_eq!(estimate(MoveKind::Spread, vec![(1, shared), first.clone(), second.clone()]), [700, 300]);
        assert_eq!(estimate(MoveKind::Spread, vec![first, second]), [500, 500]);
    }
}
