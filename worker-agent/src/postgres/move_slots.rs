//! Measures and drops the logical replication slots of shard moves.

use crate::postgres::bigint::from_bigint;
use crate::postgres::error::PgError;
use crate::postgres::session::PgSession;
use atoll_proto::MoveId;
use atoll_proto::internal::moves::replication_name;
use postgres_protocol::escape::escape_literal;
use std::time::Duration;

const MAX_DROP_ATTEMPTS: u32 = 250;
/// Short, because writes may be waiting for a server that drops its slots before it follows the new
/// primary.
const DROP_RETRY_DELAY: Duration = Duration::from_millis(20);

/// Returns the bytes of WAL that the move's target has not confirmed, or `None` without a slot.
pub async fn lag_bytes(session: &PgSession, id: MoveId) -> Result<Option<u64>, PgError> {
    let statement = "select pg_wal_lsn_diff(pg_current_wal_lsn(), confirmed_flush_lsn)::bigint
                       from pg_replication_slots where slot_name = $1";
    let row = session.query_opt("measure a replication slot's lag", statement, &[&replication_name(id)]).await?;
    Ok(row.and_then(|row| row.get::<_, Option<i64>>(0)).map(from_bigint))
}

/// Drops the slots of all outgoing moves, and every table synchronization slot in the database,
/// whether or not it belongs to a move.
pub async fn drop_all_slots(session: &PgSession) -> Result<(), PgError> {
    drop_slots(session, "atoll\\_move\\_%").await?;
    drop_slots(session, "pg\\_%\\_sync\\_%").await
}

/// Drops the slots whose names match the `LIKE` pattern.
///
/// An active slot's WAL sender is terminated first. Its subscriber can reconnect immediately, so
/// the function retries.
///
/// # Errors
///
/// Returns [`PgError::Timeout`] if a slot remains after about 5 seconds.
pub async fn drop_slots(session: &PgSession, pattern: &str) -> Result<(), PgError> {
    let list_and_terminate = "select slot_name::text, active_pid, pg_terminate_backend(active_pid) is not null
                   from pg_replication_slots where slot_name like $1 and database = current_database()";

    for _ in 0..MAX_DROP_ATTEMPTS {
        let slots = session.query("list replication slots", list_and_terminate, &[&pattern]).await?;
        if slots.is_empty() {
            return Ok(());
        }

        for slot in slots.iter().filter(|slot| slot.get::<_, Option<i32>>(1).is_none()) {
            let name = escape_literal(slot.get(0));
            match session.run("drop a replication slot", &format!("select pg_drop_replication_slot({name})")).await {
                Ok(()) => {}
                // Another session acquired or dropped the slot after it was listed.
                Err(error) if error.is_object_in_use() || error.is_undefined_object() => {}
                Err(error) => return Err(error),
            }
        }

        tokio::time::sleep(DROP_RETRY_DELAY).await;
    }

    Err(PgError::Timeout { timeout: MAX_DROP_ATTEMPTS * DROP_RETRY_DELAY })
}
