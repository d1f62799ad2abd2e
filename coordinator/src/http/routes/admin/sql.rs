//! Handlers that create, list and revoke SQL logins, and that tell their holders where to connect.

use super::propose::commit_command;
use crate::agents::AgentClient;
use crate::http::extract::json::{Json, JsonBody};
use crate::http::extract::request_options::RequestOptions;
use crate::http::extract::uri::PathParams;
use crate::http::problem::ApiResult;
use crate::http::state::AppState;
use crate::routing::error::RequestError;
use atoll_core::catalog::{CatalogCommand, CommandRejection};
use atoll_core::routing::ShardRoute;
use atoll_core::routing::grants::AccessScope;
use atoll_proto::api::api_key::MAX_KEY_LIFETIME_SECONDS;
use atoll_proto::api::problem::{Problem, ProblemCode};
use atoll_proto::api::sql::{
    CreateSqlLoginRequest, CreateSqlLoginResponse, PendingGroup, RemoveSqlLoginResponse, SqlLoginInfo, SqlLoginList,
    SqlShard, SqlShardList,
};
use atoll_proto::internal::agent::REFERENCE_SCHEMA;
use atoll_proto::internal::sql_access::{ScramVerifier, SqlLogin};
use atoll_proto::{Namespace, SqlLoginName, error_chain};
use axum::extract::State;
use axum::http::header;
use axum::response::{IntoResponse, Response};
use futures::future::join_all;
use jiff::Timestamp;
use postgres_protocol::password::scram_sha_256;
use std::time::Duration;
use tokio::time::Instant;

/// Default timeout for committing a change and applying it on all groups.
const DEFAULT_APPLY_TIMEOUT: Duration = Duration::from_secs(20);

/// List SQL logins.
#[utoipa::path(get, path = "/v1/admin/sql/logins", tag = "sql",
    responses((status = 200, description = "The logins, without their passwords", body = SqlLoginList)))]
pub(crate) async fn list(State(app): State<AppState>) -> ApiResult<Json<SqlLoginList>> {
    let routing = app.node.routing_table();
    let now_s = Timestamp::now().as_second();
    let valid = routing.catalog.sql_logins.iter().filter(|(_, login)| !login.is_expired(now_s));
    let logins = valid.map(|(name, login)| login_info(name, login)).collect();
    Ok(Json(SqlLoginList { logins }))
}

/// Create a read-only SQL login.
///
/// The password is returned only once, in this response. The request waits for the groups to apply
/// the login, and lists those that have not.
#[utoipa::path(post, path = "/v1/admin/sql/logins", tag = "sql", request_body = CreateSqlLoginRequest,
    responses((status = 200, description = "The new login and its password", body = CreateSqlLoginResponse)))]
pub(crate) async fn create(
    State(app): State<AppState>,
    options: RequestOptions,
    body: JsonBody<CreateSqlLoginRequest>,
) -> ApiResult<Response> {
    let CreateSqlLoginRequest { name, all_namespaces, expires_in_seconds } = body.value;
    if !all_namespaces {
        let detail = "must be true, because a SQL login reads every namespace; give a tenant an API key instead";
        return Err(Problem::invalid("/all_namespaces", detail).into());
    }
    if expires_in_seconds.is_some_and(|seconds| !(1..=MAX_KEY_LIFETIME_SECONDS).contains(&seconds)) {
        let detail = format!("must be 1 to {MAX_KEY_LIFETIME_SECONDS}, or null for no expiry");
        return Err(Problem::invalid("/expires_in_seconds", detail).into());
    }

    let deadline = options.deadline_or(DEFAULT_APPLY_TIMEOUT);
    // Hexadecimal digits need no escaping in a URL or a password file.
    let password = format!("{:032x}{:032x}", rand::random::<u128>(), rand::random::<u128>());
    let created_s = Timestamp::now().as_second();
    let expires_s = expires_in_seconds.map(|seconds| created_s.saturating_add_unsigned(seconds));
    let login = SqlLogin { verifier: ScramVerifier(scram_sha_256(password.as_bytes())), created_s, expires_s };
    let info = login_info(&name, &login);

    commit_command(&app, CatalogCommand::PutSqlLogin { name: name.clone(), login }, &options).await?;
    tracing::info!(%name, "SQL login created");

    let pending = apply_on_groups(&app, &name, true, deadline).await;
    let created = CreateSqlLoginResponse { login: info, password, pending };
    Ok(([(header::CACHE_CONTROL, "no-store")], Json(created)).into_response())
}

/// Revoke a SQL login and end its sessions.
///
/// The request waits for the groups to apply the change, and lists those that have not.
#[utoipa::path(delete, path = "/v1/admin/sql/logins/{login}", tag = "sql", params(("login" = SqlLoginName, Path)),
    responses((status = 200, description = "The login was revoked", body = RemoveSqlLoginResponse)))]
pub(crate) async fn remove(
    State(app): State<AppState>,
    PathParams(name): PathParams<SqlLoginName>,
    options: RequestOptions,
) -> ApiResult<Json<RemoveSqlLoginResponse>> {
    let deadline = options.deadline_or(DEFAULT_APPLY_TIMEOUT);
    // Clients take "not found" to mean that the login is revoked, so the catalog must be current.
    app.node.catch_up(deadline).await?;
    if !app.node.routing_table().catalog.sql_logins.contains_key(&name) {
        let detail = format!("SQL login {name} does not exist; see `atoll sql list`");
        return Err(Problem::new(ProblemCode::LoginNotFound, detail).into());
    }

    commit_command(&app, CatalogCommand::RemoveSqlLogin { name: name.clone() }, &options).await?;
    tracing::info!(%name, "SQL login revoked");

    let pending = apply_on_groups(&app, &name, false, deadline).await;
    Ok(Json(RemoveSqlLoginResponse { pending }))
}

/// Show where to query each shard with a SQL login.
///
/// The API key must cover all namespaces.
#[utoipa::path(get, path = "/v1/sql/shards", tag = "sql",
    responses((status = 200, description = "All shards", body = SqlShardList)))]
pub(crate) async fn shards(State(app): State<AppState>, options: RequestOptions) -> ApiResult<Json<SqlShardList>> {
    if !options.grant.covers(AccessScope::All) {
        return Err(RequestError::NamespaceForbidden.into());
    }

    let routing = app.node.routing_table();
    shard_list(&app, routing.shards())
}

/// Show where to query a namespace with a SQL login.
#[utoipa::path(get, path = "/v1/sql/namespaces/{ns}", tag = "sql", params(("ns" = Namespace, Path)),
    responses((status = 200, description = "The namespace's shards", body = SqlShardList)))]
pub(crate) async fn namespace_shards(
    State(app): State<AppState>,
    PathParams(namespace): PathParams<Namespace>,
    options: RequestOptions,
) -> ApiResult<Json<SqlShardList>> {
    if !options.grant.covers(AccessScope::Namespace(&namespace)) {
        return Err(RequestError::NamespaceForbidden.into());
    }

    let routing = app.node.routing_table();
    shard_list(&app, routing.namespace_routes(&namespace))
}

/// Show where to query the reference collections with a SQL login.
///
/// This is the copy that serves reads. Other groups' copies may lack writes. `shard` has no meaning.
/// The API key must cover all namespaces.
#[utoipa::path(get, path = "/v1/sql/reference", tag = "sql",
    responses((status = 200, description = "The reference collections' server and schema", body = SqlShard)))]
pub(crate) async fn reference_copy(State(app): State<AppState>, options: RequestOptions) -> ApiResult<Json<SqlShard>> {
    if !options.grant.covers(AccessScope::All) {
        return Err(RequestError::NamespaceForbidden.into());
    }

    let routing = app.node.routing_table();
    let route = routing.reference().ok_or(CommandRejection::NoActiveGroup)?;
    Ok(Json(SqlShard { schema: REFERENCE_SCHEMA.to_owned(), ..sql_shard(&app, route) }))
}

fn shard_list(app: &AppState, routes: &[ShardRoute]) -> ApiResult<Json<SqlShardList>> {
    if routes.is_empty() {
        return Err(CommandRejection::NoActiveGroup.into());
    }

    Ok(Json(SqlShardList { shards: routes.iter().map(|route| sql_shard(app, route)).collect() }))
}

fn sql_shard(app: &AppState, route: &ShardRoute) -> SqlShard {
    SqlShard {
        shard: route.shard,
        group: route.group_name.to_string(),
        host: route.primary.postgres.host.clone(),
        port: route.primary.postgres.port,
        database: route.primary.postgres.database.clone(),
        schema: route.schema.to_string(),
        tls: app.pools.uses_tls(),
    }
}

/// Sends each group's primary its desired state, and returns the groups that have not applied the
/// change to the login `name`. Their agents receive the state again when they register.
async fn apply_on_groups(
    app: &AppState,
    name: &SqlLoginName,
    should_exist: bool,
    deadline: Instant,
) -> Vec<PendingGroup> {
    let routing = app.node.routing_table();
    let catalog = &routing.catalog;
    let agents = &AgentClient::with_relays(&app.node);

    let mut calls = Vec::new();
    for group in catalog.groups.values() {
        let desired = routing.desired_state(group.primary);
        let desired = desired.filter(|desired| desired.sql_logins.contains_key(name) == should_exist);
        calls.push(async move {
            let reason = match desired {
                None => "this coordinator's catalog does not have the change".to_owned(),
                Some(desired) => {
                    match agents.put_sql_access(&catalog.primary(group).agent_url, &desired, deadline).await {
                        Ok(mut ack) => ack.incomplete.remove(name)?,
                        Err(error) => error_chain(&error),
                    }
                }
            };
            Some(PendingGroup { group: group.name.to_string(), reason })
        });
    }

    join_all(calls).await.into_iter().flatten().collect()
}

fn login_info(name: &SqlLoginName, login: &SqlLogin) -> SqlLoginInfo {
    let format_time = |seconds: i64| Timestamp::from_second(seconds).map(|at| at.to_string()).unwrap_or_default();
    SqlLoginInfo {
        name: name.clone(),
        role: name.role(),
        created_at: format_time(login.created_s),
        expires_at: login.expires_s.map(format_time),
    }
}
