//! Handlers that start and cancel a collection's re-embedding job. `GET /v1/collections/{c}` shows its progress.

use super::collections::{DEFAULT_DDL_TIMEOUT, fresh_info, not_found};
use crate::http::extract::json::{Json, JsonBody};
use crate::http::extract::request_options::RequestOptions;
use crate::http::extract::uri::PathParams;
use crate::http::problem::ApiResult;
use crate::http::state::AppState;
use atoll_core::catalog::embedding::reembed::{NewModel, ReembedStep};
use atoll_core::catalog::{CatalogCommand, Collection, CommandOutcome};
use atoll_proto::api::collection::CollectionInfo;
use atoll_proto::api::problem::Problem;
use atoll_proto::api::reembed::ReembedRequest;
use atoll_proto::{CollectionId, CollectionName, Distribution};
use axum::extract::State;
use tokio::time::Instant;

/// Recompute a collection's vectors with another embedder, while it serves requests.
///
/// Responds once the job has started. The collection's `reembed` shows its progress. A repeated
/// request continues the job, or does nothing if the job has finished.
#[utoipa::path(post, path = "/v1/collections/{c}/reembed", tag = "collections", params(("c" = CollectionName, Path)),
    request_body = ReembedRequest,
    responses((status = 200, description = "The job is running, or is not needed", body = CollectionInfo)))]
pub(crate) async fn start_reembed(
    State(app): State<AppState>,
    PathParams(name): PathParams<CollectionName>,
    options: RequestOptions,
    body: JsonBody<ReembedRequest>,
) -> ApiResult<Json<CollectionInfo>> {
    let ReembedRequest { embedder, allow_missing_vectors, force } = body.value;
    let deadline = options.deadline_or(DEFAULT_DDL_TIMEOUT);
    let (id, collection) = find_collection(&app, &name, deadline).await?;
    let settings = &collection.settings;

    if settings.distribution == Distribution::Reference {
        let detail = "a reference collection cannot be re-embedded; import its export into a new collection";
        return Err(Problem::invalid("", detail).into());
    }

    let model = app.embedders.model(&embedder)?.to_owned();
    let has_model = settings.embedder.as_ref() == Some(&embedder) && settings.model.as_ref() == Some(&model);
    if has_model && (collection.is_switching() || (collection.reembed.is_none() && !force)) {
        return Ok(Json(fresh_info(&app, &name, &options).await?));
    }

    // A job that is running does not need the embedder to respond now.
    let running = collection.reembed.as_ref().map(|job| &job.other.settings);
    let dimensions = match running.and_then(|settings| settings.dimensions) {
        Some(dimensions) => dimensions,
        None => app.embedders.dimensions(&embedder, None, deadline).await?,
    };

    let model = NewModel { embedder, model, dimensions };
    if let Err(error) = model.apply_to(settings).validate() {
        return Err(Problem::invalid("/embedder", error.to_string()).into());
    }

    commit(&app, ReembedStep::Start { collection: id, model, allow_missing_vectors }, deadline).await?;
    Ok(Json(fresh_info(&app, &name, &options).await?))
}

/// Cancel a collection's re-embedding job.
///
/// The collection keeps its model and its vectors. Does nothing if there is no job.
#[utoipa::path(delete, path = "/v1/collections/{c}/reembed", tag = "collections", params(("c" = CollectionName, Path)),
    responses((status = 200, description = "The job's tables are being dropped", body = CollectionInfo)))]
pub(crate) async fn cancel_reembed(
    State(app): State<AppState>,
    PathParams(name): PathParams<CollectionName>,
    options: RequestOptions,
) -> ApiResult<Json<CollectionInfo>> {
    let deadline = options.deadline_or(DEFAULT_DDL_TIMEOUT);
    let (id, _) = find_collection(&app, &name, deadline).await?;

    commit(&app, ReembedStep::Cancel { collection: id }, deadline).await?;

    // A switch in between has changed the ID, so that the command did nothing. The second one is rejected.
    let (latest_id, _) = find_collection(&app, &name, deadline).await?;
    if latest_id != id {
        commit(&app, ReembedStep::Cancel { collection: latest_id }, deadline).await?;
    }

    Ok(Json(fresh_info(&app, &name, &options).await?))
}

async fn find_collection(
    app: &AppState,
    name: &CollectionName,
    deadline: Instant,
) -> ApiResult<(CollectionId, Collection)> {
    app.node.catch_up(deadline).await?;

    let catalog = app.node.routing_table().catalog.clone();
    let (id, collection) = catalog.collection(catalog.resolve_alias(name)).ok_or_else(|| not_found(name))?;
    Ok((id, collection.clone()))
}

/// Commits a step, and waits until this coordinator has applied it.
async fn commit(app: &AppState, step: ReembedStep, deadline: Instant) -> ApiResult<()> {
    let committed = app.node.propose(CatalogCommand::Reembed { step }, deadline).await?;
    if let CommandOutcome::Rejected(rejection) = committed.outcome {
        return Err(rejection.into());
    }

    Ok(app.node.catch_up(deadline).await?)
}
