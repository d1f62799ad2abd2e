//! The admin handler that restores the API keys and SQL logins of a logical backup.

use super::propose::propose_command;
use crate::auth::ApiCaller;
use crate::http::extract::json::{Json, JsonBody};
use crate::http::extract::request_options::RequestOptions;
use crate::http::problem::ApiResult;
use crate::http::state::AppState;
use atoll_core::catalog::{ApiKey, CatalogCommand, CommandOutcome};
use atoll_proto::SqlLoginName;
use atoll_proto::api::api_key::KeyId;
use atoll_proto::api::backup::{BackupCredentials, RestoreCredentialsResponse};
use atoll_proto::api::problem::Problem;
use atoll_proto::internal::sql_access::SqlLogin;
use axum::Extension;
use axum::extract::State;
use jiff::Timestamp;
use std::collections::BTreeMap;

/// Restore the API keys and SQL logins of a backup.
///
/// Send the `credentials` of the backup's header. Existing keys and logins are not changed, and revoked
/// ones become valid again. A cluster without keys requires one afterwards.
#[utoipa::path(post, path = "/v1/admin/backup/credentials", tag = "backup", request_body = BackupCredentials,
    responses((status = 200, description = "The skipped keys and logins", body = RestoreCredentialsResponse)))]
pub(crate) async fn restore_credentials(
    State(app): State<AppState>,
    Extension(caller): Extension<ApiCaller>,
    options: RequestOptions,
    body: JsonBody<BackupCredentials>,
) -> ApiResult<Json<RestoreCredentialsResponse>> {
    let keys: BTreeMap<KeyId, ApiKey> = serde_json::from_value(body.value.api_keys)
        .map_err(|error| Problem::invalid("/api_keys", error.to_string()))?;
    let logins: BTreeMap<SqlLoginName, SqlLogin> = serde_json::from_value(body.value.sql_logins)
        .map_err(|error| Problem::invalid("/sql_logins", error.to_string()))?;
    if !logins.values().all(has_valid_verifier) {
        return Err(Problem::invalid("/sql_logins", "a login's verifier is not a SCRAM-SHA-256 verifier").into());
    }

    // The keys come last, because the first one turns authentication on.
    let mut skipped = restore_logins(&app, logins, &options).await?;
    skipped.extend(restore_keys(&app, caller.key, keys, &options).await?);
    Ok(Json(RestoreCredentialsResponse { skipped }))
}

/// PostgreSQL would take any other text as the password itself.
fn has_valid_verifier(login: &SqlLogin) -> bool {
    let verifier = &login.verifier.0;
    verifier.starts_with("SCRAM-SHA-256$") && verifier.bytes().all(|byte| byte.is_ascii_graphic())
}

/// Returns a description of each login that was skipped.
async fn restore_logins(
    app: &AppState,
    logins: BTreeMap<SqlLoginName, SqlLogin>,
    options: &RequestOptions,
) -> ApiResult<Vec<String>> {
    let now_s = Timestamp::now().as_second();
    let mut skipped = Vec::new();

    for (name, login) in logins {
        if login.is_expired(now_s) {
            skipped.push(format!("SQL login {name}: it has expired"));
            continue;
        }

        let command = CatalogCommand::PutSqlLogin { name: name.clone(), login };
        if let CommandOutcome::Rejected(rejection) = propose_command(app, command, options).await? {
            skipped.push(format!("SQL login {name}: {rejection}"));
        }
    }
    Ok(skipped)
}

/// Returns a description of each key that was skipped. `caller` is `None` while authentication is off.
async fn restore_keys(
    app: &AppState,
    mut caller: Option<KeyId>,
    keys: BTreeMap<KeyId, ApiKey>,
    options: &RequestOptions,
) -> ApiResult<Vec<String>> {
    let now_s = Timestamp::now().as_second();
    let mut skipped = Vec::new();

    // A cluster's first key must be a permanent admin key, which then authorizes the others.
    let mut keys = Vec::from_iter(keys);
    keys.sort_by_key(|(_, key)| !key.is_permanent_admin());

    for (id, key) in keys {
        let description = format!("API key {id} ({})", key.name);
        if key.is_expired(now_s) {
            skipped.push(format!("{description}: it has expired"));
            continue;
        }

        let command = CatalogCommand::CreateKey { caller, id, key };
        if let CommandOutcome::Rejected(rejection) = propose_command(app, command, options).await? {
            skipped.push(format!("{description}: {rejection}"));
            continue;
        }
        caller = caller.or(Some(id));
    }
    Ok(skipped)
}
