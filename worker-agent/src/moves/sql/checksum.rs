//! Verifies a move's copy by comparing row counts and checksums at the same point in the change
//! stream, without a long write pause.
//!
//! The source takes its snapshot just after it writes marker `n`, while writes are blocked. The
//! target takes its snapshot while its apply worker is blocked on marker `n`. Both snapshots
//! therefore contain exactly the changes committed before that marker.
//!
//! A *marker* is a numbered row that the source writes to a replicated table.

use super::connection_pair::ConnectionPair;
use super::fence::{cancel_maintenance, lock_shard};
use super::{NO_TIMEOUT, STATEMENT_TIMEOUT, last_marker, subscription, write_marker};
use crate::postgres::bigint::from_bigint;
use crate::postgres::connect::PgError;
use crate::postgres::quoting::qualified;
use crate::postgres::session::PgSession;
use crate::schema::sql::ddl::type_name;
use crate::state::worker::WorkerContext;
use atoll_proto::CollectionSettings;
use atoll_proto::internal::agent::IDEMPOTENCY_TABLE;
use atoll_proto::internal::moves::{MoveSpec, TableChecksum};
use postgres_protocol::escape::{escape_identifier, escape_literal};
use std::time::{Duration, Instant};

/// Time limit for the next marker to reach a paused target.
const MARKER_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// The statement timeouts of the lock session and the snapshot session, in that order.
const STATEMENT_TIMEOUTS: [Duration; 2] = [STATEMENT_TIMEOUT, NO_TIMEOUT];
const BEGIN_SNAPSHOT: &str = "begin isolation level repeatable read read only";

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
    let [lock_session, snapshot_session] = connections.take(worker, spec, STATEMENT_TIMEOUTS).await?;
    cancel_maintenance(marker_session, &spec.source_schema()).await?;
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
    let marker =
        tokio::time::timeout(max_pause, take_snapshot).await.unwrap_or(Err(PgError::Timeout { timeout: max_pause }))?;
    lock_session.run("unlock a shard", "rollback").await?;
    let checksums = checksum_tables(&snapshot_session, spec, &spec.source_schema()).await?;
    snapshot_session.run("release a snapshot", "rollback").await?;
    connections.store([lock_session, snapshot_session]);
    Ok((marker, checksums))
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
        let schema =
            subscription::find_copy_schema(&snapshot_session, &spec).await?.unwrap_or_else(|| spec.source_schema());
        let compute = async {
            let checksums = checksum_tables(&snapshot_session, &spec, &schema).await?;
            snapshot_session.run("release a snapshot", "rollback").await.map(|()| checksums)
        };
        let (checksums, ()) = tokio::try_join!(compute, subscription::analyze(lock_session, &spec, &schema))?;
        Ok((previous_marker, checksums))
    }
}

/// Returns each copied table's row count and the sum of its 64-bit row hashes. The sum does not
/// depend on row order.
async fn checksum_tables(session: &PgSession, spec: &MoveSpec, schema: &str) -> Result<Vec<TableChecksum>, PgError> {
    let mut checksums = Vec::new();
    let idempotency = (IDEMPOTENCY_TABLE, "row(t.*)::text".to_owned());
    let collections = spec
        .copied_collections()
        .map(|collection| (collection.name.as_str(), row_text_expression(&collection.settings)));
    for (table, row) in [idempotency].into_iter().chain(collections) {
        let statement = format!(
            "select count(*), coalesce(sum(hashtextextended({row}, 0)), 0)::text from {}.{} as t",
            escape_identifier(schema),
            escape_identifier(table)
        );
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
