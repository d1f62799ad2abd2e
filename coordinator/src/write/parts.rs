//! Divides a write into one *part* per shard, and routes a part again if resharding has replaced its
//! shard. A part is a set of [`Unit`]s that one transaction writes.

use super::merge_errors;
use crate::routing::error::RequestError;
use crate::routing::fan_out::limit_per_worker;
use crate::routing::scope::{CollectionScope, RoutingWatch, ShardTarget};
use crate::traces;
use atoll_core::consistency::CounterSet;
use atoll_core::routing::ShardRoute;
use atoll_core::routing::grants::AccessScope;
use atoll_core::routing::outcome_record::{Replay, Unit};
use atoll_postgres::pool::WorkerPools;
use atoll_postgres::sql::idempotency::IdempotentOutcome;
use atoll_proto::api::entry::EntryId;
use atoll_proto::types::shard_map::KEY_BUCKETS;
use atoll_proto::{Namespace, ShardId};
use futures::FutureExt;
use futures::future::join_all;
use std::collections::BTreeMap;
use std::sync::Arc;
use tracing::Instrument;

/// Tracks the unwritten parts of a write, and the routing snapshot that they were derived from.
pub(super) struct PartRouter<'a> {
    routing_watch: &'a RoutingWatch,
    workers: &'a WorkerPools,
    scope: CollectionScope,
    items: WriteItems<'a>,
    /// A namespace's parts are in bucket order.
    pending: Vec<Part>,
    limits_calls: bool,
}

/// The rows that a write applies to.
#[derive(Debug, Clone, Copy)]
pub(super) enum WriteItems<'a> {
    /// The units are indexes into this list.
    Entries(&'a [EntryId]),
    /// The units are key buckets.
    Namespace(&'a Namespace),
}

/// One shard's share of a write.
pub(super) struct Part {
    pub(super) target: ShardTarget,
    pub(super) units: Arc<[Unit]>,
    /// The write counters that invalidate the cached search results for these units.
    pub(super) counters: CounterSet,
}

/// The outcome of sending a part to its shard.
pub(super) enum PartOutcome<T> {
    Finished(IdempotentOutcome<T>),
    /// The shard was replaced, and no attempt had any effect.
    Resharded,
}

/// The final result of some units.
pub(super) struct PartResult<T> {
    pub(super) units: Arc<[Unit]>,
    /// One value per unit, or counts to add up.
    pub(super) values: Result<Vec<T>, RequestError>,
}

impl<'a> PartRouter<'a> {
    /// Routes all of `items` by the routing snapshot of `scope`.
    pub(super) fn new(
        routing_watch: &'a RoutingWatch,
        workers: &'a WorkerPools,
        scope: &CollectionScope,
        items: WriteItems<'a>,
    ) -> Result<Self, RequestError> {
        let unit_count = match items {
            WriteItems::Entries(ids) => ids.len(),
            WriteItems::Namespace(_) => KEY_BUCKETS as usize,
        };
        let units: Vec<Unit> = (0..).take(unit_count).collect();

        let mut router =
            Self { routing_watch, workers, scope: scope.clone(), items, pending: Vec::new(), limits_calls: true };
        router.pending = router.route(&units)?;
        Ok(router)
    }

    /// Starts all parts at once. The caller must limit its concurrent calls to the workers.
    pub(super) fn without_call_limit(self) -> Self {
        Self { limits_calls: false, ..self }
    }

    /// Returns true if every unit has a result.
    pub(super) fn is_done(&self) -> bool {
        self.pending.is_empty()
    }

    /// Returns the parts that have not been sent.
    pub(super) fn pending(&self) -> &[Part] {
        &self.pending
    }

    /// Writes all parts concurrently, and returns results that cover each unit once. Fails only if
    /// the collection was dropped.
    pub(super) async fn run<T, F: Future<Output = Result<PartOutcome<T>, RequestError>>>(
        mut self,
        write: impl Fn(Part) -> F,
    ) -> Result<Vec<PartResult<T>>, RequestError> {
        let mut results = Vec::new();
        // A further round follows only a change of the layout, or a replay of at least one unit.
        while !self.is_done() {
            let finished = self.run_next(usize::MAX, &write).await?;
            results.extend(finished);
        }
        Ok(results)
    }

    /// Writes the first `max_parts` pending parts concurrently. Their units become pending again if
    /// their shard was replaced, or if the shard replayed only the part's other units.
    pub(super) async fn run_next<T, F: Future<Output = Result<PartOutcome<T>, RequestError>>>(
        &mut self,
        max_parts: usize,
        write: impl Fn(Part) -> F,
    ) -> Result<Vec<PartResult<T>>, RequestError> {
        let mut sent_units = Vec::new();
        let mut writes = Vec::new();
        for part in self.pending.drain(..max_parts.min(self.pending.len())) {
            sent_units.push(part.units.clone());
            writes.push((part.target.pool.worker_id(), write(part)));
        }

        let writing = if self.limits_calls {
            join_all(limit_per_worker(writes)).left_future()
        } else {
            join_all(writes.into_iter().map(|(_, write)| Box::pin(write))).right_future()
        };
        let outcomes = writing.instrument(traces::phase("write")).await;

        let mut results = Vec::with_capacity(outcomes.len());
        let mut unwritten: Vec<Unit> = Vec::new();
        for (units, outcome) in sent_units.into_iter().zip(outcomes) {
            let values = match outcome {
                Ok(PartOutcome::Resharded) => {
                    unwritten.extend_from_slice(&units);
                    continue;
                }
                Ok(PartOutcome::Finished(IdempotentOutcome::Replayed(Replay { covered, values, missing }))) => {
                    unwritten.extend(missing);
                    results.push(PartResult { units: covered.into(), values: Ok(values) });
                    continue;
                }
                Ok(PartOutcome::Finished(IdempotentOutcome::Executed(values))) => Ok(values),
                Ok(PartOutcome::Finished(IdempotentOutcome::Rejected(errors))) => Err(RequestError::Invalid(errors)),
                Ok(PartOutcome::Finished(IdempotentOutcome::KeyReused)) => Err(RequestError::IdempotencyKeyReused),
                Err(error) => Err(error),
            };
            results.push(PartResult { units, values });
        }

        if !unwritten.is_empty() {
            self.reroute(unwritten)?;
        }

        Ok(results)
    }

    /// Routes `unwritten` and the pending parts' units by the latest routing table.
    fn reroute(&mut self, mut unwritten: Vec<Unit>) -> Result<(), RequestError> {
        for part in &self.pending {
            unwritten.extend_from_slice(&part.units);
        }
        unwritten.sort_unstable();

        self.scope = self.scope.refresh(self.routing_watch)?;
        self.pending = self.route(&unwritten)?;
        Ok(())
    }

    /// Groups `units` by shard.
    fn route(&self, units: &[Unit]) -> Result<Vec<Part>, RequestError> {
        debug_assert!(units.is_sorted_by(|a, b| a < b), "units are ascending, and none is routed twice");

        match self.items {
            WriteItems::Entries(ids) => self.route_entries(ids, units),
            WriteItems::Namespace(namespace) => self.route_buckets(namespace, units),
        }
    }

    fn route_entries(&self, ids: &[EntryId], units: &[Unit]) -> Result<Vec<Part>, RequestError> {
        let mut by_shard: BTreeMap<ShardId, (&ShardRoute, Vec<Unit>)> = BTreeMap::new();
        for unit in units {
            let id = &ids[*unit as usize];
            let route = self.scope.route(&id.namespace, id.key.as_str())?;
            let (_, indexes) = by_shard.entry(route.shard).or_insert_with(|| (route, Vec::new()));
            indexes.push(*unit);
        }

        let mut parts = Vec::new();
        for (route, indexes) in by_shard.into_values() {
            let namespaces = indexes.iter().map(|index| ids[*index as usize].namespace.as_str());
            let counters = CounterSet::for_write(&self.scope.name, namespaces);
            parts.push(self.new_part(route, indexes, counters));
        }

        Ok(parts)
    }

    fn route_buckets(&self, namespace: &Namespace, units: &[Unit]) -> Result<Vec<Part>, RequestError> {
        let mut parts = Vec::new();
        for route in self.scope.routes(AccessScope::Namespace(namespace))? {
            let range = route.range.buckets();
            let buckets: Vec<Unit> = units.iter().copied().filter(|bucket| range.contains(bucket)).collect();
            if buckets.is_empty() {
                continue;
            }

            let counters = CounterSet::for_write(&self.scope.name, [namespace.as_str()]);
            parts.push(self.new_part(route, buckets, counters));
        }

        parts.sort_by_key(|part| part.units[0]);
        Ok(parts)
    }

    fn new_part(&self, route: &ShardRoute, units: Vec<Unit>, counters: CounterSet) -> Part {
        Part { target: self.scope.shard_target(self.workers, route), units: units.into(), counters }
    }
}

/// Returns the items at the indexes `units`.
pub(super) fn select<'a, T>(items: &'a [T], units: &[Unit]) -> Vec<&'a T> {
    units.iter().map(|index| &items[*index as usize]).collect()
}

/// Adds up the counts of all parts. If only some parts failed, the error says so, so that the client
/// does not assume that nothing changed. `operation` names the request in that error.
pub(super) fn total_count(parts: Vec<PartResult<u64>>, operation: &'static str) -> Result<u64, RequestError> {
    let part_count = parts.len();
    let mut count = 0;
    let mut errors = Vec::new();
    for part in parts {
        match part.values {
            Ok(counts) => count += counts.iter().sum::<u64>(),
            Err(error) => errors.push(error),
        }
    }

    let any_succeeded = errors.len() < part_count;
    match merge_errors(errors, part_count) {
        None => Ok(count),
        Some(RequestError::ShardsFailed { failures, total, cause }) if any_succeeded => {
            Err(RequestError::PartialWrite { operation, changed: count, failures, total, untried: 0, cause })
        }
        Some(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use atoll_postgres::pool::ShardError;
    use atoll_proto::api::problem::{FailureReason, ProblemCode, ShardFailure};

    fn total(results: Vec<Result<Vec<u64>, RequestError>>) -> Result<u64, RequestError> {
        let part = |values| PartResult { units: Vec::new().into(), values };
        total_count(results.into_iter().map(part).collect(), "delete")
    }

    #[test]
    fn counts_of_all_parts_are_added() {
        assert_eq!(total(vec![Ok(vec![1, 2]), Ok(vec![]), Ok(vec![4])]).unwrap(), 7);
    }

    #[test]
    fn partial_delete_is_not_reported_as_rejected() {
        let failure = || ShardFailure { shard: ShardId(1), group: "g".to_owned(), reason: FailureReason::Overloaded };
        let cause = || Box::new(ShardError::Overloaded { worker: "w".to_owned() });
        let rejected = || RequestError::ShardsFailed { failures: vec![failure()], total: 1, cause: cause() };
        assert_eq!(total(vec![Err(rejected())]).unwrap_err().to_problem().code, ProblemCode::Overloaded);
        let problem = total(vec![Ok(vec![1]), Err(rejected()), Ok(vec![0])]).unwrap_err().to_problem();
        assert_eq!((problem.code, problem.failures.len()), (ProblemCode::ShardUnavailable, 1));
        assert!(problem.detail.contains("the delete failed on 1 of 3 shards"), "{}", problem.detail);
        let mut stopped = total(vec![Ok(vec![3]), Err(rejected())]).unwrap_err();
        if let RequestError::PartialWrite { untried, .. } = &mut stopped {
            *untried = 6;
        }
        assert_eq!(
            stopped.to_problem().detail,
            "the delete failed on 1 of 8 shards and was not tried on 6; it changed 3 entries on the others; retry \
             it unchanged"
        );
        let unknown = total(vec![Ok(vec![1]), Err(RequestError::OutcomeUnknown { cause: cause() })]);
        assert_eq!(unknown.unwrap_err().to_problem().code, ProblemCode::WriteOutcomeUnknown);
    }
}
