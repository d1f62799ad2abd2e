//! Deletes entries of one shard: by ID, by filter up to a limit, or conditionally on an ETag.
//! [`batch`] serves the deletes that have no limit.

pub mod batch;

use crate::pool::pipeline::{self, BoundStatement, PlanMode, WriteOutput};
use crate::pool::statement::SqlBuilder;
use crate::pool::{ShardError, WorkerPool};
use crate::sql::ShardTable;
use crate::sql::filter::push_condition;
use crate::sql::idempotency::{
    IdempotentOutcome, IdempotentPart, UnitOutcome, begin_or_replay, record_and_commit, run_write,
};
use crate::sql::matching_keys::{self, KeySelection};
use crate::sql::read::NOT_EXPIRED;
use crate::sql::row::has_etag;
use atoll_core::filter::Expr;
use atoll_proto::api::entry::EntryId;
use atoll_proto::{ETag, Namespace};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use tokio_postgres::Row;

/// The number of keys that [`in_buckets`] deletes with one statement.
const CHUNK_KEYS: u32 = 10_000;

/// Deletes the entries in `ids` that still match `filter`. Returns the number of unexpired entries
/// that were deleted.
pub async fn by_ids(
    pool: &WorkerPool,
    table: &ShardTable,
    ids: &[EntryId],
    filter: Option<&Expr>,
    idempotency: Option<IdempotentPart<'_>>,
    deadline: Instant,
) -> Result<WriteOutput<IdempotentOutcome<u64>>, ShardError> {
    let quoted = table.quoted();
    let namespaces: Vec<String> = ids.iter().map(|id| id.namespace.to_string()).collect();
    let keys: Vec<String> = ids.iter().map(|id| id.key.to_string()).collect();

    let mut sql = SqlBuilder::new("with doomed as (select namespace, key, expires_at from ");
    sql.push(&quoted).push(" where (namespace, key) in (select * from unnest(").bind(namespaces).push("::text[], ");
    sql.bind(keys).push("::text[]))");
    if let Some(filter) = filter {
        sql.push(" and ");
        push_condition(&mut sql, filter);
    }

    sql.push(" order by namespace, key for update), gone as (delete from ");
    sql.push(&quoted).push(" as e using doomed as d where e.namespace = d.namespace and e.key = d.key");
    sql.push(" returning d.expires_at is null or d.expires_at > now() as alive)");
    sql.push(" select count(*) filter (where alive) from gone");

    run_delete(pool, table, &sql, idempotency, deadline).await
}

/// Deletes at most `limit` matching entries of a namespace, and returns their number.
pub async fn by_filter(
    pool: &WorkerPool,
    table: &ShardTable,
    namespace: &Namespace,
    filter: Option<&Expr>,
    limit: u32,
    idempotency: Option<IdempotentPart<'_>>,
    deadline: Instant,
) -> Result<WriteOutput<IdempotentOutcome<u64>>, ShardError> {
    let quoted = table.quoted();
    let mut sql = SqlBuilder::new("with doomed as (select namespace, key from ");
    // Expired entries must not count against the limit. The agent deletes them.
    sql.push(&quoted).push(" where ").push(NOT_EXPIRED).push(" and namespace = ").bind(namespace.to_string());
    if let Some(filter) = filter {
        sql.push(" and ");
        push_condition(&mut sql, filter);
    }

    sql.push(" order by namespace, key limit ").bind(i64::from(limit)).push(" for update), gone as (delete from ");
    sql.push(&quoted).push(" as e using doomed as d where e.namespace = d.namespace and e.key = d.key returning 1)");
    sql.push(" select count(*) from gone");

    run_delete(pool, table, &sql, idempotency, deadline).await
}

/// Like [`by_filter`], but keeps the entries in other key buckets. It is slower, because the
/// coordinator reads every matching key.
pub async fn in_buckets(
    pool: &WorkerPool,
    table: &ShardTable,
    selection: KeySelection<'_>,
    limit: u32,
    idempotency: Option<IdempotentPart<'_>>,
    deadline: Instant,
) -> Result<WriteOutput<IdempotentOutcome<u64>>, ShardError> {
    let text = format!("delete from {} where namespace = $1 and key = any($2::text[])", table.quoted());
    let namespace = selection.namespace.as_str();

    pool.run_on(table.write_access(), deadline, async |session| {
        let transaction = pipeline::write_transaction(table.settings.durability, deadline);
        if let Some(replay) = begin_or_replay(session, &transaction, table, idempotency).await? {
            return Ok(replay);
        }

        let mut deleted = 0_u64;
        let mut after = None;
        loop {
            let wanted = (limit - deleted as u32).min(CHUNK_KEYS);
            let locked = matching_keys::lock(session, table, selection, after.take(), wanted).await?;
            let keys = &locked.rows;

            let statement = BoundStatement { text: &text, params: vec![&namespace, keys] };
            pipeline::run_sequentially(session, &[statement]).await?;
            deleted += keys.len() as u64;

            if keys.len() < wanted as usize || deleted == u64::from(limit) {
                return record_and_commit(session, &transaction, table, idempotency, vec![deleted]).await;
            }
            after = keys.last().cloned();
        }
    })
    .await
}

async fn run_delete(
    pool: &WorkerPool,
    table: &ShardTable,
    sql: &SqlBuilder,
    idempotency: Option<IdempotentPart<'_>>,
    deadline: Instant,
) -> Result<WriteOutput<IdempotentOutcome<u64>>, ShardError> {
    let statement = BoundStatement { text: &sql.text, params: sql.params() };
    let count = |rows: Vec<Vec<Row>>| match rows.first().and_then(|rows| rows.first()) {
        Some(row) => row.try_get::<_, i64>(0).map(|count| vec![count.unsigned_abs()]),
        None => Ok(vec![0]),
    };

    run_write(pool, table, &[statement], PlanMode::Custom, count, idempotency, deadline).await
}

/// The outcome of a conditional delete of one entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DeleteOutcome {
    Deleted,
    /// The entry does not exist or has expired.
    Missing,
    /// The entry has a different ETag. The value is its current version.
    EtagMismatch(i64),
}

impl UnitOutcome for DeleteOutcome {
    fn has_no_effect(&self) -> bool {
        *self != Self::Deleted
    }
}

/// Deletes one entry. If `if_match` is set, the entry must have that ETag.
pub async fn one(
    pool: &WorkerPool,
    table: &ShardTable,
    id: &EntryId,
    if_match: Option<ETag>,
    idempotency: Option<IdempotentPart<'_>>,
    deadline: Instant,
) -> Result<WriteOutput<IdempotentOutcome<DeleteOutcome>>, ShardError> {
    let quoted = table.quoted();
    let matches = has_etag("f", 3);
    let text = format!(
        "with found as (select namespace, key, version, updated_at, expires_at is null or expires_at > now() as alive \
         from {quoted} where namespace = $1 and key = $2 for update), \
         gone as (delete from {quoted} as e using found as f \
         where e.namespace = f.namespace and e.key = f.key and ($3::int8 is null or {matches}) returning f.alive) \
         select f.version, f.alive, exists (select from gone) from found as f"
    );

    let namespace = id.namespace.as_str();
    let key = id.key.as_str();
    let (version, updated_at_us) = if_match.map(|etag| (etag.version, etag.updated_at_us)).unzip();
    let statement = BoundStatement { text: &text, params: vec![&namespace, &key, &version, &updated_at_us] };

    let outcome = |rows: Vec<Vec<Row>>| match rows.first().and_then(|rows| rows.first()) {
        Some(row) => decode_outcome(row).map(|outcome| vec![outcome]),
        None => Ok(vec![DeleteOutcome::Missing]),
    };
    run_write(pool, table, &[statement], PlanMode::Custom, outcome, idempotency, deadline).await
}

/// Decodes the row that [`one`] selects if it finds the entry.
fn decode_outcome(row: &Row) -> Result<DeleteOutcome, tokio_postgres::Error> {
    let was_live: bool = row.try_get(1)?;
    let was_deleted: bool = row.try_get(2)?;

    if !was_live {
        Ok(DeleteOutcome::Missing)
    } else if was_deleted {
        Ok(DeleteOutcome::Deleted)
    } else {
        Ok(DeleteOutcome::EtagMismatch(row.try_get(0)?))
    }
}
