//! Handlers that measure recall on demand and show the background estimates.

use crate::http::extract::json::{Json, JsonBody};
use crate::http::extract::request_options::RequestOptions;
use crate::http::extract::uri::PathParams;
use crate::http::problem::ApiResult;
use crate::http::state::AppState;
use atoll_proto::CollectionName;
use atoll_proto::api::recall::{RecallEstimateList, RecallRequest, RecallResponse};
use axum::extract::State;
use std::time::Duration;

/// Default timeout for a recall measurement. Long enough for hundreds of searches, run 2 at a time.
const DEFAULT_MEASURE_TIMEOUT: Duration = Duration::from_secs(30);

/// Show recall estimates.
///
/// Returns the recall that this coordinator measured for each `ef` value, and the estimated recall
/// of live searches.
#[utoipa::path(get, path = "/v1/collections/{c}/recall", tag = "recall", params(("c" = CollectionName, Path)),
    responses((status = 200, description = "The recall estimates", body = RecallEstimateList)))]
pub(crate) async fn show(
    State(app): State<AppState>,
    PathParams(collection): PathParams<CollectionName>,
    options: RequestOptions,
) -> ApiResult<Json<RecallEstimateList>> {
    Ok(Json(app.recall.collection_estimates(&collection, &options.grant)?))
}

/// Measure the recall and latency of search profiles.
///
/// Uses stored entries as queries, and compares the results with those of an exact search.
#[utoipa::path(post, path = "/v1/collections/{c}/recall", tag = "recall", params(("c" = CollectionName, Path)),
    request_body = RecallRequest,
    responses((status = 200, description = "The measured recall", body = RecallResponse)))]
pub(crate) async fn measure(
    State(app): State<AppState>,
    PathParams(collection): PathParams<CollectionName>,
    options: RequestOptions,
    body: JsonBody<RecallRequest>,
) -> ApiResult<Json<RecallResponse>> {
    let deadline = options.deadline_or(DEFAULT_MEASURE_TIMEOUT);
    let response = app.recall.measure(&collection, &body.value, &options.grant, deadline).await?;
    Ok(Json(response))
}
