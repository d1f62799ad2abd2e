//! Writes a batch of entries to one shard in one transaction, with the rows bound as column arrays.
//!
//! Each row gets its own outcome, and a row that the `WriteRule` forbids is skipped. Rows are
//! locked in ID order to prevent deadlocks. One exception remains: a batch in which only some rows
//! set a vector locks its existing rows before it inserts any. It can deadlock with a batch that
//! creates the same entry, in which case the aborted write is retried.

mod statements;

pub(super) use statements::{ReplacePolicy, if_digests, merge, restore, set_excluded_content};

use super::idempotency::{IdempotentOutcome, IdempotentPart, UnitOutcome, write_on_session};
use super::row::{encode_ttl, etag};
use crate::pool::pipeline::{self, BoundStatement, PlanMode, TransactionSpec, WriteOutput};
use crate::pool::statement::EncodedVector;
use crate::pool::{Checkout, ShardError, WorkerPool, WorkerSession};
use crate::sql::ShardTable;
use atoll_proto::ETag;
use atoll_proto::api::entry::Metadata;
use atoll_proto::types::quota::QuotaLimit;
use serde::{Deserialize, Serialize};
use statements::{insert_statement, lock_statement, update_statement};
use std::num::NonZeroU32;
use std::time::SystemTime;
use tokio::time::Instant;
use tokio_postgres::types::{Json, ToSql};
use tokio_postgres::{Error, Row};

/// Inserts of up to this many rows use a cached generic plan. That plan assumes about 10 rows, and
/// may join the input to the outcomes with a nested loop.
pub const MAX_GENERIC_PLAN_ROWS: usize = 32;

/// The condition under which a row may be written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WriteRule {
    /// Inserts new rows and updates existing ones.
    Upsert,
    /// Only inserts new rows.
    InsertOnly,
    /// Only updates existing rows.
    UpdateOnly,
    /// Only updates an existing row that has this ETag.
    IfMatch(ETag),
}

/// A row to write.
#[derive(Debug, Clone)]
pub struct WriteRow {
    pub namespace: String,
    pub key: String,
    pub value: Option<String>,
    pub metadata: Metadata,
    pub tags: Vec<String>,
    /// `None` keeps the stored vector. In a collection with vectors, such a row can only be an
    /// update. `Some(None)` stores the row without a vector.
    pub vector: Option<Option<atoll_proto::Vector>>,
    /// The digest of a vector that the collection's embedder has computed.
    pub embedding_digest: Option<i64>,
    /// The entry's own TTL, or `None` to use the collection's.
    pub ttl_seconds: Option<NonZeroU32>,
    /// The creation time that an import line states. Other writes ignore it.
    pub created_at: Option<SystemTime>,
    /// The original system fields of a row from a backup, or `None` for a normal write.
    pub restored: Option<RestoredFields>,
    /// The limit that the row's namespace has reached, if any. An import does not check this field.
    pub reached_limit: Option<QuotaLimit>,
}

/// The version and timestamps that an entry had when it was backed up.
#[derive(Debug, Clone)]
pub struct RestoredFields {
    pub version: i64,
    pub created_at: SystemTime,
    pub updated_at: SystemTime,
    /// `None` if the entry never expires.
    pub expires_at: Option<SystemTime>,
}

impl WriteRow {
    /// Returns the row's new vector in the table's encoding, if it has one.
    pub(super) fn embedding(&self, table: &ShardTable) -> Option<EncodedVector> {
        let vector = self.vector.as_ref()?.as_ref()?;
        Some(EncodedVector::new(vector.as_slice(), table.settings.vector_type))
    }
}

/// The outcome of writing one row. Idempotency records store it, so the common variants have short names.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RowOutcome {
    /// The row was inserted.
    #[serde(rename = "c")]
    Created(ETag),
    /// The row was changed.
    #[serde(rename = "u")]
    Updated(ETag),
    /// The row already had the given content.
    #[serde(rename = "s")]
    Unchanged(ETag),
    /// The row exists at this version, and the rule forbids the write.
    Exists(i64),
    /// The row does not exist, and the rule or the lack of a vector forbids inserting it.
    Missing,
    /// The row was not written, because it would add to a full namespace.
    OverQuota(QuotaLimit),
}

impl UnitOutcome for RowOutcome {
    fn is_final(&self) -> bool {
        !matches!(self, Self::OverQuota(_))
    }
}

/// One request's rows for one shard.
#[derive(Debug)]
pub struct RowWrite<'a> {
    pub rows: Vec<&'a WriteRow>,
    pub rule: WriteRule,
    pub idempotency: Option<IdempotentPart<'a>>,
}

/// Atomically writes rows of one shard, on the connection in `checkout` if there is one. Returns one outcome per
/// row, in input order.
pub async fn write(
    pool: &WorkerPool,
    checkout: Option<Box<Checkout>>,
    table: &ShardTable,
    RowWrite { rows, rule, idempotency }: RowWrite<'_>,
    deadline: Instant,
) -> Result<WriteOutput<IdempotentOutcome<RowOutcome>>, ShardError> {
    let plan = WritePlan::new(table, rows, rule);
    let statements = plan.statements();
    let outcomes = |results: Vec<Vec<Row>>| plan.outcomes(&results);

    let write = async |session: &WorkerSession| {
        let transaction = plan.transaction(table, deadline);
        write_on_session(session, &transaction, table, &statements, &outcomes, idempotency).await
    };
    pool.run_from(checkout, table.write_access(), deadline, write).await
}

/// The statements that write a batch: an insert, an update, or both.
pub(crate) struct WritePlan {
    pub(crate) plan_mode: PlanMode,
    rule: WriteRule,
    /// The outcome of each row if no statement returns it.
    default_outcomes: Vec<RowOutcome>,
    has_vectors: bool,
    has_digests: bool,
    ttl_seconds: Option<f64>,
    if_match: Option<ETag>,
    /// The statement that runs first if there are two steps. See [`lock_statement`].
    lock: Option<String>,
    steps: Vec<WriteStep>,
}

/// One statement and the rows that it writes.
struct WriteStep {
    text: String,
    row_indexes: Vec<usize>,
    columns: ColumnArrays,
}

impl WritePlan {
    pub(crate) fn new<'a>(table: &ShardTable, rows: impl IntoIterator<Item = &'a WriteRow>, rule: WriteRule) -> Self {
        let rows: Vec<&WriteRow> = rows.into_iter().collect();
        let may_insert = match rule {
            WriteRule::Upsert | WriteRule::InsertOnly => true,
            WriteRule::UpdateOnly | WriteRule::IfMatch(_) => false,
        };

        let mut inserts = Vec::new();
        let mut updates = Vec::new();
        let mut default_outcomes = vec![RowOutcome::Missing; rows.len()];
        for (index, row) in rows.iter().enumerate() {
            // A row that keeps its vector cannot be inserted, so it is an update under any rule.
            let can_insert = may_insert && (!table.has_vectors() || row.vector.is_some());
            match row.reached_limit {
                Some(limit @ QuotaLimit::Bytes(_)) => default_outcomes[index] = RowOutcome::OverQuota(limit),
                Some(limit @ QuotaLimit::Entries(_)) if can_insert => {
                    default_outcomes[index] = RowOutcome::OverQuota(limit);
                    updates.push(index);
                }
                None if can_insert => inserts.push(index),
                Some(QuotaLimit::Entries(_)) | None => updates.push(index),
            }
        }

        let plan_mode = if updates.is_empty() && inserts.len() <= MAX_GENERIC_PLAN_ROWS {
            PlanMode::Generic
        } else {
            PlanMode::Custom
        };

        let mut steps = Vec::new();
        if !inserts.is_empty() {
            let columns = ColumnArrays::new(table, &rows, &inserts);
            steps.push(WriteStep { text: insert_statement(table, rule), row_indexes: inserts, columns });
        }
        if !updates.is_empty() {
            let columns = ColumnArrays::new(table, &rows, &updates);
            steps.push(WriteStep { text: update_statement(table, rule), row_indexes: updates, columns });
        }

        let if_match = match rule {
            WriteRule::IfMatch(etag) => Some(etag),
            WriteRule::Upsert | WriteRule::InsertOnly | WriteRule::UpdateOnly => None,
        };
        Self {
            plan_mode,
            rule,
            default_outcomes,
            has_vectors: table.has_vectors(),
            has_digests: table.has_digests(),
            ttl_seconds: table.settings.ttl_seconds.map(f64::from),
            if_match,
            lock: (steps.len() > 1).then(|| lock_statement(table)),
            steps,
        }
    }

    /// Returns the transaction in which to run the statements.
    pub(super) fn transaction(&self, table: &ShardTable, deadline: Instant) -> TransactionSpec {
        pipeline::write_transaction(table.settings.durability, deadline).with_plan_mode(self.plan_mode)
    }

    pub(crate) fn statements<'a>(&'a self) -> Vec<BoundStatement<'a>> {
        let statement = |step: &'a WriteStep| {
            let ColumnArrays { namespaces, keys, values, metadata, tags, ttls, embeddings, keeps_vector, digests } =
                &step.columns;
            let mut params: Vec<&(dyn ToSql + Sync)> =
                vec![namespaces, keys, values, metadata, tags, &self.ttl_seconds, ttls];
            if self.has_vectors {
                params.push(embeddings);
                params.push(keeps_vector);
            }
            if self.has_digests {
                params.push(digests);
            }
            if let Some(etag) = &self.if_match {
                params.push(&etag.version);
                params.push(&etag.updated_at_us);
            }

            BoundStatement { text: &step.text, params }
        };

        self.lock().into_iter().chain(self.steps.iter().map(statement)).collect()
    }

    fn lock(&self) -> Option<BoundStatement<'_>> {
        let (Some(text), [inserts, updates]) = (&self.lock, self.steps.as_slice()) else { return None };
        let inserts = &inserts.columns;
        let updates = &updates.columns;

        let params: Vec<&(dyn ToSql + Sync)> =
            vec![&inserts.namespaces, &updates.namespaces, &inserts.keys, &updates.keys];
        Some(BoundStatement { text, params })
    }

    /// Decodes the statements' results into one outcome per row, in input order.
    pub(super) fn outcomes(&self, results: &[Vec<Row>]) -> Result<Vec<RowOutcome>, Error> {
        let mut outcomes = self.default_outcomes.clone();

        // Skip the result of the lock statement.
        let results = results.iter().skip(usize::from(self.lock.is_some()));
        for (step, rows) in self.steps.iter().zip(results) {
            for row in rows {
                let ordinal: i64 = row.try_get(0)?;
                let code = row.try_get(1)?;
                let outcome = decode_outcome(self.rule, code, etag(row.try_get(2)?, row.try_get(3)?));

                let position = usize::try_from(ordinal - 1).ok();
                if let Some(index) = position.and_then(|position| step.row_indexes.get(position)) {
                    outcomes[*index] = outcome;
                }
            }
        }

        Ok(outcomes)
    }
}

/// Decodes the outcome code: `c` (created), `u` (updated), `s` (written with the same content), or
/// `k` (not written, because the rule forbade it or nothing changed).
fn decode_outcome(rule: WriteRule, code: i8, etag: ETag) -> RowOutcome {
    match (u8::try_from(code).unwrap_or_default(), rule) {
        (b'c', _) => RowOutcome::Created(etag),
        (b'u', _) => RowOutcome::Updated(etag),
        (b's', _) => RowOutcome::Unchanged(etag),
        (_, WriteRule::InsertOnly | WriteRule::IfMatch(_)) => RowOutcome::Exists(etag.version),
        (_, WriteRule::Upsert | WriteRule::UpdateOnly) => RowOutcome::Unchanged(etag),
    }
}

/// A batch as one array per column, which `unnest` turns back into rows.
struct ColumnArrays {
    namespaces: Vec<String>,
    keys: Vec<String>,
    values: Vec<Option<String>>,
    metadata: Vec<Json<Metadata>>,
    tags: Vec<Json<Vec<String>>>,
    ttls: Vec<Option<i64>>,
    embeddings: Vec<Option<EncodedVector>>,
    keeps_vector: Vec<bool>,
    digests: Vec<Option<i64>>,
}

impl ColumnArrays {
    fn new(table: &ShardTable, rows: &[&WriteRow], row_indexes: &[usize]) -> Self {
        let rows = || row_indexes.iter().map(|i| rows[*i]);
        Self {
            namespaces: rows().map(|row| row.namespace.clone()).collect(),
            keys: rows().map(|row| row.key.clone()).collect(),
            values: rows().map(|row| row.value.clone()).collect(),
            metadata: rows().map(|row| Json(row.metadata.clone())).collect(),
            // Tags are sent as JSON, because a two-dimensional PostgreSQL array must be
            // rectangular.
            tags: rows().map(|row| Json(row.tags.clone())).collect(),
            ttls: rows().map(|row| encode_ttl(row.ttl_seconds)).collect(),
            embeddings: rows().map(|row| row.embedding(table)).collect(),
            keeps_vector: rows().map(|row| row.vector.is_none()).collect(),
            digests: rows().map(|row| row.embedding_digest).collect(),
        }
    }
}

#[cfg(test)]
mod tests;
