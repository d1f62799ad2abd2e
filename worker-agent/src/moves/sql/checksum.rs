//! Verifies a move's copies by comparing row counts and checksums, without blocking writes.
//!
//! Each source exports a snapshot, names it in a *marker* row, and checksums its tables in it. The
//! targets then catch up inside those snapshots, so both sides contain exactly the same changes.
//!
//! Idempotency records are not compared. Every target receives all of them, and they expire on the
//! source without tombstones.

use super::connection_pair::ConnectionPair;
use super::copies;
use super::routed::markers;
use super::sessions::{NO_TIMEOUT, connect};
use super::spec::source_schemas;
use crate::postgres::bigint::from_bigint;
use crate::postgres::error::PgError;
use crate::postgres::quoting::qualified;
use crate::postgres::session::PgSession;
use crate::schema::sql::table_spec::type_name;
use crate::state::worker::WorkerContext;
use atoll_proto::CollectionSettings;
use atoll_proto::internal::moves::{MoveSpec, TableChecksum};

/// The checksums of a source, and the snapshot in which they were computed.
pub struct ExportedChecksums {
    /// The marker that names the snapshot.
    pub marker: u64,
    pub checksums: Vec<TableChecksum>,
    /// The session that exported the snapshot. Targets can import it until the session is dropped.
    pub exporter: PgSession,
}

/// Exports a snapshot, records it in a marker, and checksums this group's sources in it.
pub async fn checksum_sources(
    marker_session: &PgSession,
    worker: &WorkerContext,
    spec: &MoveSpec,
) -> Result<ExportedChecksums, PgError> {
    let options = worker.connect_options();
    let exporter = Box::pin(connect(&options, spec)).await?.reset(NO_TIMEOUT).await?;

    let snapshot = markers::export_snapshot(&exporter).await?;
    let marker = markers::write(marker_session, spec, Some(&snapshot)).await?;

    let checksums = checksum_tables(&exporter, spec, &source_schemas(spec)).await?;
    Ok(ExportedChecksums { marker, checksums, exporter })
}

/// Checksums and analyzes this group's copies. They change only during a command,
/// so no snapshot is needed.
pub async fn checksum_copies(
    connections: &mut ConnectionPair,
    worker: &WorkerContext,
    spec: &MoveSpec,
) -> Result<Vec<TableChecksum>, PgError> {
    let [for_checksums, for_analyze] = connections.take(worker, spec, [NO_TIMEOUT; 2]).await?;
    let schemas = copy_schemas(spec);

    let (checksums, ()) = tokio::try_join!(
        checksum_tables(&for_checksums, spec, &schemas),
        copies::analyze(&for_analyze, spec, &schemas)
    )?;

    connections.store([for_checksums, for_analyze]);
    Ok(checksums)
}

fn copy_schemas(spec: &MoveSpec) -> Vec<String> {
    spec.local_targets().map(|target| spec.copy_schema(target)).collect()
}

/// Returns each copied table's row count and the sum of its 64-bit row hashes, over all `schemas`.
/// The sum does not depend on row order, or on the schema that holds a row.
async fn checksum_tables(
    session: &PgSession,
    spec: &MoveSpec,
    schemas: &[String],
) -> Result<Vec<TableChecksum>, PgError> {
    let mut checksums = Vec::new();
    for collection in &spec.collections {
        let table = collection.name.as_str();
        let row = row_text_expression(&collection.settings);
        let scans: Vec<String> = schemas
            .iter()
            .map(|schema| format!("select hashtextextended({row}, 0) as hash from {}", qualified(schema, table)))
            .collect();
        let statement =
            format!("select count(*), coalesce(sum(hash), 0)::text from ({}) as hashes", scans.join(" union all "));

        let row = session.query_one("compute a table's checksum", &statement, &[]).await?;
        checksums.push(TableChecksum { table: table.to_owned(), rows: from_bigint(row.get(0)), hash_sum: row.get(1) });
    }

    Ok(checksums)
}

/// Returns an SQL expression that renders an entry as text. The vector is hashed in binary form,
/// because formatting it as text is many times slower.
fn row_text_expression(settings: &CollectionSettings) -> String {
    let columns =
        "row(namespace, key, value, metadata, tags, version, created_at, updated_at, expires_at, ttl_seconds)::text";
    match settings.dimensions {
        Some(_) => format!("{columns} || coalesce(md5({}_send(embedding)), '')", type_name(settings.vector_type)),
        None => columns.to_owned(),
    }
}
