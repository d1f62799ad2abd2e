//! Writes and reads *markers*: numbered rows that the source writes to a replicated table.

use super::routed;
use super::spec::is_routed;
use crate::postgres::bigint::from_bigint;
use crate::postgres::error::PgError;
use crate::postgres::quoting::qualified;
use crate::postgres::session::PgSession;
use atoll_proto::internal::moves::MoveSpec;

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

pub(super) fn create_marker_table(spec: &MoveSpec) -> String {
    format!(
        "create table if not exists {} (marker bigint primary key, \
         written_at timestamptz not null default clock_timestamp());\n",
        qualified("atoll", &spec.marker_table())
    )
}

pub(super) fn drop_marker_table(spec: &MoveSpec) -> String {
    format!("drop table if exists {};\n", qualified("atoll", &spec.marker_table()))
}
