//! Detects a standby whose agent missed a change of the cluster's PostgreSQL password.
//!
//! Such a standby keeps streaming over its existing connection. After a promotion, however, its
//! agent would set the roles to the stale password and lock coordinators out. Roles are replicated,
//! so the agent can test its password against the local standby.

use crate::config::secret::Secret;
use crate::postgres::connect::ConnectOptions;
use crate::server::layout::ServerLayout;
use crate::state::worker::WorkerContext;
use atoll_common::Reloadable;
use atoll_proto::error_chain;
use atoll_proto::internal::agent::COORDINATOR_ROLE;
use std::sync::Arc;
use tokio_util::sync::CancellationToken;

const PASSWORD_MISMATCH: &str = "its `postgres_password_file` does not match the password that the primary set, \
     so coordinators would \
     be locked out after a failover to it: give all agents the same file, and send SIGHUP to the primary's \
     agent. A lagging standby may not have replayed the change yet";

/// Checks the password periodically while the server is a standby, and publishes any problem in the
/// worker's status. Runs until `stop` is cancelled.
pub async fn monitor(worker: Arc<WorkerContext>, layout: ServerLayout, stop: CancellationToken) {
    let mut had_problem = false;
    loop {
        let check = async {
            tokio::time::sleep(worker.config.poll_interval()).await;
            if layout.standby_signal().exists() { check_password(&worker).await } else { None }
        };
        let problem = tokio::select! {
            problem = check => problem,
            () = stop.cancelled() => return,
        };

        // Report only consecutive failures, because a new password may still be replicating.
        let is_persistent = std::mem::replace(&mut had_problem, problem.is_some());
        worker.status.set_standby_problem(problem.filter(|_| is_persistent));
    }
}

/// Returns a description of the problem, if any. An unreachable server returns `None`, because that
/// is reported elsewhere.
async fn check_password(worker: &WorkerContext) -> Option<String> {
    let file = worker.config.postgres_password_file.clone();
    let password = match Reloadable::new(move || Secret::read_without_warning(&file)) {
        Ok(password) => password,
        Err(error) => return Some(format!("it would be unable to take over: {}", error_chain(&error))),
    };

    let as_coordinator =
        ConnectOptions { user: COORDINATOR_ROLE.to_owned(), password: Some(password), ..worker.connect_options() };
    let error = as_coordinator.try_login().await.err()?;
    error.is_wrong_password().then(|| PASSWORD_MISMATCH.to_owned())
}
