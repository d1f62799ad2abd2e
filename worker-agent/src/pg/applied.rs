//! The catalog version that shaped the server, kept in the server itself: so it is true of the data, whatever happened to
//! the agent, and an older desired state is refused after a restart too.

use crate::pg::connect::{PgError, Target};
use crate::pg::session::Session;
use atoll_proto::CatalogVersion;
use std::time::Duration;

/// For standbys to confirm what was committed. No other desired state is applied meanwhile.
const CONFIRM_LIMIT: Duration = Duration::from_secs(3);
/// What a session calls itself while it waits for them.
const CONFIRMING: &str = "atoll-agent-confirming";

/// The single row of `atoll.applied`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AppliedRow {
    /// The cluster that the server belongs to.
    pub cluster_id: String,
    /// The newest version that was begun; nothing older is taken.
    pub begun: CatalogVersion,
    /// The newest version that was finished.
    pub applied: Option<CatalogVersion>,
}

/// Reads the row; none before the first desired state.
pub async fn read(session: &Session) -> Result<Option<AppliedRow>, PgError> {
    let statement = "select cluster_id, begun, applied from atoll.applied";
    let row = session.query_opt("read the applied version", statement, &[]).await?;
    Ok(row.map(|row| AppliedRow {
        cluster_id: row.get(0),
        begun: version(row.get(1)),
        applied: row.get::<_, Option<i64>>(2).map(version),
    }))
}

/// Notes that `begun` is being made so, before anything is touched.
pub async fn begin(session: &Session, cluster_id: &str, begun: CatalogVersion) -> Result<(), PgError> {
    let statement = "insert into atoll.applied (cluster_id, begun) values ($1, $2)
                     on conflict (only_row) do update set begun = greatest(atoll.applied.begun, excluded.begun)";
    session.execute("note the version begun", statement, &[&cluster_id, &number(begun)]).await?;
    Ok(())
}

/// Notes that `applied` has been made so.
pub async fn finish(session: &Session, applied: CatalogVersion) -> Result<(), PgError> {
    let statement = "update atoll.applied set applied = $1, changed_at = now()";
    session.execute("note the version applied", statement, &[&number(applied)]).await?;
    Ok(())
}

/// Whether as many synchronous standbys as the server counts have all that was committed before, as they have an acknowledged `quorum` write. If
/// they do not say so in time the session is ended: it would wait on, and one more with each try.
pub async fn is_on_standbys(target: &Target, session: &Session) -> Result<bool, PgError> {
    // A commit waits only if it has a record in the log.
    let statements = format!(
        "set local application_name = '{CONFIRMING}'; set local synchronous_commit = on;
         select pg_logical_emit_message(true, 'atoll', '')"
    );
    let confirming = session.run("have standbys confirm what was done", &statements);
    if let Ok(done) = tokio::time::timeout(CONFIRM_LIMIT, confirming).await {
        return done.map(|()| true);
    }
    let statement = "select pg_terminate_backend(pid) from pg_stat_activity
                      where application_name = $1 and datname = current_database()";
    target.connect(CONFIRM_LIMIT).await?.query("end a wait for standbys", statement, &[&CONFIRMING]).await?;
    Ok(false)
}

fn number(version: CatalogVersion) -> i64 {
    i64::try_from(version.0).unwrap_or(i64::MAX)
}

fn version(number: i64) -> CatalogVersion {
    CatalogVersion(u64::try_from(number).unwrap_or(0))
}
