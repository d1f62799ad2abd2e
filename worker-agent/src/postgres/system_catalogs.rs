//! Detects DDL by hashing the row versions of PostgreSQL's system catalogs.
//!
//! That costs a small fraction of describing every table. Unlike event triggers and cumulative
//! statistics, it needs no superuser, has no delay, and works on standbys.

use crate::postgres::error::PgError;
use crate::postgres::session::PgSession;

/// The catalogs with the names, files, comments, indexes and triggers of tables.
pub(crate) const TABLES: &[&str] = &["pg_namespace", "pg_class", "pg_index", "pg_trigger", "pg_description"];
/// The catalogs that also show columns, role memberships and dependent objects.
pub(crate) const DEFINITIONS: &[&str] = &[
    "pg_namespace",
    "pg_class",
    "pg_index",
    "pg_trigger",
    "pg_description",
    "pg_attribute",
    "pg_auth_members",
    "pg_depend",
];

/// A value that changes with any row of some catalogs, and when a standby is promoted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct CatalogFingerprint(i64);

/// Returns the fingerprint of `catalogs`. Take it before reading the state that it stands for.
pub(crate) async fn fingerprint(session: &PgSession, catalogs: &[&str]) -> Result<CatalogFingerprint, PgError> {
    let hash = |catalog: &&str| format!("(select coalesce(sum(hashtext(xmin::text)), 0) from {catalog})");
    let hashes: Vec<String> = catalogs.iter().map(hash).collect();
    let statement = format!("select pg_is_in_recovery()::int + {}", hashes.join(" + "));

    Ok(CatalogFingerprint(session.query_one("check for schema changes", &statement, &[]).await?.get(0)))
}
