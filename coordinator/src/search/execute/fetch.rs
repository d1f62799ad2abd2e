//! The fetch phase: reads each pending batch's rows from PostgreSQL in one round trip. A batch is a
//! set of shards on one group. A *fallback* is an exact scan that replaces an index.

use super::batch::BatchState;
use super::candidates::{self, AgentCandidates, PrefetchedCandidates};
use super::{SearchContext, SearchPlan, ShardBatch, ShardSearch};
use crate::routing::fan_out::limit_per_worker;
use crate::routing::replicas::ReplicaPreference;
use crate::routing::scope::ShardTarget;
use crate::routing::worker_span;
use crate::traces::{self, WorkerService, WorkerSpan};
use atoll_core::search::bounds;
use atoll_core::search::plan::SearchStrategy;
use atoll_postgres::pool::{ShardError, WorkerPool, unless_superseded};
use atoll_postgres::sql::knn;
use atoll_postgres::sql::knn::{KnnAccess, KnnBatch, KnnQuery, KnnResult, TableRead};
use atoll_postgres::sql::{LsnTracking, ReadOutput, ShardTable};
use atoll_proto::api::explain::FallbackReason;
use atoll_proto::internal::index::{Candidate, Cursor, Epoch, ScannedTable};
use futures::future::join_all;
use std::borrow::Cow;
use std::time::Duration;
use tokio::time::Instant;
use tokio::time::error::Elapsed;
use tracing::Instrument;

/// Exact scans that replace an index need one of the worker's fallback permits if their total
/// estimated cost in a batch exceeds this.
const MAX_UNLIMITED_FALLBACK_COST_US: f64 = 5_000.0;
/// Stands in for an agent's cursor (the transactions that its index covers) when a statement is
/// only explained.
static EMPTY_CURSOR: Cursor = Cursor { xmax: 0, in_progress: Vec::new() };

/// The agent's part in the read of a shard's table.
pub(crate) enum AgentScan {
    /// The agent was not involved.
    Skipped,
    /// The agent's index proposed the candidates.
    Scanned(ScannedTable),
    /// The agent's index was unusable, so an exact scan replaced it.
    Fallback(FallbackReason),
}

/// The rows that one batch returned.
pub(crate) struct FetchResult {
    pub(crate) nearest: KnnResult,
    /// A lower bound on the distance of every row that the agent's indexes or the tails omitted.
    /// Infinite if all were returned. A table's tail is the rows that its index does not cover yet.
    pub(super) bound: f64,
    /// In a keyword search, the agent's last candidate. Every omitted row follows it in the order of
    /// distance, namespace and key.
    pub(super) last_candidate: Option<Candidate>,
    /// One entry for each shard.
    pub(crate) scans: Vec<AgentScan>,
    /// The candidates, if the search is to be explained.
    pub(crate) candidates: Option<AgentCandidates>,
    pub(crate) started: Instant,
    pub(crate) duration: Duration,
}

/// Exact scans that replace indexes, and are too costly to run without a permit.
#[derive(Debug, Clone, Copy)]
pub(super) struct LargeFallback {
    pub(super) cause: FallbackReason,
    /// Zero if unknown.
    pub(super) expected_time: Duration,
}

/// Fetches all pending batches concurrently, and stores their results.
pub(super) async fn fetch(context: &SearchContext<'_>, plan: &mut SearchPlan, prefetched: PrefetchedCandidates) {
    let pending = plan.batches.iter().enumerate().filter(|(_, batch)| batch.is_pending());
    let fetches = pending.map(|(position, batch)| {
        let plan = &*plan;
        let prefetched = prefetched.get(&position);
        let read = read_batch(context, batch, move |target, lsn_tracking, deadline| async move {
            fetch_from_replica(context, plan, batch, prefetched, &target, lsn_tracking, deadline).await
        });
        (batch.worker(), read)
    });
    let results = join_all(limit_per_worker(fetches.collect())).instrument(traces::phase("fetch")).await;

    let pending = plan.batches.iter_mut().filter(|batch| batch.is_pending());
    for (batch, (target, result)) in pending.zip(results) {
        batch.store_result(target, result);
    }
}

/// Runs `read` for a batch at a replica that the search may use. Also returns the target that
/// responded, which differs from the planned one after a move or a failover.
pub(super) async fn read_batch<T, F: Future<Output = Result<ReadOutput<T>, ShardError>>>(
    context: &SearchContext<'_>,
    batch: &ShardBatch,
    read: impl Fn(ShardTarget, LsnTracking, Instant) -> F,
) -> (ShardTarget, Result<T, ShardError>) {
    let deadline = batch_deadline(context, batch);
    let is_multi_shard = batch.shards.len() > 1;

    let read = &read;
    let read = |target: ShardTarget, lsn_tracking| async move {
        let pool = target.pool.clone();
        let stale_batch = || ShardError::StaleBatch { worker: pool.worker().to_owned() };
        if is_multi_shard && target.route.schema != batch.lead_target().route.schema {
            return Err(stale_batch());
        }

        // A failover must also end the waits for the agent and for a fallback permit.
        match unless_superseded(&pool, read(target, lsn_tracking, deadline)).await {
            Err(ShardError::Stale { .. }) if is_multi_shard => Err(stale_batch()),
            result => result,
        }
    };

    let was_fetched = matches!(batch.state, BatchState::Incomplete(_));
    let preference = if was_fetched { ReplicaPreference::Previous } else { ReplicaPreference::Any };
    context.reader.read(batch.lead_target(), preference, deadline, read).await
}

/// Returns the deadline for one read of a batch.
fn batch_deadline(context: &SearchContext<'_>, batch: &ShardBatch) -> Instant {
    let now = Instant::now();
    let remaining = context.deadline.saturating_duration_since(now);
    let allows_partial = context.search.partial.allows_missing_shards();

    if allows_partial && batch.shards.len() > 1 {
        // This leaves time to read the tables one by one if one of them is locked.
        now + remaining / 2
    } else if allows_partial || batch.has_approximate_result() {
        // This leaves time to respond without the result.
        now + remaining * 3 / 4
    } else {
        context.deadline
    }
}

/// Reads a batch from one replica. `prefetched` is the batch's result of the candidate phase.
async fn fetch_from_replica(
    context: &SearchContext<'_>,
    plan: &SearchPlan,
    batch: &ShardBatch,
    prefetched: Option<&AgentCandidates>,
    target: &ShardTarget,
    lsn_tracking: LsnTracking,
    deadline: Instant,
) -> Result<ReadOutput<FetchResult>, ShardError> {
    let started = Instant::now();
    let pool = &target.pool;

    let mut candidates = if !batch.shards.iter().any(ShardSearch::uses_agent_index) {
        None
    } else if let Some(prefetched) = prefetched.filter(|prefetched| batch.can_use(prefetched, target)) {
        Some(Cow::Borrowed(prefetched))
    } else {
        let requested = Box::pin(candidates::request_candidates(context, plan, &[batch], target)).await?;
        Some(Cow::Owned(requested))
    };

    // A second pass uses no index, so it returns.
    loop {
        let (knn_batch, scans) = build_knn_batch(context, plan, batch, target, candidates.as_deref());
        let query = async {
            let sent_at = Instant::now();
            let output = knn::nearest(pool, &knn_batch, lsn_tracking, deadline).await?;
            Ok((output, sent_at))
        };

        let span = batch.sql_span("fetch", target);
        let result = limit_fallback(pool, large_fallback(batch, &scans), deadline, query).await;
        let (output, sent_at) = span.finish(result)?;
        let Some(output) = output else {
            // The server has restarted since the agent built its indexes.
            let fallback = AgentCandidates::fallback(pool.worker_id(), FallbackReason::IndexUnavailable);
            candidates = Some(Cow::Owned(fallback));
            continue;
        };

        if !context.search.is_background {
            pool.record_search(sent_at.elapsed().saturating_sub(output.value.queue_time));
        }

        return output.and_then(|nearest| Ok(FetchResult::new(context, nearest, scans, candidates, started)));
    }
}

/// Runs `read`. A large fallback first waits for one of the worker's fallback permits, and its timeout is
/// reported as an unavailable index. One that cannot finish in time fails at once, which leaves the
/// worker's CPUs to the index.
pub(super) async fn limit_fallback<T>(
    pool: &WorkerPool,
    fallback: Option<LargeFallback>,
    deadline: Instant,
    read: impl Future<Output = Result<T, ShardError>>,
) -> Result<T, ShardError> {
    let Some(LargeFallback { cause, expected_time }) = fallback else { return read.await };
    let index_unavailable = || ShardError::IndexUnavailable { worker: pool.worker().to_owned(), cause };
    if Instant::now() + expected_time > deadline {
        return Err(index_unavailable());
    }

    let _permit = pool.fallback_permit(deadline).await.ok_or_else(index_unavailable)?;
    match read.await {
        Err(ShardError::DeadlineExceeded { .. } | ShardError::StatementTimeout { .. }) => Err(index_unavailable()),
        result => result,
    }
}

/// Returns the table reads for a batch at one replica, and each shard's entry of
/// `FetchResult::scans`.
pub(crate) fn build_knn_batch<'a>(
    context: &SearchContext<'a>,
    plan: &'a SearchPlan,
    batch: &'a ShardBatch,
    target: &'a ShardTarget,
    candidates: Option<&'a AgentCandidates>,
) -> (KnnBatch<'a>, Vec<AgentScan>) {
    debug_assert!(
        batch.shards.len() == 1 || !batch.shards.iter().any(|shard| shard.plan.strategy.scans_postgres_index()),
        "an HNSW or vchordrq scan is alone in its batch"
    );

    let mut tables = Vec::with_capacity(batch.shards.len());
    let mut scans = Vec::with_capacity(batch.shards.len());
    for shard in &batch.shards {
        let (access, scan) = table_access(plan, shard, candidates);
        tables.push(TableRead { table: batch.table_at(shard, target), scope: &shard.search_scope, access });
        scans.push(scan);
    }

    let search = context.search;
    let query = KnnQuery {
        ranking: plan.ranking(context),
        exclude: &search.exclude,
        filter: search.filter.as_deref(),
        exclude_entry: search.like.as_ref(),
        include: &search.include,
        // Only `hnsw` and `vchordrq` scans have their own limits, and they never share a batch.
        limit: plan.params.row_limit(batch.shards[0].strategy()),
        group_by: search.group_by.as_ref(),
        limit_per_group: plan.params.row_limit_per_group(),
    };

    let response = candidates.and_then(|candidates| candidates.response.as_ref().ok());
    let epoch = response.map_or(Epoch::default(), |response| response.epoch);
    let omitted_bound = candidates.map_or(f64::INFINITY, AgentCandidates::omitted_bound);
    let tail_cutoff = bounds::tail_cutoff(omitted_bound);

    (KnnBatch { query, tables, epoch, tail_cutoff, count_tails: search.explain }, scans)
}

/// Returns the access path for a shard's table, and the agent's scan that it is based on.
fn table_access<'a>(
    plan: &SearchPlan,
    shard: &ShardSearch,
    candidates: Option<&'a AgentCandidates>,
) -> (KnnAccess<'a>, AgentScan) {
    let exact = KnnAccess::Exact(shard.plan.row_path);

    match (shard.strategy(), candidates) {
        (SearchStrategy::Exact, _) => (exact, AgentScan::Skipped),
        (SearchStrategy::Hnsw { ef }, _) => (KnnAccess::Hnsw(ef), AgentScan::Skipped),
        (SearchStrategy::Vchordrq, _) => (KnnAccess::Vchordrq(plan.params.confidence()), AgentScan::Skipped),
        (SearchStrategy::AgentIndex { .. }, None) => {
            (KnnAccess::Candidates(Vec::new(), &EMPTY_CURSOR), AgentScan::Skipped)
        }
        (SearchStrategy::AgentIndex { .. }, Some(candidates)) => match candidates.for_shard(shard.target.route.shard) {
            Ok((scan, rows)) => (KnnAccess::Candidates(rows, &scan.cursor), AgentScan::Scanned(scan.clone())),
            Err(cause) => (exact, AgentScan::Fallback(cause)),
        },
    }
}

/// Returns the exact scans that replace indexes, if together they are large.
fn large_fallback(batch: &ShardBatch, scans: &[AgentScan]) -> Option<LargeFallback> {
    let mut cause = None;
    let mut cost_us = 0.0;
    let mut expected_time = Duration::ZERO;

    for (shard, scan) in batch.shards.iter().zip(scans) {
        let Some(reason) = shard.fallback.or(scan.fallback_cause()) else { continue };
        cause = Some(reason);

        // An agent that is down reports no row counts, so an unknown cost counts as large.
        cost_us += shard.plan.exact_cost_us.unwrap_or(f64::INFINITY);

        // No retry would help a search whose filter has rejected the candidates, and its scan may be short.
        // A stale index proposes deleted rows instead.
        if reason != FallbackReason::TooFewCandidates || shard.has_stale_statistics {
            expected_time += shard.expected_scan_time();
        }
    }

    cause.filter(|_| cost_us > MAX_UNLIMITED_FALLBACK_COST_US).map(|cause| LargeFallback { cause, expected_time })
}

/// Returns true if a read ran out of time or was shed because of load.
pub(super) fn is_timeout(error: &ShardError) -> bool {
    match error {
        ShardError::DeadlineExceeded { .. }
        | ShardError::StatementTimeout { .. }
        | ShardError::Overloaded { .. }
        | ShardError::IndexUnavailable { .. } => true,
        // The wait for a connection may have timed out.
        ShardError::Unreachable { source, .. } => source.is::<Elapsed>(),
        ShardError::ConnectionLost { .. }
        | ShardError::InDoubt { .. }
        | ShardError::Superseded { .. }
        | ShardError::Memory(_)
        | ShardError::Stale { .. }
        | ShardError::StaleBatch { .. }
        | ShardError::Fenced { .. }
        | ShardError::Conflict { .. }
        | ShardError::PermissionDenied { .. }
        | ShardError::Rejected { .. }
        | ShardError::MalformedRow { .. } => false,
    }
}

impl AgentScan {
    pub(crate) fn scanned(&self) -> Option<&ScannedTable> {
        if let Self::Scanned(scan) = self { Some(scan) } else { None }
    }

    fn fallback_cause(&self) -> Option<FallbackReason> {
        if let Self::Fallback(cause) = self { Some(*cause) } else { None }
    }
}

impl FetchResult {
    fn new(
        context: &SearchContext<'_>,
        nearest: KnnResult,
        scans: Vec<AgentScan>,
        candidates: Option<Cow<'_, AgentCandidates>>,
        started: Instant,
    ) -> Self {
        // The response's bound may stem from the tables of another batch.
        let uses_candidates = scans.iter().any(|scan| scan.scanned().is_some());
        let used = candidates.as_deref().filter(|_| uses_candidates);
        let index_bound = used.map_or(f64::INFINITY, |candidates| candidates.checked_bound(&nearest.rows));
        let bound = index_bound.min(nearest.tail_bound);

        let keyword_candidates = candidates.as_deref().filter(|_| context.is_keyword());
        let last_candidate = keyword_candidates.and_then(AgentCandidates::last).cloned();
        let candidates = candidates.filter(|_| context.search.explain).map(Cow::into_owned);

        Self { nearest, bound, last_candidate, scans, candidates, started, duration: started.elapsed() }
    }
}

impl ShardBatch {
    /// Ends the batch's fetch with the `result` of the replica `target`.
    fn store_result(&mut self, target: ShardTarget, result: Result<FetchResult, ShardError>) {
        // The search keeps the earlier round's rows, and its response is marked as incomplete.
        if self.has_approximate_result() && result.as_ref().is_err_and(is_timeout) {
            self.accept_incomplete();
            return;
        }

        if let Ok(fetched) = &result {
            debug_assert_eq!(fetched.scans.len(), self.shards.len(), "a fetch has one scan entry per shard");
            for (shard, scan) in self.shards.iter_mut().zip(&fetched.scans) {
                shard.fallback = shard.fallback.or(scan.fallback_cause());
            }
        }

        // After a failure, `target` may have followed the first shard to another group. Another shard's
        // table on that group would be the incomplete copy of a move.
        if let [only] = self.shards.as_mut_slice() {
            only.target = target;
        } else if result.is_ok() {
            for shard in &mut self.shards {
                shard.target.pool = target.pool.clone();
            }
        }

        self.state = result.map_or_else(BatchState::Failed, BatchState::Fetched);
    }

    /// Returns true if the result of the candidate phase is valid for the replica `target`.
    fn can_use(&self, prefetched: &AgentCandidates, target: &ShardTarget) -> bool {
        let is_same_worker = prefetched.worker == target.pool.worker_id();
        let is_same_schema = target.route.schema == self.lead_target().route.schema;

        is_same_worker && is_same_schema
    }

    /// Returns a shard's table at the replica `target`. A single-shard batch follows its shard to a
    /// new schema.
    pub(super) fn table_at<'a>(&'a self, shard: &'a ShardSearch, target: &'a ShardTarget) -> &'a ShardTable {
        if self.shards.len() == 1 { &target.table } else { &shard.target.table }
    }

    /// Starts the trace span of this batch's statements on the replica `target`.
    pub(super) fn sql_span(&self, operation: &'static str, target: &ShardTarget) -> WorkerSpan {
        let shards = self.shards.iter().map(|shard| shard.target.route.shard);

        worker_span::for_shards(WorkerService::Postgres, operation, target, shards)
    }

    /// Returns true if an earlier round fetched this batch by an `hnsw` or `vchordrq` scan, or from a stale
    /// text index. That result is used if the current fetch runs out of time.
    fn has_approximate_result(&self) -> bool {
        let is_approximate =
            |shard: &ShardSearch| shard.plan.strategy.scans_postgres_index() || shard.has_stale_statistics;

        matches!(self.state, BatchState::Incomplete(_)) && self.shards.iter().any(is_approximate)
    }
}
