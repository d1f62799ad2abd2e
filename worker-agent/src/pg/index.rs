//! Builds and drops graphs while reads and writes go on.

use crate::pg::connect::PgError;
use crate::pg::ddl;
use crate::pg::session::Session;

/// First half of the number of a turn's advisory lock; the second is the table's own. Coordinators have another for theirs.
const TURN_CLASS: i32 = 0x6174_6f67;

/// With less memory, in kilobytes, PostgreSQL lets no process help a build.
pub const LEAST_FOR_HELPERS_KB: i64 = 65_536;
/// Least memory, in kilobytes, of builds after [`call_all_helpers`]: they get help whatever they have.
pub const LEAST_KB: i64 = 16_384;

/// Ends the name of a graph that serves on while its successor is built under the name that it had.
const ASIDE: &str = "_old";

/// Takes the turn to build or drop a table's indexes concurrently, if nobody has it. It lasts until [`end_turn`] or the session's end.
///
/// Whoever waited for the table instead would hold a snapshot, and a build that is under way waits for that at its end: PostgreSQL would
/// break the circle by ending the build, with all its work done. What a killed agent left running keeps its turn until it is through.
pub async fn take_turn(session: &Session, schema: &str, table: &str) -> Result<bool, PgError> {
    // Of a table that is gone there is no turn to take.
    let statement = "select coalesce(pg_try_advisory_lock($1, to_regclass($2)::oid::int), false)";
    let table = ddl::qualified(schema, table);
    Ok(session.query_one("take turns at a table's indexes", statement, &[&TURN_CLASS, &table]).await?.get(0))
}

/// Lets others work on the table's indexes.
pub async fn end_turn(session: &Session) -> Result<(), PgError> {
    session.run("end its turn at a table's indexes", "select pg_advisory_unlock_all()").await
}

/// The name that a graph has once it was set aside.
pub fn aside(index: &str) -> String {
    format!("{index}{ASIDE}")
}

/// Whether this one was set aside, and which name it had.
pub fn before_aside(index: &str) -> Option<&str> {
    index.strip_suffix(ASIDE)
}

/// Gives a graph another name, so that its successor can be built.
pub fn set_aside(schema: &str, index: &str) -> String {
    let renamed = ddl::quote(&aside(index));
    format!("set local lock_timeout = '5s';\nalter index {} rename to {renamed}", ddl::qualified(schema, index))
}

/// Makes a session ready to build or drop an index concurrently, and tells its process: it may wait for old transactions as long as it
/// takes, and `helpers` processes at most help it, fewer where the server is set so.
pub async fn prepare(session: &Session, helpers: u32) -> Result<i32, PgError> {
    let statement = "select pg_backend_pid(), set_config('lock_timeout', '0', false),
         set_config('max_parallel_maintenance_workers',
                    least(current_setting('max_parallel_maintenance_workers')::int, $1)::text, false)";
    let helpers = i32::try_from(helpers).unwrap_or(i32::MAX);
    Ok(session.query_one("prepare for work on an index", statement, &[&helpers]).await?.get(0))
}

/// Lets as many processes as there may be build a table's graphs, until [`dismiss_helpers`]. PostgreSQL would count the table's pages, while a graph
/// takes the time of its rows' vectors, and it would give each process 32 MB, which takes longer to clear than a small graph to build.
pub async fn call_all_helpers(session: &Session, table: &str) -> Result<(), PgError> {
    session.run("call helpers for builds", &format!("alter table {table} set (parallel_workers = 1024)")).await
}

/// Leaves the number of helpers to PostgreSQL again: it counts for scans of the table too.
pub async fn dismiss_helpers(session: &Session, table: &str) -> Result<(), PgError> {
    session.run("dismiss the helpers of builds", &format!("alter table {table} reset (parallel_workers)")).await
}

/// Gives the session's next build as much memory as a graph over so many rows of a table surely takes, at least so many kilobytes, or all that
/// the server allows. Where processes help each other, all of it is cleared before they begin: half a second for a gigabyte, in which a small
/// graph is built.
pub async fn fit_memory(session: &Session, schema: &str, table: &str, rows: u64, least_kb: i64) -> Result<(), PgError> {
    // In kilobytes, twice what a row's vector and its links take.
    let statement = "select set_config('maintenance_work_mem',
                    least(s.reset_val::bigint, greatest($3, $2::bigint * (4 * a.atttypmod + 1536) / 512))::text, false)
          from pg_settings s, pg_attribute a
         where s.name = 'maintenance_work_mem' and a.attrelid = to_regclass($1) and a.attname = 'embedding'";
    // Beyond that every server's memory is too little.
    let rows = i64::from(u32::try_from(rows).unwrap_or(u32::MAX));
    session
        .query("fit memory to a graph", statement, &[&ddl::qualified(schema, table), &rows, &least_kb])
        .await
        .map(|_| ())
}

/// Sends away the work of some of our own sessions.
pub async fn send_away(session: &Session, pids: &[i32]) -> Result<(), PgError> {
    let statement = "select pg_cancel_backend(pid) from unnest($1::int[]) as pid";
    session.execute("send builds away", statement, &[&pids]).await.map(|_| ())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_graph_is_set_aside_by_its_name() {
        let renames = "alter index \"s0003_g2\".\"_ns_7_ab\" rename to \"_ns_7_ab_old\"";
        assert_eq!(set_aside("s0003_g2", "_ns_7_ab"), format!("set local lock_timeout = '5s';\n{renames}"));
        assert_eq!((before_aside(&aside("_ns_7_ab")), before_aside("_ns_7_ab")), (Some("_ns_7_ab"), None));
    }
}
