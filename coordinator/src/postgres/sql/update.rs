//! Updates the metadata and tags of the entries that match a filter, in one transaction.
//!
//! All matching rows are locked first, in ID order like every other write. They are then read,
//! merged and written in chunks, which bounds the coordinator's memory.

use super::filter::push_condition;
use super::idempotency::{self, IdempotentOutcome, IdempotentRequest};
use super::read::NOT_EXPIRED;
use crate::postgres::pool::pipeline::{self, BoundStatement, PlanMode, WriteOutput};
use crate::postgres::pool::statement::SqlBuilder;
use crate::postgres::pool::{ShardError, WorkerPool, WorkerSession};
use crate::postgres::sql::ShardTable;
use atoll_core::filter::Expr;
use atoll_proto::Namespace;
use atoll_proto::api::entry::{EntryId, Metadata};
use atoll_proto::api::problem::FieldError;
use atoll_proto::types::json::PlainJson;
use tokio::time::Instant;
use tokio_postgres::types::Json;
use tokio_postgres::{Error, Row};

/// The number of rows whose metadata is in memory at a time.
const CHUNK_ROWS: usize = 500;

/// Returns an entry's new metadata, given its key and its stored metadata.
pub type MergeMetadata<'a> = &'a (dyn Fn(&str, Metadata) -> Result<Metadata, Vec<FieldError>> + Send + Sync);

/// The entries to update, and the change.
pub struct FilterUpdate<'a> {
    pub namespace: &'a Namespace,
    pub filter: &'a Expr,
    /// If set, only these entries of the namespace are considered.
    pub candidates: Option<&'a [EntryId]>,
    /// The update is rejected if more entries match.
    pub max_entries: u32,
    /// `None` keeps the metadata.
    pub merge: Option<MergeMetadata<'a>>,
    /// `None` keeps the tags.
    pub tags: Option<&'a [String]>,
}

/// The reason that an update was rolled back.
#[derive(Debug)]
pub enum UpdateRejection {
    TooManyEntries,
    /// An entry's merged metadata is invalid.
    InvalidMetadata(Vec<FieldError>),
}

/// Applies `update` to all matching entries or to none, and returns how many changed.
pub async fn by_filter(
    pool: &WorkerPool,
    table: &ShardTable,
    update: &FilterUpdate<'_>,
    idempotency: Option<&IdempotentRequest>,
    deadline: Instant,
) -> Result<WriteOutput<Result<IdempotentOutcome<u64>, UpdateRejection>>, ShardError> {
    pool.run(deadline, async |session| {
        let transaction =
            pipeline::write_transaction(table.settings.durability, deadline).with_plan_mode(PlanMode::Custom);
        if let Some(replay) = idempotency::begin_or_replay(session, &transaction, table, idempotency).await? {
            return Ok(replay.map(Ok));
        }
        match update_rows(session, table, update).await? {
            Ok(count) => {
                Ok(idempotency::record_and_commit(session, &transaction, table, idempotency, count).await?.map(Ok))
            }
            Err(rejection) => {
                transaction.roll_back(session).await?;
                Ok(WriteOutput::without_lsn(Err(rejection)))
            }
        }
    })
    .await
}

async fn update_rows(
    session: &WorkerSession,
    table: &ShardTable,
    update: &FilterUpdate<'_>,
) -> Result<Result<u64, UpdateRejection>, Error> {
    let keys = lock_matches(session, table, update).await?;
    if keys.len() > update.max_entries as usize {
        return Ok(Err(UpdateRejection::TooManyEntries));
    }
    let (quoted, namespace) = (table.quoted(), update.namespace.as_str());
    let read = format!("select key, metadata from {quoted} where namespace = $1 and key = any($2::text[])");
    let write = format!(
        "update {quoted} as e set metadata = coalesce(i.metadata, e.metadata), tags = coalesce($4::text[], e.tags), \
         version = e.version + 1, updated_at = now() from unnest($2::text[], $3::jsonb[]) as i(key, metadata) \
         where e.namespace = $1 and e.key = any($2::text[]) and e.key = i.key \
         and (e.metadata <> i.metadata or e.tags <> $4::text[]) returning 1"
    );
    let mut updated = 0;
    for chunk in keys.chunks(CHUNK_ROWS) {
        // `unnest` pads an empty `metadata` with nulls, which keep the stored values.
        let (mut chunk, mut metadata) = (chunk.to_vec(), Vec::new());
        if let Some(merge) = update.merge {
            let rows = query(session, BoundStatement { text: &read, params: vec![&namespace, &chunk] }).await?;
            chunk.clear();
            for row in rows {
                let key: String = row.try_get(0)?;
                let Json(PlainJson(stored)) = row.try_get(1)?;
                match merge(&key, stored) {
                    Ok(merged) => metadata.push(Json(merged)),
                    Err(errors) => return Ok(Err(UpdateRejection::InvalidMetadata(errors))),
                }
                chunk.push(key);
            }
        }
        let statement = BoundStatement { text: &write, params: vec![&namespace, &chunk, &metadata, &update.tags] };
        updated += query(session, statement).await?.len() as u64;
    }
    Ok(Ok(updated))
}

/// Locks the matching entries and returns their keys, at most one more than the update allows.
async fn lock_matches(
    session: &WorkerSession,
    table: &ShardTable,
    update: &FilterUpdate<'_>,
) -> Result<Vec<String>, Error> {
    let mut sql = SqlBuilder::new(format!("select key from {} where {NOT_EXPIRED} and namespace = ", table.quoted()));
    sql.bind(update.namespace.to_string()).push(" and ");
    push_condition(&mut sql, update.filter);
    if let Some(ids) = update.candidates {
        let keys: Vec<String> = ids.iter().map(|id| id.key.to_string()).collect();
        sql.push(" and key = any(").bind(keys).push("::text[])");
    }
    sql.push(" order by namespace, key limit ").bind(i64::from(update.max_entries) + 1).push(" for update");
    let rows = query(session, BoundStatement { text: &sql.text, params: sql.params() }).await?;
    rows.iter().map(|row| row.try_get(0)).collect()
}

async fn query(session: &WorkerSession, statement: BoundStatement<'_>) -> Result<Vec<Row>, Error> {
    Ok(pipeline::run_sequentially(session, &[statement]).await?.pop().unwrap_or_default())
}
