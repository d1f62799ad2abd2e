//! Detects orphaned rows (in shard schemas that the catalog does not place here), and shards that
//! were recreated empty.
//!
//! Both can occur when a server or the catalog is restored to a point before the end of a move.
//! Requests cannot notice either, so the agent reports them.

use super::move_records::COPY_COMMENT_PREFIX;
use crate::postgres::bigint::from_bigint;
use crate::postgres::error::PgError;
use crate::postgres::session::PgSession;
use atoll_proto::MoveId;
use atoll_proto::internal::agent::{DesiredState, EMPTIED_COMMENT, IDEMPOTENCY_TABLE};
use postgres_protocol::escape::{escape_identifier, escape_literal};

/// Returns the non-empty shard schemas that are neither placed here nor copies of moves that may
/// still be in progress.
pub async fn unplaced_schemas(session: &PgSession, desired: &DesiredState) -> Result<Vec<String>, PgError> {
    let operation = "check for orphaned rows";
    let statement = "select nspname::text, cast(substring(obj_description(oid, 'pg_namespace') \
                    from '^' || $2 || ' ([0-9]+)$') as bigint)
                    from pg_namespace where nspname ~ '^s[0-9]{4,}_g[0-9]+$' and nspname <> all ($1)";
    let other_schemas = session.query(operation, statement, &[&desired.shard_schemas(), &COPY_COMMENT_PREFIX]).await?;

    let is_orphan = |move_id: Option<i64>| move_id.is_none_or(|id| desired.is_move_finished(MoveId(from_bigint(id))));
    let orphans: Vec<String> = other_schemas.iter().filter(|row| is_orphan(row.get(1))).map(|row| row.get(0)).collect();
    if orphans.is_empty() {
        return Ok(orphans);
    }

    // Filter the tables first, because `pg_relation_size` locks each table that it is called on.
    let non_empty_query = "with tables as materialized (
                         select nspname, c.oid from pg_namespace n join pg_class c on c.relnamespace = n.oid
                          where nspname = any ($1) and relkind = 'r' and relname <> $2)
                     select distinct nspname::text from tables where pg_relation_size(oid) > 0 order by 1";
    let rows = session.query(operation, non_empty_query, &[&orphans, &IDEMPOTENCY_TABLE]).await?;
    Ok(rows.iter().map(|row| row.get(0)).collect())
}

/// Returns the statement that marks a schema as recreated empty. See [`emptied_schemas`].
pub fn mark_emptied(schema: &str) -> String {
    format!("comment on schema {} is {};\n", escape_identifier(schema), escape_literal(EMPTIED_COMMENT))
}

/// Returns the served schemas that are marked as recreated empty.
pub async fn emptied_schemas(session: &PgSession, desired: &DesiredState) -> Result<Vec<String>, PgError> {
    let statement = "select nspname::text from pg_namespace
                      where nspname = any ($1) and obj_description(oid, 'pg_namespace') = $2 order by 1";
    let operation = "check for shards that were recreated empty";
    let rows = session.query(operation, statement, &[&desired.shard_schemas(), &EMPTIED_COMMENT]).await?;
    Ok(rows.iter().map(|row| row.get(0)).collect())
}
