//! Locks and session settings for building and dropping indexes.

use crate::postgres::error::PgError;
use crate::postgres::quoting::qualified;
use crate::postgres::session::PgSession;

/// The first key of the advisory lock for index builds. The second key is the table's OID.
/// Coordinators use a different first key for their locks.
const BUILD_LOCK_CLASS: i32 = 0x6174_6f67;

/// The smallest `maintenance_work_mem` with which PostgreSQL plans a parallel index build.
pub const MIN_PARALLEL_BUILD_MEMORY_KB: i64 = 65_536;
/// The smallest `maintenance_work_mem` for builds after [`maximize_parallel_workers`], which run in
/// parallel regardless of memory.
pub const MIN_BUILD_MEMORY_KB: i64 = 16_384;

/// Tries to take the advisory lock for building or dropping a table's indexes concurrently. Returns
/// false if another session holds it.
///
/// The lock is held until [`release_build_lock`] or the end of the session. A build that outlives a
/// killed agent thus keeps the lock until it finishes.
///
/// Waiting for the table lock instead would deadlock: the waiter holds a snapshot, and a running
/// concurrent build waits for older snapshots at its end. PostgreSQL would abort the nearly
/// finished build.
pub async fn try_acquire_build_lock(session: &PgSession, schema: &str, table: &str) -> Result<bool, PgError> {
    // A dropped table yields NULL, which counts as not acquired.
    let statement = "select coalesce(pg_try_advisory_lock($1, to_regclass($2)::oid::int), false)";
    let table = qualified(schema, table);
    let row = session.query_one("acquire a table's index build lock", statement, &[&BUILD_LOCK_CLASS, &table]).await?;
    Ok(row.get(0))
}

/// Releases the build lock, along with any other advisory lock of the session.
pub async fn release_build_lock(session: &PgSession) -> Result<(), PgError> {
    session.run("release a table's index build lock", "select pg_advisory_unlock_all()").await
}

/// Prepares a session to build or drop an index concurrently, and returns its backend PID.
///
/// Disables `lock_timeout`, so that the session can wait for old transactions. Lowers
/// `max_parallel_maintenance_workers` to at most `max_workers`.
pub async fn prepare(session: &PgSession, max_workers: u32) -> Result<i32, PgError> {
    let statement = "select pg_backend_pid(), set_config('lock_timeout', '0', false),
         set_config('max_parallel_maintenance_workers',
                    least(current_setting('max_parallel_maintenance_workers')::int, $1)::text, false)";

    let max_workers = i32::try_from(max_workers).unwrap_or(i32::MAX);
    let row = session.query_one("prepare a session for an index build", statement, &[&max_workers]).await?;
    Ok(row.get(0))
}

/// Lets HNSW builds on `table` use all available parallel workers, until
/// [`reset_parallel_workers`].
///
/// By default PostgreSQL derives the worker count from the table's pages, but an HNSW build's cost
/// depends on its vectors. PostgreSQL also requires 32 MB per worker, which takes longer to zero
/// than a small index takes to build.
pub async fn maximize_parallel_workers(session: &PgSession, table: &str) -> Result<(), PgError> {
    session.run("set a table's parallel_workers", &format!("alter table {table} set (parallel_workers = 1024)")).await
}

/// Resets the table's `parallel_workers` parameter, because it also affects scans.
pub async fn reset_parallel_workers(session: &PgSession, table: &str) -> Result<(), PgError> {
    session.run("reset a table's parallel_workers", &format!("alter table {table} reset (parallel_workers)")).await
}

/// Sizes the session's `maintenance_work_mem` to fit an HNSW index of `rows` rows.
///
/// The value is at least `min_memory_kb`, but never above the server's setting. More is not better:
/// a parallel build zeroes all of this memory first, which takes half a second per gigabyte, as
/// long as a small build.
pub async fn set_build_memory(
    session: &PgSession,
    schema: &str,
    table: &str,
    rows: u64,
    min_memory_kb: i64,
) -> Result<(), PgError> {
    // The estimate, in kilobytes, is twice the size of each row's vector and neighbor lists.
    let statement = "select set_config('maintenance_work_mem',
                    least(s.reset_val::bigint, greatest($3, $2::bigint * (4 * a.atttypmod + 1536) / 512))::text, false)
          from pg_settings s, pg_attribute a
         where s.name = 'maintenance_work_mem' and a.attrelid = to_regclass($1) and a.attname = 'embedding'";

    // Clamping is harmless, because no server has the memory for more rows.
    let rows = i64::from(u32::try_from(rows).unwrap_or(u32::MAX));
    let table = qualified(schema, table);
    session.query("set maintenance_work_mem", statement, &[&table, &rows, &min_memory_kb]).await?;
    Ok(())
}

/// Cancels the current statement of one of the agent's own sessions.
pub async fn cancel(session: &PgSession, pid: i32) -> Result<(), PgError> {
    session.execute("cancel an index build", "select pg_cancel_backend($1)", &[&pid]).await.map(|_| ())
}
