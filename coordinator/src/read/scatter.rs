//! Runs one query on each of many shards, in batches by worker.

use super::{EntryReader, ReadContext};
use crate::routing::error::RequestError;
use crate::routing::replicas::ReplicaPreference;
use crate::routing::scope::ShardTarget;
use crate::routing::worker_span;
use crate::traces::WorkerService;
use atoll_fairness::MemorySize;
use atoll_postgres::pool::{ReservedRows, ShardError};
use atoll_postgres::sql::table_query::{self, MAX_PIPELINE_TABLES, TableQuery};
use atoll_proto::WorkerId;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use std::collections::{BTreeMap, BTreeSet};
use tokio::time::Instant;

/// Bounds the connections that one request takes, and the results that it holds in memory.
pub(super) const MAX_CONCURRENT_BATCHES: usize = 8;

/// The query for one shard.
pub(super) struct ShardQuery<'a, T> {
    pub(super) target: &'a ShardTarget,
    pub(super) query: TableQuery<'a, T>,
}

impl EntryReader {
    /// Runs the queries, and passes each one's index and rows to `merge` as they arrive. The first error
    /// cancels the other queries.
    pub(super) async fn scatter<T: MemorySize>(
        &self,
        queries: &[ShardQuery<'_, T>],
        context: &ReadContext<'_>,
        mut merge: impl FnMut(usize, ReservedRows<T>),
    ) -> Result<(), RequestError> {
        let workers: Vec<WorkerId> = queries.iter().map(|shard| shard.target.pool.worker_id()).collect();
        let mut batches = plan_batches(&workers);
        let mut has_large_batches = batches.len() < queries.len();
        let mut unread: BTreeSet<usize> = (0..queries.len()).collect();
        let mut running = FuturesUnordered::new();

        loop {
            while running.len() < MAX_CONCURRENT_BATCHES
                && let Some(batch) = batches.pop()
            {
                running.push(async move { (self.run_batch(queries, &batch, context).await, batch) });
            }

            let Some((result, batch)) = running.next().await else { return Ok(()) };
            match result {
                Ok(rows) => {
                    for (index, rows) in batch.into_iter().zip(rows) {
                        unread.remove(&index);
                        merge(index, rows);
                    }
                }
                // The other batches hold the memory too, so all of them make way for single queries.
                Err(error) if has_large_batches && error.memory_error().is_some() => {
                    running.clear();
                    batches = unread.iter().map(|index| vec![*index]).collect();
                    has_large_batches = false;
                }
                Err(error) if batch.len() == 1 => return Err(error),
                // A single query follows a move or a failover, and names the shard that fails.
                Err(_) => batches.extend(batch.into_iter().map(|index| vec![index])),
            }
        }
    }

    async fn run_batch<T: MemorySize>(
        &self,
        queries: &[ShardQuery<'_, T>],
        batch: &[usize],
        context: &ReadContext<'_>,
    ) -> Result<Vec<ReservedRows<T>>, RequestError> {
        let ShardQuery { target: first, query } = &queries[batch[0]];
        let deadline = context.deadline;

        if batch.len() == 1 {
            let read = |target: ShardTarget, tracking| async move {
                table_query::run(&target.pool, &[(&target.table, query)], tracking, deadline).await
            };
            return context.read_shard(first, read).await;
        }

        let targets = || batch.iter().map(|index| queries[*index].target);
        let tables: Vec<_> =
            batch.iter().map(|index| (&queries[*index].target.table, &queries[*index].query)).collect();
        let tables = &tables;

        // Only a single query follows its shard. After a move, a lagging standby may still have the old table.
        let read = |replica: ShardTarget, tracking| async move {
            let stale_batch = || ShardError::StaleBatch { worker: replica.pool.worker().to_owned() };
            let has_changed = |target: &ShardTarget| self.failover_waiter.has_route_changed(target);
            if targets().any(has_changed) {
                return Err(stale_batch());
            }

            let shards = targets().map(|target| target.route.shard);
            let span = worker_span::for_shards(WorkerService::Postgres, "read", &replica, shards);
            match span.finish(table_query::run(&replica.pool, tables, tracking, deadline).await) {
                Err(ShardError::Stale { .. }) => Err(stale_batch()),
                result => result,
            }
        };

        let started = Instant::now();
        let (replica, result) = context.replicas.read(first, ReplicaPreference::Any, deadline, read).await;
        let rows = result.map_err(|error| replica.read_error(error))?;

        for target in targets() {
            self.latency.record(target, started);
        }
        Ok(rows)
    }
}

/// Groups the indexes of `workers` into batches of one worker each.
///
/// A batch runs on one backend, so the batches are only as large as needed to run all at once.
/// Consecutive batches go to different workers.
fn plan_batches(workers: &[WorkerId]) -> Vec<Vec<usize>> {
    let batch_size = workers.len().div_ceil(MAX_CONCURRENT_BATCHES).clamp(1, MAX_PIPELINE_TABLES);

    let mut by_worker = BTreeMap::<WorkerId, Vec<usize>>::new();
    for (index, worker) in workers.iter().enumerate() {
        by_worker.entry(*worker).or_default().push(index);
    }

    let mut batches: Vec<_> = by_worker.values().flat_map(|indexes| indexes.chunks(batch_size).enumerate()).collect();
    batches.sort_by_key(|(turn, _)| *turn);
    batches.into_iter().map(|(_, batch)| batch.to_vec()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn round_robin(shards: u64) -> Vec<WorkerId> {
        (0..shards).map(|shard| WorkerId(shard % 3)).collect()
    }

    #[test]
    fn few_shards_are_read_in_parallel() {
        assert_eq!(plan_batches(&round_robin(8)).len(), 8);
        assert!(plan_batches(&[]).is_empty());
    }

    #[test]
    fn many_shards_are_batched_by_worker() {
        let workers = round_robin(334);
        let batches = plan_batches(&workers);

        assert_eq!(batches.len(), 21);
        assert!(batches.iter().all(|batch| batch.iter().all(|index| workers[*index] == workers[batch[0]])));
        assert_ne!(workers[batches[0][0]], workers[batches[1][0]]);

        let mut indexes = batches.concat();
        indexes.sort_unstable();
        assert_eq!(indexes, Vec::from_iter(0..334));
    }
}
