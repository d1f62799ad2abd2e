//! Handlers that list, locate and delete namespaces.

use super::entries::{UNLIMITED_DELETE_TIMEOUT, with_session_token};
use crate::http::extract::json::Json;
use crate::http::extract::request_options::RequestOptions;
use crate::http::extract::uri::{PathParams, QueryParams};
use crate::http::problem::ApiResult;
use crate::http::state::AppState;
use crate::read::NamespaceLocation;
use crate::write::WriteOptions;
use atoll_proto::api::entry::{DeleteResponse, NamespaceInfo, NamespacePage};
use atoll_proto::internal::agent::REFERENCE_SCHEMA;
use atoll_proto::{CollectionName, Namespace};
use axum::extract::State;
use axum::response::Response;
use serde::Deserialize;

#[derive(Debug, Deserialize, utoipa::IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(crate) struct NamespaceListQuery {
    /// List only namespaces that start with this prefix.
    #[serde(default)]
    prefix: String,
    /// The maximum number of namespaces to return, from 1 to 1,000.
    #[serde(default = "default_limit")]
    #[param(minimum = 1, maximum = 1000)]
    limit: u32,
    /// The `next_cursor` of the previous page.
    cursor: Option<String>,
    /// Also count the entries of the page's namespaces. The cost grows with the number of entries.
    #[serde(default)]
    counts: bool,
}

fn default_limit() -> u32 {
    100
}

/// List namespaces.
///
/// Returns the non-empty namespaces that the API key may access.
#[utoipa::path(get, path = "/v1/collections/{c}/namespaces", tag = "namespaces",
    params(("c" = CollectionName, Path), NamespaceListQuery),
    responses((status = 200, description = "A page of namespaces", body = NamespacePage)))]
pub(crate) async fn list(
    State(app): State<AppState>,
    PathParams(collection): PathParams<CollectionName>,
    QueryParams(query): QueryParams<NamespaceListQuery>,
    options: RequestOptions,
) -> ApiResult<Json<NamespacePage>> {
    let NamespaceListQuery { prefix, limit, cursor, counts } = query;
    let options = options.into_read_options();
    let page = app.reader.list_namespaces(&collection, &prefix, limit, cursor.as_deref(), counts, &options).await?;
    Ok(Json(page))
}

/// Show where a namespace is stored and how many entries it has.
#[utoipa::path(get, path = "/v1/collections/{c}/namespaces/{ns}", tag = "namespaces",
    params(("c" = CollectionName, Path), ("ns" = Namespace, Path)),
    responses((status = 200, description = "The namespace's location and size", body = NamespaceInfo)))]
pub(crate) async fn show(
    State(app): State<AppState>,
    PathParams((collection, namespace)): PathParams<(CollectionName, Namespace)>,
    options: RequestOptions,
) -> ApiResult<Json<NamespaceInfo>> {
    let NamespaceLocation { route, shards, count } =
        app.reader.locate_namespace(&collection, &namespace, options.into_read_options()).await?;

    let shard = shards.first().copied();
    let group = route.group_name.to_string();
    // The route to a reference collection (one that is copied to every group) names a shard, but
    // the rows are stored in the reference schema.
    let schema = match shard {
        Some(_) => route.schema.to_string(),
        None => REFERENCE_SCHEMA.to_owned(),
    };

    Ok(Json(NamespaceInfo { namespace, shard, shards, group, schema, count }))
}

/// Delete every entry of a namespace.
///
/// The entries are deleted in batches. After `delete-incomplete`, send the same request again.
#[utoipa::path(delete, path = "/v1/collections/{c}/namespaces/{ns}", tag = "namespaces",
    params(("c" = CollectionName, Path), ("ns" = Namespace, Path)),
    responses((status = 200, description = "The number of deleted entries", body = DeleteResponse)))]
pub(crate) async fn delete(
    State(app): State<AppState>,
    PathParams((collection, namespace)): PathParams<(CollectionName, Namespace)>,
    options: RequestOptions,
) -> ApiResult<Response> {
    let deadline = options.deadline_or(UNLIMITED_DELETE_TIMEOUT);
    let options = WriteOptions { deadline, ..options.into_write_options(b"") };
    let deleted = app.writer.delete_namespace(&collection, &namespace, &options).await?;
    Ok(with_session_token(&options, Json(DeleteResponse { deleted })))
}
