//! Tracks which catalog version has been applied to the server. Each version has a *desired state*:
//! the collections and shards that the server must hold.
//!
//! The version is stored in the server's own `atoll.applied` table. It therefore always describes
//! the data, whatever happens to the agent, and a stale desired state is rejected even after a
//! restart.

use crate::postgres::bigint::{from_bigint, to_bigint};
use crate::postgres::connect::ConnectOptions;
use crate::postgres::error::PgError;
use crate::postgres::session::PgSession;
use atoll_proto::CatalogVersion;
use std::time::Duration;

/// Timeout for standbys to acknowledge a commit. No other desired state is applied during the wait.
const STANDBY_ACK_TIMEOUT: Duration = Duration::from_secs(3);
/// Identifies a backend that waits for standbys, so that it can be terminated.
const STANDBY_WAIT_APPLICATION_NAME: &str = "atoll-agent-confirming";

/// The single row of `atoll.applied`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AppliedVersionRow {
    /// The cluster that the server belongs to.
    pub cluster_id: String,
    /// The newest version that the agent started to apply. Older versions are rejected.
    pub begun: CatalogVersion,
    /// The newest version that was applied in full, if any.
    pub applied: Option<CatalogVersion>,
    /// The collections created up to this version have had all their tables, so a missing one is lost.
    pub created_through: CatalogVersion,
}

/// Reads the row. Returns `None` before the first desired state.
pub async fn read(session: &PgSession) -> Result<Option<AppliedVersionRow>, PgError> {
    let statement = "select cluster_id, begun, applied, created_through from atoll.applied";
    let row = session.query_opt("read the applied version", statement, &[]).await?;
    Ok(row.map(|row| AppliedVersionRow {
        cluster_id: row.get(0),
        begun: CatalogVersion(from_bigint(row.get(1))),
        applied: row.get::<_, Option<i64>>(2).map(from_bigint).map(CatalogVersion),
        created_through: CatalogVersion(from_bigint(row.get(3))),
    }))
}

/// Records that the agent is about to apply `version`. Call it before changing anything.
pub async fn begin(session: &PgSession, cluster_id: &str, version: CatalogVersion) -> Result<(), PgError> {
    let statement = "insert into atoll.applied (cluster_id, begun) values ($1, $2)
                     on conflict (only_row) do update set begun = greatest(atoll.applied.begun, excluded.begun)";
    let version = to_bigint(version.0);
    session.execute("record the catalog version being applied", statement, &[&cluster_id, &version]).await?;
    Ok(())
}

/// Records [`AppliedVersionRow::created_through`].
pub async fn set_created_through(session: &PgSession, version: CatalogVersion) -> Result<(), PgError> {
    let statement = "update atoll.applied set created_through = $1 where created_through <> $1";
    session.execute("record the collections that have their tables", statement, &[&to_bigint(version.0)]).await?;
    Ok(())
}

/// Records that `version` was applied in full.
pub async fn finish(session: &PgSession, version: CatalogVersion) -> Result<(), PgError> {
    let statement = "update atoll.applied set applied = $1, changed_at = now()";
    session.execute("record the applied catalog version", statement, &[&to_bigint(version.0)]).await?;
    Ok(())
}

/// Waits until all earlier commits have reached as many synchronous standbys as an acknowledged
/// `quorum` write. Returns false on timeout.
///
/// After a timeout, the backend of `session` is terminated. It would otherwise keep waiting, and
/// each retry would leak another backend.
pub async fn wait_for_standbys(connect_options: &ConnectOptions, session: &PgSession) -> Result<bool, PgError> {
    // A commit waits for standbys only if its transaction wrote WAL.
    let statements = format!(
        "set local application_name = '{STANDBY_WAIT_APPLICATION_NAME}'; set local synchronous_commit = on;
         select pg_logical_emit_message(true, 'atoll', '')"
    );

    let commit = session.run("wait for standbys to acknowledge earlier commits", &statements);
    if let Ok(result) = tokio::time::timeout(STANDBY_ACK_TIMEOUT, commit).await {
        return result.map(|()| true);
    }

    let statement = "select pg_terminate_backend(pid) from pg_stat_activity
                      where application_name = $1 and datname = current_database()";
    let operation = "terminate a backend that waits for standbys";
    let terminator = connect_options.connect(STANDBY_ACK_TIMEOUT).await?;
    terminator.query(operation, statement, &[&STANDBY_WAIT_APPLICATION_NAME]).await?;
    Ok(false)
}
