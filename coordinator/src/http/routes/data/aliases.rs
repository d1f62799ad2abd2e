//! Handlers that list, set and remove aliases.

use crate::http::extract::json::{Json, JsonBody};
use crate::http::extract::request_options::RequestOptions;
use crate::http::extract::uri::PathParams;
use crate::http::problem::ApiResult;
use crate::http::routes::admin::propose::{DEFAULT_PROPOSE_TIMEOUT, commit_command};
use crate::http::state::AppState;
use atoll_core::catalog::CatalogCommand;
use atoll_proto::CollectionName;
use atoll_proto::api::collection::{AliasInfo, AliasList, PutAliasRequest};
use atoll_proto::api::problem::{Problem, ProblemCode};
use axum::extract::State;

/// List aliases.
#[utoipa::path(get, path = "/v1/aliases", tag = "aliases",
    responses((status = 200, description = "The aliases", body = AliasList)))]
pub(crate) async fn list(State(app): State<AppState>) -> Json<AliasList> {
    let aliases = app.node.routing_table().catalog.aliases.clone();
    let aliases = aliases.into_iter().map(|(name, collection)| AliasInfo { name, collection }).collect();
    Json(AliasList { aliases })
}

/// Show an alias.
#[utoipa::path(get, path = "/v1/aliases/{name}", tag = "aliases", params(("name" = CollectionName, Path)),
    responses((status = 200, description = "The alias", body = AliasInfo)))]
pub(crate) async fn show(
    State(app): State<AppState>,
    PathParams(name): PathParams<CollectionName>,
) -> ApiResult<Json<AliasInfo>> {
    Ok(Json(find(&app, name)?))
}

/// Create an alias, or point it to another collection.
///
/// The change is atomic: each request uses either the old collection or the new one.
#[utoipa::path(put, path = "/v1/aliases/{name}", tag = "aliases", params(("name" = CollectionName, Path)),
    request_body = PutAliasRequest,
    responses((status = 200, description = "The alias was set", body = AliasInfo)))]
pub(crate) async fn put(
    State(app): State<AppState>,
    PathParams(name): PathParams<CollectionName>,
    options: RequestOptions,
    body: JsonBody<PutAliasRequest>,
) -> ApiResult<Json<AliasInfo>> {
    let collection = body.value.collection;
    let command = CatalogCommand::PutAlias { name: name.clone(), collection: collection.clone() };
    commit_command(&app, command, &options).await?;
    Ok(Json(AliasInfo { name, collection }))
}

/// Remove an alias.
///
/// The collection is not affected.
#[utoipa::path(delete, path = "/v1/aliases/{name}", tag = "aliases", params(("name" = CollectionName, Path)),
    responses((status = 200, description = "The alias that was removed", body = AliasInfo)))]
pub(crate) async fn delete(
    State(app): State<AppState>,
    PathParams(name): PathParams<CollectionName>,
    options: RequestOptions,
) -> ApiResult<Json<AliasInfo>> {
    // The alias may have just been created through another coordinator.
    app.node.catch_up(options.deadline_or(DEFAULT_PROPOSE_TIMEOUT)).await?;
    let alias = find(&app, name)?;

    commit_command(&app, CatalogCommand::RemoveAlias { name: alias.name.clone() }, &options).await?;
    Ok(Json(alias))
}

fn find(app: &AppState, name: CollectionName) -> ApiResult<AliasInfo> {
    let Some(collection) = app.node.routing_table().catalog.aliases.get(&name).cloned() else {
        let detail = format!("alias {name} does not exist; see GET /v1/aliases");
        return Err(Problem::new(ProblemCode::AliasNotFound, detail).into());
    };
    Ok(AliasInfo { name, collection })
}
