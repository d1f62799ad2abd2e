//! Finds the tables that have changed with one statement, so that periodic tasks can skip the others.

use crate::postgres::error::PgError;
use crate::postgres::session::PgSession;
use std::collections::HashMap;

/// A hash that changes when a table is written, altered, vacuumed or analyzed, or an index is rebuilt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct TableVersion(i64);

/// The versions of tables, by OID.
pub(crate) type TableVersions = HashMap<i64, TableVersion>;

/// Returns the versions of all tables in `schemas`. Call this before reading the tables, so that a
/// concurrent change gives the next call another version.
pub(crate) async fn read(session: &PgSession, schemas: &[String]) -> Result<TableVersions, PgError> {
    let rows = session.query("find the changed tables", include_str!("table_versions.sql"), &[&schemas]).await?;

    Ok(rows.iter().map(|row| (row.get(0), TableVersion(row.get(1)))).collect())
}
