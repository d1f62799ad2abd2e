//! Samples stored entries with their vectors, as queries for measuring recall.

use super::random_rows::random_rows;
use crate::pool::pipeline;
use crate::pool::pipeline::BoundStatement;
use crate::pool::session::ReadSettings;
use crate::pool::statement::SqlBuilder;
use crate::pool::{ShardError, WorkerPool};
use crate::sql::ShardTable;
use crate::sql::read::NOT_EXPIRED;
use crate::sql::row;
use atoll_proto::api::entry::EntryId;
use atoll_proto::{EntryKey, Namespace, Vector};
use tokio::time::Instant;
use tokio_postgres::Row;

/// Up to this many rows, or if the count is unknown, the sample is chosen from all IDs in the
/// primary key. Above it, the sample comes from random pages.
const MAX_FULL_SCAN_ROWS: u64 = 20_000;

/// A stored entry with its vector.
#[derive(Debug, Clone)]
pub struct SampledEntry {
    pub id: EntryId,
    pub vector: Vector,
}

/// The population and size of a sample.
#[derive(Debug, Clone, Copy)]
pub struct EntrySampleSpec<'a> {
    /// The namespaces to sample, or `None` for all.
    pub namespaces: Option<&'a [Namespace]>,
    /// The estimated total row count of those namespaces, if known.
    pub estimated_rows: Option<u64>,
    /// The maximum number of entries to return.
    pub count: u32,
}

/// Returns distinct random entries that have vectors, in no particular order. There may be fewer
/// than `spec.count` if the population is small, or occasionally by chance.
pub async fn sample_entries(
    pool: &WorkerPool,
    table: &ShardTable,
    spec: EntrySampleSpec<'_>,
    deadline: Instant,
) -> Result<Vec<SampledEntry>, ShardError> {
    let page_sample =
        spec.estimated_rows.filter(|rows| *rows > MAX_FULL_SCAN_ROWS).map(|rows| sample_by_page(table, spec, rows));
    let mut rows = match &page_sample {
        Some(sql) => query(pool, table, sql, deadline).await?,
        None => Vec::new(),
    };

    // The row counts of small namespaces are overestimated, so the page sample may miss most of
    // their rows.
    let is_too_small = spec.namespaces.is_some() && rows.len() < spec.count as usize;
    if page_sample.is_none() || is_too_small {
        rows = query(pool, table, &sample_by_id(table, spec), deadline).await?;
    }

    rows.iter().filter_map(|row| decode_entry(pool.worker(), table, row).transpose()).collect()
}

async fn query(
    pool: &WorkerPool,
    table: &ShardTable,
    sql: &SqlBuilder,
    deadline: Instant,
) -> Result<Vec<Row>, ShardError> {
    let begin = format!(
        "{}; set local enable_seqscan = off; set local enable_hashjoin = off; set local enable_mergejoin = off",
        ReadSettings::with_deadline(deadline).begin_sql()
    );

    let statement = BoundStatement { text: &sql.text, params: sql.params() };
    pipeline::query(pool, table.read_access(), &pipeline::read_transaction(begin), statement, deadline).await
}

/// Picks random IDs of entries that have vectors, and then fetches their rows.
fn sample_by_id(table: &ShardTable, spec: EntrySampleSpec<'_>) -> SqlBuilder {
    let quoted = table.quoted();
    let mut sql = SqlBuilder::new("with picked as materialized (select namespace, key from ");
    sql.push(&quoted).push(" where embedding is not null");
    if let Some(namespaces) = spec.namespaces {
        sql.push(" and namespace = any(").bind(names(namespaces)).push(")");
    }

    sql.push(" order by random() limit ").bind(i64::from(spec.count));
    sql.push(") select stored.namespace, stored.key, stored.embedding from picked join ").push(&quoted);
    sql.push(" as stored using (namespace, key) where ").push(NOT_EXPIRED);
    sql
}

/// Picks random rows from random pages.
fn sample_by_page(table: &ShardTable, spec: EntrySampleSpec<'_>, rows: u64) -> SqlBuilder {
    random_rows("namespace, key, embedding", table, rows, spec.count, |sql| {
        sql.push(" and embedding is not null");
        if let Some(namespaces) = spec.namespaces {
            sql.push(" and namespace = any(").bind(names(namespaces)).push(")");
        }
    })
}

fn names(namespaces: &[Namespace]) -> Vec<String> {
    namespaces.iter().map(ToString::to_string).collect()
}

fn decode_entry(worker: &str, table: &ShardTable, row: &Row) -> Result<Option<SampledEntry>, ShardError> {
    let classify = |error| ShardError::from_postgres(worker, error);
    let malformed = |error| ShardError::MalformedRow { worker: worker.to_owned(), source: Box::new(error) };

    let namespace: String = row.try_get(0).map_err(classify)?;
    let key: String = row.try_get(1).map_err(classify)?;
    let id = EntryId {
        namespace: Namespace::parse(&namespace).map_err(malformed)?,
        key: EntryKey::parse(&key).map_err(malformed)?,
    };

    let vector = row::embedding(worker, table.settings.vector_type, row, 2)?;
    Ok(vector.map(|vector| SampledEntry { id, vector }))
}
