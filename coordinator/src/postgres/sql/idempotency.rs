//! Makes writes with an `Idempotency-Key` safe to retry. Each shard's idempotency table has three
//! kinds of rows, which agents delete after 24 hours:
//!
//! - `done:` holds a write's outcome and commits with the write. A retry returns it and writes
//!   nothing.
//! - `claim:` holds the request's fingerprint, on the shard that the key hashes to. It detects a
//!   key that is reused for another request, whichever shards the two requests touch.
//! - `batch:` records a committed import batch (see `copy.rs`).

use super::shard_table::idempotency_table;
use crate::postgres::pool::pipeline;
use crate::postgres::pool::pipeline::{BoundStatement, PlanMode, TransactionSpec, WriteOutput};
use crate::postgres::pool::{ShardError, WorkerPool, WorkerSession};
use crate::postgres::sql::ShardTable;
use atoll_core::routing::ShardRoute;
use atoll_proto::Durability;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::fmt::Debug;
use tokio::time::Instant;
use tokio_postgres::types::Json;
use tokio_postgres::{Error, Row};

/// The SQL expression for an outcome's key. `$1` is [`IdempotentRequest::key`], and `$2` is the
/// name of the collection's table in this shard.
///
/// The table's comment contains the collection ID, so a recreated collection does not inherit
/// outcomes. The schema name is left out, because it changes when the shard and its outcomes move.
const OUTCOME_KEY: &str = "format('done:%s:%s', obj_description($2::text::regclass, 'pg_class'), $1::text)";

/// Identifies a request across retries.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct IdempotentRequest {
    /// The `Idempotency-Key` header. If the caller is limited to certain namespaces, it is prefixed
    /// with a hash of them.
    pub key: String,
    /// A hash of the request's method, path, body and precondition headers.
    pub fingerprint: Vec<u8>,
}

/// The result of a write that may be a retry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum IdempotentOutcome<T> {
    /// The write was executed by this call.
    Executed(T),
    /// An earlier attempt executed the write, and stored this outcome.
    Replayed(T),
    /// The key was already used for a different request.
    KeyReused,
}

/// Records the request's fingerprint on the shard that its key hashes to, with the same durability
/// as the write. Returns false if the key was already used for a different request.
pub async fn claim(
    pool: &WorkerPool,
    route: &ShardRoute,
    durability: Durability,
    idempotency: &IdempotentRequest,
    deadline: Instant,
) -> Result<bool, ShardError> {
    let table = idempotency_table(route);
    let text = format!(
        "insert into {table} as i (key, request_hash) values ($1, $2) \
         on conflict (key) do update set key = i.key returning request_hash"
    );
    let key = format!("claim:{}", idempotency.key);
    let statement = BoundStatement { text: &text, params: vec![&key, &idempotency.fingerprint] };
    // Build the transaction after checkout, so that its timeout excludes the time spent queued.
    let result = pool.run(deadline, async |session| {
        pipeline::run_transaction(session, &pipeline::claim_transaction(durability, deadline), &[statement]).await
    });
    let stored: Option<Vec<u8>> = match result.await?.value.first().and_then(|rows| rows.first()) {
        Some(row) => row.try_get(0).map_err(|error| ShardError::from_postgres(pool.worker(), error))?,
        None => None,
    };
    Ok(stored.as_ref() == Some(&idempotency.fingerprint))
}

/// Runs write statements in one transaction, and derives the outcome from their rows.
///
/// Without an idempotency key, the transaction is a single pipeline. With a key, it takes several
/// round trips and executes at most once.
pub(crate) async fn run_write<T: Serialize + DeserializeOwned + Debug + Send + Sync>(
    pool: &WorkerPool,
    table: &ShardTable,
    statements: &[BoundStatement<'_>],
    plan_mode: PlanMode,
    decode_outcome: impl FnOnce(Vec<Vec<Row>>) -> Result<T, Error> + Send,
    idempotency: Option<&IdempotentRequest>,
    deadline: Instant,
) -> Result<WriteOutput<IdempotentOutcome<T>>, ShardError> {
    let Some(idempotency) = idempotency else {
        let result = pool.run(deadline, async |session| {
            let transaction =
                pipeline::write_transaction(table.settings.durability, deadline).with_plan_mode(plan_mode);
            let WriteOutput { value: rows, lsn } = pipeline::run_transaction(session, &transaction, statements).await?;
            Ok(WriteOutput { value: IdempotentOutcome::Executed(decode_outcome(rows)?), lsn })
        });
        return result.await;
    };
    pool.run(deadline, async |session| {
        let transaction = pipeline::write_transaction(table.settings.durability, deadline).with_plan_mode(plan_mode);
        if let Some(replay) = begin_or_replay(session, &transaction, table, Some(idempotency)).await? {
            return Ok(replay);
        }
        let value = decode_outcome(pipeline::run_sequentially(session, statements).await?)?;
        record_and_commit(session, &transaction, table, Some(idempotency), value).await
    })
    .await
}

/// Begins the transaction and inserts the outcome's row, if there is an idempotency key. If that
/// row already exists, ends the transaction and returns the stored outcome. Returns `None` if the
/// caller should execute the write.
pub(super) async fn begin_or_replay<T: DeserializeOwned + Debug + Send + Sync>(
    session: &WorkerSession,
    transaction: &TransactionSpec,
    table: &ShardTable,
    idempotency: Option<&IdempotentRequest>,
) -> Result<Option<WriteOutput<IdempotentOutcome<T>>>, Error> {
    session.batch_execute(&transaction.opening_sql(session)).await?;
    let Some(idempotency) = idempotency else { return Ok(None) };
    let (idempotency_table, entry_table) = (table.idempotency_table(), table.quoted());
    let claim = format!(
        "insert into {idempotency_table} (key, request_hash) values ({OUTCOME_KEY}, $3) on conflict (key) do nothing"
    );
    let lookup = format!("select request_hash, outcome from {idempotency_table} where key = {OUTCOME_KEY}");
    let claim = session.prepare_cached(&claim).await?;
    if session.execute(&claim, &[&idempotency.key, &entry_table, &idempotency.fingerprint]).await? > 0 {
        return Ok(None);
    }
    let row = session.query_one(&session.prepare_cached(&lookup).await?, &[&idempotency.key, &entry_table]).await?;
    // The first attempt may be in doubt, so commit before replaying its outcome. A `quorum` commit
    // waits for the standbys even if the transaction wrote nothing.
    let lsn = transaction.commit(session).await?;
    let stored_fingerprint: Vec<u8> = row.try_get(0)?;
    if stored_fingerprint != idempotency.fingerprint {
        return Ok(Some(WriteOutput::without_lsn(IdempotentOutcome::KeyReused)));
    }
    let Json(outcome) = row.try_get::<_, Json<T>>(1)?;
    Ok(Some(WriteOutput { value: IdempotentOutcome::Replayed(outcome), lsn }))
}

/// Stores the outcome if there is an idempotency key, and commits.
pub(super) async fn record_and_commit<T: Serialize + Debug + Sync>(
    session: &WorkerSession,
    transaction: &TransactionSpec,
    table: &ShardTable,
    idempotency: Option<&IdempotentRequest>,
    outcome: T,
) -> Result<WriteOutput<IdempotentOutcome<T>>, Error> {
    if let Some(idempotency) = idempotency {
        let store = format!("update {} set outcome = $3 where key = {OUTCOME_KEY}", table.idempotency_table());
        let store = session.prepare_cached(&store).await?;
        session.execute(&store, &[&idempotency.key, &table.quoted(), &Json(&outcome)]).await?;
    }
    let lsn = transaction.commit(session).await?;
    Ok(WriteOutput { value: IdempotentOutcome::Executed(outcome), lsn })
}
