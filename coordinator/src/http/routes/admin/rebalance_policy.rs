//! Admin handlers for the automatic rebalancing policy, which the leader's scheduler follows.

use super::propose::commit_command;
use crate::http::extract::json::{Json, JsonBody};
use crate::http::extract::request_options::RequestOptions;
use crate::http::problem::ApiResult;
use crate::http::state::AppState;
use atoll_core::catalog::CatalogCommand;
use atoll_core::rebalance::{BalancePolicy, CronSchedule};
use atoll_proto::api::problem::Problem;
use atoll_proto::api::rebalance::{RebalancePolicy, RebalancePolicyInfo};
use atoll_proto::types::limits;
use axum::extract::State;
use jiff::Timestamp;

/// Show the automatic rebalancing policy.
#[utoipa::path(get, path = "/v1/admin/rebalance/policy", tag = "admin", operation_id = "policy",
    responses((status = 200, description = "The current policy", body = RebalancePolicyInfo)))]
pub(crate) async fn show(State(app): State<AppState>) -> ApiResult<Json<RebalancePolicyInfo>> {
    Ok(Json(policy_info(&app)))
}

/// Set the automatic rebalancing policy.
///
/// The policy takes effect at the next scheduled time.
#[utoipa::path(put, path = "/v1/admin/rebalance/policy", tag = "admin", operation_id = "put_policy",
    request_body = RebalancePolicy,
    responses((status = 200, description = "The policy was saved", body = RebalancePolicyInfo)))]
pub(crate) async fn put(
    State(app): State<AppState>,
    options: RequestOptions,
    body: JsonBody<RebalancePolicy>,
) -> ApiResult<Json<RebalancePolicyInfo>> {
    let now_s = Timestamp::now().as_second();
    let policy = validate(body.value, now_s)?;
    commit_command(&app, CatalogCommand::SetRebalancePolicy { policy, now_s }, &options).await?;

    // A leader with a wrong clock may have advanced the schedule into the future, which stalls it.
    // Setting an unchanged policy is a no-op, so rewind the schedule explicitly.
    let is_stalled = app.node.routing_table().catalog.schedule.as_ref().is_some_and(|stored| stored.is_ahead_of(now_s));
    if is_stalled {
        commit_command(&app, CatalogCommand::RewindSchedule { now_s }, &options).await?;
    }

    Ok(Json(policy_info(&app)))
}

/// Checks the policy's ranges, and that its schedule has a match after `now_s` (Unix seconds).
fn validate(policy: RebalancePolicy, now_s: i64) -> Result<RebalancePolicy, Box<Problem>> {
    let invalid = |pointer: &str, detail: String| Err(Box::new(Problem::invalid(pointer, detail)));

    if BalancePolicy::new(policy.by, policy.threshold).is_none() {
        let allowed = limits::REBALANCE_THRESHOLD_RANGE;
        return invalid("/threshold", format!("must be {} to {}", allowed.start(), allowed.end()));
    }

    match CronSchedule::parse(&policy.schedule) {
        Err(error) => return invalid("/schedule", error.to_string()),
        Ok(schedule) if schedule.next_after(now_s).is_none() => {
            return invalid("/schedule", "the schedule matches no date within the next 4 years".to_owned());
        }
        Ok(_) => {}
    }

    if !(1..=limits::MAX_PARALLEL_MOVES).contains(&policy.max_parallel_moves) {
        return invalid("/max_parallel_moves", format!("must be 1 to {}", limits::MAX_PARALLEL_MOVES));
    }
    let windows = limits::REBALANCE_WINDOW_MINUTES_RANGE;
    if policy.window_minutes.is_some_and(|minutes| !windows.contains(&minutes)) {
        return invalid("/window_minutes", format!("must be {} to {}, or null", windows.start(), windows.end()));
    }
    if policy.max_shard_bytes == 0 {
        return invalid("/max_shard_bytes", "must be at least 1".to_owned());
    }

    Ok(policy)
}

fn policy_info(app: &AppState) -> RebalancePolicyInfo {
    let routing = app.node.routing_table();
    let policy = routing.catalog.schedule.as_ref().map(|stored| stored.policy.clone()).unwrap_or_default();

    let schedule = CronSchedule::parse(&policy.schedule).ok().filter(|_| policy.enabled);
    let next_s = schedule.and_then(|schedule| schedule.next_after(Timestamp::now().as_second()));
    let next_at = next_s.and_then(|next_s| Timestamp::from_second(next_s).ok()).map(|next| next.to_string());
    RebalancePolicyInfo { policy, next_at }
}
