//! Opens and terminates a move's sessions, and cancels the sessions that could block them.

use crate::postgres::connect::ConnectOptions;
use crate::postgres::error::PgError;
use crate::postgres::session::PgSession;
use atoll_proto::MoveId;
use atoll_proto::internal::moves::MoveSpec;
use std::time::Duration;

/// Timeout for DDL and short queries.
pub const STATEMENT_TIMEOUT: Duration = Duration::from_secs(60);

/// Disables the statement timeout, for work that grows with the shard's size.
pub const NO_TIMEOUT: Duration = Duration::ZERO;

pub(super) const BEGIN_SNAPSHOT: &str = "begin isolation level repeatable read read only";

/// Settings for every session of a move.
///
/// - Commits are synchronous regardless of the server's default, because the leader does not repeat
///   a step that was reported as done. A source that lost its retirement in a crash would accept
///   writes again, and one that lost the undo would have no shard.
/// - Checksums hash rows as text, so both servers must use the same output formats.
/// - The connection check stops an abandoned table scan promptly.
pub(super) const SESSION_OPTIONS: &str = "-c synchronous_commit=on -c timezone=UTC -c datestyle=ISO,YMD -c extra_float_digits=1 \
                       -c bytea_output=hex -c client_connection_check_interval=1s";

/// Opens a session with the move's `application_name`.
pub async fn connect(options: &ConnectOptions, spec: &MoveSpec) -> Result<PgSession, PgError> {
    connect_as(options, &application_name(spec.id)).await
}

/// Opens a session that [`terminate_sessions`] does not match. Otherwise each retry of a slow
/// cleanup command would terminate the attempt in progress.
pub async fn connect_for_cleanup(options: &ConnectOptions, spec: &MoveSpec) -> Result<PgSession, PgError> {
    connect_as(options, &format!("{}-cleanup", application_name(spec.id))).await
}

async fn connect_as(options: &ConnectOptions, name: &str) -> Result<PgSession, PgError> {
    options.connect_for_moves(name, STATEMENT_TIMEOUT, SESSION_OPTIONS).await
}

/// Terminates all of the move's backends, except cleanup sessions.
pub async fn terminate_sessions(options: &ConnectOptions, spec: &MoveSpec) -> Result<(), PgError> {
    let session = options.connect(STATEMENT_TIMEOUT).await?;
    let statement = "select pg_terminate_backend(pid) from pg_stat_activity
                      where application_name = $1 and datname = current_database()";
    session.query("terminate a move's sessions", statement, &[&application_name(spec.id)]).await.map(drop)
}

pub(super) fn application_name(id: MoveId) -> String {
    format!("atoll-move-{id}")
}

/// Cancels restartable work that could block a lock on the schemas' tables: autovacuum and the
/// agent's own statements, such as index builds.
pub(super) async fn cancel_maintenance(session: &PgSession, schemas: &[String]) -> Result<(), PgError> {
    let statement = "select pg_cancel_backend(a.pid)
                       from pg_stat_activity a
                      where (a.backend_type = 'autovacuum worker' or a.application_name = 'atoll-agent')
                        and exists (select
                                      from pg_locks l
                                      join pg_class c on c.oid = l.relation
                                      join pg_namespace n on n.oid = c.relnamespace
                                     where l.pid = a.pid and l.locktype = 'relation' and n.nspname = any ($1)
                                       and l.mode <> 'AccessShareLock'
                                       and l.database = (select oid from pg_database \
                                       where datname = current_database()))";

    match session.query("cancel maintenance on a shard", statement, &[&schemas]).await {
        Ok(_) => Ok(()),
        // On an external server the agent may lack this privilege. The lock request then has to
        // wait.
        Err(error) if error.is_permission_denied() => Ok(()),
        Err(error) => Err(error),
    }
}
