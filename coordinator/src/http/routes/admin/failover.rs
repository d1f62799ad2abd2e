//! Admin handlers for manual failover: planned switchover, and accepting data loss.
//!
//! [`atoll_core::failover`] plans the change from this coordinator's cached member statuses. The
//! catalog accepts it only if the group has not changed since.

use super::groups::{group_info, group_not_found};
use super::propose::propose_command;
use crate::control::failover::is_any_reachable_via_relay;
use crate::http::extract::json::{Json, JsonBody};
use crate::http::extract::request_options::RequestOptions;
use crate::http::extract::uri::PathParams;
use crate::http::problem::{ApiError, ApiResult};
use crate::http::state::AppState;
use atoll_core::catalog::{Catalog, CatalogCommand, CommandOutcome, Group};
use atoll_core::failover::{
    MAX_SWITCHOVER_LAG_BYTES, ManualRejection, ReplicationChange, may_serve_behind_partition, plan_accept_loss,
    plan_switchover,
};
use atoll_proto::api::admin::{AcceptLossRequest, GroupInfo, SwitchoverRequest};
use atoll_proto::api::problem::{Problem, ProblemCode};
use atoll_proto::internal::replication::ReplicationState;
use atoll_proto::{GroupId, WorkerId};
use axum::extract::State;
use std::sync::Arc;

/// Switch a group's primary to a standby.
///
/// This is a planned switchover: the primary must be serving, and the standby must be in sync and
/// streaming with little lag. The switchover continues after the response, and is complete when the
/// group's `phase` is `steady` again. A failed primary is replaced automatically and does not need
/// this call.
#[utoipa::path(post, path = "/v1/admin/groups/{group}/failover", tag = "admin", params(("group" = String, Path)),
    request_body = SwitchoverRequest,
    responses((status = 200, description = "The switchover was accepted", body = GroupInfo)))]
pub(crate) async fn failover(
    State(app): State<AppState>,
    PathParams(name): PathParams<String>,
    options: RequestOptions,
    body: JsonBody<SwitchoverRequest>,
) -> ApiResult<Json<GroupInfo>> {
    let group = ReplicatedGroup::find(&app, &name)?;
    let to = body.value.to.map(|to| group.find_worker(&to, "/to")).transpose()?;

    // If a network partition hides a member from this coordinator only, its cached status is
    // unreliable.
    if !app.findings.partitioned_workers().is_disjoint(&group.replication.workers) {
        return Err(group.partitioned_error("send the request to one of them"));
    }

    let statuses = app.status_cache.member_statuses(&group.replication.workers);
    let change = plan_switchover(&group.replication, &statuses, to)
        .map_err(|rejection| group.rejection_error(rejection, "/to"))?;
    group.commit(&app, change, options).await
}

/// Accept data loss and continue with one surviving worker.
///
/// Use this only if the other workers that the group needs are permanently lost. Acknowledged
/// writes that the survivor lacks are lost irreversibly. The request must be sent to the leader,
/// and is rejected while the group can still recover automatically.
#[utoipa::path(post, path = "/v1/admin/groups/{group}/accept-loss", tag = "admin", params(("group" = String, Path)),
    request_body = AcceptLossRequest,
    responses((status = 200, description = "The change was accepted", body = GroupInfo)))]
pub(crate) async fn accept_loss(
    State(app): State<AppState>,
    PathParams(name): PathParams<String>,
    options: RequestOptions,
    body: JsonBody<AcceptLossRequest>,
) -> ApiResult<Json<GroupInfo>> {
    let group = ReplicatedGroup::find(&app, &name)?;
    let survivor = group.find_worker(&body.value.survivor, "/survivor")?;
    if !app.node.is_confirmed_leader() {
        return Err(group.not_leader_error(&app));
    }

    let statuses = app.status_cache.member_statuses(&group.replication.workers);
    let (responsive, unresponsive): (Vec<_>, Vec<_>) =
        group.replication.workers.iter().partition(|worker| app.status_cache.is_responsive(**worker));
    // Probe through the other coordinators now. If they reach these workers, the group may still be
    // acknowledging writes that the survivor lacks.
    if is_any_reachable_via_relay(&app.node, &group.catalog, &group.replication, &unresponsive).await {
        return Err(group.partitioned_error(
            "the workers are not lost; if this persists, stop this coordinator so that another one becomes \
             the leader",
        ));
    }

    let is_verified = app.node.comparison().snapshot().is_group_verified(&group.catalog, &group.replication);
    let responsive = responsive.into_iter().collect();
    let change = plan_accept_loss(&group.replication, &statuses, &responsive, is_verified, survivor);
    let change = change.map_err(|rejection| group.rejection_error(rejection, "/survivor"))?;

    if may_serve_behind_partition(&group.replication, &responsive)
        && let Some(absent) = app.node.cluster_info().coordinators.into_iter().find(|coordinator| !coordinator.up)
    {
        let id = absent.id;
        let detail = format!(
            "coordinator {id} does not respond, and may still write to the missing workers of group {name} behind a \
             network partition: start it, or make sure that it stays off and run `atoll coordinator remove {id}`"
        );
        return Err(Problem::new(ProblemCode::ShardUnavailable, detail).into());
    }

    let response = group.commit(&app, change, options).await?;
    app.node.comparison().accept_survivor(survivor);
    Ok(response)
}

/// A snapshot of a group with standbys, taken when the request arrived.
struct ReplicatedGroup {
    catalog: Arc<Catalog>,
    id: GroupId,
    name: String,
    replication: ReplicationState,
}

impl ReplicatedGroup {
    fn find(app: &AppState, name: &str) -> Result<Self, ApiError> {
        let catalog = app.node.routing_table().catalog.clone();
        let has_name = |(_, group): &(&GroupId, &Group)| group.name.as_str() == name;
        let (id, group) = catalog.groups.iter().find(has_name).ok_or_else(|| group_not_found(name))?;

        let Some(replication) = group.replication.clone() else {
            let detail = format!(
                "group {name} has a single worker, so no standby can take over. To add standbys, run: \
                 atoll group set-replicas {name} 3"
            );
            return Err(Problem::new(ProblemCode::ValidationFailed, detail).into());
        };

        Ok(Self { id: *id, name: name.to_owned(), replication, catalog })
    }

    /// Looks up a member of the group by name. `pointer` is the request field to blame if there is
    /// none.
    fn find_worker(&self, name: &str, pointer: &str) -> Result<WorkerId, ApiError> {
        let has_name = |id: &&WorkerId| self.catalog.workers.get(id).is_some_and(|worker| worker.name.as_str() == name);
        let found = self.replication.workers.iter().find(has_name);
        if let Some(worker) = found {
            return Ok(*worker);
        }

        let mut workers: Vec<String> = self.replication.workers.iter().map(|id| self.worker_name(*id)).collect();
        workers.sort();
        let detail = format!("group {} has no worker {name}; its workers are {}", self.name, workers.join(", "));
        Err(Problem::invalid(pointer, detail).into())
    }

    fn worker_name(&self, worker: WorkerId) -> String {
        self.catalog.workers.get(&worker).map_or_else(|| worker.to_string(), |worker| worker.name.to_string())
    }

    fn partitioned_error(&self, action: &str) -> ApiError {
        let detail =
            format!("other coordinators can reach workers of group {} that this one cannot: {action}", self.name);
        Problem::new(ProblemCode::ShardUnavailable, detail).into()
    }

    /// Returns the error that directs the operator to the leader. A partitioned coordinator would
    /// mistake healthy workers for lost ones, so only the leader, which decides failovers anyway,
    /// may declare them lost.
    fn not_leader_error(&self, app: &AppState) -> ApiError {
        let info = app.node.cluster_info();
        let leader = info.coordinators.into_iter().find(|coordinator| Some(coordinator.id) == info.leader);
        let leader = match leader {
            Some(leader) => format!("coordinator {} at {}", leader.id, leader.http),
            None => "once one has been elected".to_owned(),
        };

        let detail = format!(
            "only the leader can declare workers of group {} lost: send the request to the leader, {leader}",
            self.name
        );
        Problem::new(ProblemCode::NoLeader, detail).into()
    }

    /// Proposes `change` and returns the updated group. Fails with `StalePlan` if the catalog does
    /// not apply it, for example because the replication state has changed since this snapshot.
    async fn commit(
        self,
        app: &AppState,
        change: ReplicationChange,
        options: RequestOptions,
    ) -> ApiResult<Json<GroupInfo>> {
        let Self { id, name, replication, .. } = self;
        let command = CatalogCommand::ChangeGroup { id, decided_at: replication.changed_at, change: change.clone() };
        let outcome = propose_command(app, command, &options).await?;
        if outcome != CommandOutcome::Done {
            let detail = format!("group {name} changed concurrently; check its state (atoll group list) and retry");
            return Err(Problem::new(ProblemCode::StalePlan, detail).into());
        }
        tracing::info!(group = name, ?change, "group changed manually");

        let routing = app.node.routing_table();
        match routing.catalog.groups.get(&id) {
            Some(group) => Ok(Json(group_info(app, &routing, id, group))),
            None => Err(group_not_found(&name)),
        }
    }

    /// Converts a rejection to a problem that includes the operator's next step.
    fn rejection_error(&self, rejection: ManualRejection, pointer: &str) -> ApiError {
        let group = &self.name;
        let primary = self.worker_name(self.replication.primary.worker);
        let retry_later = |detail: String| Problem::new(ProblemCode::NotEnoughReplicas, detail);
        let unnecessary = |detail: String| Problem::new(ProblemCode::GroupInUse, detail);

        let problem = match rejection {
            ManualRejection::FailoverInProgress(phase) => retry_later(format!(
                "group {group} is already in phase {}; wait until atoll group list shows it as steady",
                phase.name()
            )),
            ManualRejection::NotAMember(worker) => {
                Problem::invalid(pointer, format!("{} is not a member of group {group}", self.worker_name(worker)))
            }
            ManualRejection::AlreadyPrimary(worker) => Problem::invalid(
                pointer,
                format!("{} is already the primary of group {group}; there is nothing to do", self.worker_name(worker)),
            ),
            ManualRejection::NotInSync(worker) => retry_later(format!(
                "{} is not in sync and may lack acknowledged writes; wait until atoll group list shows it \
                 as in sync, or choose another worker",
                self.worker_name(worker)
            )),
            ManualRejection::NotFollowing(worker) => retry_later(format!(
                "{} is not streaming from {primary}; start it if it is down, or choose another worker \
                 (atoll group list)",
                self.worker_name(worker)
            )),
            ManualRejection::Lagging(worker, bytes) => retry_later(format!(
                "{} has {bytes} bytes of WAL to replay, which would block writes; wait until its lag is \
                 below {MAX_SWITCHOVER_LAG_BYTES} bytes (atoll group list), or choose another worker",
                self.worker_name(worker)
            )),
            ManualRejection::LagUnknown(worker) => retry_later(format!(
                "the replay lag of {} is not known yet; retry in a few seconds, or choose another worker",
                self.worker_name(worker)
            )),
            ManualRejection::NoEligibleStandby => retry_later(format!(
                "no standby of group {group} is in sync and streaming from {primary}; wait until atoll \
                 group list shows one"
            )),
            ManualRejection::PrimaryNotServing(_) => retry_later(format!(
                "{primary} is not serving. No manual action is needed: a standby takes over automatically \
                 within seconds if enough workers are up (atoll group list, atoll doctor)"
            )),
            ManualRejection::PrimaryAvailable(_) => unnecessary(format!(
                "{primary} is available and has every acknowledged write, so nothing needs to be lost; \
                 bring back another worker of group {group}, or choose {primary} if all others are \
                 permanently lost"
            )),
            ManualRejection::QuorumAvailable => unnecessary(format!(
                "enough workers of group {group} are responding, so nothing needs to be lost: the group \
                 recovers automatically within seconds (atoll group list). If a worker whose PostgreSQL \
                 cannot start prevents that, stop that worker's agent and retry"
            )),
            ManualRejection::SurvivorUnusable(worker) => retry_later(format!(
                "{} is not responding, or its data is incomplete; start it, or choose another worker",
                self.worker_name(worker)
            )),
            ManualRejection::StatusPending(worker) => retry_later(format!(
                "{} is still starting or replaying WAL, and may have every acknowledged write: wait for it \
                 (see its agent's log). To continue without it, stop its agent and retry",
                self.worker_name(worker)
            )),
            ManualRejection::MoreAdvancedReplica(better) => Problem::invalid(
                pointer,
                format!("{} has more WAL, so less data would be lost; choose that worker", self.worker_name(better)),
            ),
        };
        problem.into()
    }
}
