//! Hands the cluster's credentials to a host that presents a join token.

use super::admin::{cluster, groups};
use crate::config::Config;
use crate::http::extract::json::Json;
use crate::http::middleware::audit;
use crate::http::problem::{ApiError, ApiResult};
use crate::http::state::AppState;
use atoll_common::{ClusterSecret, join_permit};
use atoll_proto::api::problem::{Problem, ProblemCode};
use atoll_proto::internal::host::{ADMIT_HOST_PATH, ClusterSecrets, HostAdmission};
use axum::extract::State;
use axum::http::{HeaderMap, Method, StatusCode, header};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tokio::time::Instant;

const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(5);

/// The sources of the secrets that a joining host receives. The files are read for each request.
pub struct SecretSources {
    cluster_secret: ClusterSecret,
    password_file: PathBuf,
    ca_key_file: PathBuf,
}

impl SecretSources {
    /// Returns `None` unless `cluster.ca_key_file` is set.
    pub fn new(config: &Config, cluster_secret: ClusterSecret) -> Option<Self> {
        let ca_key_file = config.cluster.ca_key_file.clone()?;
        Some(Self { cluster_secret, password_file: config.postgres.password_file.clone(), ca_key_file })
    }

    async fn read(&self) -> ApiResult<ClusterSecrets> {
        Ok(ClusterSecrets {
            cluster_secret: self.cluster_secret.accepted().join("\n"),
            postgres_password: read_file(&self.password_file).await?,
            ca_key: read_file(&self.ca_key_file).await?,
        })
    }
}

/// Every attempt is audited, because it bypasses API key authorization.
pub(super) async fn admit_host(State(app): State<AppState>, headers: HeaderMap) -> ApiResult<Json<HostAdmission>> {
    let result = prepare_admission(&app, &headers).await;

    let status = result.as_ref().map_or_else(ApiError::status, |_| StatusCode::OK);
    audit::log_request(&Method::POST, ADMIT_HOST_PATH, "a join token", status);
    result.map(Json)
}

async fn prepare_admission(app: &AppState, headers: &HeaderMap) -> ApiResult<HostAdmission> {
    let Some(sources) = &app.host_secrets else {
        let detail = "this coordinator admits no hosts, because `cluster.ca_key_file` is not set";
        return Err(Problem::new(ProblemCode::Forbidden, detail).into());
    };

    let authorization = headers.get(header::AUTHORIZATION).and_then(|value| value.to_str().ok());
    let permit = authorization.and_then(|value| value.strip_prefix("Bearer ")).unwrap_or_default();
    let now_s = SystemTime::now().duration_since(UNIX_EPOCH).map_or(u64::MAX, |time| time.as_secs());
    join_permit::verify(&sources.cluster_secret, permit, now_s)
        .map_err(|error| Problem::new(ProblemCode::Unauthenticated, error.to_string()))?;

    // The host plans its workers from this topology.
    app.node.catch_up(Instant::now() + CATCH_UP_TIMEOUT).await?;

    Ok(HostAdmission {
        secrets: sources.read().await?,
        coordinators: app.node.cluster_info().coordinators,
        groups: groups::group_list(app).groups,
        workers: cluster::workers(State(app.clone())).await?.0.workers,
    })
}

async fn read_file(path: &Path) -> ApiResult<String> {
    let text = tokio::fs::read_to_string(path).await;
    let detail = |error| format!("the coordinator failed to read {}: {error}", path.display());
    text.map_err(|error| Problem::new(ProblemCode::Internal, detail(error)).into())
}
