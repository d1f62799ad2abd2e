//! The statements of a re-embedding job on one shard. `source` is the old table, and `target` is the new one.
//!
//! Each write is idempotent, and remains harmless if it arrives late. See ADR 0038.

use super::Embedding;
use crate::pool::pipeline::{self, BoundStatement};
use crate::pool::statement::{EncodedVector, SqlBuilder};
use crate::pool::{ShardError, WorkerPool};
use crate::sql::ShardTable;
use crate::sql::read::{NOT_EXPIRED, query};
use atoll_proto::Durability;
use atoll_proto::internal::mirror::{JOB_SETTING, MISSING_DIGEST, PENDING_DIGEST};
use tokio::time::Instant;
use tokio_postgres::Row;
use tokio_postgres::types::FromSql;

/// The rows of one copy transaction. Their deletes and patches wait for it.
const COPY_PAGE_ROWS: u32 = 200;
const MAX_PENDING_PAGE_ROWS: u32 = 1_000;
/// A page of texts ends with the row that reaches this size.
const PENDING_PAGE_BYTES: u32 = 4 * 1024 * 1024;
/// Shorter than `deadlock_timeout`, so that the job gives way before a client's write is aborted.
const LOCK_TIMEOUT: &str = "250ms";
const COPIED_COLUMNS: &str =
    "namespace, key, value, metadata, tags, version, created_at, updated_at, expires_at, ttl_seconds";

/// A position in a table's primary key. The default precedes all rows.
#[derive(Debug, Clone, Default)]
pub struct RowId {
    pub namespace: String,
    pub key: String,
}

/// A page of rows that the new table has.
#[derive(Debug)]
pub struct CopiedPage {
    pub rows: u64,
    pub last: RowId,
}

/// A text that is not embedded yet.
#[derive(Debug)]
pub struct PendingText {
    pub id: RowId,
    pub text: String,
}

/// The rows of a new table that lack their vectors.
#[derive(Debug, Default)]
pub struct Backlog {
    pub pending_texts: u64,
    pub missing_vectors: u64,
    /// One of the rows that `missing_vectors` counts.
    pub missing_example: Option<RowId>,
}

/// The result of checking that the new table can replace the old one.
#[derive(Debug)]
pub enum Comparison {
    Equal,
    Different,
    /// This object, such as a view, would keep the agent from dropping the old table.
    HasDependent(String),
}

/// Copies the next rows after `after`. Returns `None` at the end of the table.
pub async fn copy_page(
    pool: &WorkerPool,
    source: &ShardTable,
    target: &ShardTable,
    after: &RowId,
    deadline: Instant,
) -> Result<Option<CopiedPage>, ShardError> {
    let text = format!(
        include_str!("copy.sql"),
        columns = COPIED_COLUMNS,
        pending = PENDING_DIGEST,
        missing = MISSING_DIGEST,
        has_vector = if source.has_vectors() { "embedding is not null" } else { "false" },
        source = source.quoted(),
        target = target.quoted(),
        limit = COPY_PAGE_ROWS,
    );

    let statement = BoundStatement { text: &text, params: vec![&after.namespace, &after.key] };
    let rows = write(pool, target, statement, deadline).await?;
    let Some(row) = rows.first() else { return Ok(None) };

    Ok(Some(CopiedPage { rows: column::<i64>(pool, row, 0)?.unsigned_abs(), last: row_id(pool, row, 1)? }))
}

/// Returns the next pending texts after `after`, in ID order.
pub async fn pending_texts(
    pool: &WorkerPool,
    target: &ShardTable,
    after: &RowId,
    deadline: Instant,
) -> Result<Vec<PendingText>, ShardError> {
    let mut sql = SqlBuilder::new(
        "select namespace, key, value from (select *, \
         sum(octet_length(value)) over (order by namespace, key) - octet_length(value) as bytes_before \
         from (select namespace, key, value ",
    );
    sql.push(&rows_with_digest(target, PENDING_DIGEST)).push(" and (namespace, key) > (");
    sql.bind(after.namespace.clone()).push("::text, ").bind(after.key.clone()).push("::text)");
    sql.push(&format!(
        " order by namespace, key limit {MAX_PENDING_PAGE_ROWS}) as page) as sized \
         where bytes_before < {PENDING_PAGE_BYTES} order by namespace, key"
    ));

    let mut texts = Vec::new();
    for row in &query(pool, target, &sql, deadline).await? {
        texts.push(PendingText { id: row_id(pool, row, 0)?, text: column(pool, row, 2)? });
    }
    Ok(texts)
}

/// Stores the embedding of each of `texts`. `None` records that the embedder has rejected the text.
pub async fn store_embeddings(
    pool: &WorkerPool,
    target: &ShardTable,
    texts: &[PendingText],
    embeddings: &[Option<Embedding>],
    deadline: Instant,
) -> Result<(), ShardError> {
    debug_assert_eq!(texts.len(), embeddings.len(), "each text has an outcome");

    let namespaces: Vec<&str> = texts.iter().map(|pending| pending.id.namespace.as_str()).collect();
    let keys: Vec<&str> = texts.iter().map(|pending| pending.id.key.as_str()).collect();
    let values: Vec<&str> = texts.iter().map(|pending| pending.text.as_str()).collect();

    let encode = |embedding: &Embedding| EncodedVector::new(embedding.vector.as_slice(), target.settings.vector_type);
    let vectors: Vec<Option<EncodedVector>> = embeddings.iter().map(|found| found.as_ref().map(encode)).collect();
    let digests: Vec<i64> =
        embeddings.iter().map(|found| found.as_ref().map_or(MISSING_DIGEST, |embedding| embedding.digest)).collect();

    let text = format!(
        include_str!("fill.sql"),
        vector_type = target.vector_type(),
        target = target.quoted(),
        pending = PENDING_DIGEST,
    );
    let statement = BoundStatement { text: &text, params: vec![&namespaces, &keys, &values, &vectors, &digests] };
    write(pool, target, statement, deadline).await.map(drop)
}

/// Counts the rows that lack their vectors.
pub async fn backlog(pool: &WorkerPool, target: &ShardTable, deadline: Instant) -> Result<Backlog, ShardError> {
    let pending = rows_with_digest(target, PENDING_DIGEST);
    let missing = rows_with_digest(target, MISSING_DIGEST);
    let sql = SqlBuilder::new(format!(
        "select (select count(*) {pending}), (select count(*) {missing}), namespace, key \
         from (select) as one left join (select namespace, key {missing} order by namespace, key limit 1) as example on true"
    ));

    let mut backlog = Backlog::default();
    for row in &query(pool, target, &sql, deadline).await? {
        backlog.pending_texts = column::<i64>(pool, row, 0)?.unsigned_abs();
        backlog.missing_vectors = column::<i64>(pool, row, 1)?.unsigned_abs();
        backlog.missing_example = (backlog.missing_vectors > 0).then(|| row_id(pool, row, 2)).transpose()?;
    }
    Ok(backlog)
}

/// Compares the IDs, versions and times of both tables' entries in one snapshot.
pub async fn compare(
    pool: &WorkerPool,
    source: &ShardTable,
    target: &ShardTable,
    deadline: Instant,
) -> Result<Comparison, ShardError> {
    let checksum = |table: &ShardTable| {
        format!(
            "(select sum(hashtextextended(row(namespace, key, version, updated_at, expires_at)::text collate \"C\", 0)) \
             from {} where {NOT_EXPIRED})",
            table.quoted()
        )
    };
    let mut sql = SqlBuilder::new(format!("select {} is not distinct from {}, ", checksum(source), checksum(target)));
    sql.push("(select min(pg_describe_object(classid, objid, 0)) from pg_depend where deptype = 'n'");
    sql.push(" and classid in ('pg_rewrite'::regclass, 'pg_constraint'::regclass, 'pg_proc'::regclass)");
    sql.push(" and refclassid = 'pg_class'::regclass and refobjid = to_regclass(")
        .bind(source.quoted())
        .push("::text))");

    let rows = query(pool, source, &sql, deadline).await?;
    let Some(row) = rows.first() else { return Ok(Comparison::Different) };

    Ok(match (column(pool, row, 0)?, column(pool, row, 1)?) {
        (_, Some(dependent)) => Comparison::HasDependent(dependent),
        (true, None) => Comparison::Equal,
        (false, None) => Comparison::Different,
    })
}

/// Returns the clauses from `from` onward for the unexpired rows with a marker in place of a digest.
fn rows_with_digest(target: &ShardTable, digest: i64) -> String {
    format!("from {} where embedding_digest = {digest} and {NOT_EXPIRED}", target.quoted())
}

/// Runs a statement that passes the new table's guard. It commits on a quorum whatever the collection's
/// durability, because a failover must not undo work that the job considers done.
async fn write(
    pool: &WorkerPool,
    target: &ShardTable,
    statement: BoundStatement<'_>,
    deadline: Instant,
) -> Result<Vec<Row>, ShardError> {
    let settings = "select set_config($1, 'true', true), set_config('lock_timeout', $2, true)";
    let statements = [BoundStatement { text: settings, params: vec![&JOB_SETTING, &LOCK_TIMEOUT] }, statement];
    let transaction = pipeline::write_transaction(Durability::Quorum, deadline);

    let run = pool.run_on(target.write_access(), deadline, async |session| {
        pipeline::run_transaction(session, &transaction, &statements).await
    });
    Ok(run.await?.value.pop().unwrap_or_default())
}

fn column<'a, T: FromSql<'a>>(pool: &WorkerPool, row: &'a Row, index: usize) -> Result<T, ShardError> {
    row.try_get(index).map_err(|error| ShardError::from_postgres(pool.worker(), error))
}

fn row_id(pool: &WorkerPool, row: &Row, first: usize) -> Result<RowId, ShardError> {
    Ok(RowId { namespace: column(pool, row, first)?, key: column(pool, row, first + 1)? })
}
