//! The fetch phase: reads each pending batch's rows from PostgreSQL in one round trip. A batch is a
//! set of shards on one group. A *fallback* is an exact scan that replaces an index.

use super::candidates::{self, AgentCandidates};
use super::{SearchContext, SearchPlan, ShardBatch, ShardSearch};
use crate::postgres::pool::{ShardError, WorkerPool, unless_superseded};
use crate::postgres::sql::knn;
use crate::postgres::sql::knn::{KnnAccess, KnnBatch, KnnQuery, KnnResult, TableRead};
use crate::postgres::sql::{LsnTracking, ReadOutput, ShardTable};
use crate::routing::scope::ShardTarget;
use crate::routing::worker_span;
use crate::search::replicas::ReplicaPreference;
use crate::traces::{self, WorkerService, WorkerSpan};
use atoll_core::search::bounds;
use atoll_core::search::plan::SearchStrategy;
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

/// The rows that one batch returned.
pub(crate) struct FetchResult {
    pub(crate) nearest: KnnResult,
    /// A lower bound on the distance of every row that the agent's indexes or the tails omitted.
    /// Infinite if all were returned. A table's tail is the rows that its index does not cover yet.
    pub(super) bound: f64,
    /// In a keyword search, the agent's last candidate. Every omitted row follows it in the order of
    /// distance, namespace and key.
    pub(super) last_candidate: Option<Candidate>,
    /// For each shard, the agent's scan or the cause of a fallback. `None` if the agent was not
    /// involved.
    pub(crate) scans: Vec<Option<Result<ScannedTable, FallbackReason>>>,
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
pub(super) async fn fetch(context: &SearchContext<'_>, plan: &mut SearchPlan) {
    let pending = plan.batches.iter().filter(|batch| batch.is_pending);
    let fetches = pending.map(|batch| {
        let plan = &*plan;
        Box::pin(read_batch(context, batch, move |target, lsn_tracking, deadline| async move {
            fetch_from_replica(context, plan, batch, &target, lsn_tracking, deadline).await
        }))
    });
    let results = join_all(fetches.collect::<Vec<_>>()).instrument(traces::phase("fetch")).await;
    for (batch, (target, result)) in plan.batches.iter_mut().filter(|batch| batch.is_pending).zip(results) {
        batch.is_pending = false;
        batch.candidates = None;
        // The search keeps the earlier round's rows, and its response is marked as incomplete.
        if batch.has_approximate_result() && result.as_ref().is_err_and(is_timeout) {
            batch.shards.iter_mut().for_each(|shard| shard.fallback_timed_out = true);
            continue;
        }
        for (shard, scan) in batch.shards.iter_mut().zip(result.iter().flat_map(|fetched| &fetched.scans)) {
            shard.fallback = shard.fallback.or(scan.as_ref().and_then(|scan| scan.as_ref().err().copied()));
        }
        match batch.shards.as_mut_slice() {
            [only] => only.target = target,
            shards if result.is_ok() => shards.iter_mut().for_each(|shard| shard.target.pool = target.pool.clone()),
            // `target` may have followed the first shard to another group. Another shard's table on
            // that group would be the incomplete copy of a move.
            _ => {}
        }
        batch.result = Some(result);
    }
}

/// Runs `read` for a batch at a replica that the search may use. Also returns the target that
/// responded, which differs from the planned one after a move or a failover.
pub(super) async fn read_batch<T, F: Future<Output = Result<ReadOutput<T>, ShardError>>>(
    context: &SearchContext<'_>,
    batch: &ShardBatch,
    read: impl Fn(ShardTarget, LsnTracking, Instant) -> F,
) -> (ShardTarget, Result<T, ShardError>) {
    let now = Instant::now();
    let is_multi_shard = batch.shards.len() > 1;
    let remaining = context.deadline.saturating_duration_since(now);
    let deadline = match context.search.partial.allow {
        // This leaves time to read the tables one by one if one of them is locked.
        true if is_multi_shard => now + remaining / 2,
        false if !batch.has_approximate_result() => context.deadline,
        // This leaves time to respond without the result.
        true | false => now + remaining * 3 / 4,
    };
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
    let preference = if batch.result.is_some() { ReplicaPreference::Previous } else { ReplicaPreference::Any };
    context.reader.read(batch.lead_target(), preference, deadline, read).await
}

/// Reads a batch from one replica.
async fn fetch_from_replica(
    context: &SearchContext<'_>,
    plan: &SearchPlan,
    batch: &ShardBatch,
    target: &ShardTarget,
    lsn_tracking: LsnTracking,
    deadline: Instant,
) -> Result<ReadOutput<FetchResult>, ShardError> {
    let started = Instant::now();
    let pool = &target.pool;
    let mut candidates = match &batch.candidates {
        _ if !batch.shards.iter().any(ShardSearch::uses_agent_index) => None,
        Some(prefetched)
            if prefetched.worker == pool.worker_id() && target.route.schema == batch.lead_target().route.schema =>
        {
            Some(Cow::Borrowed(prefetched))
        }
        _ => Some(Cow::Owned(Box::pin(candidates::request_candidates(context, plan, &[batch], target)).await?)),
    };
    loop {
        let (knn_batch, scans) = build_knn_batch(context, plan, batch, target, candidates.as_deref());
        let nearest = async {
            let sent_at = Instant::now();
            Ok((knn::nearest(pool, &knn_batch, lsn_tracking, deadline).await?, sent_at))
        };
        let span = batch.sql_span("fetch", target);
        let (output, sent_at) =
            span.finish(limit_fallback(pool, large_fallback(batch, &scans), deadline, nearest).await)?;
        let Some(output) = output else {
            // The server has restarted since the agent built its indexes.
            candidates =
                Some(Cow::Owned(AgentCandidates::fallback(pool.worker_id(), FallbackReason::IndexUnavailable)));
            continue;
        };
        if !context.search.is_background {
            pool.record_search(sent_at.elapsed().saturating_sub(output.value.queue_time));
        }

        // The response's bound may stem from the tables of another batch.
        let uses_candidates = scans.iter().flatten().any(Result::is_ok);
        return output.and_then(|nearest| {
            Ok(FetchResult {
                bound: candidates
                    .as_deref()
                    .filter(|_| uses_candidates)
                    .map_or(f64::INFINITY, |candidates| candidates.checked_bound(&nearest.rows))
                    .min(nearest.tail_bound),
                last_candidate: candidates
                    .as_deref()
                    .filter(|_| context.is_keyword())
                    .and_then(AgentCandidates::last)
                    .cloned(),
                nearest,
                scans,
                candidates: candidates.filter(|_| context.search.explain).map(Cow::into_owned),
                started,
                duration: started.elapsed(),
            })
        });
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
) -> (KnnBatch<'a>, Vec<Option<Result<ScannedTable, FallbackReason>>>) {
    let search = context.search;
    let reads = batch.shards.iter().map(|shard| {
        let exact = KnnAccess::Exact(shard.plan.row_path);
        let (access, scan) = match (shard.strategy(), candidates) {
            (SearchStrategy::Exact, _) => (exact, None),
            (SearchStrategy::Hnsw { ef }, _) => (KnnAccess::Hnsw(ef), None),
            (SearchStrategy::Vchordrq, _) => (KnnAccess::Vchordrq(plan.params.confidence()), None),
            (SearchStrategy::AgentIndex { .. }, None) => (KnnAccess::Candidates(Vec::new(), &EMPTY_CURSOR), None),
            (SearchStrategy::AgentIndex { .. }, Some(candidates)) => {
                match candidates.for_shard(shard.target.route.shard) {
                    Ok((scan, rows)) => (KnnAccess::Candidates(rows, &scan.cursor), Some(Ok(scan.clone()))),
                    Err(cause) => (exact, Some(Err(cause))),
                }
            }
        };
        (TableRead { table: batch.table_at(shard, target), scope: &shard.search_scope, access }, scan)
    });
    let (tables, scans) = reads.unzip();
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
    let epoch =
        candidates.and_then(|agent| agent.response.as_ref().ok()).map_or(Epoch::default(), |response| response.epoch);
    let tail_cutoff = bounds::tail_cutoff(candidates.map_or(f64::INFINITY, AgentCandidates::omitted_bound));
    (KnnBatch { query, tables, epoch, tail_cutoff, count_tails: search.explain }, scans)
}

/// Returns the exact scans that replace indexes, if together they are large.
fn large_fallback(batch: &ShardBatch, scans: &[Option<Result<ScannedTable, FallbackReason>>]) -> Option<LargeFallback> {
    let mut cause = None;
    let mut cost_us = 0.0;
    let mut expected_time = Duration::ZERO;

    for (shard, scan) in batch.shards.iter().zip(scans) {
        if let Some(reason) = shard.fallback.or(scan.as_ref().and_then(|scan| scan.as_ref().err().copied())) {
            cause = Some(reason);
            // An agent that is down reports no row counts, so an unknown cost counts as large.
            cost_us += shard.plan.exact_cost_us.unwrap_or(f64::INFINITY);
            // No retry would help a search whose filter has rejected the candidates, and its scan may be short.
            // A stale index proposes deleted rows instead.
            if reason != FallbackReason::TooFewCandidates || shard.has_stale_statistics {
                expected_time += shard.expected_scan_time();
            }
        }
    }

    cause.filter(|_| cost_us > MAX_UNLIMITED_FALLBACK_COST_US).map(|cause| LargeFallback { cause, expected_time })
}

/// Returns true if a read ran out of time or was shed because of load.
pub(super) fn is_timeout(error: &ShardError) -> bool {
    let is_checkout_timeout = matches!(error, ShardError::Unreachable { source, .. } if source.is::<Elapsed>());
    let is_shed = matches!(error.reason(), "deadline" | "overloaded" | "index_unavailable");
    is_checkout_timeout || (is_shed && !matches!(error, ShardError::Memory(_)))
}

impl ShardBatch {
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

        self.fetched().is_some() && self.shards.iter().any(is_approximate)
    }
}
