//! Handlers for search, batch search and explain.

use crate::http::extract::json::JsonBody;
use crate::http::extract::request_options::{RequestOptions, caller};
use crate::http::extract::session_token;
use crate::http::extract::uri::PathParams;
use crate::http::middleware::admission::check_rate_limit;
use crate::http::problem::ApiResult;
use crate::http::response_body::read_response;
use crate::http::state::AppState;
use crate::routing::error::RequestError;
use crate::search::SearchOutput;
use crate::telemetry::Operation;
use crate::traces;
use atoll_core::consistency::SessionToken;
use atoll_fairness::MemorySize;
use atoll_fairness::memory::Reservation;
use atoll_proto::api::explain::{ExplainRequest, ExplainResponse};
use atoll_proto::api::problem::{Problem, ProblemCode};
use atoll_proto::api::search::{
    SearchBatchItem, SearchBatchRequest, SearchBatchResponse, SearchRequest, SearchResponse,
};
use atoll_proto::types::limits;
use atoll_proto::{CollectionName, error_chain};
use axum::extract::State;
use axum::http::Extensions;
use axum::response::Response;
use futures::{StreamExt, TryStreamExt, stream};
use std::time::Instant;
use tracing::Instrument;

/// Maximum number of searches of one batch that run concurrently.
const MAX_BATCH_CONCURRENCY: usize = 8;
/// The number of tables on one worker that a batch's concurrent searches may cover. More would not finish
/// the batch sooner, and would bring each search closer to its deadline.
const MAX_BATCH_TABLES_PER_WORKER: usize = 256;

/// Find the nearest entries in one, several or all namespaces.
#[utoipa::path(post, path = "/v1/collections/{c}/search", tag = "search", params(("c" = CollectionName, Path)),
    request_body = SearchRequest,
    responses((status = 200, description = "The hits, best first", body = SearchResponse)))]
pub(crate) async fn search(
    State(app): State<AppState>,
    PathParams(collection): PathParams<CollectionName>,
    options: RequestOptions,
    body: JsonBody<SearchRequest>,
) -> ApiResult<Response> {
    let result = run_search(&app, &collection, &body.value, &options).await?;
    let mut response = read_response(&result).await?;
    session_token::set_encoded(&mut response, result.session.as_deref());
    Ok(response)
}

/// Explain a search.
///
/// Returns the search plan, for diagnosis by operators. With `analyze`, also runs the search and
/// reports how it executed.
#[utoipa::path(post, path = "/v1/collections/{c}/search/explain", tag = "search", params(("c" = CollectionName, Path)),
    request_body = ExplainRequest,
    responses((status = 200, description = "The search's explanation", body = ExplainResponse)))]
pub(crate) async fn explain(
    State(app): State<AppState>,
    PathParams(collection): PathParams<CollectionName>,
    options: RequestOptions,
    body: JsonBody<ExplainRequest>,
) -> ApiResult<Response> {
    let RequestOptions { session, grant, .. } = &options;
    let explained = app.searcher.explain(&collection, &body.value, session, grant, options.search_deadline()).await?;
    if let Some(result) = &explained.answer {
        reserve_hits(result)?;
    }

    let session = explained.answer.as_ref().and_then(|result| result.session.clone());
    let mut response = read_response(explained).await?;
    session_token::set_encoded(&mut response, session.as_deref());
    Ok(response)
}

/// Run a batch of up to 32 searches.
///
/// Each search succeeds or fails independently, and has either an `answer` or a `problem` in the
/// response. Each search counts against the API key's rate limit. The whole batch fails if its
/// results exceed the key's share of memory. Without `X-Timeout-Ms`, each search has the default
/// deadline from its own start.
#[utoipa::path(post, path = "/v1/collections/{c}/search/batch", tag = "search", params(("c" = CollectionName, Path)),
    request_body = SearchBatchRequest,
    responses((status = 200, description = "The results, in request order", body = SearchBatchResponse)))]
pub(crate) async fn batch(
    State(app): State<AppState>,
    PathParams(collection): PathParams<CollectionName>,
    options: RequestOptions,
    extensions: Extensions,
    body: JsonBody<SearchBatchRequest>,
) -> ApiResult<Response> {
    let searches = &body.value.searches;
    if searches.len() > limits::MAX_BATCH_SEARCHES {
        let detail = format!("must contain at most {} searches, got {}", limits::MAX_BATCH_SEARCHES, searches.len());
        return Err(Problem::invalid("/searches", detail).into());
    }

    // Resolve an alias once, so that all searches of the batch use the same collection.
    let collection = &app.node.routing_table().catalog.resolve_alias(&collection).clone();
    let caller = caller(&extensions)?;

    let app = &app;
    let options = &options;
    let run = |index: usize| async move {
        // The middleware has counted the first search.
        if index > 0
            && let Err(rejection) = check_rate_limit(app, caller)
        {
            rejection.count(&app.metrics);
            return Ok(SearchBatchItem { answer: None, problem: Some(rejection.to_problem()) });
        }

        run_batch_item(app, collection, &searches[index], &options.for_next_part(app)).await
    };

    let catalog = app.node.routing_table().catalog.clone();
    let concurrency = batch_concurrency(searches, catalog.placements.len(), catalog.groups.len());
    let mut answers: Vec<_> = stream::iter(0..searches.len()).map(run).buffered(concurrency).try_collect().await?;

    // The batch's own searches may have caused an overload or a timeout, so those that failed run again, one
    // at a time. A second failure shows that the cause is elsewhere.
    for index in 0..answers.len() {
        if may_be_due_to_load(&answers[index]) {
            answers[index] = run_batch_item(app, collection, &searches[index], &options.for_next_part(app)).await?;
        }
        if may_be_due_to_load(&answers[index]) {
            break;
        }
    }

    let session = merge_session_tokens(&options.session, &answers);
    let mut response = read_response(SearchBatchResponse { answers }).await?;
    session_token::set_if_absent(&mut response, &session);
    Ok(response)
}

/// Returns the number of searches to run at once. It is lower if one of them may cover many shards.
fn batch_concurrency(searches: &[SearchRequest], shards: usize, groups: usize) -> usize {
    let covered_shards =
        |search: &SearchRequest| search.namespaces.as_ref().map_or(shards, |names| names.len().min(shards));
    let tables_per_worker = searches.iter().map(covered_shards).max().unwrap_or(0).div_ceil(groups.max(1));

    (MAX_BATCH_TABLES_PER_WORKER / tables_per_worker.max(1)).clamp(1, MAX_BATCH_CONCURRENCY)
}

fn may_be_due_to_load(item: &SearchBatchItem) -> bool {
    let codes = [ProblemCode::Overloaded, ProblemCode::DeadlineExceeded, ProblemCode::ShardUnavailable];
    item.problem.as_ref().is_some_and(|problem| codes.contains(&problem.code))
}

/// Runs one search of a batch, and returns its response or its problem. A lack of memory is an error
/// of the whole batch, whose other results have caused it.
async fn run_batch_item(
    app: &AppState,
    collection: &CollectionName,
    request: &SearchRequest,
    options: &RequestOptions,
) -> Result<SearchBatchItem, RequestError> {
    let error = match run_search(app, collection, request, options).await {
        Ok(response) => return Ok(SearchBatchItem { answer: Some(response), problem: None }),
        Err(error) if error.memory_error().is_some() => return Err(error),
        Err(error) => error,
    };

    let problem = error.to_problem();
    if problem.status >= 500 {
        // The batch as a whole returns 200, so the middleware does not log this.
        tracing::warn!(code = problem.code.as_str(), chain = error_chain(&error), "a search in a batch failed");
    }
    Ok(SearchBatchItem { answer: None, problem: Some(problem) })
}

/// Merges the session tokens of all searches in a batch into `session`.
fn merge_session_tokens(session: &SessionToken, answers: &[SearchBatchItem]) -> SessionToken {
    let tokens = answers.iter().filter_map(|item| item.answer.as_ref()?.session.as_ref()?.parse().ok());
    session.followed_by_all(tokens)
}

/// Counts a finished search's hits until the response has been serialized.
fn reserve_hits(response: &SearchResponse) -> Result<(), RequestError> {
    Reservation::new(response.hits.memory_bytes())?.hold_until_response();
    Ok(())
}

/// Runs one search, passes it to the live recall estimator, and records its metrics.
async fn run_search(
    app: &AppState,
    collection: &CollectionName,
    request: &SearchRequest,
    options: &RequestOptions,
) -> Result<SearchResponse, RequestError> {
    let started = Instant::now();
    let _timer = options.time_namespace(app, Operation::Search, request.namespaces.iter().flatten());

    let search = app.searcher.search(collection, request, &options.session, &options.grant, options.search_deadline());
    let SearchOutput { response, executed } = search.instrument(traces::phase("search")).await?;
    reserve_hits(&response)?;

    // A search of no namespaces says nothing about recall.
    if let Some(executed) = executed.filter(|_| response.coverage.shards.total > 0) {
        app.recall.observe(executed, &response);
    }

    let scope = match (&request.namespaces, &request.prefix) {
        (Some(namespaces), _) if namespaces.len() == 1 => "one",
        (Some(_), _) => "several",
        (None, Some(_)) => "prefix",
        (None, None) => "all",
    };
    app.metrics.search_seconds.with_label_values(&[scope]).observe(started.elapsed().as_secs_f64());
    app.metrics.search_results.with_label_values(&[scope]).inc_by(response.hits.len() as u64);

    Ok(response)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use serde_json::json;

    #[test]
    fn batch_runs_fewer_searches_at_once_if_one_covers_many_tables_per_worker() {
        let one: SearchRequest = serde_json::from_value(json!({"namespaces": ["a"]})).unwrap();
        let mixed = [one.clone(), serde_json::from_value(json!({"all": true})).unwrap()];

        assert_eq!(batch_concurrency(&[one], 334, 3), MAX_BATCH_CONCURRENCY);
        assert_eq!(batch_concurrency(&mixed, 334, 3), 2);
        assert_eq!(batch_concurrency(&mixed, 334, 30), MAX_BATCH_CONCURRENCY);
        assert_eq!(batch_concurrency(&mixed, 9_999, 1), 1);
        assert_eq!(batch_concurrency(&[], 0, 0), MAX_BATCH_CONCURRENCY);
    }
}
