//! What is left where a server, or the catalog, was put back to before the end of a move: rows that nobody serves, and shards that are served
//! without their rows. Requests can't tell, so the agent does.

use super::{copy, literal, unsigned};
use crate::pg::connect::PgError;
use crate::pg::ddl::quote;
use crate::pg::session::Session;
use atoll_proto::MoveId;
use atoll_proto::agent::{DesiredState, IDEMPOTENCY_TABLE};

/// The comment on a schema that was made in the place of one that a move had brought. It stays until somebody takes it away.
const EMPTIED: &str = "atoll: made anew, without the entries that its shard had";

/// Schemas of shards that hold rows, and neither serve nor are copies of moves that may still be open.
pub async fn unplaced(session: &Session, desired: &DesiredState) -> Result<Vec<String>, PgError> {
    let what = "look for rows that nobody serves";
    let others = "select nspname::text, cast(substring(obj_description(oid, 'pg_namespace') from '^' || $2 || ' ([0-9]+)$') as bigint)
                    from pg_namespace where nspname ~ '^s[0-9]{4,}_g[0-9]+$' and nspname <> all ($1)";
    let others = session.query(what, others, &[&desired.shard_schemas(), &copy::COMMENT]).await?;
    let is_left = |of_move: Option<i64>| of_move.is_none_or(|id| desired.is_over(MoveId(unsigned(id))));
    let left: Vec<String> = others.iter().filter(|row| is_left(row.get(1))).map(|row| row.get(0)).collect();
    if left.is_empty() {
        return Ok(left);
    }
    // The tables first: to ask one's size takes a lock.
    let with_rows = "with tables as materialized (
                         select nspname, c.oid from pg_namespace n join pg_class c on c.relnamespace = n.oid
                          where nspname = any ($1) and relkind = 'r' and relname <> $2)
                     select distinct nspname::text from tables where pg_relation_size(oid) > 0 order by 1";
    let rows = session.query(what, with_rows, &[&left, &IDEMPOTENCY_TABLE]).await?;
    Ok(rows.iter().map(|row| row.get(0)).collect())
}

/// The statement by which a schema is among the [`emptied`].
pub fn mark_emptied(schema: &str) -> String {
    format!("comment on schema {} is {};\n", quote(schema), literal(EMPTIED))
}

/// Schemas that serve, and were made anew although a move had brought their shard.
pub async fn emptied(session: &Session, desired: &DesiredState) -> Result<Vec<String>, PgError> {
    let statement = "select nspname::text from pg_namespace
                      where nspname = any ($1) and obj_description(oid, 'pg_namespace') = $2 order by 1";
    let what = "look for shards that were made anew";
    let rows = session.query(what, statement, &[&desired.shard_schemas(), &EMPTIED]).await?;
    Ok(rows.iter().map(|row| row.get(0)).collect())
}
