//! The PostgreSQL health check. It connects to the server, validates and bootstraps it, and then
//! polls it once per second. Other tasks read the result from the worker's shared server state.

use crate::config::secret::{Secret, SecretError};
use crate::postgres::error::PgError;
use crate::postgres::session::PgSession;
use crate::postgres::{applied_version, wal_position};
use crate::server::endpoints::{EndpointSelector, NoPrimaryError};
use crate::server::validation::{ServerRejection, validate_server};
use crate::server::{bootstrap, endpoints, info, migrations};
use crate::state::issues::IssueSource;
use crate::state::server_info::ServerInfo;
use crate::state::worker::{ServerState, WorkerContext};
use atoll_common::backoff::Backoff;
use atoll_common::{FailureStreak, log_failure};
use atoll_proto::api::admin::WorkerMode;
use atoll_proto::error_chain;
use atoll_proto::internal::server_issue::IssueKind;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio_util::sync::CancellationToken;

const HEALTH_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Interval for checking in-process state, which needs no query.
const STATE_POLL_INTERVAL: Duration = Duration::from_millis(100);
const STATEMENT_TIMEOUT: Duration = Duration::from_secs(2);
/// The delay after a failed connection. Short, so that a starting server is detected quickly.
const RECONNECT_DELAY: Duration = Duration::from_millis(200);
/// The bounds of the delay between connections to an address that belongs to a pooler.
const MIN_POOLER_RETRY_DELAY: Duration = Duration::from_secs(1);
const MAX_POOLER_RETRY_DELAY: Duration = Duration::from_secs(60);
/// PgBouncer's response to the agent's startup options, unless it is configured to ignore them.
const POOLER_LOGIN_ERROR: &str = "unsupported startup parameter";

#[derive(Debug, thiserror::Error)]
enum NotReadyReason {
    #[error("the server does not meet the requirements for a worker")]
    Rejected(#[from] ServerRejection),
    #[error("the server is unavailable")]
    Postgres(#[from] PgError),
    #[error("failed to read the coordinators' password")]
    Password(#[from] SecretError),
    #[error("the server is not its group's primary")]
    Standby,
    #[error("no usable endpoint")]
    NoPrimary(#[from] NoPrimaryError),
    #[error("the primary has changed or is changing")]
    PrimaryChanged,
}

/// Runs the health check until `stop` is cancelled.
pub async fn run(worker: Arc<WorkerContext>, stop: CancellationToken) {
    let mut last_logged = String::new();
    let mut endpoints = match worker.config.mode {
        WorkerMode::External => Some(EndpointSelector::new(worker.config.postgres.server_endpoints())),
        WorkerMode::Managed => None,
    };
    let mut outage = FailureStreak::default();
    let mut pooler_backoff = Backoff::new(MIN_POOLER_RETRY_DELAY, MAX_POOLER_RETRY_DELAY);

    loop {
        if worker.is_passive() {
            outage.reset();
            worker.server.set(ServerState::Standby);
            tokio::select! {
                () = tokio::time::sleep(STATE_POLL_INTERVAL) => continue,
                () = stop.cancelled() => return,
            }
        }

        let reason = tokio::select! {
            reason = monitor_until_unready(&worker, &mut endpoints, &mut last_logged, &mut outage) => reason,
            () = stop.cancelled() => return,
        };
        let reason = if error_chain(&reason).contains(POOLER_LOGIN_ERROR) {
            NotReadyReason::Rejected(ServerRejection::BehindPooler)
        } else {
            reason
        };

        let retry_delay = report_unready(&worker, &reason, &mut last_logged, &mut outage, &mut pooler_backoff);
        tokio::select! {
            _ = tokio::time::sleep(retry_delay) => {}
            () = stop.cancelled() => return,
        }
    }
}

/// Logs and publishes the reason that the server is not ready. Returns the delay before the next attempt.
fn report_unready(
    worker: &WorkerContext,
    reason: &NotReadyReason,
    last_logged: &mut String,
    outage: &mut FailureStreak,
    pooler_backoff: &mut Backoff,
) -> Duration {
    let message = error_chain(reason);
    worker.status.issues.set(IssueSource::Connection, reason.connection_issue().into_iter().collect());

    match reason {
        NotReadyReason::Rejected(rejection) => {
            log_if_changed(
                last_logged,
                &message,
                || tracing::error!(reason = %rejection, "the server does not meet the requirements for a worker"),
            );
            worker.server.set(ServerState::Rejected { reason: rejection.to_string() });
            if *rejection == ServerRejection::BehindPooler {
                worker.status.set_rejection(rejection.to_string());
                pooler_backoff.next_delay()
            } else {
                worker.config.poll_interval()
            }
        }
        NotReadyReason::NoPrimary(NoPrimaryError::ForeignServers { details }) => {
            log_if_changed(last_logged, &message, || {
                tracing::error!(reason = details, "no usable PostgreSQL endpoint")
            });
            worker.status.set_postgres_up(false);
            worker.status.set_rejection(message.clone());
            worker.server.set(ServerState::Rejected { reason: message.clone() });
            RECONNECT_DELAY
        }
        NotReadyReason::Postgres(_)
        | NotReadyReason::NoPrimary(NoPrimaryError::NoneWritable { .. })
        | NotReadyReason::PrimaryChanged => {
            if reason.is_postgres_down() {
                worker.status.set_postgres_up(false);
            }
            log_failure!(outage, message, "PostgreSQL is unavailable");
            worker.server.set(ServerState::Down { reason: message.clone() });
            RECONNECT_DELAY
        }
        NotReadyReason::Standby => STATE_POLL_INTERVAL,
        NotReadyReason::Password(_) => {
            log_if_changed(last_logged, &message, || {
                tracing::error!(error = message, "failed to bootstrap PostgreSQL")
            });
            worker.server.set(ServerState::Down { reason: message.clone() });
            worker.config.poll_interval()
        }
    }
}

/// Prepares the server, marks it ready, and monitors it. Returns the reason when it is no longer
/// ready.
async fn monitor_until_unready(
    worker: &WorkerContext,
    endpoints: &mut Option<EndpointSelector>,
    last_logged: &mut String,
    outage: &mut FailureStreak,
) -> NotReadyReason {
    if let Some(endpoints) = endpoints
        && let Err(reason) = endpoints.select_primary(worker).await
    {
        return reason.into();
    }

    let (session, server_info) = match prepare_server(worker).await {
        Ok(prepared) => prepared,
        Err(reason) => return reason,
    };
    tracing::info!(
        version = server_info.version,
        pgvector = server_info.pgvector().unwrap_or_default(),
        port = worker.connect_options().port,
        "PostgreSQL is ready"
    );

    last_logged.clear();
    worker.status.issues.set(IssueSource::Connection, Vec::new());
    outage.reset();
    worker.server.set(ServerState::Ready(Box::new(server_info)));

    let selector = endpoints.as_mut().filter(|endpoints| endpoints.has_multiple());
    let Err(reason) = check_periodically(worker, &session, selector).await;
    reason
}

async fn prepare_server(worker: &WorkerContext) -> Result<(PgSession, ServerInfo), NotReadyReason> {
    let options = &worker.connect_options();
    let first_database = options.maintenance_database.as_deref().unwrap_or(&options.database);
    let first_session = options.connect_to(first_database, STATEMENT_TIMEOUT).await?;
    validate(worker, &first_session, ValidationStage::BeforeBootstrap).await?;

    // Bootstrapping writes WAL, which could hide that the position went back.
    worker.status.wal.reset();
    worker.status.wal.add(wal_position::flush_position(&first_session).await);
    drop(first_session);

    bootstrap::ensure_database(options).await?;
    reject_newer_schema(worker).await?;

    let password = Secret::read(&worker.config.postgres_password_file)?;
    bootstrap::prepare_database(options, &password).await?;
    let session = options.connect(STATEMENT_TIMEOUT).await?;

    // Validate again, now that the installed pgvector version is known.
    let server_info = validate(worker, &session, ValidationStage::AfterBootstrap).await?;
    if let (WorkerMode::Managed, Some(settings)) = (worker.config.mode, &server_info.pending_restart) {
        tracing::warn!(settings, "some PostgreSQL settings take effect only after a restart");
    }

    let version_row = applied_version::read(&session).await?;
    worker.status.set_applied_version(version_row.and_then(|row| row.applied));
    worker.status.wal.add(wal_position::flush_position(&session).await);
    Ok((session, server_info))
}

/// Fails if a newer release has migrated the database, so that this agent must not change it.
async fn reject_newer_schema(worker: &WorkerContext) -> Result<(), NotReadyReason> {
    let session = worker.connect_options().connect(STATEMENT_TIMEOUT).await?;
    let Some(release) = migrations::find_incompatible_release(&session).await? else { return Ok(()) };

    let rejection = ServerRejection::SchemaTooNew { release };
    worker.status.set_rejection(rejection.to_string());
    Err(rejection.into())
}

#[derive(Debug, Clone, Copy)]
enum ValidationStage {
    AfterBootstrap,
    /// An outdated or inaccessible pgvector is tolerated, because bootstrapping may fix it.
    BeforeBootstrap,
}

async fn validate(
    worker: &WorkerContext,
    session: &PgSession,
    stage: ValidationStage,
) -> Result<ServerInfo, NotReadyReason> {
    let mut server_info = info::read(session, &worker.identity()).await?;
    worker.status.set_postgres_up(true);

    let pgvector = match stage {
        ValidationStage::AfterBootstrap => server_info.pgvector(),
        ValidationStage::BeforeBootstrap => {
            server_info.pgvector_inaccessible_schema = None;
            server_info.pgvector_after_update()
        }
    };

    let result = validate_server(&server_info, pgvector, worker.config.allow_old_pgvector);
    worker.status.set_server_info(&server_info, result.as_ref().err().map(ToString::to_string));
    result?;
    Ok(server_info)
}

/// Polls the server and publishes its visible LSN (below which every write is visible) until a
/// check fails. `selector` is set only if there are multiple endpoints.
async fn check_periodically(
    worker: &WorkerContext,
    session: &PgSession,
    mut selector: Option<&mut EndpointSelector>,
) -> Result<std::convert::Infallible, NotReadyReason> {
    loop {
        // Settings can change at run time, so the server is validated again after each poll
        // interval.
        for _ in 0..worker.config.poll_interval().as_secs() {
            let waiting_since = Instant::now();
            // A crash closes the connection, which is detected without waiting for the next query.
            while !session.is_closed() && waiting_since.elapsed() < HEALTH_CHECK_INTERVAL {
                tokio::time::sleep(STATE_POLL_INTERVAL).await;
            }

            if worker.is_passive() {
                return Err(NotReadyReason::Standby);
            }
            if selector.is_some() && !endpoints::accepts_writes(session).await? {
                return Err(NotReadyReason::PrimaryChanged);
            }

            let visible_lsn = wal_position::visible_lsn(session).await?;
            worker.status.set_postgres_up(true);
            worker.status.set_visible_lsn(visible_lsn);
            worker.status.wal.add(wal_position::flush_position(session).await);
        }

        validate(worker, session, ValidationStage::AfterBootstrap).await?;
        // After a failover, the old primary may still accept writes, so probe the other endpoints
        // too.
        if let Some(endpoints) = &mut selector
            && endpoints.has_primary_changed(worker).await
        {
            return Err(NotReadyReason::PrimaryChanged);
        }
    }
}

impl NotReadyReason {
    /// Returns the issue to report if the server has no free connection.
    fn connection_issue(&self) -> Option<IssueKind> {
        let Self::Postgres(error) = self else { return None };
        Some(IssueKind::NoFreeConnection { error: error.connection_limit_message()?.to_owned() })
    }

    /// Returns true if the server did not respond, or is no longer the one to use.
    fn is_postgres_down(&self) -> bool {
        match self {
            Self::Postgres(error) => error.is_connection_unusable() || error.is_cancelled(),
            Self::NoPrimary(_) | Self::PrimaryChanged => true,
            Self::Rejected(_) | Self::Password(_) | Self::Standby => false,
        }
    }
}

/// Calls `log` unless `message` equals the last logged message.
fn log_if_changed(last_logged: &mut String, message: &str, log: impl FnOnce()) {
    if last_logged != message {
        message.clone_into(last_logged);
        log();
    }
}
