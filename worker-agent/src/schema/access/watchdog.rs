//! Terminates the sessions of SQL logins that break a limit or get in Atoll's way.
//!
//! A session can disable its own timeouts, so PostgreSQL alone cannot keep it from stalling a cutover,
//! a drop or `VACUUM`. The rules are in `sql/sessions.sql`. They also apply on managed standbys.
//!
//! `atoll sql link` reads a server only while this task's session exists, and its reference collections
//! only while the session's name shows that the agent has a membership lease.

use super::snapshot_ages::SnapshotAges;
use super::sql::roles;
use crate::postgres::connect::ConnectOptions;
use crate::postgres::error::PgError;
use crate::server::idle_connection::IdleConnection;
use crate::state::worker::WorkerContext;
use atoll_proto::error_chain;
use atoll_proto::internal::sql_access::{ISOLATED_WATCHDOG_APPLICATION_NAME, WATCHDOG_APPLICATION_NAME};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio_util::sync::CancellationToken;

const STATEMENT_TIMEOUT: Duration = Duration::from_secs(5);
/// PostgreSQL ends a frozen agent's session after the default lease of a primary.
const SESSION_OPTIONS: &str = "-c idle_session_timeout=2500";
/// The interval while a login has a session. It is below the agent's shortest `lock_timeout`.
const ACTIVE_INTERVAL: Duration = Duration::from_millis(100);
const IDLE_INTERVAL: Duration = Duration::from_secs(1);
/// Checks continue for this long after the last login was revoked, until standbys have replayed that.
const SHUTDOWN_DELAY: Duration = Duration::from_secs(60);

/// Checks the sessions while the cluster has SQL logins, until `stop` is cancelled.
///
/// `socket` is a managed server's Unix socket, through which the agent can also log in to a standby.
pub async fn run(worker: Arc<WorkerContext>, socket: Option<ConnectOptions>, stop: CancellationToken) {
    let checks = async {
        let mut idle_connection = IdleConnection::default();
        let mut snapshots = SnapshotAges::default();
        let mut active_until = Instant::now();

        loop {
            if worker.indexes.desired().is_some_and(|desired| !desired.sql_logins.is_empty()) {
                active_until = Instant::now() + SHUTDOWN_DELAY;
            }

            let mut has_sessions = false;
            if Instant::now() < active_until && !worker.is_removed() {
                match check(&worker, socket.as_ref(), &mut idle_connection, &mut snapshots).await {
                    Ok(found) => has_sessions = found,
                    // The health check reports a server that is down.
                    Err(error) => tracing::debug!(error = error_chain(&error), "failed to check the SQL sessions"),
                }
            } else {
                idle_connection = IdleConnection::default();
            }

            let interval = if has_sessions { ACTIVE_INTERVAL } else { IDLE_INTERVAL };
            tokio::time::sleep(interval).await;
        }
    };

    tokio::select! {
        () = checks => {}
        () = stop.cancelled() => {}
    }
}

async fn check(
    worker: &WorkerContext,
    socket: Option<&ConnectOptions>,
    idle_connection: &mut IdleConnection,
    snapshots: &mut SnapshotAges,
) -> Result<bool, PgError> {
    let name =
        if worker.has_membership_lease() { WATCHDOG_APPLICATION_NAME } else { ISOLATED_WATCHDOG_APPLICATION_NAME };
    let connect = async {
        let options = socket.cloned().unwrap_or_else(|| worker.connect_options());
        options.open(&options.database, name, STATEMENT_TIMEOUT, SESSION_OPTIONS).await
    };

    // The sessions overlap, because a link's query fails at any moment in which the server has neither.
    let outdated_session = idle_connection.take_outdated();
    let session = idle_connection.take_or_connect(worker, Box::pin(connect)).await?;
    session.set_application_name(name).await?;
    drop(outdated_session);

    // This reads the desired state after the sessions, so that it includes a login that has just connected.
    let is_revoked = |role: &str| {
        worker.indexes.desired().is_some_and(|desired| desired.sql_logins.keys().all(|name| name.role() != role))
    };
    let has_sessions = roles::enforce_session_limits(&session, snapshots, is_revoked).await?;

    idle_connection.store(session);
    Ok(has_sessions)
}
