//! Makes writes with an `Idempotency-Key` safe to retry. Each shard's idempotency table has 2
//! kinds of rows, which agents delete after 24 hours:
//!
//! - A request's row holds its [`OutcomeRecord`]. Each part of the request adds its outcome in the
//!   transaction that executes it. A retry returns the recorded outcomes and writes nothing.
//! - A row with a random key and no outcome records a committed import batch (see `copy.rs`).
//!
//! A write depends only on the shards that hold its entries. A key that is reused for another request
//! is therefore detected only on the shards that both requests write to.

use crate::pool::pipeline;
use crate::pool::pipeline::{BoundStatement, PlanMode, TransactionSpec, WriteOutput};
use crate::pool::{ShardError, WorkerPool, WorkerSession};
use crate::sql::ShardTable;
use atoll_core::routing::outcome_record::{OutcomeRecord, Replay, Unit};
use atoll_proto::Lsn;
use atoll_proto::api::problem::FieldError;
use serde::Serialize;
use serde::de::{DeserializeOwned, IgnoredAny};
use std::fmt::Debug;
use tokio::time::Instant;
use tokio_postgres::types::Json;
use tokio_postgres::{Error, Row};

/// The length of [`IdempotentRequest::fingerprint`]. It is compared only with the requests that have the same key.
pub const FINGERPRINT_BYTES: usize = 8;

/// Identifies a request across retries.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct IdempotentRequest {
    /// The `Idempotency-Key` header. If the caller is limited to certain namespaces, it is prefixed
    /// with a hash of them.
    pub key: String,
    /// A hash of the request's method, path, body and precondition headers.
    pub fingerprint: Vec<u8>,
}

/// The units of an idempotent request that are sent to one shard.
#[derive(Debug, Clone, Copy)]
pub struct IdempotentPart<'a> {
    pub request: &'a IdempotentRequest,
    pub units: &'a [Unit],
    /// True if the shard's group is below its disk reserve. A delete that finds no entry then leaves no
    /// record, because clients could otherwise fill the disk with records.
    pub is_disk_full: bool,
}

/// The result of a write that may be a retry.
#[derive(Debug)]
pub enum IdempotentOutcome<T> {
    /// This call executed all units. Holds one value per unit, or a single count.
    Executed(Vec<T>),
    /// An earlier attempt executed some or all units, and this call wrote nothing. The caller must
    /// send the missing units again.
    Replayed(Replay<T>),
    /// The write was rolled back, because it is invalid for the stored entries.
    Rejected(Vec<FieldError>),
    /// The key was already used for a different request.
    KeyReused,
}

/// The outcome of one unit, or a count for all units of a part.
pub(crate) trait UnitOutcome: Serialize + Clone + PartialEq + Debug + Sync {
    /// Returns false if the unit had no effect and a retry must execute it again. Always true for a
    /// count.
    fn is_final(&self) -> bool {
        true
    }

    /// Returns true if a delete or an update has changed no entry.
    fn has_no_effect(&self) -> bool {
        false
    }
}

impl UnitOutcome for u64 {
    fn has_no_effect(&self) -> bool {
        *self == 0
    }
}

/// Returns true if earlier attempts have committed all units of `part`, so that a retry writes nothing.
pub async fn is_recorded(
    pool: &WorkerPool,
    table: &ShardTable,
    IdempotentPart { request, units, .. }: IdempotentPart<'_>,
    deadline: Instant,
) -> Result<bool, ShardError> {
    let text = read_outcome_sql(table);

    pool.run(deadline, async |session| {
        let statement = session.prepare_cached(&text).await?;
        let Some(row) = session.query_opt(&statement, &[&request.key, &table.quoted()]).await? else {
            return Ok(false);
        };

        let record: Option<Json<OutcomeRecord<IgnoredAny>>> = row.try_get(0)?;
        let replay = record.and_then(|Json(record)| record.replay(units));
        Ok(replay.is_some_and(|replay| replay.missing.is_empty()))
    })
    .await
}

/// Stores `value` as the outcome of `part` without writing an entry, or replays the stored value.
pub async fn record_value(
    pool: &WorkerPool,
    table: &ShardTable,
    part: IdempotentPart<'_>,
    value: u64,
    deadline: Instant,
) -> Result<WriteOutput<IdempotentOutcome<u64>>, ShardError> {
    run_write(pool, table, &[], PlanMode::Custom, |_| Ok(vec![value]), Some(part), deadline).await
}

/// Runs write statements in one transaction, and derives the outcome from their rows.
///
/// Without an idempotency key, the transaction is a single pipeline. With a key, it executes at most
/// once, and takes 2 more round trips: one locks the record, and one stores the outcome and commits.
pub(crate) async fn run_write<T: UnitOutcome + DeserializeOwned + Send>(
    pool: &WorkerPool,
    table: &ShardTable,
    statements: &[BoundStatement<'_>],
    plan_mode: PlanMode,
    decode_outcome: impl Fn(Vec<Vec<Row>>) -> Result<Vec<T>, Error> + Send + Sync,
    idempotency: Option<IdempotentPart<'_>>,
    deadline: Instant,
) -> Result<WriteOutput<IdempotentOutcome<T>>, ShardError> {
    let write = async |session: &WorkerSession| {
        let transaction = pipeline::write_transaction(table.settings.durability, deadline).with_plan_mode(plan_mode);
        write_on_session(session, &transaction, table, statements, &decode_outcome, idempotency).await
    };

    pool.run_on(table.write_access(), deadline, write).await
}

/// Like [`run_write`], but on a connection that the caller has checked out.
pub(super) async fn write_on_session<T: UnitOutcome + DeserializeOwned + Send>(
    session: &WorkerSession,
    transaction: &TransactionSpec,
    table: &ShardTable,
    statements: &[BoundStatement<'_>],
    decode_outcome: impl Fn(Vec<Vec<Row>>) -> Result<Vec<T>, Error> + Send + Sync,
    idempotency: Option<IdempotentPart<'_>>,
) -> Result<WriteOutput<IdempotentOutcome<T>>, Error> {
    if idempotency.is_none() {
        let WriteOutput { value: rows, lsn } = pipeline::run_transaction(session, transaction, statements).await?;
        return Ok(WriteOutput { value: IdempotentOutcome::Executed(decode_outcome(rows)?), lsn });
    }

    if let Some(replay) = begin_or_replay(session, transaction, table, idempotency).await? {
        return Ok(replay);
    }

    let rows = pipeline::run_sequentially(session, statements).await?;
    let value = decode_outcome(rows)?;
    record_and_commit(session, transaction, table, idempotency, value).await
}

/// Begins the transaction and, if there is an idempotency key, inserts or locks the request's record.
/// If the record covers any of the units, ends the transaction and returns their outcome. Returns
/// `None` if the caller should execute the write. Concurrent duplicates wait for the row lock.
pub(super) async fn begin_or_replay<T: UnitOutcome + DeserializeOwned + Send>(
    session: &WorkerSession,
    transaction: &TransactionSpec,
    table: &ShardTable,
    idempotency: Option<IdempotentPart<'_>>,
) -> Result<Option<WriteOutput<IdempotentOutcome<T>>>, Error> {
    let Some(IdempotentPart { request, units, .. }) = idempotency else {
        session.batch_execute(&transaction.opening_sql(session)).await?;
        return Ok(None);
    };

    // A record without an outcome covers no unit, so this statement is harmless on its own.
    let lock = lock_record_sql(table);
    let name = table.quoted();
    let lock = BoundStatement { text: &lock, params: vec![&request.key, &name, &request.fingerprint] };
    let row = transaction.begin_with(session, &lock).await?;

    let stored_fingerprint: Vec<u8> = row.try_get(0)?;
    if stored_fingerprint != request.fingerprint {
        transaction.roll_back(session).await?;
        return Ok(Some(WriteOutput::without_lsn(IdempotentOutcome::KeyReused)));
    }

    let record: Option<Json<OutcomeRecord<T>>> = row.try_get(1)?;
    let Some(replay) = record.and_then(|Json(record)| record.replay(units)) else { return Ok(None) };

    // The first attempt may be in doubt, so commit before replaying its outcome. A `quorum` commit
    // waits for the standbys.
    let lsn = transaction.commit(session).await?;
    Ok(Some(WriteOutput { value: IdempotentOutcome::Replayed(replay), lsn }))
}

/// Adds the part's final values to the request's record if there is an idempotency key, and commits.
pub(super) async fn record_and_commit<T: UnitOutcome>(
    session: &WorkerSession,
    transaction: &TransactionSpec,
    table: &ShardTable,
    idempotency: Option<IdempotentPart<'_>>,
    values: Vec<T>,
) -> Result<WriteOutput<IdempotentOutcome<T>>, Error> {
    let lsn = match idempotency {
        Some(part) if part.is_disk_full && values.iter().all(T::has_no_effect) => {
            commit_without_record(session, transaction, table, part.request).await?
        }
        Some(part) => commit_with_record(session, transaction, table, part, &values).await?,
        None => transaction.commit(session).await?,
    };

    Ok(WriteOutput { value: IdempotentOutcome::Executed(values), lsn })
}

async fn commit_with_record<T: UnitOutcome>(
    session: &WorkerSession,
    transaction: &TransactionSpec,
    table: &ShardTable,
    IdempotentPart { request, units, .. }: IdempotentPart<'_>,
    values: &[T],
) -> Result<Option<Lsn>, Error> {
    let store = store_outcome_sql(table);

    let record = final_record(units, values);
    let name = table.quoted();

    let store = BoundStatement { text: &store, params: vec![&request.key, &name, &record] };
    transaction.commit_after(session, &store).await
}

/// Returns the record of the units that a retry must not execute again.
fn final_record<T: UnitOutcome>(units: &[Unit], values: &[T]) -> Json<OutcomeRecord<T>> {
    debug_assert!(values.len() == units.len() || values.len() == 1, "a part has one value per unit, or one count");

    let is_final = |index: &usize| values.get(*index).is_none_or(T::is_final);
    let final_units: Vec<Unit> = (0..units.len()).filter(is_final).map(|index| units[index]).collect();
    let final_values: Vec<T> = values.iter().filter(|value| value.is_final()).cloned().collect();

    Json(OutcomeRecord::of_part(&final_units, &final_values))
}

/// Deletes the record that [`begin_or_replay`] has inserted, unless it holds another part's outcome, and commits.
async fn commit_without_record(
    session: &WorkerSession,
    transaction: &TransactionSpec,
    table: &ShardTable,
    request: &IdempotentRequest,
) -> Result<Option<Lsn>, Error> {
    let delete = delete_empty_record_sql(table);
    let name = table.quoted();

    transaction.commit_after(session, &BoundStatement { text: &delete, params: vec![&request.key, &name] }).await
}

/// Begins the transaction, and inserts the records of several requests with distinct keys. Returns the keys that
/// already had a record, whose requests the caller must not execute.
pub(super) async fn begin_with_new_records(
    session: &WorkerSession,
    transaction: &TransactionSpec,
    table: &ShardTable,
    requests: &[&IdempotentRequest],
) -> Result<Vec<String>, Error> {
    // A record without an outcome covers no unit, so this statement is harmless on its own.
    let insert = insert_records_sql(table);

    let keys: Vec<&str> = requests.iter().map(|request| request.key.as_str()).collect();
    let fingerprints: Vec<&[u8]> = requests.iter().map(|request| request.fingerprint.as_slice()).collect();
    let name = table.quoted();

    let insert = BoundStatement { text: &insert, params: vec![&keys, &name, &fingerprints] };
    transaction.begin_with(session, &insert).await?.try_get(0)
}

/// Stores the outcomes in the records that [`begin_with_new_records`] has inserted, and commits.
pub(super) async fn commit_with_new_records<T: UnitOutcome>(
    session: &WorkerSession,
    transaction: &TransactionSpec,
    table: &ShardTable,
    outcomes: &[(IdempotentPart<'_>, &[T])],
) -> Result<Option<Lsn>, Error> {
    let store = store_outcomes_sql(table);

    let keys: Vec<&str> = outcomes.iter().map(|(part, _)| part.request.key.as_str()).collect();
    let records: Vec<_> = outcomes.iter().map(|(part, values)| final_record(part.units, values)).collect();
    let name = table.quoted();

    transaction.commit_after(session, &BoundStatement { text: &store, params: vec![&keys, &name, &records] }).await
}

/// Returns the SQL expression for an outcome's key. `$2` is the name of the collection's table in this shard, and
/// `request_key` is an expression for [`IdempotentRequest::key`].
///
/// The key is the first half of a SHA-256 hash, so a client cannot produce the key of another client's record.
/// The table's comment ends with the collection ID, so a recreated collection does not inherit outcomes. A re-embedded
/// collection keeps them through its original ID. The schema name is left out, because it changes when the shard and
/// its outcomes move.
fn outcome_key_sql(table: &ShardTable, request_key: &str) -> String {
    let comment = match table.original_id {
        Some(id) => format!("rtrim(description, '0123456789') || '{id}'"),
        None => "description".to_owned(),
    };

    format!(
        "left(encode(sha256(convert_to(format('%s:%s', \
         (select {comment} from pg_description where objoid = $2::text::regclass \
         and classoid = 'pg_class'::regclass and objsubid = 0), {request_key}), 'UTF8')), 'hex'), 32)::uuid"
    )
}

/// Selects the outcome of the request `$1`.
fn read_outcome_sql(table: &ShardTable) -> String {
    let key = outcome_key_sql(table, "$1::text");

    format!("select outcome from {} where key = {key}", table.idempotency_table())
}

/// Inserts or locks the record of the request `$1`, whose fingerprint is `$3`.
fn lock_record_sql(table: &ShardTable) -> String {
    let key = outcome_key_sql(table, "$1::text");

    format!(
        "insert into {} as i (key, request_hash) values ({key}, $3) \
         on conflict (key) do update set key = i.key returning request_hash, outcome",
        table.idempotency_table()
    )
}

/// Adds the outcome `$3` to the record of the request `$1`.
fn store_outcome_sql(table: &ShardTable) -> String {
    let key = outcome_key_sql(table, "$1::text");

    format!(
        "update {} set outcome = coalesce(outcome, '{{}}') || $3::jsonb where key = {key}",
        table.idempotency_table()
    )
}

/// Deletes the record of the request `$1` if it has no outcome.
fn delete_empty_record_sql(table: &ShardTable) -> String {
    let key = outcome_key_sql(table, "$1::text");

    format!("delete from {} where key = {key} and outcome is null", table.idempotency_table())
}

/// Inserts the records of the requests `$1`, whose fingerprints are `$3`. Selects the requests that
/// already had one.
fn insert_records_sql(table: &ShardTable) -> String {
    let key = outcome_key_sql(table, "name");

    format!(
        "with request as (select name, {key} as key, request_hash \
         from unnest($1::text[], $3::bytea[]) as r (name, request_hash)), \
         inserted as (insert into {} (key, request_hash) select key, request_hash from request \
         on conflict (key) do nothing returning key) \
         select array(select name from request where key not in (select key from inserted))",
        table.idempotency_table()
    )
}

/// Stores the outcomes `$3` in the records of the requests `$1`.
///
/// Every row conflicts. Unlike the join of an update, this cannot get a cached plan that reads all records.
fn store_outcomes_sql(table: &ShardTable) -> String {
    let key = outcome_key_sql(table, "name");

    format!(
        "insert into {} (key, request_hash, outcome) select {key}, '', outcome \
         from unnest($1::text[], $3::jsonb[]) as r (name, outcome) \
         on conflict (key) do update set outcome = excluded.outcome",
        table.idempotency_table()
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sql::testing::{assert_sql_snapshot, table_with_vectors};

    #[test]
    fn statements_of_one_request_match_their_snapshots() {
        let table = table_with_vectors();

        assert_sql_snapshot("idempotency_read_outcome", &read_outcome_sql(&table));
        assert_sql_snapshot("idempotency_lock_record", &lock_record_sql(&table));
        assert_sql_snapshot("idempotency_store_outcome", &store_outcome_sql(&table));
        assert_sql_snapshot("idempotency_delete_empty_record", &delete_empty_record_sql(&table));
    }

    /// A combined write with idempotency keys runs these statements before and after its upsert.
    #[test]
    fn statements_of_a_combined_write_match_their_snapshots() {
        let table = table_with_vectors();

        assert_sql_snapshot("combined_write_insert_records", &insert_records_sql(&table));
        assert_sql_snapshot("combined_write_store_outcomes", &store_outcomes_sql(&table));
    }
}
