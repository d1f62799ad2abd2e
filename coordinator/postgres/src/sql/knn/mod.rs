//! Runs a k-nearest-neighbor (k-NN) search on several tables of one worker in one round trip.
//!
//! A table is read by an exact scan, by an HNSW scan, or by fetching the candidates from the
//! agent's index. The last also scans the *tail*: the rows written by transactions that
//! the index has not seen. A *cursor* is the set of transactions that it has seen.
//!
//! A keyword search is a k-NN search whose distance is the negated BM25 score.

mod keyword;
mod pg_plan;
mod row;
mod statements;
mod term_statistics;

pub use pg_plan::pg_plan;
pub use row::KnnRow;
pub(super) use statements::push_scope;
pub use term_statistics::{CountBatch, CountedRows, TableCount, count_terms};

use super::wal_position;
use super::wal_position::{LsnTracking, ReadOutput};
use crate::pool::lock_wait::TableAccess;
use crate::pool::pipeline;
use crate::pool::session::WorkerSession;
use crate::pool::{ShardError, WorkerPool};
use crate::sql::ShardTable;
use atoll_core::filter::Expr;
use atoll_core::search::grouping::GroupBy;
use atoll_core::search::plan::RowPath;
use atoll_fairness::MemorySize;
use atoll_fairness::memory::Reservation;
use atoll_proto::api::entry::{EntryId, IncludeField};
use atoll_proto::internal::index::{Candidate, Cursor, Epoch, KeywordQuery};
use atoll_proto::{Namespace, Vector};
use atoll_text::Analyzer;
use futures::future::join_all;
use statements::PlannedStatement;
use std::time::Duration;
use tokio::time::Instant;
use tokio_postgres::Row;

/// The maximum number of tables in a [`KnnBatch`], which bounds the size of a statement. It also
/// keeps a pipeline under 31 statements, up to which `join_all` polls, and so sends, strictly in
/// order.
pub const MAX_BATCH_TABLES: usize = 24;

/// The namespaces that a search covers.
#[derive(Debug, Clone)]
pub enum SearchScope {
    /// These namespaces, in ascending order.
    Namespaces(Vec<Namespace>),
    /// The namespaces that start with this text.
    Prefix(String),
    /// All namespaces.
    All,
}

/// The source of a row's distance.
#[derive(Debug, Clone, Copy)]
pub enum Ranking<'a> {
    /// The distance between the row's vector and this one.
    Vector(&'a Vector),
    /// The negated BM25 score of the row's text.
    Keyword(&'a Analyzer, &'a KeywordQuery),
}

/// The parts of a search that all tables share.
#[derive(Debug, Clone, Copy)]
pub struct KnnQuery<'a> {
    pub ranking: Ranking<'a>,
    /// Namespaces to leave out.
    pub exclude: &'a [Namespace],
    pub filter: Option<&'a Expr>,
    /// An entry to leave out.
    pub exclude_entry: Option<&'a EntryId>,
    /// The optional fields to return with each hit.
    pub include: &'a [IncludeField],
    /// The maximum number of rows from an exact scan, an HNSW scan or a tail.
    pub limit: u32,
    /// If set, each row is returned with its group.
    pub group_by: Option<&'a GroupBy>,
    /// The maximum number of rows per group from an exact scan or a keyword search's tail.
    pub limit_per_group: Option<u32>,
}

/// The reads of one search on one worker.
#[derive(Debug)]
pub struct KnnBatch<'a> {
    pub query: KnnQuery<'a>,
    /// At most [`MAX_BATCH_TABLES`] tables of one collection. An HNSW or VectorChord scan must be the
    /// only read, because it needs its own `query.limit`.
    pub tables: Vec<TableRead<'a>>,
    /// The PostgreSQL run (until a restart) to which the cursors of [`KnnAccess::Candidates`]
    /// refer.
    pub epoch: Epoch,
    /// Rows of a tail or of an exact keyword scan are not returned beyond this distance.
    pub tail_cutoff: f64,
    /// Also counts each table's tail, for explanations.
    pub count_tails: bool,
}

/// The read of one table.
#[derive(Debug)]
pub struct TableRead<'a> {
    pub table: &'a ShardTable,
    /// The namespaces to search in the table.
    pub scope: &'a SearchScope,
    pub access: KnnAccess<'a>,
}

/// The access path to a table's nearest rows.
#[derive(Debug)]
pub enum KnnAccess<'a> {
    /// Computes the distance of every matching row.
    Exact(RowPath),
    /// Scans the HNSW index with this `hnsw.ef_search`.
    Hnsw(u32),
    /// Scans the VectorChord index with this `vchordrq.epsilon`.
    Vchordrq(f32),
    /// Fetches the agent's candidates, and scans the rows that the cursor does not cover.
    Candidates(Vec<&'a Candidate>, &'a Cursor),
}

/// The result of a batch.
#[derive(Debug)]
pub struct KnnResult {
    /// The rows, in no particular order. A vector candidate that is also in the tail occurs twice.
    pub rows: Vec<KnnRow>,
    /// A lower bound on the distance of the tail rows that the limit omitted. Infinite if no tail
    /// reached the limit.
    pub tail_bound: f64,
    /// The batch index and tail row count of each table, if `count_tails` was set.
    pub tail_sizes: Vec<(usize, u64)>,
    /// The time spent waiting for a connection or a lock.
    pub queue_time: Duration,
    /// The reservation for `rows`.
    memory: Reservation,
}

impl SearchScope {
    /// Returns true if the scope includes a namespace.
    pub fn contains(&self, namespace: &str) -> bool {
        match self {
            Self::Namespaces(namespaces) => namespaces.binary_search_by(|name| name.as_str().cmp(namespace)).is_ok(),
            Self::Prefix(prefix) => namespace.starts_with(prefix.as_str()),
            Self::All => true,
        }
    }

    /// Returns true for a prefix or all namespaces. Such a scope covers the same tables each time.
    fn is_range(&self) -> bool {
        !matches!(self, Self::Namespaces(_))
    }
}

impl KnnQuery<'_> {
    /// Returns true if the statements select the `embedding` column of `table`.
    fn returns_embedding(&self, table: &ShardTable) -> bool {
        match self.ranking {
            Ranking::Vector(_) => true,
            Ranking::Keyword(..) => table.has_vectors() && self.include.contains(&IncludeField::Vector),
        }
    }
}

impl TableRead<'_> {
    fn candidates(&self) -> Option<(&[&Candidate], &Cursor)> {
        match &self.access {
            KnnAccess::Candidates(candidates, cursor) => Some((candidates, cursor)),
            KnnAccess::Exact(_) | KnnAccess::Hnsw(_) | KnnAccess::Vchordrq(_) => None,
        }
    }
}

/// Runs a batch. Returns `None` if its candidates come from another run of the server.
///
/// Cancel safe: dropping the future cancels the running statement.
///
/// # Errors
///
/// Fails if any statement fails, or if a row cannot be decoded.
pub async fn nearest(
    pool: &WorkerPool,
    batch: &KnnBatch<'_>,
    tracking: LsnTracking,
    deadline: Instant,
) -> Result<Option<ReadOutput<KnnResult>>, ShardError> {
    let started = Instant::now();
    let run = async |session: &WorkerSession| {
        let queue_time = started.elapsed();
        let statements = statements::for_batch(batch, session.major_version, deadline);
        let has_candidates = batch.tables.iter().any(|read| read.candidates().is_some());
        if has_candidates && !session.is_in_epoch(batch.epoch, &statements[0].settings).await? {
            return Ok(None);
        }

        let decoder = |first_table| {
            let mut decoder = row::KnnRowDecoder::new(pool.worker(), batch, first_table);
            move |row| decoder.decode(row)
        };
        let output = run_pipeline(session, &statements, tracking, decoder).await?;

        // Admission control must not take a lock wait for the cost of a search.
        let queue_time = if session.was_blocked() { started.elapsed() } else { queue_time };
        Ok(Some((output, queue_time)))
    };

    let tables = batch.tables.iter().map(|read| read.table.quoted()).collect();
    let access = TableAccess { tables, is_write: false };
    let Some((output, queue_time)) = pool.run_on(access, deadline, run).await? else { return Ok(None) };

    output.and_then(|results| KnnResult::from_statements(results, &batch.query, queue_time)).map(Some)
}

/// Sends all statements without waiting for a response in between. `decoder` takes a statement's
/// `first_table`, and returns the function that decodes its rows.
async fn run_pipeline<T: MemorySize, D: FnMut(Row) -> Result<T, ShardError>>(
    session: &WorkerSession,
    statements: &[PlannedStatement],
    tracking: LsnTracking,
    decoder: impl Fn(usize) -> D,
) -> Result<ReadOutput<Vec<pipeline::DecodedRows<T>>>, tokio_postgres::Error> {
    debug_assert!(statements.len() <= MAX_BATCH_TABLES + 1, "`join_all` sends only a short pipeline in order");

    let mut prepared = Vec::with_capacity(statements.len());
    for statement in statements {
        prepared.push(session.prepare_for_read(&statement.sql.text, &statement.settings).await?);
    }

    let reads = statements.iter().zip(&prepared).map(async |(statement, prepared)| {
        let decode = decoder(statement.first_table);
        pipeline::read_prepared(session, &statement.settings, prepared, &statement.sql.params(), decode).await
    });
    let reads: Vec<_> = reads.collect();

    wal_position::with_tracking(session, &statements[0].settings, tracking, async {
        join_all(reads).await.into_iter().collect()
    })
    .await
}

impl KnnResult {
    /// Merges the rows of a batch's statements. Fails with the first decoding error.
    fn from_statements(
        results: Vec<pipeline::DecodedRows<row::DecodedRow>>,
        query: &KnnQuery<'_>,
        queue_time: Duration,
    ) -> Result<Self, ShardError> {
        let mut nearest = Self {
            rows: Vec::new(),
            tail_bound: f64::INFINITY,
            tail_sizes: Vec::new(),
            queue_time,
            memory: Reservation::default(),
        };

        for result in results {
            let decoded = result?;
            nearest.add_statement(decoded.rows, query);
            nearest.memory.absorb(decoded.memory);
        }

        Ok(nearest)
    }

    fn add_statement(&mut self, decoded: Vec<row::DecodedRow>, query: &KnnQuery<'_>) {
        let mut tail_rows = 0;
        let mut farthest = f64::NEG_INFINITY;

        for item in decoded {
            match item {
                row::DecodedRow::TailSize { table, rows } => self.tail_sizes.push((table, rows)),
                row::DecodedRow::Row(row) => {
                    if row.is_tail {
                        tail_rows += 1;
                        farthest = farthest.max(row.distance);
                    }
                    self.rows.push(*row);
                }
                row::DecodedRow::Skipped => {}
            }
        }

        // A keyword search orders and groups its tail exactly, so its limit omits no hit.
        if tail_rows >= query.limit && matches!(query.ranking, Ranking::Vector(_)) {
            self.tail_bound = self.tail_bound.min(farthest);
        }
    }
}
