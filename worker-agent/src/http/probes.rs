//! The listener for an orchestrator's liveness and readiness probes (`probe_listen`).
//!
//! It is separate from the agent's API, which requires a client certificate under TLS, and which starts
//! only after `initdb` or a restore.

use crate::replication::GroupMember;
use crate::state::worker::WorkerContext;
use axum::Router;
use axum::extract::State;
use axum::http::StatusCode;
use axum::routing::get;
use std::sync::{Arc, OnceLock};
use tokio::net::TcpListener;

/// The state behind the probes. Clones share it.
#[derive(Clone, Default)]
pub struct Probes(Arc<OnceLock<StartedAgent>>);

struct StartedAgent {
    worker: Arc<WorkerContext>,
    /// `None` for an external server.
    member: Option<Arc<GroupMember>>,
}

impl Probes {
    /// Responds to probes until the future is dropped.
    pub async fn serve(self, listener: TcpListener) {
        let routes = Router::new().route("/healthz", get("ok\n")).route("/readyz", get(get_readiness));

        if let Err(error) = axum::serve(listener, routes.with_state(self)).await {
            tracing::error!(%error, "the probe listener failed");
        }
    }

    /// Records that the data directory is prepared. Until then, the worker is not ready.
    pub fn set_started(&self, worker: Arc<WorkerContext>, member: Option<Arc<GroupMember>>) {
        self.0.get_or_init(|| StartedAgent { worker, member });
    }

    /// Returns the reason why the worker is not ready. The reasons are fixed, because anyone may probe.
    fn unready_reason(&self) -> Option<&'static str> {
        let Some(StartedAgent { worker, member }) = self.0.get() else {
            return Some("the data directory is being created or restored");
        };

        if let Some(member) = member.as_ref().filter(|member| member.has_replication_state()) {
            return member.unready_reason();
        }

        // A new standby runs its own empty server until its first replication state arrives. Only a primary
        // applies a desired state.
        if worker.status.applied_version().is_none() {
            return Some("the worker has not received its role from a coordinator yet");
        }
        worker.server.check_ready().is_err().then_some("PostgreSQL is down or unusable")
    }
}

async fn get_readiness(State(probes): State<Probes>) -> (StatusCode, String) {
    match probes.unready_reason() {
        Some(reason) => (StatusCode::SERVICE_UNAVAILABLE, format!("{reason}\n")),
        None => (StatusCode::OK, "ready\n".to_owned()),
    }
}
