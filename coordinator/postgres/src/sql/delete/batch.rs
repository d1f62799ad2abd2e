//! One transaction of a delete that has no limit. It deletes the next matching entries of a namespace
//! in key order, so that no batch reads the dead rows of the earlier ones.

use crate::pool::pipeline::{self, BoundStatement, PlanMode, WriteOutput};
use crate::pool::statement::SqlBuilder;
use crate::pool::{ShardError, WorkerPool, WorkerSession};
use crate::sql::ShardTable;
use crate::sql::filter::push_condition;
use crate::sql::idempotency::{IdempotentOutcome, IdempotentPart, begin_or_replay, record_and_commit};
use crate::sql::read::NOT_EXPIRED;
use atoll_core::filter::Expr;
use atoll_core::routing::outcome_record::Unit;
use atoll_proto::Namespace;
use atoll_proto::types::limits::DELETE_BATCH_ENTRIES;
use atoll_proto::types::shard_map::key_bucket;
use tokio::time::Instant;
use tokio_postgres::Error;

/// Selects the entries of one batch.
#[derive(Clone, Copy)]
pub struct DeleteBatch<'a> {
    pub namespace: &'a Namespace,
    pub filter: Option<&'a Expr>,
    /// The key buckets to delete from, in ascending order. `None` stands for all of the shard's.
    pub buckets: Option<&'a [Unit]>,
    /// The key at which the previous batch ended. `None` starts at the first key.
    pub after: Option<&'a str>,
    /// The number of entries that earlier batches have deleted. The last batch records the total.
    pub deleted_before: u64,
}

/// A committed batch.
#[derive(Debug)]
pub struct BatchOutcome {
    /// The keys of the deleted entries.
    pub keys: Vec<String>,
    pub end: BatchEnd,
}

/// The state of a shard's delete after a batch.
#[derive(Debug)]
pub enum BatchEnd {
    /// More entries may match after this key.
    ResumeAfter(String),
    /// The shard needs no further batch. An executed outcome has the count of all batches.
    Finished(IdempotentOutcome<u64>),
}

/// Deletes up to [`DELETE_BATCH_ENTRIES`] unexpired entries.
///
/// Every batch checks the idempotency record, and only the last one stores an outcome. A retry
/// therefore continues an unfinished delete, and replays a finished one.
pub async fn run(
    pool: &WorkerPool,
    table: &ShardTable,
    batch: DeleteBatch<'_>,
    idempotency: Option<IdempotentPart<'_>>,
    deadline: Instant,
) -> Result<WriteOutput<BatchOutcome>, ShardError> {
    // A filter's first batch may use a selective index. The others must follow the primary key,
    // because any other plan would read and sort all remaining matches for each batch.
    let may_sort = batch.filter.is_some() && batch.after.is_none();
    let plan_mode = if may_sort { PlanMode::Custom } else { PlanMode::Generic };

    pool.run_on(table.write_access(), deadline, async |session| {
        let transaction = pipeline::write_transaction(table.settings.durability, deadline).with_plan_mode(plan_mode);
        if let Some(WriteOutput { value, lsn }) = begin_or_replay(session, &transaction, table, idempotency).await? {
            return Ok(WriteOutput { value: BatchOutcome { keys: Vec::new(), end: BatchEnd::Finished(value) }, lsn });
        }

        let DeletedRows { keys, resume_after } = delete_rows(session, table, batch).await?;

        if let Some(key) = resume_after {
            let lsn = transaction.commit(session).await?;
            return Ok(WriteOutput { value: BatchOutcome { keys, end: BatchEnd::ResumeAfter(key) }, lsn });
        }

        let total = vec![batch.deleted_before + keys.len() as u64];
        let WriteOutput { value, lsn } = record_and_commit(session, &transaction, table, idempotency, total).await?;
        Ok(WriteOutput { value: BatchOutcome { keys, end: BatchEnd::Finished(value) }, lsn })
    })
    .await
}

struct DeletedRows {
    keys: Vec<String>,
    /// The last key that was read, or `None` if no further entry matches.
    resume_after: Option<String>,
}

/// Locks the batch's rows, and deletes those in its buckets.
///
/// The rows are deleted by `ctid`, which has only one plan whatever the statistics are. That takes a
/// second statement, whose snapshot sees the locked version of a concurrently updated row.
async fn delete_rows(
    session: &WorkerSession,
    table: &ShardTable,
    batch: DeleteBatch<'_>,
) -> Result<DeletedRows, Error> {
    let lock = lock_sql(table, batch);
    let statement = session.prepare_cached(&lock.text).await?;
    let rows = session.query(&statement, &lock.params()).await?;

    let mut keys = Vec::new();
    let mut row_ids: Vec<&str> = Vec::new();
    for row in &rows {
        let key: &str = row.try_get(0)?;
        if batch.buckets.is_none_or(|buckets| buckets.binary_search(&key_bucket(key)).is_ok()) {
            keys.push(key.to_owned());
            row_ids.push(row.try_get(1)?);
        }
    }

    let text = format!("delete from {} where ctid = any($1::text[]::tid[])", table.quoted());
    pipeline::run_sequentially(session, &[BoundStatement { text: &text, params: vec![&row_ids] }]).await?;

    let last_of_full_batch = rows.get(DELETE_BATCH_ENTRIES - 1);
    let resume_after = last_of_full_batch.map(|row| row.try_get(0)).transpose()?;
    Ok(DeletedRows { keys, resume_after })
}

fn lock_sql(table: &ShardTable, batch: DeleteBatch<'_>) -> SqlBuilder {
    let mut sql = SqlBuilder::new("select key, ctid::text from ");
    sql.push(&table.quoted()).push(" where ").push(NOT_EXPIRED);
    sql.push(" and namespace = ").bind(batch.namespace.to_string());
    sql.push(" and key > ").bind(batch.after.unwrap_or("").to_owned());
    if let Some(filter) = batch.filter {
        push_condition(sql.push(" and "), filter);
    }

    sql.push(&format!(" order by namespace, key limit {DELETE_BATCH_ENTRIES} for update"));
    sql
}
