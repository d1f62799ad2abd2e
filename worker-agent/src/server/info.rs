//! Reads a server's version, settings and capabilities, for validation and registration.

use crate::postgres::error::PgError;
use crate::postgres::session::PgSession;
use crate::state::identity::WorkerIdentity;
use crate::state::server_info::ServerInfo;
use atoll_proto::error_chain;
use atoll_proto::internal::agent::MoveCapabilities;

/// Queries the server information. A system identifier that is saved in `identity` is reused
/// instead of being queried.
pub async fn read(session: &PgSession, identity: &WorkerIdentity) -> Result<ServerInfo, PgError> {
    let system_identifier = match &identity.system_identifier {
        Some(saved) => Some(saved.clone()),
        None => read_system_identifier(session).await?,
    };

    let row = session.query_one("read the server information", include_str!("info.sql"), &[]).await?;
    let get_u32 = |name: &str| u32::try_from(row.get::<_, i32>(name)).unwrap_or(0);
    Ok(ServerInfo {
        version: row.get("version"),
        version_num: get_u32("version_num"),
        max_connections: get_u32("max_connections"),
        fsync: row.get("fsync"),
        full_page_writes: row.get("full_page_writes"),
        encoding: row.get("encoding"),
        in_recovery: row.get("in_recovery"),
        accepts_startup_options: row.get("accepts_startup_options"),
        started_at_us: row.get("started_at_us"),
        // If the identifier is unreadable, the worker's UID stands in for it, and the claim in
        // `atoll.worker` identifies the server.
        system_identifier: system_identifier.unwrap_or_else(|| identity.uid.clone()),
        pgvector_installed: row.get("pgvector_installed"),
        pgvector_available: row.get("pgvector_available"),
        pgvector_inaccessible_schema: row.get("pgvector_inaccessible_schema"),
        has_vectorchord: row.get("has_vectorchord"),
        pending_restart: row.get("pending_restart"),
        move_capabilities: MoveCapabilities {
            has_move_role: row.get("has_move_role"),
            can_monitor_standbys: row.get("can_monitor_standbys"),
        },
    })
}

/// Returns PostgreSQL's system identifier, or `None` if the server rejects the query, for example
/// for lack of a privilege.
pub async fn read_system_identifier(session: &PgSession) -> Result<Option<String>, PgError> {
    let statement = "select system_identifier::text from pg_control_system()";
    match session.query_one("read the system identifier", statement, &[]).await {
        Ok(row) => Ok(Some(row.get(0))),
        Err(error) if error.is_connection_unusable() || error.is_cancelled() => Err(error),
        Err(error) => {
            tracing::debug!(error = error_chain(&error), "failed to read the system identifier");
            Ok(None)
        }
    }
}
