//! Handlers that list, create, update, reindex and drop collections.

use crate::agents::{AgentClient, cached_totals, fresh_totals};
use crate::control::reconcile::{ConvergenceStatus, wait_for_convergence};
use crate::http::extract::json::{Json, JsonBody};
use crate::http::extract::request_options::RequestOptions;
use crate::http::extract::uri::{PathParams, QueryParams};
use crate::http::problem::{ApiError, ApiResult};
use crate::http::state::AppState;
use crate::routing::json_input;
use crate::write::merge_patch;
use atoll_core::catalog::embedding::resolve_model;
use atoll_core::catalog::{Catalog, CatalogCommand, Collection, CommandOutcome, CommandRejection};
use atoll_core::diagnostics::index_status::CollectionTotals;
use atoll_core::routing::grants::AccessScope;
use atoll_proto::api::collection::{
    CollectionInfo, CollectionList, CollectionSettings, DropCollectionResponse, IndexStatus,
};
use atoll_proto::api::entry::Metadata;
use atoll_proto::api::problem::{Problem, ProblemCode};
use atoll_proto::{CatalogVersion, CollectionId, CollectionName, IndexKind};
use axum::extract::State;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use serde::Deserialize;
use serde_json::Value;
use std::time::Duration;
use tokio::time::Instant;

/// Default timeout for applying a schema change on all servers.
pub(super) const DEFAULT_DDL_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug, Clone, Copy, Deserialize, utoipa::IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(crate) struct ChangeQuery {
    /// Change the collection's `model`, although the stored vectors are not recomputed.
    #[serde(default)]
    #[param(required = false)]
    force: bool,
}

#[derive(Debug, Clone, Copy, Deserialize, utoipa::IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(crate) struct PutQuery {
    /// Change the collection's `model`, although the stored vectors are not recomputed.
    #[serde(default)]
    #[param(required = false)]
    force: bool,
    /// Fail with `already-exists` instead of changing an existing collection's settings.
    #[serde(default)]
    #[param(required = false)]
    create_only: bool,
}

/// List collections.
#[utoipa::path(get, path = "/v1/collections", tag = "collections",
    responses((status = 200, description = "The collections", body = CollectionList)))]
pub(crate) async fn list(State(app): State<AppState>, options: RequestOptions) -> ApiResult<Json<CollectionList>> {
    let routing = app.node.routing_table();
    let cached_info =
        |collection| collection_info(collection, cached_totals(&app.status_cache, &routing, collection), &options);

    let mut collections: Vec<CollectionInfo> = routing.catalog.collections.values().map(cached_info).collect();
    collections.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(Json(CollectionList { collections }))
}

/// Show a collection, with its current size and index status.
#[utoipa::path(get, path = "/v1/collections/{c}", tag = "collections", params(("c" = CollectionName, Path)),
    responses((status = 200, description = "The collection's settings, size and index status", body = CollectionInfo)))]
pub(crate) async fn show(
    State(app): State<AppState>,
    PathParams(name): PathParams<CollectionName>,
    options: RequestOptions,
) -> ApiResult<Json<CollectionInfo>> {
    Ok(Json(fresh_info(&app, &name, &options).await?))
}

/// Create or update a collection.
///
/// Only some settings can be changed after creation. Responds once every server has the
/// collection's tables.
#[utoipa::path(put, path = "/v1/collections/{c}", tag = "collections",
    params(("c" = CollectionName, Path), PutQuery),
    request_body = CollectionSettings,
    responses((status = 200, description = "The collection was updated or already matched", body = CollectionInfo),
        (status = 201, description = "The collection was created", body = CollectionInfo)))]
pub(crate) async fn put(
    State(app): State<AppState>,
    PathParams(name): PathParams<CollectionName>,
    QueryParams(query): QueryParams<PutQuery>,
    options: RequestOptions,
    body: JsonBody<CollectionSettings>,
) -> ApiResult<Response> {
    let deadline = options.deadline_or(DEFAULT_DDL_TIMEOUT);
    let settings = body.value;
    // Another coordinator may have just recorded the collection's model, or a worker with VectorChord.
    if settings.embedder.is_some() || settings.model.is_some() || settings.index_kind() == IndexKind::Vchordrq {
        app.node.catch_up(deadline).await?;
    }
    let settings = complete_settings(&app, &name, settings, query.force, deadline).await?;

    // Propose even if the local catalog shows no difference, because it may be stale.
    let command = if query.create_only {
        CatalogCommand::CreateCollection { name: name.clone(), settings }
    } else {
        CatalogCommand::PutCollection { name: name.clone(), settings }
    };
    let proposed = app.node.propose(command, deadline).await?;
    let version = app.node.routing_table().catalog.version_at(proposed.index);
    let (id, changed_at) = match proposed.outcome {
        CommandOutcome::CollectionPut { id, changed_at } => (id, changed_at),
        CommandOutcome::Rejected(rejection) => return Err(rejection.into()),
        other @ (CommandOutcome::Done
        | CommandOutcome::Unchanged
        | CommandOutcome::CoordinatorAdded { .. }
        | CommandOutcome::WorkerRegistered { .. }
        | CommandOutcome::MoveStarted { .. }) => return Err(unexpected_outcome(&other)),
    };
    wait_until_applied(&app, id, changed_at, deadline).await?;

    let routing = app.node.routing_table();
    let Some(collection) = routing.collection(&name) else { return Err(not_found(&name).into()) };
    let totals = cached_totals(&app.status_cache, &routing, collection);
    // A collection's ID is the catalog version that created it.
    let status = if id.0 == version { StatusCode::CREATED } else { StatusCode::OK };
    Ok((status, Json(collection_info(collection, totals, &options))).into_response())
}

/// Change some of a collection's settings.
///
/// The body is a JSON merge patch (RFC 7396): omitted settings keep their values, also inside
/// `index`, `text_index` and `namespace_quota`. Responds once every server has applied the change.
#[utoipa::path(patch, path = "/v1/collections/{c}", tag = "collections",
    params(("c" = CollectionName, Path), ChangeQuery),
    request_body = CollectionSettings,
    responses((status = 200, description = "The collection was updated or already matched", body = CollectionInfo)))]
pub(crate) async fn patch(
    State(app): State<AppState>,
    PathParams(name): PathParams<CollectionName>,
    QueryParams(query): QueryParams<ChangeQuery>,
    options: RequestOptions,
    body: JsonBody<CollectionSettings>,
) -> ApiResult<Json<CollectionInfo>> {
    // The extractor has checked the names and types. Only the raw body shows which settings it names.
    let changes: Metadata = serde_json::from_slice(json_input::strip_bom(&body.raw)).map_err(invalid_patch)?;
    let deadline = options.deadline_or(DEFAULT_DDL_TIMEOUT);

    // A further attempt follows only a concurrent change. The deadline bounds the attempts.
    let (id, changed_at) = loop {
        app.node.catch_up(deadline).await?;
        let routing = app.node.routing_table();
        if let Some(collection) = routing.catalog.aliases.get(&name).cloned() {
            return Err(CommandRejection::NameIsAlias { name, collection }.into());
        }
        let (id, collection) = routing.catalog.collection(&name).ok_or_else(|| not_found(&name))?;

        let settings = patched_settings(&collection.settings, &changes).map_err(invalid_patch)?;
        let settings = complete_settings(&app, &name, settings, query.force, deadline).await?;

        let expected = Box::new(collection.settings.clone());
        let command = CatalogCommand::UpdateCollection { id, expected, settings };
        match app.node.propose(command, deadline).await?.outcome {
            CommandOutcome::CollectionPut { id, changed_at } => break (id, changed_at),
            CommandOutcome::Unchanged => {}
            CommandOutcome::Rejected(rejection) => return Err(rejection.into()),
            other @ (CommandOutcome::Done
            | CommandOutcome::CoordinatorAdded { .. }
            | CommandOutcome::WorkerRegistered { .. }
            | CommandOutcome::MoveStarted { .. }) => return Err(unexpected_outcome(&other)),
        }
    };
    wait_until_applied(&app, id, changed_at, deadline).await?;

    let routing = app.node.routing_table();
    let collection = routing.collection(&name).ok_or_else(|| not_found(&name))?;
    let totals = cached_totals(&app.status_cache, &routing, collection);
    Ok(Json(collection_info(collection, totals, &options)))
}

fn patched_settings(current: &CollectionSettings, changes: &Metadata) -> serde_json::Result<CollectionSettings> {
    let mut settings: Metadata = serde_json::from_value(serde_json::to_value(current)?)?;
    merge_patch(&mut settings, changes);
    serde_json::from_value(Value::Object(settings))
}

fn invalid_patch(error: serde_json::Error) -> ApiError {
    Problem::invalid("", format!("the patch does not yield valid settings: {error}")).into()
}

/// Adds the model and the dimensions that follow from the embedder. Rejects settings that are invalid, or
/// that this cluster cannot apply.
async fn complete_settings(
    app: &AppState,
    name: &CollectionName,
    mut settings: CollectionSettings,
    force: bool,
    deadline: Instant,
) -> ApiResult<CollectionSettings> {
    let routing = app.node.routing_table();
    let current = routing.collection(name).map(|collection| &collection.settings);

    let configured = settings.embedder.as_deref().map(|embedder| app.embedders.model(embedder)).transpose()?;
    settings.model = resolve_model(current, &settings, configured, force)
        .map_err(|conflict| Problem::new(ProblemCode::CollectionSettingsConflict, conflict.to_string()))?;

    if let Some(embedder) = &settings.embedder {
        settings.dimensions = settings.dimensions.or(current.and_then(|current| current.dimensions));

        let is_new_embedder = |current: &CollectionSettings| force || current.embedder != settings.embedder;
        if current.is_none_or(|current| current.dimensions.is_some() && is_new_embedder(current)) {
            settings.dimensions = Some(app.embedders.dimensions(embedder, settings.dimensions, deadline).await?);
        }
    }

    if let Err(error) = settings.validate() {
        return Err(Problem::invalid(error.pointer(), error.to_string()).into());
    }
    if settings.index_kind() == IndexKind::Vchordrq {
        check_vectorchord(&routing.catalog, name)?;
    }

    Ok(settings)
}

/// Rejects a change to the index kind `vchordrq` if no group could build the index.
fn check_vectorchord(catalog: &Catalog, name: &CollectionName) -> ApiResult<()> {
    let current_kind = catalog.collection(name).map(|(_, collection)| collection.settings.index_kind());
    if current_kind == Some(IndexKind::Vchordrq) || catalog.groups.keys().any(|id| catalog.has_vectorchord(*id)) {
        return Ok(());
    }

    let detail = "index kind vchordrq needs the extension VectorChord on every worker of a group, and no group has \
                  it; install it and restart the agents, or use index kind quantized or hnsw";
    Err(Problem::invalid("/index/kind", detail).into())
}

/// Rebuild a collection's `hnsw` or `vchordrq` indexes online.
///
/// Responds once the builds are queued.
#[utoipa::path(post, path = "/v1/collections/{c}/reindex", tag = "collections", params(("c" = CollectionName, Path)),
    responses((status = 200, description = "The builds are queued", body = CollectionInfo)))]
pub(crate) async fn reindex(
    State(app): State<AppState>,
    PathParams(name): PathParams<CollectionName>,
    options: RequestOptions,
) -> ApiResult<Json<CollectionInfo>> {
    let deadline = options.deadline_or(DEFAULT_DDL_TIMEOUT);
    app.node.catch_up(deadline).await?;

    let routing = app.node.routing_table();
    let resolved = routing.catalog.resolve_alias(&name);
    let (id, collection) = routing.catalog.collection(resolved).ok_or_else(|| not_found(&name))?;
    if !collection.settings.index_kind().is_in_postgres() {
        let detail = format!("collection {name} has no index to rebuild; only the index kinds hnsw and vchordrq do");
        return Err(Problem::invalid("", detail).into());
    }

    match app.node.propose(CatalogCommand::ReindexCollection { id }, deadline).await?.outcome {
        CommandOutcome::CollectionPut { id, changed_at } => wait_until_applied(&app, id, changed_at, deadline).await?,
        CommandOutcome::Unchanged => return Err(not_found(&name).into()),
        CommandOutcome::Rejected(rejection) => return Err(rejection.into()),
        other @ (CommandOutcome::Done
        | CommandOutcome::CoordinatorAdded { .. }
        | CommandOutcome::WorkerRegistered { .. }
        | CommandOutcome::MoveStarted { .. }) => return Err(unexpected_outcome(&other)),
    }

    Ok(Json(fresh_info(&app, &name, &options).await?))
}

/// Drop a collection and all its entries.
///
/// Responds once every server has dropped the collection's tables.
#[utoipa::path(delete, path = "/v1/collections/{c}", tag = "collections", params(("c" = CollectionName, Path)),
    responses((status = 200, description = "The outcome of the drop", body = DropCollectionResponse)))]
pub(crate) async fn delete(
    State(app): State<AppState>,
    PathParams(name): PathParams<CollectionName>,
    options: RequestOptions,
) -> ApiResult<Json<DropCollectionResponse>> {
    let deadline = options.deadline_or(DEFAULT_DDL_TIMEOUT);
    // The collection may have just been created, or recreated with a new ID, through another
    // coordinator.
    app.node.catch_up(deadline).await?;

    if let Some(collection) = app.node.routing_table().catalog.aliases.get(&name) {
        let detail = format!(
            "{name} is an alias, and a collection cannot be dropped through an alias; run `atoll alias remove \
             {name}`, and then drop collection {collection} if it is no longer needed"
        );
        return Err(Problem::invalid("", detail).into());
    }

    let found_id = app.node.routing_table().catalog.collection(&name).map(|(id, _)| id);
    let id = found_id.ok_or_else(|| not_found(&name))?;

    match app.node.propose(CatalogCommand::DropCollection { id }, deadline).await?.outcome {
        CommandOutcome::CollectionPut { id, changed_at } => wait_until_applied(&app, id, changed_at, deadline).await?,
        CommandOutcome::Unchanged => {}
        CommandOutcome::Rejected(rejection) => return Err(rejection.into()),
        other @ (CommandOutcome::Done
        | CommandOutcome::CoordinatorAdded { .. }
        | CommandOutcome::WorkerRegistered { .. }
        | CommandOutcome::MoveStarted { .. }) => {
            return Err(unexpected_outcome(&other));
        }
    }

    Ok(Json(DropCollectionResponse { dropped: true }))
}

fn unexpected_outcome(outcome: &CommandOutcome) -> ApiError {
    Problem::new(ProblemCode::Internal, format!("the catalog returned an unexpected outcome: {outcome:?}")).into()
}

/// Waits until all groups have applied the change, and the catalog has recorded that.
async fn wait_until_applied(
    app: &AppState,
    id: CollectionId,
    changed_at: CatalogVersion,
    deadline: Instant,
) -> ApiResult<()> {
    match wait_for_convergence(&app.node, &app.status_cache, id, changed_at, deadline).await {
        ConvergenceStatus::Converged => Ok(()),
        ConvergenceStatus::NotPlaced => {
            let detail = "the change is recorded and will be applied once the cluster's workers have registered";
            Err(Problem::new(ProblemCode::ShardUnavailable, detail).into())
        }
        ConvergenceStatus::Lagging { groups } => {
            let detail = format!(
                "the change is recorded and will be applied when these groups respond: {}; resend the \
                 request to keep waiting",
                groups.join(", ")
            );
            Err(Problem::new(ProblemCode::ShardUnavailable, detail).into())
        }
        // Only admin keys can change collections, so the detail may quote PostgreSQL.
        ConvergenceStatus::Blocked { group, reason } => {
            let detail =
                format!("the change is recorded and will be applied once group {group} is no longer blocked: {reason}");
            Err(Problem::new(ProblemCode::ShardUnavailable, detail).into())
        }
        ConvergenceStatus::NotRecorded => {
            let detail = "the change was applied, but the catalog has not confirmed it yet; resend the request to \
                 keep waiting. If this persists, there is no leader or it cannot reach the workers: run \
                 atoll doctor";
            Err(Problem::new(ProblemCode::NoLeader, detail).into())
        }
    }
}

/// Describes a collection. Fetches current totals, and uses cached ones for unresponsive agents.
pub(super) async fn fresh_info(
    app: &AppState,
    name: &CollectionName,
    options: &RequestOptions,
) -> ApiResult<CollectionInfo> {
    let routing = app.node.routing_table();
    let collection = routing.collection(routing.catalog.resolve_alias(name)).ok_or_else(|| not_found(name))?;

    let agents = AgentClient::new(app.node.client().clone());
    let totals = fresh_totals(&agents, &app.status_cache, &routing, collection).await;
    Ok(collection_info(collection, totals, options))
}

/// Omits the totals for a key that is limited to some namespaces, because they reveal the others.
fn collection_info(collection: &Collection, totals: CollectionTotals, options: &RequestOptions) -> CollectionInfo {
    let Collection { name, settings, state, .. } = collection;
    let visible = (options.grant.covers(AccessScope::All) && !totals.lacks_resharded_rows).then_some(totals);
    let redact = |status: IndexStatus| match visible {
        Some(_) => status,
        None => IndexStatus { state: status.state, indexed_entries: None, bytes: None },
    };

    CollectionInfo {
        name: name.clone(),
        state: *state,
        settings: settings.clone(),
        entries: visible.map(|totals| totals.entries),
        bytes: visible.map(|totals| totals.bytes),
        index_status: redact(totals.index_status()),
        text_index_status: totals.text_index.map(redact),
        table: collection.table.clone(),
        reembed: collection.reembed_status().filter(|_| options.grant.covers(AccessScope::All)),
    }
}

pub(super) fn not_found(name: &CollectionName) -> Problem {
    crate::routing::error::RequestError::CollectionNotFound(name.clone()).to_problem()
}
