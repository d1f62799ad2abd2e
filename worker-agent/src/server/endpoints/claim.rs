//! The claim is a row in `atoll.worker` that records which worker owns an external database.
//! Replication copies it to every standby, so it identifies the worker's servers when the system
//! identifier is unreadable.

use crate::postgres::error::PgError;
use crate::postgres::session::PgSession;

/// Returns the UID of the worker that owns the database, or `None` if the database is unclaimed.
pub async fn read(session: &PgSession) -> Result<Option<String>, PgError> {
    let row = session.query_opt("read the worker's claim", "select uid from atoll.worker", &[]).await?;
    Ok(row.map(|row| row.get(0)))
}

/// Claims the database for the worker `uid`. An existing claim is left unchanged.
pub async fn write(session: &PgSession, uid: &str) -> Result<(), PgError> {
    let statement = "insert into atoll.worker (uid) values ($1) on conflict do nothing";
    session.execute("write the worker's claim", statement, &[&uid]).await?;
    Ok(())
}
