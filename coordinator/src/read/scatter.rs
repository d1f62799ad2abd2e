//! Runs one query on each of many shards, in batches by worker.

use super::{EntryReader, ReadOptions};
use crate::routing::error::RequestError;
use crate::routing::scope::{CollectionScope, ShardTarget, reject_if_demoted};
use crate::routing::worker_span;
use crate::traces::WorkerService;
use atoll_fairness::MemorySize;
use atoll_postgres::pool::{ReservedRows, ShardError};
use atoll_postgres::sql::table_query::{self, MAX_PIPELINE_TABLES, TableQuery};
use atoll_proto::WorkerId;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use std::collections::{BTreeMap, BTreeSet};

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
        scope: &CollectionScope,
        queries: &[ShardQuery<'_, T>],
        options: &ReadOptions,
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
                running.push(async move { (self.run_batch(scope, queries, &batch, options).await, batch) });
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
        scope: &CollectionScope,
        queries: &[ShardQuery<'_, T>],
        batch: &[usize],
        options: &ReadOptions,
    ) -> Result<Vec<ReservedRows<T>>, RequestError> {
        let ShardQuery { target: first, query } = &queries[batch[0]];
        let deadline = options.deadline;

        if batch.len() == 1 {
            let read = |target: ShardTarget| async move {
                table_query::run(&target.pool, &[(&target.table, query)], deadline).await
            };
            return self.read_shard(scope, first, options, read).await;
        }

        let mut shards = Vec::new();
        let mut tables = Vec::new();
        for index in batch {
            let ShardQuery { target, query } = &queries[*index];
            shards.push(target.route.shard);
            tables.push((&target.table, query));
        }

        let read_error = |error: ShardError| first.read_error(error);
        first.check_not_superseded(&options.session, scope.routing.version).map_err(read_error)?;
        if batch.iter().any(|index| self.failover_waiter.has_route_changed(queries[*index].target)) {
            return Err(read_error(ShardError::Superseded { worker: first.pool.worker().to_owned() }));
        }

        let span = worker_span::for_shards(WorkerService::Postgres, "read", first, shards.into_iter());
        let rows = span.finish(table_query::run(&first.pool, &tables, deadline).await).map_err(read_error)?;

        let primary = first.is_primary().then(|| first.pool.clone());
        reject_if_demoted(primary, rows).map_err(read_error)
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
