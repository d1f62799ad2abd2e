//! Writes a batch of entries to one shard in one transaction, with the rows bound as column arrays.
//!
//! Each row gets its own outcome, and a row that the `WriteRule` forbids is skipped. Rows are
//! locked in ID order to prevent deadlocks. One exception remains: a batch in which only some rows
//! set a vector locks its existing rows before it inserts any. It can deadlock with a batch that
//! creates the same entry, in which case the aborted write is retried.

use super::idempotency::{IdempotentOutcome, IdempotentPart, UnitOutcome, write_on_session};
use super::read::{NOT_EXPIRED, by_id_sql};
use super::row::{encode_ttl, etag, has_etag};
use crate::postgres::pool::pipeline::{self, BoundStatement, PlanMode, TransactionSpec, WriteOutput};
use crate::postgres::pool::statement::EncodedVector;
use crate::postgres::pool::{Checkout, ShardError, WorkerPool, WorkerSession};
use crate::postgres::sql::ShardTable;
use atoll_proto::ETag;
use atoll_proto::api::entry::Metadata;
use atoll_proto::types::quota::QuotaLimit;
use serde::{Deserialize, Serialize};
use std::num::NonZeroU32;
use std::time::SystemTime;
use tokio::time::Instant;
use tokio_postgres::types::{Json, ToSql};
use tokio_postgres::{Error, Row};

/// Inserts of up to this many rows use a cached generic plan. That plan assumes about 10 rows, and
/// may join the input to the outcomes with a nested loop.
pub(crate) const MAX_GENERIC_PLAN_ROWS: usize = 32;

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

/// The outcome of writing one row.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RowOutcome {
    /// The row was inserted.
    Created(ETag),
    /// The row was changed.
    Updated(ETag),
    /// The row already had the given content.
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
pub(crate) struct RowWrite<'a> {
    pub(crate) rows: Vec<&'a WriteRow>,
    pub(crate) rule: WriteRule,
    pub(crate) idempotency: Option<IdempotentPart<'a>>,
}

/// Atomically writes rows of one shard, on the connection in `checkout` if there is one. Returns one outcome per
/// row, in input order.
pub(crate) async fn write(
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
            let ColumnArrays { namespaces, keys, values, metadata, tags, ttls, embeddings, keeps_vector } =
                &step.columns;
            let mut params: Vec<&(dyn ToSql + Sync)> =
                vec![namespaces, keys, values, metadata, tags, &self.ttl_seconds, ttls];
            if self.has_vectors {
                params.push(embeddings);
                params.push(keeps_vector);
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
        }
    }
}

/// Returns the CTE that turns the parameters into rows. `$1` to `$5` are the namespaces, keys,
/// values, metadata and tags. `$6` is the collection's TTL in seconds, and `$7` the rows' own TTLs.
/// `$8` are the embeddings, and `$9` is true for each row that keeps its stored embedding.
fn input_cte(table: &ShardTable) -> String {
    let (embedding_param, embedding_column) = if table.has_vectors() {
        (format!(", $8::{}[], $9::bool[]", table.vector_type()), ", embedding, keeps_vector")
    } else {
        (String::new(), "")
    };

    format!(
        "with input as materialized (select place, namespace, key, value, metadata, \
         array(select jsonb_array_elements_text(tags)) as tags{embedding_column}, ttl_seconds, \
         now() as created_at, now() + make_interval(secs => coalesce(ttl_seconds, $6::float8)) as expires_at \
         from unnest($1::text[], $2::text[], $3::text[], $4::jsonb[], $5::jsonb[], $7::int8[]{embedding_param}) \
         with ordinality as t(namespace, key, value, metadata, tags, ttl_seconds{embedding_column}, place))"
    )
}

/// Returns a statement that locks the rows of both steps in ID order. Each step orders only its own
/// locks, so two batches with the same IDs in different steps could otherwise deadlock.
fn lock_statement(table: &ShardTable) -> String {
    format!(
        "select 1 from {quoted} where (namespace, key) in \
         (select * from unnest($1::text[] || $2::text[], $3::text[] || $4::text[])) order by namespace, key for update",
        quoted = table.quoted(),
    )
}

/// Returns the upsert for rows that may be inserted. It selects the columns of `outcome_query`.
fn insert_statement(table: &ShardTable, rule: WriteRule) -> String {
    let policy = match rule {
        WriteRule::InsertOnly => ReplacePolicy::Expired,
        WriteRule::Upsert | WriteRule::UpdateOnly | WriteRule::IfMatch(_) => ReplacePolicy::AnyWithSeenVersion,
    };

    format!(
        "{input}, known as (select i.*, s.version as seen, s.updated_at as seen_at from input as i \
         left join lateral (select version, updated_at {stored}) as s on true), \
         written as ({merge} returning namespace, key, version, updated_at, (xmax = 0 or created_at = now()) as created, \
         updated_at = now() as changed) {answer}",
        input = input_cte(table),
        stored = by_id_sql(table, "i.namespace", "i.key"),
        merge = merge(table, "known", policy),
        // An unwritten row that the snapshot does not see was inserted concurrently, so it defaults
        // to version 1 and the current time.
        answer = outcome_query("known as i", "i.seen, 1", "i.seen_at, now()"),
    )
}

/// The existing rows that a merge may overwrite.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReplacePolicy {
    /// Any row.
    Any,
    /// Any row. The input's `seen` column holds the version in the statement's snapshot. A row that
    /// was changed concurrently is rewritten even if it is identical, because `returning` reports
    /// the current version only for written rows.
    AnyWithSeenVersion,
    /// Only expired rows.
    Expired,
}

/// Returns an upsert from `rows`, a relation with an entry's content columns, `ttl_seconds`,
/// `expires_at` and `created_at`. A `created_at` other than `now()` replaces the stored one.
///
/// An entry with unchanged content keeps its version and timestamps, but its TTL is renewed. An
/// expired entry counts as absent, so its replacement gets version 1 and a new `created_at`.
///
/// Like every other write, this orders rows by the table's `"C"` collation, whatever the database's
/// locale.
pub(super) fn merge(table: &ShardTable, rows: &str, policy: ReplacePolicy) -> String {
    let quoted = table.quoted();
    let (embedding_column, embedding_update, old_embedding, new_embedding) = if table.has_vectors() {
        (", embedding", ", embedding = excluded.embedding", ", e.embedding", ", excluded.embedding")
    } else {
        ("", "", "", "")
    };

    let changed = format!(
        "((e.expires_at <= now()) is true or excluded.created_at not in (now(), e.created_at) \
         or (e.value, e.metadata, e.tags{old_embedding}) is distinct from \
         (excluded.value, excluded.metadata, excluded.tags{new_embedding}))"
    );
    let changed_or_renewed = format!("{changed} or e.expires_at is distinct from excluded.expires_at");
    let (version, condition) = match policy {
        ReplacePolicy::Any => ("1", changed_or_renewed),
        ReplacePolicy::AnyWithSeenVersion => {
            ("coalesce(seen, 0) + 1", format!("{changed_or_renewed} or e.version + 1 <> excluded.version"))
        }
        ReplacePolicy::Expired => ("1", "e.expires_at <= now()".to_owned()),
    };

    format!(
        "insert into {quoted} as e \
         (namespace, key, value, metadata, tags{embedding_column}, version, created_at, updated_at, expires_at, \
         ttl_seconds) select namespace, key, value, metadata, tags{embedding_column}, \
         {version}, created_at, now(), expires_at, ttl_seconds from {rows} \
         order by namespace collate \"C\", key collate \"C\" \
         on conflict (namespace, key) do update set value = excluded.value, metadata = excluded.metadata, \
         tags = excluded.tags{embedding_update}, \
         version = case when e.expires_at <= now() then 1 else e.version + {changed}::int end, \
         updated_at = case when {changed} then now() else e.updated_at end, expires_at = excluded.expires_at, \
         ttl_seconds = excluded.ttl_seconds, created_at = case when e.expires_at <= now() \
         or excluded.created_at <> now() then excluded.created_at else e.created_at end where {condition}"
    )
}

/// Returns a statement that restores `rows`, a relation with all entry columns, with their original
/// versions and timestamps.
///
/// An existing entry is preserved, because it was written after the backup or is already restored.
/// Expired entries count as absent, both in `rows` and in the table.
pub(super) fn restore(table: &ShardTable, rows: &str) -> String {
    let quoted = table.quoted();
    let (embedding_column, embedding_update) =
        if table.has_vectors() { (", embedding", ", embedding = excluded.embedding") } else { ("", "") };
    let columns = format!(
        "namespace, key, value, metadata, tags{embedding_column}, version, created_at, updated_at, expires_at, \
         ttl_seconds"
    );

    format!(
        "insert into {quoted} as e ({columns}) select {columns} from {rows} where {NOT_EXPIRED} \
         order by namespace collate \"C\", key collate \"C\" \
         on conflict (namespace, key) do update set value = excluded.value, metadata = excluded.metadata, \
         tags = excluded.tags{embedding_update}, version = excluded.version, created_at = excluded.created_at, \
         updated_at = excluded.updated_at, expires_at = excluded.expires_at, ttl_seconds = excluded.ttl_seconds \
         where e.expires_at <= now()"
    )
}

/// Returns the update for rows that cannot be inserted. It selects the columns of `outcome_query`.
/// For `IfMatch`, the ETag is bound as the 2 parameters after those of `input_cte`.
fn update_statement(table: &ShardTable, rule: WriteRule) -> String {
    let quoted = table.quoted();
    let (embedding_update, old_embedding, new_embedding) = if table.has_vectors() {
        (
            ", embedding = case when i.keeps_vector then e.embedding else i.embedding end",
            ", e.embedding",
            ", case when i.keeps_vector then e.embedding else i.embedding end",
        )
    } else {
        ("", "", "")
    };

    let changed = format!(
        "((e.value, e.metadata, e.tags{old_embedding}) is distinct from (i.value, i.metadata, i.tags{new_embedding}))"
    );
    let condition = match rule {
        // Write even if nothing changes, so that an unwritten row always means an ETag mismatch.
        WriteRule::IfMatch(_) => has_etag("found", if table.has_vectors() { 10 } else { 8 }),
        // The rule forbids updates, and a row that keeps its vector cannot be inserted.
        WriteRule::InsertOnly => "false".to_owned(),
        // If a row changed during the lock wait, the update first sees its old version. The version
        // test makes PostgreSQL recheck the current row.
        WriteRule::Upsert | WriteRule::UpdateOnly => {
            format!("({changed} or e.expires_at is distinct from i.expires_at or e.version <> found.version)")
        }
    };

    // Like every other write, `found` locks rows in ID order to prevent deadlocks. The locks also
    // keep those rows from changing before the update.
    format!(
        "{input}, found as (select e.namespace, e.key, e.version, e.updated_at from {quoted} as e \
         join input as i on e.namespace = i.namespace and e.key = i.key \
         where e.expires_at is null or e.expires_at > now() order by e.namespace, e.key for update of e), \
         written as (update {quoted} as e set value = i.value, metadata = i.metadata, tags = i.tags{embedding_update}, \
         version = e.version + {changed}::int, updated_at = case when {changed} then now() else e.updated_at end, \
         expires_at = i.expires_at, ttl_seconds = i.ttl_seconds from input as i join found using (namespace, key) \
         where e.namespace = i.namespace and e.key = i.key and {condition} \
         returning e.namespace, e.key, e.version, e.updated_at, false as created, \
         e.updated_at = now() as changed) {answer}",
        input = input_cte(table),
        answer = outcome_query("input as i join found as e using (namespace, key)", "e.version", "e.updated_at"),
    )
}

/// Selects, for each row that was written or exists: its input position, outcome, version and
/// modification time. `old_version` and `old_time` are the SQL expressions for an unwritten row.
fn outcome_query(rows: &str, old_version: &str, old_time: &str) -> String {
    format!(
        "select i.place, case when w.created then 'c' when w.changed then 'u' when w.version is not null then 's' \
         else 'k' end::\"char\", \
         coalesce(w.version, {old_version}), coalesce(w.updated_at, {old_time}) \
         from {rows} left join written as w using (namespace, key)"
    )
}

#[cfg(test)]
#[path = "write_tests.rs"]
mod tests;
