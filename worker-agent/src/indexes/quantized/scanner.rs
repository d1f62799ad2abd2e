//! Serves candidate requests, with admission control and a deadline.
//!
//! A candidate request asks for the rows that could be among the nearest to a query, according to
//! the quantized indexes.

use crate::state::index_registry::IndexVersion;
use crate::state::worker::WorkerContext;
use atoll_index::{Scope, Search, SearchParams, VectorError};
use atoll_proto::internal::quantized::{
    Candidate, CandidateRequest, CandidateResponse, Epoch, NamespaceScope, QuantizedIndexState, ScannedTable,
};
use std::sync::Arc;
use std::sync::atomic::Ordering;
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

/// Runs scans. Large scans use the blocking pool, at most one per CPU, so they cannot occupy the
/// threads that serve heartbeats and failover.
#[derive(Debug)]
pub struct Scanner {
    worker: Arc<WorkerContext>,
    requests: Semaphore,
    threads: Arc<Semaphore>,
}

/// A candidate request was not served.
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

/// The versions of a request's tables at one moment.
struct ScanSnapshot {
    epoch: Epoch,
    tables: Vec<Result<Arc<IndexVersion>, QuantizedIndexState>>,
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
        let deadline = Instant::now() + Duration::from_millis(request.timeout_ms.into());
        let snapshot = self.snapshot(&request);
        if snapshot.estimated_work(&request) <= MAX_INLINE_WORK {
            return snapshot.scan(&request, deadline);
        }
        let _admitted = self.requests.try_acquire().map_err(|_| ScanError::Overloaded)?;
        let Ok(Ok(thread)) = timeout_at(deadline, self.threads.clone().acquire_owned()).await else {
            return Err(ScanError::Overloaded);
        };
        let scan = tokio::task::spawn_blocking(move || {
            let _thread = thread;
            snapshot.scan(&request, deadline)
        });
        scan.await.unwrap_or(Err(ScanError::Timeout))
    }

    fn snapshot(&self, request: &CandidateRequest) -> ScanSnapshot {
        let registry = &self.worker.indexes;
        let published = registry.read();
        let tables = request.tables.iter().map(|scope| {
            let Some(table) = published.table(request.collection, &scope.schema) else {
                registry.request_refresh();
                return Err(published.state_of_unknown_table());
            };
            table.searched.store(true, Ordering::Relaxed);
            table.version.clone()
        });
        ScanSnapshot { epoch: published.epoch, tables: tables.collect() }
    }
}

impl ScanSnapshot {
    /// Estimates the cost of a scan, in dimensions times rows.
    fn estimated_work(&self, request: &CandidateRequest) -> usize {
        let scanned = self.tables.iter().zip(&request.tables).filter_map(|(version, table)| {
            let index = &version.as_ref().ok()?.index;
            Some(with_scope(&table.namespaces, |scope| index.rows_in(scope)))
        });
        (scanned.sum::<usize>() + request.k as usize * ROWS_PER_CANDIDATE) * request.query.len().max(64)
    }

    fn scan(&self, request: &CandidateRequest, deadline: Instant) -> Result<CandidateResponse, ScanError> {
        let mut response = CandidateResponse {
            epoch: self.epoch,
            tables: Vec::new(),
            candidates: Vec::new(),
            omitted_bound: f64::INFINITY,
        };
        let Some(first) = self.tables.iter().flatten().next() else {
            response.tables = self.tables.iter().filter_map(|version| version.clone().err().map(Err)).collect();
            return Ok(response);
        };
        let (k, max_candidates) = (request.k as usize, request.max_candidates as usize);
        let params = SearchParams { k, confidence: request.confidence, max_candidates };
        let excluded: Vec<&str> = request.exclude.iter().map(String::as_str).collect();
        let mut search =
            Search::new(first.index.metric(), &request.query, params)?.restricted(&excluded, request.filter.as_ref());
        // The position in the request of each scanned table.
        let mut positions = Vec::new();
        for (position, (version, table)) in (0..).zip(self.tables.iter().zip(&request.tables)) {
            let version = match version {
                Ok(version) => version,
                Err(state) => {
                    response.tables.push(Err(*state));
                    continue;
                }
            };
            if Instant::now() >= deadline {
                return Err(ScanError::Timeout);
            }
            let before = search.stats();
            with_scope(&table.namespaces, |scope| search.scan(&version.index, scope))?;
            positions.push(position);
            response.tables.push(Ok(ScannedTable {
                cursor: version.cursor.clone(),
                scanned: (search.stats().scanned - before.scanned) as u64,
                refined: (search.stats().refined - before.refined) as u64,
            }));
        }
        let result = search.finish();
        response.omitted_bound = result.omitted_bound;
        response.candidates.extend(result.candidates.into_iter().map(|candidate| Candidate {
            table: positions[candidate.scan],
            namespace: candidate.namespace.to_owned(),
            key: candidate.key.to_owned(),
            lower_bound: candidate.lower_bound,
            upper_bound: candidate.upper_bound,
        }));
        Ok(response)
    }
}

fn with_scope<T>(namespaces: &NamespaceScope, use_scope: impl FnOnce(Scope<'_>) -> T) -> T {
    match namespaces {
        NamespaceScope::All => use_scope(Scope::All),
        NamespaceScope::Prefix(prefix) => use_scope(Scope::Prefix(prefix)),
        NamespaceScope::List(names) => {
            use_scope(Scope::Namespaces(&names.iter().map(String::as_str).collect::<Vec<_>>()))
        }
    }
}
