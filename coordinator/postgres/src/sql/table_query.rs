//! Runs read-only queries on several tables of one worker, as one pipeline on one connection.

use super::ShardTable;
use super::wal_position::{LsnTracking, ReadOutput, with_tracking};
use crate::pool::lock_wait::TableAccess;
use crate::pool::session::ReadSettings;
use crate::pool::statement::SqlBuilder;
use crate::pool::{ReservedRows, ShardError, WorkerPool, WorkerSession, pipeline};
use atoll_fairness::MemorySize;
use futures::future::join_all;
use tokio::time::Instant;
use tokio_postgres::Row;

/// The maximum number of tables in a pipeline. `join_all` sends only a short pipeline in order.
pub const MAX_PIPELINE_TABLES: usize = 16;

type BuildStatement<'a> = dyn Fn(&ShardTable) -> SqlBuilder + Send + Sync + 'a;
/// Takes the worker's name, the table and a row.
type DecodeRow<'a, T> = dyn Fn(&str, &ShardTable, &Row) -> Result<T, ShardError> + Send + Sync + 'a;

/// A query that returns rows of type `T`. It names no table, so it can follow a shard that has moved.
pub struct TableQuery<'a, T> {
    pub(super) statement: Box<BuildStatement<'a>>,
    pub(super) settings: fn(Instant) -> ReadSettings,
    pub(super) decode: Box<DecodeRow<'a, T>>,
}

impl<T> std::fmt::Debug for TableQuery<'_, T> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("TableQuery").finish_non_exhaustive()
    }
}

/// Runs each query on its table, and returns their rows in the same order, with the WAL positions that
/// `tracking` requests.
///
/// Cancel safe: dropping the future cancels the running statement.
///
/// # Errors
///
/// Fails if any query fails, or if a row cannot be decoded or does not fit in the memory budget.
pub async fn run<T: MemorySize>(
    pool: &WorkerPool,
    queries: &[(&ShardTable, &TableQuery<'_, T>)],
    tracking: LsnTracking,
    deadline: Instant,
) -> Result<ReadOutput<Vec<ReservedRows<T>>>, ShardError> {
    debug_assert!((1..=MAX_PIPELINE_TABLES).contains(&queries.len()), "the caller splits a larger batch");

    let mut statements = Vec::with_capacity(queries.len());
    let mut access = TableAccess::default();
    for (table, query) in queries {
        statements.push(((query.statement)(table), (query.settings)(deadline)));
        access.tables.push(table.quoted());
    }

    let run = async |session: &WorkerSession| {
        let mut reads = Vec::with_capacity(queries.len());
        for ((table, query), (sql, settings)) in queries.iter().zip(&statements) {
            let prepared = session.prepare_for_read(&sql.text, settings).await?;
            reads.push(async move {
                let decode = |row: Row| (query.decode)(pool.worker(), table, &row);
                pipeline::read_prepared(session, settings, &prepared, &sql.params(), decode).await
            });
        }

        let (_, first_settings) = &statements[0];
        let read_all = async { join_all(reads).await.into_iter().collect::<Result<Vec<_>, _>>() };
        with_tracking(session, first_settings, tracking, read_all).await
    };

    pool.run_on(access, deadline, run).await?.and_then(|rows| rows.into_iter().collect())
}
