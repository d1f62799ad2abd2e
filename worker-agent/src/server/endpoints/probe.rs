//! Probes one endpoint for its identity and for whether it accepts writes.

use super::claim;
use crate::postgres::connect::ConnectOptions;
use crate::postgres::error::PgError;
use crate::postgres::session::PgSession;
use crate::server::info;
use std::time::Duration;

const STATEMENT_TIMEOUT: Duration = Duration::from_secs(2);

/// The result of probing one endpoint.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct EndpointProbe {
    /// True for a primary whose transactions are not read-only by default.
    pub(super) accepts_writes: bool,
    /// `None` if the agent's user may not call `pg_control_system()`.
    pub(super) system_identifier: Option<String>,
    /// The worker UID in the database's claim (its row in `atoll.worker`), if there is one.
    pub(super) claimed_by: Option<String>,
    /// The current timeline ID, which increases with each promotion. `None` if the server is
    /// read-only or the query failed.
    pub(super) timeline: Option<u32>,
}

impl EndpointProbe {
    /// Connects to the endpoint and probes it.
    pub(super) async fn run(options: &ConnectOptions) -> Result<Self, PgError> {
        let session = options.connect(STATEMENT_TIMEOUT).await?;
        let row = session.query_one("check whether it accepts writes", include_str!("probe.sql"), &[]).await?;
        let accepts_writes = row.get("accepts_writes");

        let system_identifier = info::read_system_identifier(&session).await?;
        let claimed_by = if row.get("has_claim") { claim::read(&session).await? } else { None };
        let timeline = if accepts_writes { read_timeline(&session).await? } else { None };

        Ok(Self { accepts_writes, system_identifier, claimed_by, timeline })
    }
}

/// Returns true if the session's server accepts writes.
pub async fn accepts_writes(session: &PgSession) -> Result<bool, PgError> {
    let row = session.query_one("check whether it accepts writes", include_str!("probe.sql"), &[]).await?;
    Ok(row.get("accepts_writes"))
}

/// Reads the timeline from the name of the current WAL segment. `pg_control_checkpoint()` shows a
/// new timeline only after the first checkpoint that follows a promotion.
async fn read_timeline(session: &PgSession) -> Result<Option<u32>, PgError> {
    let statement = "select left(pg_walfile_name(pg_current_wal_lsn()), 8)";
    match session.query_one("read the current timeline", statement, &[]).await {
        Ok(row) => Ok(u32::from_str_radix(row.get(0), 16).ok()),
        Err(error) if error.is_connection_unusable() => Err(error),
        Err(_) => Ok(None),
    }
}
