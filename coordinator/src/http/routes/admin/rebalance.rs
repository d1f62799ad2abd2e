//! Admin handlers that compute and show rebalance plans.

use crate::http::extract::json::{Json, JsonBody};
use crate::http::extract::uri::PathParams;
use crate::http::problem::ApiResult;
use crate::http::state::AppState;
use atoll_core::rebalance::BalancePolicy;
use atoll_proto::api::problem::{Problem, ProblemCode};
use atoll_proto::api::rebalance::{RebalancePlan, RebalanceRequest};
use atoll_proto::types::limits;
use axum::extract::State;

/// Compute a rebalance plan.
///
/// The plan lists the shard moves that would balance the groups, and suggests resharding where moves
/// do not suffice. Nothing moves until the plan is applied.
#[utoipa::path(post, path = "/v1/admin/rebalance/plan", tag = "admin", request_body = RebalanceRequest,
    responses((status = 200, description = "The new plan, which is not applied yet", body = RebalancePlan)))]
pub(crate) async fn plan(
    State(app): State<AppState>,
    body: JsonBody<RebalanceRequest>,
) -> ApiResult<Json<RebalancePlan>> {
    let RebalanceRequest { by, threshold, max_shard_bytes } = body.value;
    if max_shard_bytes == Some(0) {
        return Err(Problem::invalid("/max_shard_bytes", "must be at least 1".to_owned()).into());
    }
    let Some(policy) = BalancePolicy::new(by, threshold) else {
        let allowed = limits::REBALANCE_THRESHOLD_RANGE;
        let detail = format!("must be {} to {}", allowed.start(), allowed.end());
        return Err(Problem::invalid("/threshold", detail).into());
    };

    let planned = app.rebalancer.plan(policy, max_shard_bytes).await;
    Ok(Json(planned.summary.clone()))
}

/// Show a rebalance plan.
///
/// Each coordinator retains only the last few plans that it computed itself.
#[utoipa::path(get, path = "/v1/admin/rebalance/plan/{id}", tag = "admin", params(("id" = String, Path)),
    responses((status = 200, description = "The plan", body = RebalancePlan)))]
pub(crate) async fn show_plan(
    State(app): State<AppState>,
    PathParams(id): PathParams<String>,
) -> ApiResult<Json<RebalancePlan>> {
    let Some(plan) = app.rebalancer.cached_plan(&id) else {
        let detail = "plan not found: this coordinator retains only the last few plans that it computed; compute \
             a new plan";
        return Err(Problem::new(ProblemCode::OperationNotFound, detail).into());
    };
    Ok(Json(plan.summary.clone()))
}
