//! One transaction of a delete that has no limit. It deletes the next matching entries of a namespace
//! in key order, so that no batch reads the dead rows of the earlier ones.
//!
//! A filter's first batch searches the whole namespace, because an index may find the matches at once.
//! That search has a time limit. Each later batch examines a fixed number of keys, so it ends even if
//! none of them matches.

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
use tokio_postgres::error::SqlState;

/// A filter's first batch may search for a quarter of the remaining time.
const SEARCH_TIME_DIVISOR: u32 = 4;

/// Selects the entries of one batch.
#[derive(Clone, Copy)]
pub struct DeleteBatch<'a> {
    pub namespace: &'a Namespace,
    pub filter: Option<&'a Expr>,
    /// The key buckets to delete from, in ascending order. `None` stands for all of the shard's.
    pub buckets: Option<&'a [Unit]>,
    /// The key at which the previous batch ended. `None` for the first batch.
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
    /// More entries may match after this key. It is empty if the batch has covered no key.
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

        if may_sort {
            let now = Instant::now();
            let search_deadline = now + deadline.saturating_duration_since(now) / SEARCH_TIME_DIVISOR;
            session.batch_execute(&pipeline::statement_timeout_sql(search_deadline)).await?;
        }

        let DeletedRows { keys, resume_after } = match delete_rows(session, table, batch).await {
            Err(error) if may_sort && error.code() == Some(&SqlState::QUERY_CANCELED) => {
                transaction.roll_back(session).await?;
                let end = BatchEnd::ResumeAfter(String::new());
                return Ok(WriteOutput::without_lsn(BatchOutcome { keys: Vec::new(), end }));
            }
            result => result?,
        };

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
    let through = match (batch.filter, batch.after) {
        (Some(_), Some(after)) => last_examined_key(session, table, batch.namespace, after).await?,
        (None, _) | (_, None) => None,
    };

    let lock = lock_sql(table, batch, through.as_deref());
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
    let resume_after = last_of_full_batch.map(|row| row.try_get(0)).transpose()?.or(through);
    Ok(DeletedRows { keys, resume_after })
}

/// Returns the last of the [`DELETE_BATCH_ENTRIES`] keys that follow `after`, or `None` if fewer follow.
async fn last_examined_key(
    session: &WorkerSession,
    table: &ShardTable,
    namespace: &Namespace,
    after: &str,
) -> Result<Option<String>, Error> {
    let text = format!(
        "select key from {} where namespace = $1 and key > $2 order by namespace, key offset {} limit 1",
        table.quoted(),
        DELETE_BATCH_ENTRIES - 1
    );

    let statement = session.prepare_cached(&text).await?;
    let rows = session.query(&statement, &[&namespace.as_str(), &after]).await?;
    rows.first().map(|row| row.try_get(0)).transpose()
}

fn lock_sql(table: &ShardTable, batch: DeleteBatch<'_>, through: Option<&str>) -> SqlBuilder {
    let mut sql = SqlBuilder::new("select key, ctid::text from ");
    sql.push(&table.quoted()).push(" where ").push(NOT_EXPIRED);
    sql.push(" and namespace = ").bind(batch.namespace.to_string());
    sql.push(" and key > ").bind(batch.after.unwrap_or("").to_owned());
    if let Some(key) = through {
        sql.push(" and key <= ").bind(key.to_owned());
    }
    if let Some(filter) = batch.filter {
        push_condition(sql.push(" and "), filter);
    }

    sql.push(&format!(" order by namespace, key limit {DELETE_BATCH_ENTRIES} for update"));
    sql
}
