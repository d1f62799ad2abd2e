//! The statistics phase of a keyword search: counts the documents and the query's terms in the
//! searched namespaces, so that every shard scores with the same weights.
//!
//! The counts include all committed writes, however far an index lags. For each batch:
//!
//! 1. The agent reports the position of each text index.
//! 2. PostgreSQL returns the rows that changed since then, and the coordinator counts them.
//! 3. The agent counts its indexes without those rows.
//!
//! An index may advance between the steps. Each row is still counted once, in a version at least as
//! new as step 2's snapshot. The coordinator counts all rows of a table that has no usable index.
//!
//! An index may also return to an earlier position, when the agent reopens a checkpoint or finishes a
//! rebuild. Step 2 then lacks some of its changes, so the steps start again.
//!
//! An index is *stale* until it notices a `TRUNCATE` or purged tombstones. A search waits for it once,
//! and then tries to count the table's rows. If that takes too long as well, the search uses the stale
//! counts, and its response is not complete.

use super::batch::BatchState;
use super::fetch::LargeFallback;
use super::{SearchContext, SearchPlan, ShardBatch, agent, fetch, respond};
use crate::routing::error::RequestError;
use crate::routing::fan_out::limit_per_worker;
use crate::routing::scope::ShardTarget;
use atoll_core::search::bm25::KeywordSearch;
use atoll_postgres::pool::ShardError;
use atoll_postgres::sql::knn::{self, CountBatch, CountedRows, TableCount};
use atoll_postgres::sql::{LsnTracking, ReadOutput};
use atoll_proto::api::explain::FallbackReason;
use atoll_proto::internal::index::{
    CatchUpRequest, Epoch, IndexPosition, RowId, StatisticsRequest, StatisticsResponse, TermStatistics,
};
use futures::future::{join_all, try_join_all};
use std::time::Duration;
use tokio::time::Instant;

/// Tokenizing more rows than this in place of an index needs one of the worker's fallback permits.
const MAX_UNLIMITED_FALLBACK_ROWS: u64 = 100;
/// The share of the remaining time for the wait for stale indexes, and again for the scan that replaces them.
const STALE_INDEX_TIME_SHARE: f64 = 1.0 / 3.0;

/// The counts of one batch.
pub(super) struct BatchStatistics {
    totals: TermStatistics,
    /// For each shard, the reason why its index was not used, if any.
    fallbacks: Vec<Option<FallbackReason>>,
    /// The positions in the batch of the shards that were counted by a stale index.
    stale_shards: Vec<usize>,
}

/// Counts one batch.
struct BatchCounter<'a> {
    context: &'a SearchContext<'a>,
    batch: &'a ShardBatch,
    keyword: &'a KeywordSearch,
}

/// The positions of a batch's text indexes at one replica.
#[derive(Clone)]
struct IndexPositions {
    epoch: Epoch,
    /// For each shard, its position or the reason why it has none.
    tables: Vec<Result<IndexPosition, FallbackReason>>,
}

/// The agent's response to step 3.
enum IndexCounts {
    Counted(TermStatistics),
    /// An index is behind its position of step 1, or belongs to another epoch.
    Rewound,
    /// The agent can no longer use one of the indexes.
    Unavailable,
}

/// Counts all batches, and stores the weighted query in the plan. A batch that fails stays failed.
///
/// # Errors
///
/// Fails if shards are missing and the request does not accept a result from the remaining ones.
pub(super) async fn collect(
    context: &SearchContext<'_>,
    plan: &mut SearchPlan,
    keyword: &KeywordSearch,
) -> Result<TermStatistics, RequestError> {
    let mut totals = keyword.empty_statistics();
    let needs_count = |batch: &ShardBatch| matches!(batch.state, BatchState::Planned);

    loop {
        let mut counts = Vec::new();
        for batch in plan.batches.iter().filter(|batch| needs_count(batch)) {
            let count = async move {
                let counter = &BatchCounter { context, batch, keyword };
                let count = |target, lsn_tracking, deadline| counter.count(target, lsn_tracking, deadline);
                Box::pin(fetch::read_batch(context, batch, count)).await.1
            };
            counts.push((batch.worker(), count));
        }
        let results = join_all(limit_per_worker(counts)).await;

        for (batch, result) in plan.batches.iter_mut().filter(|batch| needs_count(batch)).zip(results) {
            match result {
                Ok(statistics) => {
                    totals.add(&statistics.totals);
                    batch.mark_counted(statistics);
                }
                Err(error) => batch.state = BatchState::Failed(error),
            }
        }

        if !plan.split_failed_batches(context) {
            break;
        }
    }

    respond::check_coverage(context, plan)?;
    plan.keyword_query = Some(keyword.weighted(&totals));
    Ok(totals)
}

impl ShardBatch {
    /// Records how each of the batch's shards was counted.
    fn mark_counted(&mut self, statistics: BatchStatistics) {
        debug_assert!(matches!(self.state, BatchState::Planned), "a batch is added to the totals only once");
        debug_assert_eq!(statistics.fallbacks.len(), self.shards.len(), "a count has one entry per shard");

        self.state = BatchState::Counted;

        // The later phases skip the agent, so that a hung agent delays a search once.
        for (shard, fallback) in self.shards.iter_mut().zip(statistics.fallbacks) {
            shard.fallback = fallback.filter(|_| shard.uses_agent_index());
        }
        for shard in statistics.stale_shards {
            self.shards[shard].has_stale_statistics = true;
        }
    }
}

impl BatchCounter<'_> {
    /// Counts the batch at one replica.
    async fn count(
        &self,
        target: ShardTarget,
        lsn_tracking: LsnTracking,
        deadline: Instant,
    ) -> Result<ReadOutput<BatchStatistics>, ShardError> {
        let mut positions = self.positions(&target).await?;
        let mut has_waited = false;

        // Except after the wait or a rewound index, each further pass uses fewer indexes. A pass without any
        // always returns, and a pass after the deadline fails.
        loop {
            let Some(mut output) = self.count_rows(&target, &positions, lsn_tracking, deadline).await? else {
                positions = self.without_indexes(FallbackReason::IndexUnavailable);
                continue;
            };

            let stale_tables = &output.value.stale_tables;
            if !stale_tables.is_empty() && !has_waited {
                has_waited = true;
                Box::pin(self.wait_for_indexes(&target, stale_tables, stale_index_time(deadline))).await?;
                positions = self.positions(&target).await?;
                continue;
            }

            let scan_timeout = stale_index_time(deadline);
            if !stale_tables.is_empty() && self.busy_scan_time(stale_tables) < scan_timeout {
                let current_positions = positions.without(stale_tables);
                let scan = self.count_rows(&target, &current_positions, lsn_tracking, Instant::now() + scan_timeout);

                match Box::pin(scan).await {
                    Ok(Some(scanned)) => {
                        positions = current_positions;
                        output = scanned;
                    }
                    Ok(None) => {
                        positions = self.without_indexes(FallbackReason::IndexUnavailable);
                        continue;
                    }
                    Err(error) if fetch::is_timeout(&error) => {}
                    Err(error) => return Err(error),
                }
            }

            let indexed = match self.count_indexes(&target, &positions, &mut output.value).await? {
                IndexCounts::Counted(indexed) => indexed,
                IndexCounts::Rewound => {
                    positions = self.positions(&target).await?;
                    continue;
                }
                IndexCounts::Unavailable => {
                    positions = self.without_indexes(FallbackReason::AgentUnavailable);
                    continue;
                }
            };

            return output.and_then(|CountedRows { mut totals, stale_tables, .. }| {
                totals.add(&indexed);
                let fallbacks = positions.tables.into_iter().map(Result::err).collect();
                Ok(BatchStatistics { totals, fallbacks, stale_shards: stale_tables })
            });
        }
    }

    async fn positions(&self, target: &ShardTarget) -> Result<IndexPositions, ShardError> {
        let all_shards: Vec<usize> = (0..self.batch.shards.len()).collect();
        let response =
            if self.context.search.exact { None } else { self.request(target, &all_shards, None, Vec::new()).await? };
        let Some(response) = response else { return Ok(self.without_indexes(FallbackReason::AgentUnavailable)) };

        let tables = response.tables.into_iter().map(|table| table.map_err(agent::fallback_reason));
        Ok(IndexPositions { epoch: response.epoch, tables: tables.collect() })
    }

    /// Waits until the indexes of the batch's shards at the given positions have caught up, for at most
    /// `timeout`.
    async fn wait_for_indexes(
        &self,
        target: &ShardTarget,
        shards: &[usize],
        timeout: Duration,
    ) -> Result<(), ShardError> {
        let Self { context, batch, .. } = *self;
        let timeout_ms = u32::try_from(timeout.as_millis()).unwrap_or(u32::MAX);

        let batches = [batch];
        let waits = agent::call(context, "catch-up", &batches, target, |call| async move {
            let wait = async |shard: &usize| {
                let request = CatchUpRequest {
                    collection: call.collection,
                    schema: batch.table_at(&batch.shards[*shard], target).schema().to_owned(),
                    max_lag_ms: 0,
                    timeout_ms: call.timeout_ms.min(timeout_ms),
                };
                context.searcher.agents.catch_up(call.url, &request, call.deadline).await
            };
            try_join_all(shards.iter().map(wait).collect::<Vec<_>>()).await
        });

        waits.await.map(drop)
    }

    /// Counts the rows that the indexes do not reflect. Returns `None` if the server has restarted
    /// since the agent built them.
    async fn count_rows(
        &self,
        target: &ShardTarget,
        positions: &IndexPositions,
        lsn_tracking: LsnTracking,
        deadline: Instant,
    ) -> Result<Option<ReadOutput<CountedRows>>, ShardError> {
        let Self { context, batch, keyword } = *self;
        let shards = || batch.shards.iter().zip(&positions.tables);

        let tables = shards().map(|(shard, position)| TableCount {
            table: batch.table_at(shard, target),
            scope: &shard.search_scope,
            since: position.as_ref().ok(),
        });
        let exclude = &context.search.exclude;
        let count_batch = CountBatch { keyword, exclude, tables: tables.collect(), epoch: positions.epoch };

        let cause = shards().find_map(|(shard, position)| {
            let is_large = shard.input.rows.is_none_or(|rows| rows > MAX_UNLIMITED_FALLBACK_ROWS);
            position.as_ref().err().copied().filter(|_| is_large && !context.search.exact)
        });
        let unindexed = shards().filter(|(_, position)| position.is_err());
        let expected_time = unindexed.map(|(shard, _)| shard.expected_scan_time()).sum();
        let large_fallback = cause.map(|cause| LargeFallback { cause, expected_time });

        let count = knn::count_terms(&target.pool, &count_batch, lsn_tracking, deadline);
        let span = batch.sql_span("statistics", target);
        span.finish(fetch::limit_fallback(&target.pool, large_fallback, deadline, count).await)
    }

    /// Counts the indexes without the changed rows of `counted`.
    async fn count_indexes(
        &self,
        target: &ShardTarget,
        positions: &IndexPositions,
        counted: &mut CountedRows,
    ) -> Result<IndexCounts, ShardError> {
        let indexed: Vec<usize> =
            (0..positions.tables.len()).filter(|shard| positions.tables[*shard].is_ok()).collect();
        if indexed.is_empty() {
            return Ok(IndexCounts::Counted(TermStatistics::default()));
        }

        let mut changed_rows = std::mem::take(&mut counted.changed_rows);
        for row in &mut changed_rows {
            // The request lists only the indexed tables.
            row.table = indexed.partition_point(|shard| *shard < row.table as usize) as u32;
        }

        let terms = self.keyword.query.terms.clone();
        let response = self.request(target, &indexed, Some(terms), changed_rows).await?;
        let Some(response) = response.filter(|response| response.tables.iter().all(Result::is_ok)) else {
            return Ok(IndexCounts::Unavailable);
        };

        let mut pairs = response.tables.iter().flatten().zip(positions.tables.iter().flatten());
        if response.epoch != positions.epoch || pairs.any(|(counted, expected)| !counted.has_reached(expected)) {
            return Ok(IndexCounts::Rewound);
        }

        Ok(IndexCounts::Counted(response.totals))
    }

    /// Sends a request for the batch's shards at the given indexes. Returns `None` if the agent is
    /// unavailable.
    async fn request(
        &self,
        target: &ShardTarget,
        shards: &[usize],
        terms: Option<Vec<String>>,
        changed_rows: Vec<RowId>,
    ) -> Result<Option<StatisticsResponse>, ShardError> {
        let Self { context, batch, keyword } = *self;
        let batches = [batch];
        let response = agent::call(context, "statistics", &batches, target, |call| async move {
            let request = StatisticsRequest {
                collection: call.collection,
                analyzer: keyword.analyzer.id(),
                terms,
                tables: shards.iter().map(|shard| agent::table_scope(batch, &batch.shards[*shard], target)).collect(),
                exclude: context.search.exclude.iter().map(ToString::to_string).collect(),
                changed_rows,
                timeout_ms: call.timeout_ms,
            };
            context.searcher.agents.term_statistics(call.url, &request, call.deadline).await
        });

        Ok(response.await?.filter(|response| response.tables.len() == shards.len()))
    }

    /// Returns the time that a busy server needs to scan the batch's shards at the given positions. A prefix
    /// counts as its whole table, and a table whose rows were not counted as empty.
    fn busy_scan_time(&self, shards: &[usize]) -> Duration {
        let cost_us: f64 = shards.iter().filter_map(|shard| self.batch.shards[*shard].plan.exact_cost_us).sum();

        Duration::from_micros(cost_us as u64) * agent::BUSY_SCAN_SLOWDOWN
    }

    fn without_indexes(&self, cause: FallbackReason) -> IndexPositions {
        IndexPositions { epoch: Epoch::default(), tables: vec![Err(cause); self.batch.shards.len()] }
    }
}

impl IndexPositions {
    /// Returns a copy in which the batch's shards at the given positions have no index.
    fn without(&self, shards: &[usize]) -> Self {
        let mut positions = self.clone();
        for shard in shards {
            positions.tables[*shard] = Err(FallbackReason::IndexUnavailable);
        }

        positions
    }
}

/// Returns the time limit for one attempt to avoid a stale index's counts.
fn stale_index_time(deadline: Instant) -> Duration {
    deadline.saturating_duration_since(Instant::now()).mul_f64(STALE_INDEX_TIME_SHARE)
}
