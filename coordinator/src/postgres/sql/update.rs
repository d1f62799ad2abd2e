//! Updates the metadata and tags of a shard's entries that match a filter, in one transaction.
//!
//! All matching rows are locked first, in ID order like every other write. They are then read,
//! merged and written in chunks, which bounds the coordinator's memory.

use super::idempotency::{self, IdempotentOutcome, IdempotentPart};
use super::matching_keys::{self, KeySelection};
use crate::postgres::pool::pipeline::{self, BoundStatement, PlanMode, WriteOutput};
use crate::postgres::pool::{ShardError, WorkerPool, WorkerSession};
use crate::postgres::sql::ShardTable;
use atoll_core::filter::Expr;
use atoll_core::routing::outcome_record::Unit;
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
    /// The update is rejected if more entries match on one shard.
    pub max_entries: u32,
    /// `None` keeps the metadata.
    pub merge: Option<MergeMetadata<'a>>,
    /// `None` keeps the tags.
    pub tags: Option<&'a [String]>,
}

/// Applies `update` to all matching entries in the key buckets `buckets` or to none, and returns how
/// many changed. Rejects it if too many entries match, or if an entry's merged metadata is invalid.
pub async fn by_filter(
    pool: &WorkerPool,
    table: &ShardTable,
    update: &FilterUpdate<'_>,
    buckets: &[Unit],
    idempotency: Option<IdempotentPart<'_>>,
    deadline: Instant,
) -> Result<WriteOutput<IdempotentOutcome<u64>>, ShardError> {
    pool.run_on(table.write_access(), deadline, async |session| {
        let transaction =
            pipeline::write_transaction(table.settings.durability, deadline).with_plan_mode(PlanMode::Custom);
        if let Some(replay) = idempotency::begin_or_replay(session, &transaction, table, idempotency).await? {
            return Ok(replay);
        }
        match update_rows(session, table, update, buckets).await? {
            Ok(count) => idempotency::record_and_commit(session, &transaction, table, idempotency, vec![count]).await,
            Err(errors) => {
                transaction.roll_back(session).await?;
                Ok(WriteOutput::without_lsn(IdempotentOutcome::Rejected(errors)))
            }
        }
    })
    .await
}

async fn update_rows(
    session: &WorkerSession,
    table: &ShardTable,
    update: &FilterUpdate<'_>,
    buckets: &[Unit],
) -> Result<Result<u64, Vec<FieldError>>, Error> {
    let selection = KeySelection {
        namespace: update.namespace,
        filter: Some(update.filter),
        candidates: update.candidates,
        buckets,
    };
    let keys = matching_keys::lock(session, table, selection, None, update.max_entries + 1).await?;
    if keys.len() > update.max_entries as usize {
        let detail = format!(
            "the filter matches more than {} entries; split the update, for example by ranges of key",
            update.max_entries
        );
        return Ok(Err(vec![FieldError { pointer: "/filter".to_owned(), detail }]));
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
                    Err(errors) => return Ok(Err(errors)),
                }
                chunk.push(key);
            }
        }
        let statement = BoundStatement { text: &write, params: vec![&namespace, &chunk, &metadata, &update.tags] };
        updated += query(session, statement).await?.len() as u64;
    }
    Ok(Ok(updated))
}

async fn query(session: &WorkerSession, statement: BoundStatement<'_>) -> Result<Vec<Row>, Error> {
    Ok(pipeline::run_sequentially(session, &[statement]).await?.pop().unwrap_or_default())
}
