//! Handlers that create, list and revoke API keys, and recover admin access with the cluster
//! secret.

use super::propose::commit_command;
use crate::auth::{ApiCaller, NewApiKey};
use crate::http::extract::json::{Json, JsonBody};
use crate::http::extract::request_options::{RequestOptions, default_timeout};
use crate::http::extract::uri::{PathParams, QueryParams};
use crate::http::problem::{ApiError, ApiResult};
use crate::http::state::AppState;
use atoll_core::catalog::{ApiKey, CatalogCommand, CommandOutcome, CommandRejection};
use atoll_proto::api::api_key::{
    CreateKeyRequest, CreateKeyResponse, KeyAccess, KeyId, KeyInfo, KeyList, MAX_KEY_LIFETIME_SECONDS,
    MAX_KEY_NAME_BYTES, RecoverKeyRequest,
};
use atoll_proto::api::key_scope::KeyNamespaces;
use atoll_proto::api::problem::Problem;
use atoll_raft::CatalogNode;
use axum::Extension;
use axum::extract::State;
use axum::http::header;
use axum::response::{IntoResponse, Response};
use jiff::Timestamp;
use serde::Deserialize;
use tokio::time::Instant;

/// List API keys.
///
/// Secrets are not stored, and are not part of the response.
#[utoipa::path(get, path = "/v1/admin/keys", tag = "keys",
    responses((status = 200, description = "The keys, without their secrets", body = KeyList)))]
pub(crate) async fn list(State(app): State<AppState>) -> ApiResult<Json<KeyList>> {
    Ok(Json(key_list(&app)))
}

/// Create an API key.
///
/// The secret is returned only once, in this response. The first key must have `admin` access and
/// must not expire. Once it exists, every API request needs a key.
#[utoipa::path(post, path = "/v1/admin/keys", tag = "keys", request_body = CreateKeyRequest,
    responses((status = 200, description = "The new key, which cannot be shown again", body = CreateKeyResponse)))]
pub(crate) async fn create(
    State(app): State<AppState>,
    Extension(caller): Extension<ApiCaller>,
    options: RequestOptions,
    body: JsonBody<CreateKeyRequest>,
) -> ApiResult<Response> {
    let (new_key, key) = generate_key(body.value)?;
    let command = CatalogCommand::CreateKey { caller: caller.key, id: new_key.id, key: key.clone() };
    commit_command(&app, command, &options).await?;
    Ok(created_response(&new_key, &key))
}

/// Creates an admin key without requiring an existing one, for when all admin keys are lost. The
/// calling route must already have checked the request's cluster secret.
pub(crate) async fn recover(node: &CatalogNode, request: RecoverKeyRequest, deadline: Instant) -> ApiResult<Response> {
    let RecoverKeyRequest { name } = request;
    let request = CreateKeyRequest {
        name,
        access: KeyAccess::Admin,
        namespaces: KeyNamespaces::default(),
        expires_in_seconds: None,
        rate_limit: None,
    };
    let (new_key, key) = generate_key(request)?;

    let command = CatalogCommand::RecoverKey { id: new_key.id, key: key.clone() };
    if let CommandOutcome::Rejected(rejection) = node.propose(command, deadline).await?.outcome {
        return Err(rejection.into());
    }

    Ok(created_response(&new_key, &key))
}

/// Validates `request` and generates a key. Returns the secret and the catalog record, which holds
/// only the secret's digest.
fn generate_key(request: CreateKeyRequest) -> ApiResult<(NewApiKey, ApiKey)> {
    let created_s = Timestamp::now().as_second();
    let CreateKeyRequest { name, access, namespaces, expires_in_seconds, rate_limit } = validate(request)?;

    let new_key = NewApiKey::random();
    let expires_s = expires_in_seconds.map(|seconds| created_s.saturating_add_unsigned(seconds));
    let key = ApiKey { name, access, namespaces, digest: new_key.digest(), created_s, expires_s, rate_limit };
    Ok((new_key, key))
}

/// Builds the only response that ever contains the secret, and forbids caching it.
fn created_response(new_key: &NewApiKey, key: &ApiKey) -> Response {
    let ApiKey { name, access, namespaces, .. } = key;
    tracing::info!(id = %new_key.id, name, %access, %namespaces, "API key created");

    let info = key_info(new_key.id, key, key.created_s);
    let created = CreateKeyResponse { key: new_key.reveal().to_owned(), info };
    ([(header::CACHE_CONTROL, "no-store")], Json(created)).into_response()
}

#[derive(Debug, Deserialize, utoipa::IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(crate) struct RemoveKeyQuery {
    /// Allow revoking the last key, which turns authentication off. A coordinator that requires keys
    /// never revokes the last one.
    #[serde(default)]
    open: bool,
}

/// Revoke an API key.
///
/// Each coordinator rejects the key as soon as the change reaches it. Returns the remaining keys.
/// The last admin key without an expiry cannot be revoked while other keys exist.
#[utoipa::path(delete, path = "/v1/admin/keys/{id}", tag = "keys", params(("id" = String, Path), RemoveKeyQuery),
    responses((status = 200, description = "The remaining keys", body = KeyList)))]
pub(crate) async fn remove(
    State(app): State<AppState>,
    Extension(caller): Extension<ApiCaller>,
    PathParams(id): PathParams<String>,
    QueryParams(query): QueryParams<RemoveKeyQuery>,
    options: RequestOptions,
) -> ApiResult<Json<KeyList>> {
    let Some(id) = KeyId::parse(&id) else {
        return Err(Problem::invalid("", "an API key ID must be 12 lowercase hexadecimal digits").into());
    };

    let is_known = || app.node.routing_table().catalog.keys.contains_key(&id);
    if !is_known() {
        // Clients take "not found" to mean that the key is revoked, so that response must not come
        // from a stale catalog.
        app.node.catch_up(options.deadline_or(default_timeout(&app))).await?;
        if !is_known() {
            return Err(ApiError::from(CommandRejection::NoSuchKey { id }));
        }
    }

    // `caller.key` is `None` if the request was admitted while authentication was off.
    let caller_key = caller.key.ok_or(CommandRejection::KeyNotValid)?;
    if app.requires_api_keys && app.node.routing_table().catalog.keys.len() == 1 {
        return Err(CommandRejection::LastAdminKey { id }.into());
    }

    // The catalog decides, because the local copy may be stale.
    let open = query.open && !app.requires_api_keys;
    commit_command(&app, CatalogCommand::RemoveKey { caller: caller_key, id, open }, &options).await?;

    tracing::info!(%id, "API key revoked");
    Ok(Json(key_list(&app)))
}

fn validate(request: CreateKeyRequest) -> Result<CreateKeyRequest, Box<Problem>> {
    let invalid = |pointer: &str, detail: String| Err(Box::new(Problem::invalid(pointer, detail)));
    let name = &request.name;

    if name.trim().is_empty() || name.len() > MAX_KEY_NAME_BYTES || name.chars().any(char::is_control) {
        return invalid("/name", format!("must be 1 to {MAX_KEY_NAME_BYTES} bytes long, without control characters"));
    }
    if request.access == KeyAccess::Admin && !request.namespaces.is_unrestricted() {
        let detail =
            "a key with admin access covers all namespaces: omit the namespaces, or create a key with write access";
        return invalid("/namespaces", detail.to_owned());
    }
    if request.access == KeyAccess::Admin && request.rate_limit.is_some() {
        let detail = "a key with admin access has no rate limit: omit the limit, or create a key with write access";
        return invalid("/rate_limit", detail.to_owned());
    }
    if request.expires_in_seconds.is_some_and(|seconds| !(1..=MAX_KEY_LIFETIME_SECONDS).contains(&seconds)) {
        let detail = format!("must be 1 to {MAX_KEY_LIFETIME_SECONDS}, or null for no expiry");
        return invalid("/expires_in_seconds", detail);
    }

    Ok(request)
}

fn key_list(app: &AppState) -> KeyList {
    let routing = app.node.routing_table();
    let now_s = Timestamp::now().as_second();

    let mut keys: Vec<(i64, KeyInfo)> =
        routing.catalog.keys.iter().map(|(id, key)| (key.created_s, key_info(*id, key, now_s))).collect();
    keys.sort_by_key(|(created_s, _)| *created_s);
    KeyList { keys: keys.into_iter().map(|(_, info)| info).collect() }
}

fn key_info(id: KeyId, key: &ApiKey, now_s: i64) -> KeyInfo {
    let format_time = |seconds: i64| Timestamp::from_second(seconds).map(|at| at.to_string()).unwrap_or_default();
    KeyInfo {
        id,
        name: key.name.clone(),
        access: key.access,
        namespaces: key.namespaces.clone(),
        created_at: format_time(key.created_s),
        expires_at: key.expires_s.map(format_time),
        expired: key.is_expired(now_s),
        rate_limit: key.rate_limit,
    }
}
