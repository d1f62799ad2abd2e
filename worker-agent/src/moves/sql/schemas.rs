//! The schema renames of a cutover: the source retires its schema, then the target gives its copy
//! the name of the new generation.
//!
//! Each of these two renames commits atomically with an update of `atoll.moves` that rechecks the
//! fencing token. A delayed command therefore cannot redo a rename that a later phase has undone.
//!
//! A *generation* numbers a shard's placements, and is part of its schema name. The *fence* is the
//! transaction that blocks writes on the source. A *marker* is a numbered row that the source
//! writes to a replicated table. Its arrival on the target proves that all earlier changes have
//! arrived.

use super::{last_marker, subscription};
use crate::postgres::bigint::{from_bigint, to_bigint};
use crate::postgres::connect::PgError;
use crate::postgres::session::PgSession;
use crate::schema::sql::move_records::schema_exists;
use atoll_proto::CatalogVersion;
use atoll_proto::internal::moves::MoveSpec;
use postgres_protocol::escape::{escape_identifier, escape_literal};
use std::time::{Duration, Instant};

/// Upper bound of the wait for an asynchronous standby after a takeover. The wait extends the write
/// pause.
const MAX_STANDBY_TIMEOUT: Duration = Duration::from_millis(100);
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// The recorded retirement of a source's schema.
pub struct SchemaRetirement {
    /// The final marker, which was written under the fence.
    pub marker: u64,
    /// The time since writes were blocked.
    pub lock_held_ms: u64,
}

/// Returns the move's retirement, or `None` if the source's schema is not retired.
pub async fn retirement(session: &PgSession, spec: &MoveSpec) -> Result<Option<SchemaRetirement>, PgError> {
    // `changed_at` is the start time of the fence's transaction, whose first action is to request
    // the lock. It therefore marks the start of the write pause.
    let statement = "select marker, (extract(epoch from clock_timestamp() - changed_at) * 1000)::bigint
                       from atoll.moves where move_id = $1 and retired is not null and marker is not null";
    let row = session.query_opt("check whether a schema is retired", statement, &[&to_bigint(spec.id.0)]).await?;
    Ok(row.map(|row| SchemaRetirement { marker: from_bigint(row.get(0)), lock_held_ms: from_bigint(row.get(1)) }))
}

/// Returns the statements that retire the schema and commit. They must run in the fence's
/// transaction, and they fail if the move has advanced beyond `phase_version`.
pub fn retire_statements(spec: &MoveSpec, phase_version: CatalogVersion, marker: u64) -> String {
    format!(
        "do $$ begin
             update atoll.moves set retired = {schema}, marker = {marker}, changed_at = now()
              where move_id = {id} and phase_version = {phase_version};
             if not found then raise exception 'superseded by a newer move command'; end if;
         end $$;
         alter schema {quoted} rename to {retired};
         commit",
        schema = escape_literal(&spec.source_schema()),
        id = spec.id,
        quoted = escape_identifier(&spec.source_schema()),
        retired = escape_identifier(&spec.retired_schema()),
    )
}

/// Durably renames the copy to the target generation's schema name. Returns false, and changes
/// nothing, if `marker` has not arrived or the copy does not exist.
///
/// `max_pause` is the write pause limit, which bounds the wait for an asynchronous standby.
///
/// # Errors
///
/// Fails if the move has advanced beyond `phase_version`.
pub async fn take_over(
    session: &PgSession,
    spec: &MoveSpec,
    phase_version: CatalogVersion,
    marker: u64,
    max_pause: Duration,
) -> Result<bool, PgError> {
    let operation = "take over a shard";
    if last_marker(session, spec).await? < marker {
        return Ok(false);
    }
    let rename = match subscription::find_copy_schema(session, spec).await? {
        Some(name) if name == spec.target_schema() => String::new(),
        Some(name) => {
            format!("alter schema {} rename to {};", escape_identifier(&name), escape_identifier(&spec.target_schema()))
        }
        None => return Ok(false),
    };
    // The subscription commits asynchronously. The update makes this transaction write WAL even
    // without a rename, so its synchronous commit also flushes all changes applied before it.
    let statements = format!(
        "do $$ begin
             update atoll.moves set marker = {marker}, changed_at = now()
              where move_id = {} and phase_version = {phase_version};
             if not found then raise exception 'superseded by a newer move command'; end if;
         end $$;
         {rename}",
        spec.id
    );
    session.run(operation, &statements).await?;
    wait_for_async_standby(session, standby_timeout(max_pause)).await?;
    Ok(true)
}

/// Returns the time to wait for a standby, which leaves most of the write pause to the other
/// cutover steps.
fn standby_timeout(max_pause: Duration) -> Duration {
    (max_pause / 4).min(MAX_STANDBY_TIMEOUT)
}

/// Waits up to `timeout` for any standby to flush all WAL committed so far, and succeeds either
/// way. Returns at once if replication is synchronous or there is no standby.
///
/// The source soon drops its schema, so promoting a standby that lacks the takeover would lose the
/// entire shard.
async fn wait_for_async_standby(session: &PgSession, timeout: Duration) -> Result<(), PgError> {
    let operation = "check whether a standby has a shard";
    let flush_lsn = session.query_one(operation, "select pg_current_wal_flush_lsn()::text", &[]).await?;
    let flush_lsn: String = flush_lsn.get(0);
    // Exclude clients that cannot be promoted: WAL archivers, which replay nothing, and logical
    // subscribers.
    let statement = "select current_setting('synchronous_standby_names') <> ''
                            or coalesce(bool_or(flush_lsn >= $1::text::pg_lsn), true)
                       from pg_stat_replication r
                      where replay_lsn is not null
                        and not exists (select from pg_replication_slots s where s.active_pid = r.pid \
                        and s.slot_type = 'logical')";
    let started_at = Instant::now();
    loop {
        let is_replicated: bool = session.query_one(operation, statement, &[&flush_lsn]).await?.get(0);
        if is_replicated || started_at.elapsed() >= timeout {
            return Ok(());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Returns true if this server has recorded the move's takeover.
pub async fn has_taken_over(session: &PgSession, spec: &MoveSpec) -> Result<bool, PgError> {
    let statement = "select exists (select from atoll.moves where move_id = $1 and marker is not null)";
    Ok(session.query_one("check whether a shard was taken over", statement, &[&to_bigint(spec.id.0)]).await?.get(0))
}

/// Rolls back a cutover: renames the retired schema or the copy, whichever is on this server, to
/// the source's schema name, and clears the record in the same transaction.
pub async fn undo_renames(session: &PgSession, spec: &MoveSpec) -> Result<(), PgError> {
    let mut statements = format!("update atoll.moves set retired = null, marker = null where move_id = {};\n", spec.id);
    let source = escape_identifier(&spec.source_schema());
    if schema_exists(session, &spec.retired_schema()).await? {
        statements
            .push_str(&format!("alter schema {} rename to {source};\n", escape_identifier(&spec.retired_schema())));
    }
    if subscription::find_copy_schema(session, spec).await?.is_some_and(|name| name == spec.target_schema()) {
        statements
            .push_str(&format!("alter schema {} rename to {source};\n", escape_identifier(&spec.target_schema())));
    }
    session.run("undo a move's schema renames", &statements).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn standby_timeout_is_a_quarter_of_the_pause_up_to_the_cap() {
        let timeouts = [60, 130, 4_000].map(|ms| standby_timeout(Duration::from_millis(ms)));
        assert_eq!(timeouts, [15_000, 32_500, 100_000].map(Duration::from_micros));
    }
}
