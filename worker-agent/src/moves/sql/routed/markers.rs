//! The marker table of a routed copy's source. Each marker stores a snapshot.
//!
//! A marker commits synchronously after its snapshot was taken. That commit flushes every
//! transaction that the snapshot sees, and its own ID is above all of theirs. A snapshot therefore
//! keeps its meaning after a crash.

use super::{blocked, failed, readers, sentinel};
use crate::moves::sql::grants;
use crate::moves::sql::sessions::BEGIN_SNAPSHOT;
use crate::moves::sql::spec::source_tables;
use crate::postgres::bigint::{from_bigint, to_bigint};
use crate::postgres::error::PgError;
use crate::postgres::quoting::qualified;
use crate::postgres::session::PgSession;
use crate::schema::sql::move_records::MOVE_SOURCE_LOCK_KEYS;
use atoll_proto::internal::moves::MoveSpec;
use postgres_protocol::escape::escape_literal;

/// The number of the marker that [`start`] writes.
pub(super) const FIRST_MARKER: u64 = 1;
/// The longest time that an exported snapshot waits for the targets. They import it only after the
/// slowest source has computed its checksums, for which the leader allows this long.
const EXPORT_TIMEOUT: &str = "6h";

/// A marker's identity. A source that was restored from a backup can reuse a number.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Marker {
    pub(super) number: u64,
    /// A `pg_snapshot` in text form.
    pub(super) snapshot: String,
    /// The time of the insert, in text form.
    pub(super) written_at: String,
}

/// A row of the marker table.
pub(super) struct MarkerRow {
    pub(super) marker: Marker,
    /// The snapshot's name for `SET TRANSACTION SNAPSHOT`. `None` if it was not exported.
    pub(super) exported_as: Option<String>,
}

/// A snapshot that other sessions can import while its transaction is open.
pub struct ExportedSnapshot {
    /// A `pg_snapshot` in text form.
    snapshot: String,
    name: String,
}

/// Creates the marker table, grants access to this group's sources, and writes a marker.
///
/// # Errors
///
/// Fails if a source does not track its changes.
pub async fn start(session: &PgSession, spec: &MoveSpec) -> Result<(), PgError> {
    check_change_tracking(session, spec).await?;
    sentinel::create(session, spec).await?;

    let mut statements = format!("select pg_advisory_xact_lock({MOVE_SOURCE_LOCK_KEYS});\n");
    statements.push_str(&include_str!("create_markers.sql").replace("{markers}", &marker_table(spec)));
    statements.push_str(&grants::grant_statements(spec));
    session.run("let the targets read the sources", &statements).await?;

    // The committed table pauses the expiry of tombstones. Only a later snapshot is sure to see all
    // transactions whose tombstones are gone.
    write(session, spec, None).await.map(drop)
}

/// Checks that all tables of this group's sources record their writes and deletes.
pub async fn check_change_tracking(session: &PgSession, spec: &MoveSpec) -> Result<(), PgError> {
    let tables = source_tables(spec);
    let rows = session.query("check the change tracking", include_str!("untracked_tables.sql"), &[&tables]).await?;
    let untracked: Vec<String> = rows.iter().map(|row| row.get(0)).collect();
    if untracked.is_empty() {
        return Ok(());
    }

    Err(blocked(format!(
        "the copy would miss changes to {}: the column `written`, or the trigger `atoll_written` or \
         `atoll_deleted`, is missing or disabled. Run `atoll doctor` and resolve the schema drift",
        untracked.join(", ")
    )))
}

/// Commits the next marker and returns its number. The marker stores `exported`, or else the
/// current snapshot.
///
/// # Errors
///
/// Fails after a failover. The new primary may lack writes that a target has already copied. Also
/// fails after a crash that emptied an ephemeral collection, and after a `TRUNCATE`.
pub async fn write(session: &PgSession, spec: &MoveSpec, exported: Option<&ExportedSnapshot>) -> Result<u64, PgError> {
    sentinel::check(session, spec).await?;
    check_not_truncated(session, spec).await?;

    let statement = include_str!("write_marker.sql").replace("{markers}", &marker_table(spec));
    let snapshot = exported.map(|exported| exported.snapshot.as_str());
    let name = exported.map(|exported| exported.name.as_str());
    let row = session.query_opt("write a marker", &statement, &[&snapshot, &name]).await?;

    let failed_over = || failed("a source failed over during the job: start the job again".to_owned());
    row.map(|row| from_bigint(row.get(0))).ok_or_else(failed_over)
}

/// Fails if an administrator has truncated a source's table since the first marker. `TRUNCATE` writes
/// no tombstones, so the copies would keep the rows.
async fn check_not_truncated(session: &PgSession, spec: &MoveSpec) -> Result<(), PgError> {
    let statement = include_str!("truncated_table.sql").replace("{markers}", &marker_table(spec));
    let tables = source_tables(spec);
    let row = session.query_opt("look for a truncated table", &statement, &[&tables, &to_bigint(FIRST_MARKER)]).await?;
    let Some(row) = row else { return Ok(()) };

    let table: String = row.get(0);
    Err(failed(format!("table {table} was truncated during the job: start the job again")))
}

/// Begins a read-only transaction and exports its snapshot.
pub async fn export_snapshot(session: &PgSession) -> Result<ExportedSnapshot, PgError> {
    let begin = format!("{BEGIN_SNAPSHOT}; set local idle_in_transaction_session_timeout = '{EXPORT_TIMEOUT}'");
    session.run("take a snapshot", &begin).await?;

    let statement = "select pg_current_snapshot()::text, pg_export_snapshot()";
    let row = session.query_one("export a snapshot", statement, &[]).await?;
    Ok(ExportedSnapshot { snapshot: row.get(0), name: row.get(1) })
}

/// Reads a marker from a source. Returns `None` if it does not exist.
pub(super) async fn read(reader: &PgSession, spec: &MoveSpec, number: u64) -> Result<Option<MarkerRow>, PgError> {
    let statement =
        format!("select snapshot, written_at::text, exported_as from {} where marker = $1", marker_table(spec));
    let row = reader.query_opt("read a source's marker", &statement, &[&to_bigint(number)]).await?;
    Ok(row.map(|row| MarkerRow {
        marker: Marker { number, snapshot: row.get(0), written_at: row.get(1) },
        exported_as: row.get(2),
    }))
}

/// Begins a read-only transaction in the marker's snapshot if that was exported, and otherwise in a
/// later one. `row` must have been read on the same session.
pub(super) async fn begin_snapshot(reader: &PgSession, row: &MarkerRow) -> Result<(), PgError> {
    let Some(name) = &row.exported_as else { return reader.run("take a snapshot", BEGIN_SNAPSHOT).await };

    let operation = "import a source's snapshot";
    reader.run(operation, &format!("{BEGIN_SNAPSHOT}; set transaction snapshot {}", escape_literal(name))).await?;

    // A restarted server can reuse the name for another snapshot.
    let imported: String = reader.query_one(operation, "select pg_current_snapshot()::text", &[]).await?.get(0);
    if imported != row.marker.snapshot {
        return Err(blocked("a source restarted during verification, which will be repeated".to_owned()));
    }
    Ok(())
}

/// Undoes [`start`]: disconnects the targets, drops the marker table and revokes the privileges.
pub async fn drop_all(session: &PgSession, spec: &MoveSpec) -> Result<(), PgError> {
    readers::terminate(session, spec).await?;
    sentinel::drop_table(session, spec).await?;

    let statements = format!("drop table if exists {};\n{}", marker_table(spec), grants::revoke_statement(spec));
    session.run("drop the marker table and revoke privileges", &statements).await
}

fn marker_table(spec: &MoveSpec) -> String {
    qualified("atoll", &spec.marker_table())
}
