//! Serves requests for candidates and term statistics, with admission control and a deadline.
//!
//! A candidate request asks for the rows that could be among a query's best, according to the
//! in-memory indexes.

use super::snapshot::IndexSnapshot;
use crate::state::worker::WorkerContext;
use atoll_index::VectorError;
use atoll_proto::internal::index::{
    CandidateQuery, CandidateRequest, CandidateResponse, StatisticsRequest, StatisticsResponse,
};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout_at};

/// The maximum number of running and waiting large scans. Further ones are rejected. Inline scans
/// do not count.
const MAX_REQUESTS: usize = 1_024;
/// A scan of up to this many dimensions times rows takes about as long as handling its HTTP request,
/// so it runs on the async runtime.
const MAX_INLINE_WORK: usize = 3_000_000;
/// Refining a candidate costs about as much as scanning this many rows.
const ROWS_PER_CANDIDATE: usize = 200;
/// A query term costs about as much per row as this many dimensions, if a tenth of the rows have it.
const DIMENSIONS_PER_TERM: usize = 16;
/// Looking up a term or a key in a text index costs about as much as scanning this many dimensions.
const LOOKUP_WORK: usize = 10_000;

/// Runs scans. Large scans use the blocking pool, at most one per CPU, so they cannot occupy the
/// threads that serve heartbeats and failover.
#[derive(Debug)]
pub struct Scanner {
    worker: Arc<WorkerContext>,
    requests: Semaphore,
    threads: Arc<Semaphore>,
}

/// A request was not served.
#[derive(Debug, thiserror::Error)]
pub enum ScanError {
    /// Too many requests are waiting, or the request waited until its timeout.
    #[error("the agent has too many scans waiting")]
    Overloaded,
    /// The scan did not finish within the request's timeout.
    #[error("the scan did not finish in time")]
    Timeout,
    /// The query vector is invalid, or does not match the collection's dimensions.
    #[error("the query vector is invalid")]
    InvalidQuery(#[from] VectorError),
}

impl Scanner {
    /// Creates a scanner that runs up to `threads` large scans at once.
    pub fn new(worker: Arc<WorkerContext>, threads: usize) -> Self {
        Self { worker, requests: Semaphore::new(MAX_REQUESTS), threads: Arc::new(Semaphore::new(threads)) }
    }

    /// Returns the candidates of the requested tables that have an index.
    ///
    /// Cancel safe: a waiting request leaves the queue, and a running scan checks its timeout
    /// between tables.
    ///
    /// # Errors
    ///
    /// See [`ScanError`].
    pub async fn scan(&self, request: CandidateRequest) -> Result<CandidateResponse, ScanError> {
        let _timer = self.worker.metrics.index_scan_seconds.start_timer();
        let language = match &request.query {
            CandidateQuery::Vector { .. } => None,
            CandidateQuery::Keyword(query) => Some(query.language),
        };
        let snapshot = IndexSnapshot::take(&self.worker.indexes, request.collection, language, &request.tables);
        let (rows, k) = (snapshot.rows_in(&request.tables), request.k as usize);
        let work = match &request.query {
            CandidateQuery::Vector { vector, .. } => (rows + k * ROWS_PER_CANDIDATE) * vector.len().max(64),
            CandidateQuery::Keyword(query) => text_work(query.terms.len(), request.tables.len(), rows, k),
        };
        let worker = Arc::clone(&self.worker);
        self.run(work, request.timeout_ms, move |deadline| {
            let response = snapshot.candidates(&request, deadline)?;
            for (scope, table) in request.tables.into_iter().zip(&response.tables) {
                if let Ok(table) = table {
                    worker.status.add_scanned_rows(scope.schema, table.scanned);
                }
            }
            Ok(response)
        })
        .await
    }

    /// Returns the positions and the term statistics of the requested tables that have a text index.
    ///
    /// Cancel safe, like [`Self::scan`].
    ///
    /// # Errors
    ///
    /// See [`ScanError`].
    pub async fn statistics(&self, request: StatisticsRequest) -> Result<StatisticsResponse, ScanError> {
        let StatisticsRequest { collection, language, terms, tables, changed_rows, .. } = &request;
        let snapshot = IndexSnapshot::take(&self.worker.indexes, *collection, Some(*language), tables);
        let work = terms
            .as_ref()
            .map_or(0, |terms| text_work(terms.len(), tables.len(), snapshot.rows_in(tables), changed_rows.len()));
        self.run(work, request.timeout_ms, move |deadline| snapshot.statistics(&request, deadline)).await
    }

    /// Runs `scan` inline or on the blocking pool, depending on its `work` in dimensions times rows.
    async fn run<T: Send + 'static>(
        &self,
        work: usize,
        timeout_ms: u32,
        scan: impl FnOnce(Instant) -> Result<T, ScanError> + Send + 'static,
    ) -> Result<T, ScanError> {
        let deadline = Instant::now() + Duration::from_millis(timeout_ms.into());
        if work <= MAX_INLINE_WORK {
            return scan(deadline);
        }
        let _admitted = self.requests.try_acquire().map_err(|_| ScanError::Overloaded)?;
        let Ok(Ok(thread)) = timeout_at(deadline, self.threads.clone().acquire_owned()).await else {
            return Err(ScanError::Overloaded);
        };
        let scan = tokio::task::spawn_blocking(move || {
            let _thread = thread;
            scan(deadline)
        });
        scan.await.unwrap_or(Err(ScanError::Timeout))
    }
}

/// Estimates the cost of a request to text indexes, in dimensions times rows. `keys` is the number
/// of rows that the request returns or skips.
fn text_work(terms: usize, tables: usize, rows: usize, keys: usize) -> usize {
    terms * rows * DIMENSIONS_PER_TERM + (terms * tables + keys) * LOOKUP_WORK
}
