//! The statements that complete and prune the namespace directory, `atoll.namespaces`.
//!
//! An *entry* says that a table may hold a namespace. A table is *covered* if it has an entry for each of
//! its namespaces, which a row without a namespace marks. See `docs/explanation/namespace-directory.md`.

use crate::postgres::bigint::from_bigint;
use crate::postgres::error::PgError;
use crate::postgres::quoting::qualified;
use crate::postgres::session::PgSession;
use crate::schema::sql::table_spec::COMMENT_PREFIX;
use postgres_protocol::escape::escape_literal;

/// The first key of the advisory lock that `atoll.record_namespaces` takes in shared mode. The second key
/// is the table's OID.
const PRUNE_LOCK_CLASS: i32 = 1_635_020_654;
/// The number of names that one statement checks.
const BATCH_NAMES: usize = 1_000;
/// Writers add duplicate entries while the agent waits for its lock or holds it, so both are brief. A
/// lost commit only leaves the work to a later round.
const SESSION_SETTINGS: &str =
    "set lock_timeout = 200; set synchronous_commit = off; set enable_seqscan = off; set jit = off";

/// A collection's table, as the directory knows it.
#[derive(Debug)]
pub struct DirectoryTable {
    pub oid: i64,
    /// `None` if the table was dropped or renamed.
    pub schema: Option<String>,
    pub collection: String,
    pub is_covered: bool,
    /// PostgreSQL's cumulative count, which a crash resets.
    pub deleted_rows: u64,
}

/// Returns the statement that marks a table as covered. Disabling or recreating a trigger that adds
/// entries invalidates the mark.
pub(super) fn mark_covered_sql(schema: &str, collection: &str) -> String {
    format!(
        "insert into atoll.namespaces select {}, null, tgrelid, array_agg(xmin order by tgname) from pg_trigger \
         where tgrelid = {}::regclass \
         and tgname in ('atoll_inserted', 'atoll_inserted_by_replication', 'atoll_namespace_changed') group by tgrelid;\n",
        escape_literal(collection),
        escape_literal(&qualified(schema, collection))
    )
}

/// Returns the statement after which coordinators ignore a table's entries, until [`cover`] has run.
pub(super) fn mark_uncovered_sql(schema: &str, collection: &str) -> String {
    let table = escape_literal(&qualified(schema, collection));

    format!(
        "delete from atoll.namespaces where collection = {} and namespace is null and table_oid = {table}::regclass;\n",
        escape_literal(collection)
    )
}

/// Lists the tables, and prepares the session for the other functions of this module.
pub async fn list_tables(session: &PgSession) -> Result<Vec<DirectoryTable>, PgError> {
    let statement = include_str!("directory_tables.sql");
    let rows = session.query("list the tables of the namespace directory", statement, &[&COMMENT_PREFIX]).await?;
    session.run("configure the session", SESSION_SETTINGS).await?;

    let tables = rows.iter().map(|row| DirectoryTable {
        oid: row.get("oid"),
        schema: row.get("schema"),
        collection: row.get("collection"),
        is_covered: row.get("is_covered"),
        deleted_rows: from_bigint(row.get("deleted_rows")),
    });
    Ok(tables.collect())
}

/// Deletes all entries of a table that no longer exists. A table that has only lost its comment becomes
/// uncovered.
pub async fn forget(session: &PgSession, table: &DirectoryTable) -> Result<(), PgError> {
    let statement = format!("delete from atoll.namespaces where {}", table.entry_condition());

    session.run("delete a dropped table's namespaces", &statement).await
}

/// Adds an entry for each namespace in a table, and marks it as covered.
///
/// The lock keeps the triggers as they are. Creating or enabling them has waited for all earlier writers,
/// so the snapshot has every row that lacks an entry.
///
/// # Errors
///
/// Fails while one of the triggers that add entries is missing or disabled.
pub async fn cover(session: &PgSession, schema: &str, table: &DirectoryTable) -> Result<(), PgError> {
    let statements = format!(
        include_str!("directory_cover.sql"),
        table = qualified(schema, &table.collection),
        table_literal = escape_literal(&qualified(schema, &table.collection)),
        oid = table.oid,
        collection = escape_literal(&table.collection),
        entry_condition = table.entry_condition(),
    );
    let marks = mark_uncovered_sql(schema, &table.collection) + &mark_covered_sql(schema, &table.collection);

    session.run("record a table's namespaces", &(statements + &marks)).await
}

/// Deletes a table's duplicate entries, and those of namespaces without rows. Returns the number of
/// names that remain.
pub async fn prune(session: &PgSession, schema: &str, table: &DirectoryTable) -> Result<u64, PgError> {
    let quoted = qualified(schema, &table.collection);
    let entry_condition = table.entry_condition();
    let check = format!(
        "select entry.namespace, count(*), (select true from {quoted} where namespace = entry.namespace limit 1)
           from atoll.namespaces as entry where {entry_condition} and entry.namespace > $1
          group by entry.namespace order by entry.namespace limit {BATCH_NAMES}"
    );

    let mut remaining = 0;
    let mut after = String::new();
    loop {
        let rows = session.query("find empty namespaces", &check, &[&after]).await?;

        let mut prunable = Vec::new();
        for row in &rows {
            let has_rows = row.get::<_, Option<bool>>(2).is_some();
            remaining += u64::from(has_rows);
            if !has_rows || row.get::<_, i64>(1) > 1 {
                prunable.push(escape_literal(row.get(0)));
            }
        }

        if !prunable.is_empty() {
            session.run("delete empty namespaces", &prune_sql(table, &quoted, &prunable)).await?;
        }

        match rows.get(BATCH_NAMES - 1) {
            Some(last) => after = last.get(0),
            None => return Ok(remaining),
        }
    }
}

/// Returns a transaction that prunes the entries of `names`, which are SQL literals.
///
/// A writer that relies on an existing entry holds the lock in shared mode until it commits, so the
/// snapshot of the `DELETE` has its rows. Any other writer adds its own entry.
fn prune_sql(table: &DirectoryTable, quoted: &str, names: &[String]) -> String {
    let oid = table.oid;
    let entry_condition = table.entry_condition();

    format!(
        "select pg_advisory_xact_lock({PRUNE_LOCK_CLASS}, {oid}::oid::integer);
         delete from atoll.namespaces as entry
          where {entry_condition} and namespace in ({names}) and {literal}::regclass = {oid}::oid
            and ((select true from {quoted} where namespace = entry.namespace limit 1) is null
                 or ctid > (select min(ctid) from atoll.namespaces
                             where {entry_condition} and namespace = entry.namespace))",
        names = names.join(", "),
        literal = escape_literal(quoted),
    )
}

impl DirectoryTable {
    /// Returns the condition that selects this table's rows of the directory.
    fn entry_condition(&self) -> String {
        format!("collection = {} and table_oid = {}::oid", escape_literal(&self.collection), self.oid)
    }
}
