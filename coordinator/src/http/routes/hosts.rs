//! Hands the join lease and the cluster's credentials to a host that presents a join token.

use super::admin::{cluster, groups};
use crate::config::Config;
use crate::http::extract::json::Json;
use crate::http::extract::uri::PathParams;
use crate::http::middleware::audit;
use crate::http::problem::{ApiError, ApiResult};
use crate::http::state::AppState;
use atoll_common::{ClusterSecret, join_permit};
use atoll_proto::api::problem::{Problem, ProblemCode};
use atoll_proto::internal::host::{
    ADMIT_HOST_PATH, ClusterSecrets, HostAdmission, JOIN_LEASE_DURATION, JOIN_LEASE_PATH,
};
use axum::extract::State;
use axum::http::{HeaderMap, Method, StatusCode, header};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tokio::sync::Mutex;
use tokio::time::Instant;

const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(5);

/// The join lease, and the sources of the secrets that a joining host receives. The files are read for
/// each request.
pub struct HostAdmitter {
    lease: Mutex<JoinLease>,
    cluster_secret: ClusterSecret,
    password_file: PathBuf,
    ca_key_file: PathBuf,
}

impl HostAdmitter {
    /// Returns `None` unless `cluster.ca_key_file` is set.
    pub fn new(config: &Config, cluster_secret: ClusterSecret) -> Option<Self> {
        let ca_key_file = config.cluster.ca_key_file.clone()?;
        Some(Self {
            lease: Mutex::default(),
            cluster_secret,
            password_file: config.postgres.password_file.clone(),
            ca_key_file,
        })
    }

    async fn read_secrets(&self) -> ApiResult<ClusterSecrets> {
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

pub(super) async fn acquire_lease(
    State(app): State<AppState>,
    headers: HeaderMap,
    PathParams(holder): PathParams<u64>,
) -> ApiResult<Json<bool>> {
    let admitter = verify_permit(&app, &headers).inspect_err(|error| audit_lease_denial(&Method::PUT, error))?;
    Ok(Json(admitter.lease.lock().await.acquire(holder, Instant::now())))
}

pub(super) async fn release_lease(
    State(app): State<AppState>,
    headers: HeaderMap,
    PathParams(holder): PathParams<u64>,
) -> ApiResult<StatusCode> {
    let admitter = verify_permit(&app, &headers).inspect_err(|error| audit_lease_denial(&Method::DELETE, error))?;
    admitter.lease.lock().await.release(holder);
    Ok(StatusCode::NO_CONTENT)
}

fn audit_lease_denial(method: &Method, error: &ApiError) {
    audit::log_request(method, JOIN_LEASE_PATH, "a join token", error.status());
}

fn verify_permit<'a>(app: &'a AppState, headers: &HeaderMap) -> ApiResult<&'a HostAdmitter> {
    let Some(admitter) = &app.host_admitter else {
        let detail = "this coordinator admits no hosts, because `cluster.ca_key_file` is not set";
        return Err(Problem::new(ProblemCode::Forbidden, detail).into());
    };

    let authorization = headers.get(header::AUTHORIZATION).and_then(|value| value.to_str().ok());
    let permit = authorization.and_then(|value| value.strip_prefix("Bearer ")).unwrap_or_default();
    let now_s = SystemTime::now().duration_since(UNIX_EPOCH).map_or(u64::MAX, |time| time.as_secs());
    join_permit::verify(&admitter.cluster_secret, permit, now_s)
        .map_err(|error| Problem::new(ProblemCode::Unauthenticated, error.to_string()))?;
    Ok(admitter)
}

async fn prepare_admission(app: &AppState, headers: &HeaderMap) -> ApiResult<HostAdmission> {
    let admitter = verify_permit(app, headers)?;

    // The host plans its workers from this topology.
    app.node.catch_up(Instant::now() + CATCH_UP_TIMEOUT).await?;

    Ok(HostAdmission {
        secrets: admitter.read_secrets().await?,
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

/// The state behind [`JOIN_LEASE_PATH`].
#[derive(Debug, Default)]
enum JoinLease {
    #[default]
    Free,
    Held {
        holder: u64,
        expires_at: Instant,
    },
}

impl JoinLease {
    /// Acquires or renews the lease. Returns false if another holder has it.
    fn acquire(&mut self, requester: u64, now: Instant) -> bool {
        if matches!(*self, Self::Held { holder, expires_at } if holder != requester && now < expires_at) {
            return false;
        }

        *self = Self::Held { holder: requester, expires_at: now + JOIN_LEASE_DURATION };
        true
    }

    fn release(&mut self, requester: u64) {
        if matches!(*self, Self::Held { holder, .. } if holder == requester) {
            *self = Self::Free;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lease_excludes_others_until_it_expires_or_its_holder_releases_it() {
        let start = Instant::now();
        let after_halves = |count: u32| start + JOIN_LEASE_DURATION / 2 * count;
        let mut lease = JoinLease::default();

        assert!(lease.acquire(1, start) && !lease.acquire(2, start));
        assert!(lease.acquire(1, after_halves(1)) && !lease.acquire(2, after_halves(2)));
        assert!(lease.acquire(2, after_halves(3)));

        lease.release(1);
        assert!(!lease.acquire(3, after_halves(3)));
        lease.release(2);
        assert!(lease.acquire(3, after_halves(3)));
    }
}
