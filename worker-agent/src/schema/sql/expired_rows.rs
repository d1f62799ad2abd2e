//! Deletes expired entries, idempotency records older than 24 hours, and old tombstones.
//!
//! A *tombstone* is a row in `atoll.deleted_rows` from which agents learn to remove a deleted entry
//! from their in-memory indexes, and from the copies of a resharding job.

use crate::postgres::connect::PgError;
use crate::postgres::parameter::TypedParameter;
use crate::postgres::quoting::qualified;
use crate::postgres::session::PgSession;
use crate::schema::sql::ddl::COMMENT_PREFIX;
use crate::schema::sql::move_records::IS_RESHARDING_SOURCE;
use atoll_proto::internal::agent::IDEMPOTENCY_TABLE;

/// Rows per `DELETE`. Small batches keep row locks brief.
const BATCH_ROWS: u64 = 1_000;
/// Limits the batches per table and round, so that one table cannot starve the others.
const BATCHES_PER_ROUND: u64 = 100;
/// The most rows that one round deletes from one table. A round that reaches it may have left more.
pub const MAX_ROWS_PER_ROUND: u64 = BATCHES_PER_ROUND * BATCH_ROWS;

/// Selects the tombstones to delete. Agents read tombstones within seconds. A missed one only
/// leaves a dead entry in an index.
const TOMBSTONE_EXPIRED: &str = "deleted_at < now() - interval '15 minutes'";

/// Runs one expiry round over Atoll's tables in `schemas`, and returns the number of deleted rows.
pub async fn delete_expired(session: &PgSession, schemas: &[String]) -> Result<u64, PgError> {
    // The filter skips tables that Atoll did not create.
    let statement = "select n.nspname::text, c.relname::text \
         from pg_class c join pg_namespace n on n.oid = c.relnamespace \
         where c.relkind = 'r' and n.nspname = any ($1) \
         and (c.relname = $2 or starts_with(obj_description(c.oid, 'pg_class'), $3)) order by 1, 2";
    let parameters: [&dyn TypedParameter; 3] = [&schemas, &IDEMPOTENCY_TABLE, &COMMENT_PREFIX];
    let mut deleted = 0;
    for table in session.query("list the tables for TTL expiry", statement, &parameters).await? {
        let (schema, name): (String, String) = (table.get(0), table.get(1));
        match delete_in_batches(session, &expiry_statement(&schema, &name)).await {
            Ok(rows) => deleted += rows,
            Err(error) if error.is_connection_unusable() => return Err(error),
            // The table was dropped or is locked. Continue with the others; the next round retries.
            Err(error) => tracing::debug!(schema, table = name, %error, "skipped TTL expiry of a table"),
        }
    }
    // A resharding job needs every tombstone that its first marker's snapshot does not see. That
    // snapshot is taken after the marker table commits, so the check must be in the same statement.
    let condition = format!("{TOMBSTONE_EXPIRED} and not {IS_RESHARDING_SOURCE}");
    Ok(deleted + delete_in_batches(session, &delete_batch("atoll.deleted_rows", &condition)).await?)
}

async fn delete_in_batches(session: &PgSession, statement: &str) -> Result<u64, PgError> {
    let mut deleted = 0;
    for _ in 0..BATCHES_PER_ROUND {
        let rows = session.execute("delete expired rows", statement, &[]).await?;
        deleted += rows;
        if rows < BATCH_ROWS {
            break;
        }
    }
    Ok(deleted)
}

fn expiry_statement(schema: &str, table: &str) -> String {
    let condition =
        if table == IDEMPOTENCY_TABLE { "created_at < now() - interval '24 hours'" } else { "expires_at < now()" };
    delete_batch(&qualified(schema, table), condition)
}

fn delete_batch(table: &str, condition: &str) -> String {
    // Locked rows are skipped, because the concurrent write may be extending their TTL.
    format!(
        "delete from {table} where ctid = any (array(\
         select ctid from {table} where {condition} limit {BATCH_ROWS} for update skip locked))"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_expire_by_ttl_and_idempotency_keys_by_age() {
        assert_eq!(
            expiry_statement("s0001_g1", "a"),
            "delete from \"s0001_g1\".\"a\" where ctid = any (array(select ctid from \"s0001_g1\".\"a\" \
             where expires_at < now() limit 1000 for update skip locked))"
        );
        assert!(expiry_statement("s0001_g1", "_idempotency").contains("created_at < now() - interval '24 hours'"));
    }
}
