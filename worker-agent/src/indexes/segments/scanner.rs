//! Serves the requests to the indexes, with admission control and a deadline.
//!
//! A candidate request asks for the rows that could be among a query's best.

use super::scan_error::ScanError;
use super::snapshot::IndexSnapshot;
use crate::state::worker::WorkerContext;
use atoll_common::failpoint;
use atoll_proto::internal::index::{
    CandidateQuery, CandidateRequest, CandidateResponse, CatchUpRequest, StatisticsRequest, StatisticsResponse,
};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout_at};

/// The maximum number of running and waiting scans. Further ones are rejected.
const MAX_REQUESTS: usize = 1_024;
/// A scan of a cold namespace waits for the disk, and must not leave a CPU idle meanwhile.
const THREADS_PER_CORE: usize = 2;

/// Runs scans. They read files and use the blocking pool, so they cannot occupy the threads
/// that serve heartbeats and failover.
#[derive(Debug)]
pub struct Scanner {
    worker: Arc<WorkerContext>,
    requests: Semaphore,
    threads: Arc<Semaphore>,
}

impl Scanner {
    /// Creates a scanner for a machine with this many CPUs.
    pub fn new(worker: Arc<WorkerContext>, cores: usize) -> Self {
        let threads = Arc::new(Semaphore::new(cores * THREADS_PER_CORE));

        Self { worker, requests: Semaphore::new(MAX_REQUESTS), threads }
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
        let deadline = deadline_after(request.timeout_ms);
        let analyzer = match &request.query {
            CandidateQuery::Vector { .. } => None,
            CandidateQuery::Keyword(analyzer, _) => Some(*analyzer),
        };

        let snapshot =
            IndexSnapshot::take(&self.worker.indexes, request.collection, analyzer, &request.tables, deadline).await;
        let worker = Arc::clone(&self.worker);
        let scan = move || {
            let response = snapshot.candidates(&request, &worker.indexes.lists)?;
            for (scope, table) in request.tables.into_iter().zip(&response.tables) {
                if let Ok(table) = table {
                    worker.status.add_scanned_rows(scope.schema, table.scanned);
                }
            }
            Ok(response)
        };

        self.run(deadline, scan).await
    }

    /// Returns the positions and the term statistics of the requested tables that have a text index.
    ///
    /// Cancel safe, like [`Self::scan`].
    ///
    /// # Errors
    ///
    /// See [`ScanError`].
    pub async fn statistics(&self, request: StatisticsRequest) -> Result<StatisticsResponse, ScanError> {
        let StatisticsRequest { collection, analyzer, tables, timeout_ms, .. } = &request;
        if request.terms.is_some() {
            failpoint::pause_at(|| "index-term-counts".to_owned()).await;
        }

        let deadline = deadline_after(*timeout_ms);
        let snapshot = IndexSnapshot::take(&self.worker.indexes, *collection, Some(*analyzer), tables, deadline).await;

        match request.terms {
            // Positions alone need no file.
            None => snapshot.statistics(&request),
            Some(_) => self.run(deadline, move || snapshot.statistics(&request)).await,
        }
    }

    /// Returns when a table's index has caught up, does not advance, or the request has timed out.
    ///
    /// Cancel safe.
    pub async fn catch_up(&self, request: CatchUpRequest) {
        let deadline = deadline_after(request.timeout_ms);
        let Some(target) = Instant::now().checked_sub(Duration::from_millis(request.max_lag_ms.into())) else { return };

        failpoint::pause_at(|| "index-catch-up".to_owned()).await;

        let indexes = &self.worker.indexes;
        let handle = {
            let published = indexes.read();
            published.table(request.collection, &request.schema).filter(|_| !published.disconnected).cloned()
        };
        let Some(handle) = handle else { return };

        // The index of a quiet table is not polled, and does not lag.
        if indexes.is_quiet_until(&handle, target) {
            return;
        }

        let mut published = handle.published.subscribe();
        while published.borrow_and_update().current_as_of.is_some_and(|current_as_of| current_as_of < target) {
            handle.request_poll();
            indexes.wake.notify_one();

            if timeout_at(deadline, published.changed()).await.is_err() {
                return;
            }
        }
    }

    async fn run<T: Send + 'static>(
        &self,
        deadline: Instant,
        scan: impl FnOnce() -> Result<T, ScanError> + Send + 'static,
    ) -> Result<T, ScanError> {
        let _admitted = self.requests.try_acquire().map_err(|_| ScanError::Overloaded)?;
        let Ok(Ok(thread)) = timeout_at(deadline, Arc::clone(&self.threads).acquire_owned()).await else {
            return Err(ScanError::Overloaded);
        };

        let scan = tokio::task::spawn_blocking(move || {
            let _thread = thread;
            scan()
        });
        scan.await.unwrap_or(Err(ScanError::Damaged))
    }
}

fn deadline_after(timeout_ms: u32) -> Instant {
    Instant::now() + Duration::from_millis(timeout_ms.into())
}
