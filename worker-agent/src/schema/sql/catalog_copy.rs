//! Stores a copy of the catalog in `atoll.catalog`, so that the archived WAL contains it, and so that
//! it stays with the data if only the agent's files are restored.

use crate::postgres::bigint::{from_bigint, to_bigint};
use crate::postgres::error::PgError;
use crate::postgres::session::PgSession;
use atoll_proto::CatalogVersion;
use atoll_proto::internal::catalog_copy::CatalogCopy;

/// Returns the stored copy, or `None` if the table is empty.
pub async fn read(session: &PgSession) -> Result<Option<CatalogCopy>, PgError> {
    let row = session.query_opt("read the stored catalog", "select version, catalog from atoll.catalog", &[]).await?;
    Ok(row.map(|row| CatalogCopy { version: CatalogVersion(from_bigint(row.get(0))), json: row.get(1) }))
}

/// Stores `copy` unless the table has that version or a newer one. Returns the version that the
/// table then has, or 0 if it is empty.
pub async fn store(session: &PgSession, copy: Option<&CatalogCopy>) -> Result<CatalogVersion, PgError> {
    if let Some(copy) = copy {
        let statement = "insert into atoll.catalog as stored (version, catalog) values ($1, $2)
                         on conflict (only_row) do update set version = excluded.version, catalog = excluded.catalog
                         where stored.version < excluded.version";
        session.execute("store a copy of the catalog", statement, &[&to_bigint(copy.version.0), &copy.json]).await?;
    }

    let statement = "select coalesce(max(version), 0) from atoll.catalog";
    let row = session.query_one("read the stored catalog's version", statement, &[]).await?;
    Ok(CatalogVersion(from_bigint(row.get(0))))
}
