//! Updates the metadata and tags of a shard's entries that match a filter, in one transaction.
//!
//! All matching rows are locked first, in ID order like every other write. They are then read,
//! merged and written in chunks of bounded bytes. Only one row's metadata is parsed at a time.

use super::idempotency::{self, IdempotentOutcome, IdempotentPart};
use super::matching_keys::{self, KeySelection};
use super::row::max_parsed_metadata_bytes;
use crate::pool::pipeline::{self, BoundStatement, PlanMode, WriteOutput};
use crate::pool::{ShardError, WorkerPool, WorkerSession};
use crate::sql::ShardTable;
use atoll_core::filter::Expr;
use atoll_core::routing::outcome_record::Unit;
use atoll_fairness::chunk_ranges;
use atoll_fairness::memory::{self, Reservation};
use atoll_proto::api::entry::{EntryId, Metadata};
use atoll_proto::api::problem::FieldError;
use atoll_proto::types::json::PlainJson;
use atoll_proto::{Namespace, StoredMetadata};
use tokio::time::Instant;
use tokio_postgres::types::Json;
use tokio_postgres::{Error, Row};

/// The maximum number of rows that one statement writes.
const CHUNK_ROWS: usize = 500;
/// The maximum size of the merged metadata that one statement writes.
const CHUNK_BYTES: usize = 1024 * 1024;
/// A chunk is held as rows, as merged text, and in the statement's growing buffer.
const CHUNK_COPIES: usize = 4;

/// Returns an entry's new metadata, given its key and its stored metadata.
pub type MergeFunction<'a> = &'a (dyn Fn(&str, Metadata) -> Result<StoredMetadata, Vec<FieldError>> + Send + Sync);

/// A change to the metadata of each entry.
#[derive(Clone, Copy)]
pub struct MergeMetadata<'a> {
    pub apply: MergeFunction<'a>,
    /// The maximum size of the text that the change adds to an entry.
    pub added_bytes: usize,
}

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
    let locked = matching_keys::lock(session, table, selection, None, update.max_entries + 1).await?;
    if locked.rows.len() > update.max_entries as usize {
        let detail = format!(
            "the filter matches more than {} entries; split the update, for example by ranges of key",
            update.max_entries
        );
        return Ok(Err(vec![FieldError { pointer: "/filter".to_owned(), detail }]));
    }

    let writer = ChunkWriter { session, table, update };
    let mut updated = 0;
    for keys in locked.rows.chunks(CHUNK_ROWS) {
        let result = match update.merge {
            Some(merge) => writer.merge_and_write(keys, merge).await?,
            None => Ok(writer.write(keys, &[]).await?),
        };
        match result {
            Ok(count) => updated += count,
            Err(errors) => return Ok(Err(errors)),
        }
    }

    Ok(Ok(updated))
}

/// Updates rows that its session has locked.
struct ChunkWriter<'a> {
    session: &'a WorkerSession,
    table: &'a ShardTable,
    update: &'a FilterUpdate<'a>,
}

impl ChunkWriter<'_> {
    /// Merges and writes the rows in chunks of [`CHUNK_BYTES`], and returns how many changed.
    async fn merge_and_write(
        &self,
        keys: &[String],
        merge: MergeMetadata<'_>,
    ) -> Result<Result<u64, Vec<FieldError>>, Error> {
        let mut sized_keys: Vec<String> = Vec::new();
        let mut sizes = Vec::new();
        for row in self.read("octet_length(metadata::text)", keys).await? {
            sized_keys.push(row.try_get(0)?);
            sizes.push(row.try_get::<_, i32>(1)? as usize + merge.added_bytes);
        }

        let mut updated = 0;
        for range in chunk_ranges(&sizes, CHUNK_BYTES) {
            let text_bytes: usize = sizes[range.clone()].iter().sum();
            let largest_bytes = sizes[range.clone()].iter().copied().max().unwrap_or(0);
            let mut memory = Reservation::default();
            let chunk_bytes = CHUNK_COPIES * text_bytes + max_parsed_metadata_bytes(largest_bytes);
            self.session.reserve(&mut memory, chunk_bytes).await;

            let rows = self.read("metadata", &sized_keys[range]).await?;

            memory::offload_next_step().await;
            let mut merged_keys = Vec::new();
            let mut metadata = Vec::new();
            for row in rows {
                let key: String = row.try_get(0)?;
                let Json(PlainJson(stored)) = row.try_get(1)?;
                match (merge.apply)(&key, stored) {
                    Ok(merged) => metadata.push(Json(merged)),
                    Err(errors) => return Ok(Err(errors)),
                }
                merged_keys.push(key);
            }

            updated += self.write(&merged_keys, &metadata).await?;
        }

        Ok(Ok(updated))
    }

    /// Selects each row's key and the SQL `expression`, in no particular order.
    async fn read(&self, expression: &str, keys: &[String]) -> Result<Vec<Row>, Error> {
        let quoted = self.table.quoted();
        let text = format!("select key, {expression} from {quoted} where namespace = $1 and key = any($2::text[])");
        let namespace = self.update.namespace.as_str();
        query(self.session, BoundStatement { text: &text, params: vec![&namespace, &keys] }).await
    }

    /// Writes the rows, and returns how many changed. `unnest` pads an empty `metadata` with nulls,
    /// which keep the stored values.
    async fn write(&self, keys: &[String], metadata: &[Json<StoredMetadata>]) -> Result<u64, Error> {
        let text = format!(
            "update {} as e set metadata = coalesce(i.metadata, e.metadata), tags = coalesce($4::text[], e.tags), \
             version = e.version + 1, updated_at = now() from unnest($2::text[], $3::jsonb[]) as i(key, metadata) \
             where e.namespace = $1 and e.key = any($2::text[]) and e.key = i.key \
             and (e.metadata <> i.metadata or e.tags <> $4::text[]) returning 1",
            self.table.quoted()
        );

        let namespace = self.update.namespace.as_str();
        let statement = BoundStatement { text: &text, params: vec![&namespace, &keys, &metadata, &self.update.tags] };
        Ok(query(self.session, statement).await?.len() as u64)
    }
}

async fn query(session: &WorkerSession, statement: BoundStatement<'_>) -> Result<Vec<Row>, Error> {
    Ok(pipeline::run_sequentially(session, &[statement]).await?.pop().unwrap_or_default())
}
