//! Counts this coordinator's writes per namespace and collection, to invalidate cached results.
//!
//! Names are hashed into a fixed array of counters. A write increments the counters of its
//! namespaces and of its collection. A result depends on the counters of the namespaces that it
//! searched, or on the collection's counter for a prefix or all-namespace search. A hash collision
//! can only cause a needless invalidation.
//!
//! A counter is *idle* unless a write is in progress or in doubt. A write increments its counters
//! before it is sent, so older results are invalid by the time it can be visible. A search that
//! begins while a counter is not idle may or may not see the write, so its result is not cached.
//! Every write ends before it is acknowledged. A result whose counters were idle before its fan-out
//! and have not changed since therefore includes all of this coordinator's writes.
//!
//! # Writes in doubt
//!
//! If no response arrives or the client disconnects, the write may still execute later: it, or its
//! cancellation, can be waiting in a socket buffer. The counter therefore stays non-idle for longer
//! than such a write can survive. The socket and statement timeouts bound that period, which is
//! passed to [`WriteCounters::new`].

use atoll_proto::{CollectionName, Namespace};
use std::hash::{BuildHasher, RandomState};
use std::sync::LazyLock;
use xxhash_rust::xxh3::Xxh3;

/// The number of counters, a power of two. 32,768 makes collisions rare and takes 768 KiB.
const COUNTER_SLOTS: u64 = 1 << 15;

/// A random hash seed per process. With a fixed seed, a tenant could choose a name that collides
/// with another tenant's, and observe when that tenant writes.
static SEED: LazyLock<u64> = LazyLock::new(|| RandomState::new().hash_one(COUNTER_SLOTS));

/// The write counters of one coordinator.
#[derive(Debug, Clone)]
pub struct WriteCounters {
    counters: Vec<WriteCounter>,
    late_write_window_ms: u64,
}

#[derive(Debug, Clone, Copy, Default)]
struct WriteCounter {
    writes_started: u64,
    /// The number of writes that have begun but not ended.
    in_progress: u32,
    /// The time from which no ended write can still take effect. It is in the future while a write
    /// is in doubt.
    idle_from_ms: u64,
}

/// The slots that a write increments or a result depends on, sorted and without duplicates.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CounterSet(Box<[u32]>);

/// The slots that a result depends on, each with its write count before the fan-out.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CounterSnapshot(Box<[(u32, u64)]>);

/// The outcome of a write, as far as the coordinator can determine it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WriteOutcome {
    /// The write committed, or definitely never will.
    Known,
    /// The write may have committed, or may still commit.
    Unknown,
}

impl CounterSet {
    /// Returns the counters that a write to these namespaces increments.
    pub fn for_write<'a>(collection: &CollectionName, namespaces: impl IntoIterator<Item = &'a str>) -> Self {
        let namespace_slots = namespaces.into_iter().map(|namespace| namespace_slot(collection, namespace));
        Self::new(namespace_slots.chain([collection_slot(collection)]).collect())
    }

    /// Returns the counters that a search of these namespaces depends on.
    pub fn for_namespaces(collection: &CollectionName, namespaces: &[Namespace]) -> Self {
        Self::new(namespaces.iter().map(|namespace| namespace_slot(collection, namespace.as_str())).collect())
    }

    /// Returns the counter that a prefix or all-namespace search depends on.
    pub fn for_collection(collection: &CollectionName) -> Self {
        Self::new(vec![collection_slot(collection)])
    }

    fn new(mut slots: Vec<u32>) -> Self {
        slots.sort_unstable();
        slots.dedup();
        Self(slots.into())
    }
}

impl CounterSnapshot {
    /// Returns the size of the snapshot's heap allocation.
    pub fn heap_bytes(&self) -> usize {
        size_of_val(&*self.0)
    }
}

impl WriteCounters {
    /// Creates idle counters. `late_write_window_ms` is the longest time for which a write with an
    /// unknown outcome can still take effect.
    pub fn new(late_write_window_ms: u64) -> Self {
        Self { counters: vec![WriteCounter::default(); COUNTER_SLOTS as usize], late_write_window_ms }
    }

    /// Records the start of a write. Must be called before any part of the write is sent.
    pub fn begin(&mut self, touched: &CounterSet) {
        for slot in &touched.0 {
            let counter = &mut self.counters[*slot as usize];
            counter.writes_started += 1;
            counter.in_progress += 1;
        }
    }

    /// Records the end of a write. Must be called once per `begin`, before the write is
    /// acknowledged.
    pub fn end(&mut self, touched: &CounterSet, outcome: WriteOutcome, now_ms: u64) {
        let resolved_ms = match outcome {
            WriteOutcome::Known => now_ms,
            WriteOutcome::Unknown => now_ms.saturating_add(self.late_write_window_ms),
        };

        for slot in &touched.0 {
            let counter = &mut self.counters[*slot as usize];
            debug_assert!(counter.in_progress > 0, "each write ends once, after it has begun");
            counter.in_progress -= 1;
            counter.idle_from_ms = counter.idle_from_ms.max(resolved_ms);
        }
    }

    /// Returns a snapshot for a search whose fan-out begins at or after `since_ms`. Returns `None`
    /// if any counter has not been idle since then, in which case the result must not be cached.
    pub fn snapshot_if_idle(&self, dependencies: &CounterSet, since_ms: u64) -> Option<CounterSnapshot> {
        let read_if_idle = |slot: &u32| {
            let WriteCounter { writes_started, in_progress, idle_from_ms } = self.counters[*slot as usize];
            (in_progress == 0 && idle_from_ms <= since_ms).then_some((*slot, writes_started))
        };

        dependencies.0.iter().map(read_if_idle).collect::<Option<_>>().map(CounterSnapshot)
    }

    /// Returns true if no write has begun on the snapshot's counters since it was taken.
    pub fn is_unchanged(&self, snapshot: &CounterSnapshot) -> bool {
        snapshot.0.iter().all(|(slot, writes_started)| self.counters[*slot as usize].writes_started == *writes_started)
    }
}

fn collection_slot(collection: &CollectionName) -> u32 {
    hash_to_slot(&[collection.as_str()])
}

fn namespace_slot(collection: &CollectionName, namespace: &str) -> u32 {
    hash_to_slot(&[collection.as_str(), namespace])
}

fn hash_to_slot(names: &[&str]) -> u32 {
    let mut hasher = Xxh3::with_seed(*SEED);
    for name in names {
        hasher.update(&(name.len() as u64).to_le_bytes());
        hasher.update(name.as_bytes());
    }
    (hasher.digest() % COUNTER_SLOTS) as u32
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    const LATE_WRITE_WINDOW_MS: u64 = 150_000;

    fn collection() -> CollectionName {
        CollectionName::parse("c").unwrap()
    }

    fn namespace_set(namespace: &str) -> CounterSet {
        CounterSet::for_namespaces(&collection(), &[Namespace::parse(namespace).unwrap()])
    }

    fn write_set(namespaces: &[&str]) -> CounterSet {
        CounterSet::for_write(&collection(), namespaces.iter().copied())
    }

    #[test]
    fn write_invalidates_its_namespaces_and_its_collection() {
        let mut counters = WriteCounters::new(LATE_WRITE_WINDOW_MS);
        let a = namespace_set("a");
        let b = namespace_set("b");
        let all = CounterSet::for_collection(&collection());
        let before = [&a, &b, &all].map(|set| counters.snapshot_if_idle(set, 0).unwrap());
        let touched = write_set(&["a", "a"]);
        counters.begin(&touched);
        assert_eq!([0, 1, 2].map(|i| counters.is_unchanged(&before[i])), [false, true, false]);
        assert_eq!([&a, &b, &all].map(|set| counters.snapshot_if_idle(set, 0).is_some()), [false, true, false]);
        counters.end(&touched, WriteOutcome::Known, 0);
        assert!(
            [&a, &b, &all]
                .iter()
                .all(|set| counters.snapshot_if_idle(set, 0).is_some_and(|snapshot| counters.is_unchanged(&snapshot)))
        );
        let other = CounterSet::for_collection(&CollectionName::parse("d").unwrap());
        assert_ne!(other, all);
    }

    #[test]
    fn result_concurrent_with_a_write_is_not_cacheable() {
        let mut counters = WriteCounters::new(LATE_WRITE_WINDOW_MS);
        let touched = write_set(&["a"]);
        // A write that begins after the snapshot invalidates it, whether or not the write has
        // ended.
        let snapshot = counters.snapshot_if_idle(&namespace_set("a"), 0).unwrap();
        counters.begin(&touched);
        assert!(!counters.is_unchanged(&snapshot));
        counters.end(&touched, WriteOutcome::Known, 0);
        assert!(!counters.is_unchanged(&snapshot));
        // With two concurrent writes, the counter is idle only after both have ended.
        counters.begin(&touched);
        counters.begin(&touched);
        counters.end(&touched, WriteOutcome::Known, 0);
        assert_eq!(counters.snapshot_if_idle(&namespace_set("a"), 0), None);
        counters.end(&touched, WriteOutcome::Known, 0);
        assert!(counters.snapshot_if_idle(&namespace_set("a"), 0).is_some());
    }

    #[test]
    fn result_from_before_a_write_ended_is_rejected() {
        let mut counters = WriteCounters::new(LATE_WRITE_WINDOW_MS);
        let touched = write_set(&["a"]);
        counters.begin(&touched);
        counters.end(&touched, WriteOutcome::Known, 1_000);
        assert_eq!(
            [999, 1_000].map(|since| counters.snapshot_if_idle(&namespace_set("a"), since).is_some()),
            [false, true]
        );
        assert!(counters.snapshot_if_idle(&namespace_set("b"), 0).is_some());
    }

    #[test]
    fn unknown_outcome_blocks_caching_for_the_late_write_window() {
        let mut counters = WriteCounters::new(LATE_WRITE_WINDOW_MS);
        let touched = write_set(&["a"]);
        counters.begin(&touched);
        counters.end(&touched, WriteOutcome::Unknown, 1_000);
        counters.begin(&touched);
        counters.end(&touched, WriteOutcome::Known, 2_000);
        assert_eq!(counters.snapshot_if_idle(&namespace_set("a"), 999 + LATE_WRITE_WINDOW_MS), None);
        assert!(counters.snapshot_if_idle(&namespace_set("a"), 1_000 + LATE_WRITE_WINDOW_MS).is_some());
    }
}
