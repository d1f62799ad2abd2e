//! Partially updates one entry by read-modify-write under a row lock. The idempotency key is
//! checked first, so a retry does not apply the change twice.

use super::idempotency::{self, IdempotentOutcome, IdempotentPart};
use super::read::NOT_EXPIRED;
use super::row::{decode_ttl, etag, max_parsed_metadata_bytes};
use super::write::{self, RowOutcome, WriteRow, WriteRule};
use crate::pool::pipeline;
use crate::pool::pipeline::WriteOutput;
use crate::pool::{ShardError, WorkerPool, WorkerSession};
use crate::sql::ShardTable;
use atoll_fairness::memory::{self, Reservation};
use atoll_proto::ETag;
use atoll_proto::api::entry::{EntryId, Metadata};
use atoll_proto::api::problem::FieldError;
use atoll_proto::types::json::PlainJson;
use std::num::NonZeroU32;
use tokio::time::Instant;
use tokio_postgres::types::Json;
use tokio_postgres::{Error, Row};

/// A patch holds the stored row, its fields, the statement's parameters and their encoding.
const TEXT_COPIES: usize = 4;
/// A patch holds the parsed metadata, and its copy in the statement's parameters.
const PARSED_COPIES: usize = 2;

/// The stored fields of an entry that a patch can read. The vector is not loaded.
#[derive(Debug, Clone, Default)]
pub struct StoredFields {
    pub value: Option<String>,
    pub metadata: Metadata,
    pub tags: Vec<String>,
    /// The entry's own TTL, if it has one.
    pub ttl_seconds: Option<NonZeroU32>,
}

/// Applies `change` to one entry. If `if_match` is set and differs from the entry's ETag, the
/// outcome is `RowOutcome::Exists`. If `change` fails, the transaction is rolled back and its errors
/// are returned as `IdempotentOutcome::Rejected`.
pub async fn patch(
    pool: &WorkerPool,
    table: &ShardTable,
    id: &EntryId,
    if_match: Option<ETag>,
    change: impl Fn(StoredFields) -> Result<WriteRow, Vec<FieldError>> + Send + Sync,
    idempotency: Option<IdempotentPart<'_>>,
    deadline: Instant,
) -> Result<WriteOutput<IdempotentOutcome<RowOutcome>>, ShardError> {
    let find = format!(
        "select version, value, metadata, tags, updated_at, ttl_seconds, octet_length(metadata::text) from {} \
         where namespace = $1 and key = $2 and {NOT_EXPIRED} for update",
        table.quoted()
    );
    let namespace = id.namespace.as_str();
    let key = id.key.as_str();

    pool.run_on(table.write_access(), deadline, async |session| {
        let transaction = pipeline::write_transaction(table.settings.durability, deadline);
        if let Some(replay) = idempotency::begin_or_replay(session, &transaction, table, idempotency).await? {
            return Ok(replay);
        }

        let statement = session.prepare_cached(&find).await?;
        let result = match session.query_opt(&statement, &[&namespace, &key]).await? {
            Some(row) => patch_locked_row(session, table, row, if_match, &change).await?,
            None => Ok(RowOutcome::Missing),
        };

        match result {
            Ok(outcome) => {
                idempotency::record_and_commit(session, &transaction, table, idempotency, vec![outcome]).await
            }
            Err(errors) => {
                transaction.roll_back(session).await?;
                Ok(WriteOutput::without_lsn(IdempotentOutcome::Rejected(errors)))
            }
        }
    })
    .await
}

/// Applies `change` to the row that [`patch`] has locked. The inner error is that of `change`.
async fn patch_locked_row(
    session: &WorkerSession,
    table: &ShardTable,
    row: Row,
    if_match: Option<ETag>,
    change: &(impl Fn(StoredFields) -> Result<WriteRow, Vec<FieldError>> + Sync),
) -> Result<Result<RowOutcome, Vec<FieldError>>, Error> {
    let parsed_bytes = max_parsed_metadata_bytes(row.try_get::<_, i32>(6)? as usize);
    let mut memory = Reservation::default();
    session.reserve(&mut memory, TEXT_COPIES * row.raw_size_bytes() + PARSED_COPIES * parsed_bytes).await;
    memory::offload_next_step().await;

    let current = etag(row.try_get(0)?, row.try_get(4)?);
    let Json(PlainJson(metadata)) = row.try_get(2)?;
    let stored = StoredFields {
        value: row.try_get(1)?,
        metadata,
        tags: row.try_get(3)?,
        ttl_seconds: decode_ttl(row.try_get(5)?),
    };
    if if_match.is_some_and(|expected| expected != current) {
        return Ok(Ok(RowOutcome::Exists(current.version)));
    }

    let patched = match change(stored) {
        Ok(patched) => patched,
        Err(errors) => return Ok(Err(errors)),
    };

    let plan = write::WritePlan::new(table, std::slice::from_ref(&patched), WriteRule::IfMatch(current));
    let results = pipeline::run_sequentially(session, &plan.statements()).await?;
    let outcome = plan.outcomes(&results)?.into_iter().next();
    Ok(Ok(outcome.unwrap_or(RowOutcome::Missing)))
}
