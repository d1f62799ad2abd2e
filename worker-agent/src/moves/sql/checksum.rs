//! Verifies a move's copy by comparing row counts and checksums at the same point in the change
//! stream, without a long write pause.
//!
//! The source takes its snapshot just after it writes marker `n`, while writes are blocked. The
//! target takes its snapshot while its apply worker is blocked on marker `n`. Both snapshots
//! therefore contain exactly the changes committed before that marker.
//!
//! In a routed copy, the source exports its snapshot instead, and the targets catch up inside it.
//! Writes are not blocked.
//!
//! A *marker* is a numbered row that the source writes to a replicated table.

use super::connection_pair::ConnectionPair;
use super::copies;
use super::fence::lock_shard;
use super::marker_table::{last_marker, write_marker};
use super::routed::markers;
use super::sessions::{BEGIN_SNAPSHOT, NO_TIMEOUT, STATEMENT_TIMEOUT, cancel_maintenance, connect};
use super::spec::{is_routed, source_schemas};
use crate::postgres::bigint::from_bigint;
use crate::postgres::error::PgError;
use crate::postgres::quoting::qualified;
use crate::postgres::session::PgSession;
use crate::schema::sql::table_spec::type_name;
use crate::state::worker::WorkerContext;
use atoll_proto::CollectionSettings;
use atoll_proto::internal::agent::IDEMPOTENCY_TABLE;
use atoll_proto::internal::moves::{MoveSpec, TableChecksum};
use postgres_protocol::escape::escape_literal;
use std::time::{Duration, Instant};

/// Time limit for the next marker to reach a paused target.
const MARKER_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// The statement timeouts of the lock session and the snapshot session, in that order.
const STATEMENT_TIMEOUTS: [Duration; 2] = [STATEMENT_TIMEOUT, NO_TIMEOUT];

/// Writes a marker, and returns it with the source's checksums as of that marker.
///
/// A SHARE lock blocks writes until the snapshot is taken, which normally takes milliseconds. The
/// tables are scanned after the lock is released.
///
/// # Errors
///
/// Fails if the lock is not granted within a quarter of `max_pause`, or if the snapshot is not
/// taken within `max_pause`.
pub async fn checksum_source(
    marker_session: &PgSession,
    connections: &mut ConnectionPair,
    worker: &WorkerContext,
    spec: &MoveSpec,
    max_pause: Duration,
) -> Result<(u64, Vec<TableChecksum>), PgError> {
    debug_assert!(!is_routed(spec), "a routed copy is verified without blocking writes");

    let [lock_session, snapshot_session] = connections.take(worker, spec, STATEMENT_TIMEOUTS).await?;
    cancel_maintenance(marker_session, &source_schemas(spec)).await?;

    let take_snapshot = async {
        // Use the same lock timeout as the fence.
        lock_shard(&lock_session, spec, "share", max_pause / 4).await?;
        let marker = write_marker(marker_session, spec).await?;
        snapshot_session.run("take a snapshot", BEGIN_SNAPSHOT).await?;
        // A REPEATABLE READ transaction takes its snapshot at its first query, not at BEGIN.
        last_marker(&snapshot_session, spec).await?;
        Ok(marker)
    };
    // On failure, dropping the connection releases the lock.
    let outcome = tokio::time::timeout(max_pause, take_snapshot).await;
    let marker = outcome.unwrap_or(Err(PgError::Timeout { timeout: max_pause }))?;
    lock_session.run("unlock a shard", "rollback").await?;

    let checksums = checksum_tables(&snapshot_session, spec, &source_schemas(spec)).await?;
    snapshot_session.run("release a snapshot", "rollback").await?;

    connections.store([lock_session, snapshot_session]);
    Ok((marker, checksums))
}

/// The checksums of a routed copy's source, and the snapshot in which they were computed.
pub struct ExportedChecksums {
    /// The marker that names the snapshot.
    pub marker: u64,
    pub checksums: Vec<TableChecksum>,
    /// The session that exported the snapshot. Targets can import it until the session is dropped.
    pub exporter: PgSession,
}

/// Exports a snapshot, records it in a marker, and checksums this group's sources in it.
pub async fn checksum_routed_source(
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

/// Checksums and analyzes the copies of a routed copy's target. They change only during a command,
/// so no snapshot is needed.
pub async fn checksum_routed_target(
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

/// A target whose subscription will block when it applies the next marker.
pub struct PausedTarget {
    lock_session: PgSession,
    snapshot_session: PgSession,
    spec: MoveSpec,
}

impl PausedTarget {
    /// Locks the marker table in SHARE mode. The apply worker still applies all changes that
    /// precede the next marker.
    pub async fn pause(
        connections: &mut ConnectionPair,
        worker: &WorkerContext,
        spec: &MoveSpec,
    ) -> Result<Self, PgError> {
        let [lock_session, snapshot_session] = connections.take(worker, spec, STATEMENT_TIMEOUTS).await?;

        let statements = format!(
            "begin;
             set local idle_in_transaction_session_timeout = '60s';
             lock table {} in share mode",
            qualified("atoll", &spec.marker_table())
        );
        lock_session.run("lock the marker table", &statements).await?;
        Ok(Self { lock_session, snapshot_session, spec: spec.clone() })
    }

    /// Waits until the apply worker blocks, takes a snapshot, unblocks the worker and computes the
    /// checksums. Also returns the last marker in the snapshot, which the caller must check.
    ///
    /// The lock session analyzes the copy concurrently. Both scans read the same pages, and every
    /// copy passes this step before it serves queries.
    pub async fn checksum(self) -> Result<(u64, Vec<TableChecksum>), PgError> {
        let Self { lock_session, snapshot_session, spec } = self;

        let is_blocked_query = format!(
            "select exists (select from pg_locks where not granted and relation = {}::regclass
                               and database = (select oid from pg_database where datname = current_database()))",
            escape_literal(&qualified("atoll", &spec.marker_table()))
        );

        let started_at = Instant::now();
        while !lock_session.query_one("check for a blocked marker", &is_blocked_query, &[]).await?.get::<_, bool>(0) {
            if started_at.elapsed() > MARKER_TIMEOUT {
                return Err(PgError::Timeout { timeout: MARKER_TIMEOUT });
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }

        snapshot_session.run("take a snapshot", BEGIN_SNAPSHOT).await?;
        let previous_marker = last_marker(&snapshot_session, &spec).await?;
        lock_session.run("unlock the marker table", "rollback").await?;
        let lock_session = lock_session.reset(NO_TIMEOUT).await?;

        let schemas = copy_schemas(&spec);
        let compute = async {
            let checksums = checksum_tables(&snapshot_session, &spec, &schemas).await?;
            snapshot_session.run("release a snapshot", "rollback").await.map(|()| checksums)
        };
        let (checksums, ()) = tokio::try_join!(compute, copies::analyze(&lock_session, &spec, &schemas))?;
        Ok((previous_marker, checksums))
    }
}

/// Returns each copied table's row count and the sum of its 64-bit row hashes, over all `schemas`.
/// The sum does not depend on row order, or on the schema that holds a row.
async fn checksum_tables(
    session: &PgSession,
    spec: &MoveSpec,
    schemas: &[String],
) -> Result<Vec<TableChecksum>, PgError> {
    let mut tables = Vec::new();
    // A routed copy gives all idempotency records to every target, so their sums would not match.
    if !is_routed(spec) {
        tables.push((IDEMPOTENCY_TABLE, "row(key, request_hash, outcome, created_at)::text".to_owned()));
    }
    for collection in spec.copied_collections() {
        tables.push((collection.name.as_str(), row_text_expression(&collection.settings)));
    }

    let mut checksums = Vec::new();
    for (table, row) in tables {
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
