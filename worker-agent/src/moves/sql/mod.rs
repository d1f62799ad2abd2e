//! The SQL for each step of a move, and the sessions and markers that all steps share.
//!
//! In order of use: [`copies`] creates the target's schemas. [`publication`] and [`subscription`]
//! fill them by logical replication, which `throttle` rate-limits, or [`routed`] fills them in a
//! resharding job. [`indexes`] and [`prewarm`] prepare the copies, and [`checksum`] verifies them.
//! [`fence`] and [`schemas`] perform the cutover. Schemas that a restore has orphaned are handled
//! in [`crate::schema::sql::orphans`].
//!
//! A *marker* is a numbered row that the source writes to a replicated table. In the *cutover*, the
//! source blocks writes and retires (renames) its schema, and the target takes over the shard.

pub mod checksum;
pub mod connection_pair;
pub mod copies;
pub(crate) mod discard;
pub mod fence;
pub mod indexes;
pub mod prewarm;
pub mod publication;
pub mod routed;
pub mod schemas;
pub mod subscription;
pub mod subscription_log;
mod throttle;

use crate::postgres::bigint::{from_bigint, to_bigint};
use crate::postgres::connect::ConnectOptions;
use crate::postgres::error::PgError;
use crate::postgres::quoting::qualified;
use crate::postgres::session::PgSession;
use atoll_proto::internal::agent::{DesiredCollection, IDEMPOTENCY_TABLE};
use atoll_proto::internal::moves::{MoveSource, MoveSpec, MoveTransport};
use atoll_proto::{CatalogVersion, MoveId};
use std::time::Duration;

/// Timeout for DDL and short queries.
pub const STATEMENT_TIMEOUT: Duration = Duration::from_secs(60);
/// Disables the statement timeout, for work that grows with the shard's size.
pub const NO_TIMEOUT: Duration = Duration::ZERO;

/// Settings for every session of a move.
///
/// - Commits are synchronous regardless of the server's default, because the leader does not repeat
///   a step that was reported as done. A source that lost its retirement in a crash would accept
///   writes again, and one that lost the undo would have no shard.
/// - Checksums hash rows as text, so both servers must use the same output formats.
/// - The connection check stops an abandoned table scan promptly.
const SESSION_OPTIONS: &str = "-c synchronous_commit=on -c timezone=UTC -c datestyle=ISO,YMD -c extra_float_digits=1 \
                       -c bytea_output=hex -c client_connection_check_interval=1s";

/// Returns true if the move is a resharding job, whose rows the targets' agents copy themselves.
pub fn is_routed(spec: &MoveSpec) -> bool {
    matches!(spec.transport, MoveTransport::RoutedCopy { .. })
}

/// Opens a session with the move's `application_name`.
pub async fn connect(options: &ConnectOptions, spec: &MoveSpec) -> Result<PgSession, PgError> {
    connect_as(options, &application_name(spec.id)).await
}

/// Opens a session that [`terminate_sessions`] does not match. Otherwise each retry of a slow
/// cleanup command would terminate the attempt in progress.
pub async fn connect_for_cleanup(options: &ConnectOptions, spec: &MoveSpec) -> Result<PgSession, PgError> {
    connect_as(options, &format!("{}-cleanup", application_name(spec.id))).await
}

async fn connect_as(options: &ConnectOptions, name: &str) -> Result<PgSession, PgError> {
    options.connect_for_moves(name, STATEMENT_TIMEOUT, SESSION_OPTIONS).await
}

/// Terminates all of the move's backends, except cleanup sessions.
pub async fn terminate_sessions(options: &ConnectOptions, spec: &MoveSpec) -> Result<(), PgError> {
    let session = options.connect(STATEMENT_TIMEOUT).await?;
    let statement = "select pg_terminate_backend(pid) from pg_stat_activity
                      where application_name = $1 and datname = current_database()";
    session.query("terminate a move's sessions", statement, &[&application_name(spec.id)]).await.map(drop)
}

fn application_name(id: MoveId) -> String {
    format!("atoll-move-{id}")
}

/// Records `phase_version` as the move's fencing token in `atoll.moves`. Returns false, and changes
/// nothing, if a higher one is already recorded.
pub async fn advance_phase_version(
    session: &PgSession,
    id: MoveId,
    phase_version: CatalogVersion,
) -> Result<bool, PgError> {
    let statement = "insert into atoll.moves as m (move_id, phase_version) values ($1, $2)
                     on conflict (move_id) do update
                           set phase_version = excluded.phase_version,
                               changed_at = case m.phase_version when excluded.phase_version then m.changed_at \
                               else now() end
                           where m.phase_version <= excluded.phase_version
                     returning m.phase_version";

    let id = to_bigint(id.0);
    let phase_version = to_bigint(phase_version.0);
    let row = session.query_opt("record a move's phase version", statement, &[&id, &phase_version]).await?;
    Ok(row.is_some())
}

/// Commits the next marker on the source and returns its number. Changes replicate in commit order,
/// so the marker's arrival proves that all earlier changes have arrived.
///
/// # Errors
///
/// Returns [`PgError::SlotLost`] unless the move's slot exists and is valid. A standby promoted at
/// the same address has no slot and may lack recent markers. It could reuse a number that the
/// target already has, and unreplicated writes would then appear to have arrived. A routed copy
/// has no slot, and detects a failover by the timeline.
pub async fn write_marker(session: &PgSession, spec: &MoveSpec) -> Result<u64, PgError> {
    if is_routed(spec) {
        return routed::markers::write(session, spec, None).await;
    }

    let marker_table = qualified("atoll", &spec.marker_table());
    let statement = format!(
        "insert into {marker_table} (marker) select coalesce(max(marker), 0) + 1 from {marker_table}
          having exists (select from pg_replication_slots where slot_name = $1 and wal_status is distinct from 'lost')
         returning marker"
    );

    let marker = session.query_opt("write a marker", &statement, &[&spec.replication_name()]).await?;
    marker.map(|row| from_bigint(row.get(0))).ok_or(PgError::SlotLost)
}

/// Returns the highest marker on this server, or 0 if there is none.
pub async fn last_marker(session: &PgSession, spec: &MoveSpec) -> Result<u64, PgError> {
    let marker_table = qualified("atoll", &spec.marker_table());
    let statement = format!("select coalesce(max(marker), 0) from {marker_table}");
    let row = session.query_one("read the last marker", &statement, &[]).await?;
    Ok(from_bigint(row.get(0)))
}

/// Returns the schema names of this group's sources before the cutover.
fn source_schemas(spec: &MoveSpec) -> Vec<String> {
    spec.local_sources().map(MoveSource::schema).collect()
}

/// Returns the quoted, qualified names of the idempotency table and the collections' tables in each
/// of this group's sources. A schema's idempotency table comes first, as in the lock order of write
/// transactions.
fn source_tables<'a>(spec: &MoveSpec, collections: impl Iterator<Item = &'a DesiredCollection>) -> Vec<String> {
    let names = collections.map(|collection| collection.name.as_str());
    let names: Vec<&str> = [IDEMPOTENCY_TABLE].into_iter().chain(names).collect();

    let mut tables = Vec::new();
    for schema in source_schemas(spec) {
        tables.extend(names.iter().map(|name| qualified(&schema, name)));
    }
    tables
}

fn create_marker_table(spec: &MoveSpec) -> String {
    format!(
        "create table if not exists {} (marker bigint primary key, \
         written_at timestamptz not null default clock_timestamp());\n",
        qualified("atoll", &spec.marker_table())
    )
}

fn drop_marker_table(spec: &MoveSpec) -> String {
    format!("drop table if exists {};\n", qualified("atoll", &spec.marker_table()))
}
