//! Tests of dividing a read among shards, and of restarting it after resharding.
#![allow(clippy::unwrap_used)]

use super::*;
use atoll_core::catalog::{ReshardedShard, testing};
use atoll_core::routing::RoutingTable;
use atoll_core::routing::grants::NamespaceGrant;
use atoll_postgres::pool::ShardError;
use atoll_proto::CatalogVersion;
use atoll_proto::types::shard_map::ShardRange;
use std::cell::Cell;
use std::future::ready;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// Returns the initial layout of 4 shards, except that the namespace `large` is spread over the
/// shards in `dedicated`. The first of those IDs is also the layout version.
pub(crate) fn routing_table(dedicated: &[u32]) -> Arc<RoutingTable> {
    let mut catalog = testing::two_groups(&["w1", "w2"]);
    if let Some(first) = dedicated.first() {
        let shared = catalog.shard_map(None).ring_shard_of("large").unwrap();
        let ranges = ShardRange::spread(&"large".parse().unwrap(), dedicated.len() as u32);
        let targets = dedicated.iter().copied().map(ShardId).zip(ranges);
        let (placement, changed_at) = (catalog.placements[&shared], CatalogVersion(u64::from(*first)));
        for (shard, range) in targets.chain([(shared, ShardRange::initial(shared))]) {
            catalog.placements.insert(shard, placement);
            catalog.layout.resharded.insert(shard, ReshardedShard { range, changed_at });
        }
    }
    Arc::new(RoutingTable::new(Arc::new(catalog), None))
}

fn resolve(routing_watch: &RoutingWatch) -> CollectionScope {
    let name = routing_watch.borrow().catalog.collections.values().next().unwrap().name.clone();
    CollectionScope::resolve(routing_watch, &name, &NamespaceGrant::unrestricted()).unwrap()
}

fn missing_table() -> RequestError {
    let cause = Box::new(ShardError::Stale { worker: "w1".to_owned() });
    RequestError::ShardsFailed { failures: Vec::new(), total: 1, cause }
}

/// Returns the number of attempts of a read that always fails. Each attempt publishes the next
/// of `layouts`, if there is one.
async fn count_attempts(layouts: &[&[u32]], error: fn() -> RequestError, timeout: Duration) -> usize {
    let (sender, routing_watch) = watch::channel(routing_table(&[]));
    let attempts = Cell::new(0);
    let read = |scope: CollectionScope| {
        assert_eq!(scope.routing.layout_version, sender.borrow().layout_version);
        if let Some(dedicated) = layouts.get(attempts.replace(attempts.get() + 1)) {
            sender.send_replace(routing_table(dedicated));
        }
        ready(Err::<(), _>(error()))
    };
    let (scope, deadline) = (resolve(&routing_watch), Instant::now() + timeout);
    assert!(read_in_one_layout(&routing_watch, &scope, deadline, read).await.is_err());
    attempts.get()
}

#[tokio::test(start_paused = true)]
async fn failed_read_restarts_once_for_each_new_layout() {
    let timeout = Duration::from_secs(1);
    assert_eq!(count_attempts(&[], missing_table, timeout).await, 1);
    assert_eq!(count_attempts(&[&[6, 9], &[10]], missing_table, timeout).await, 3);
    assert_eq!(count_attempts(&[&[6, 9]], missing_table, Duration::ZERO).await, 1, "the deadline has passed");
    assert_eq!(count_attempts(&[&[6, 9]], || RequestError::EntryNotFound, timeout).await, 1, "no shard failed");
}

#[test]
fn spread_namespace_is_read_from_each_of_its_shards() {
    let scope = resolve(&watch::channel(routing_table(&[6, 9])).1);
    let (large, small): (Namespace, Namespace) = ("large".parse().unwrap(), "small".parse().unwrap());
    let parts = split_scope_by_shard(&scope, &SearchScope::Namespaces(vec![large, small.clone()])).unwrap();
    let parts = parts.iter().map(|(route, part)| (route.shard.0, part.contains("large"), part.contains("small")));
    let shared = scope.route(&small, "key").unwrap().shard.0;
    assert_eq!(parts.collect::<Vec<_>>(), [(shared, false, true), (6, true, false), (9, true, false)]);
    assert_eq!(split_scope_by_shard(&scope, &SearchScope::All).unwrap().len(), 6);
}
