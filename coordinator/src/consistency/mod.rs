//! Tracks whether a cached result is fresh enough to serve, using this coordinator's write counters
//! and each group's visible LSN.
//!
//! The rules are in [`atoll_core::consistency`]. This module adds the clock and the locking.
//!
//! A write counter changes whenever this coordinator writes to the data that it covers. Every write
//! below a group's visible LSN is visible to new reads. A cache validator is a snapshot of both.

use atoll_core::consistency::{
    CacheValidator, CounterSet, GroupPosition, SessionToken, VisibleLsnTracker, VisibleLsns, WriteCounters,
    WriteOutcome,
};
use atoll_proto::{CatalogVersion, GroupId};
use parking_lot::{Mutex, MutexGuard};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// A handle to the write counters and visible LSNs, shared by the write path, the search path and
/// the agent status cache.
#[derive(Debug, Clone)]
pub struct FreshnessTracker(Arc<TrackerState>);

#[derive(Debug)]
struct TrackerState {
    write_counters: Mutex<WriteCounters>,
    visible_lsns: Mutex<VisibleLsnTracker>,
    started_at: Instant,
}

/// Marks a write as in progress until the guard is dropped.
///
/// If the guard is dropped without a call to [`Self::mark_outcome_known`], for example because the
/// request was cancelled, the write's outcome is recorded as unknown.
#[derive(Debug)]
pub struct WriteGuard {
    freshness: FreshnessTracker,
    touched: CounterSet,
    outcome: WriteOutcome,
}

impl FreshnessTracker {
    /// Creates an empty tracker. `late_write_window` is how long a write with an unknown outcome
    /// may still take effect.
    pub fn new(late_write_window: Duration) -> Self {
        let late_write_window_ms = u64::try_from(late_write_window.as_millis()).unwrap_or(u64::MAX);
        let write_counters = Mutex::new(WriteCounters::new(late_write_window_ms));

        let state = TrackerState { write_counters, visible_lsns: Mutex::default(), started_at: Instant::now() };
        Self(Arc::new(state))
    }

    /// Registers a write that affects the `touched` counters. Must be called before any part of the
    /// write is sent.
    pub fn begin_write(&self, touched: CounterSet) -> WriteGuard {
        self.write_counters().begin(&touched);
        WriteGuard { freshness: self.clone(), touched, outcome: WriteOutcome::Unknown }
    }

    /// Returns the cache validator for a result. Must be called just before the fan-out to
    /// `groups`.
    ///
    /// Returns `None` if the result must not be cached, because a write to one of its
    /// `dependencies` is in progress or may still take effect.
    pub fn validator(
        &self,
        dependencies: &CounterSet,
        catalog: CatalogVersion,
        groups: impl IntoIterator<Item = GroupId>,
    ) -> Option<CacheValidator> {
        let visible_lsns = self.visible_lsns().snapshot(catalog, groups);
        let counters = self.write_counters().snapshot_if_idle(dependencies, self.now_ms())?;
        Some(CacheValidator { counters, visible_lsns })
    }

    /// Returns the cache validator for a result from another coordinator, whose fan-out began no
    /// earlier than `fan_out_start`.
    ///
    /// Returns `None` if the result may be missing a write that this coordinator acknowledged. That
    /// includes any fan-out from before this process started, since earlier writes are not tracked.
    pub fn validator_since(
        &self,
        dependencies: &CounterSet,
        visible_lsns: VisibleLsns,
        fan_out_start: Instant,
    ) -> Option<CacheValidator> {
        let fan_out_start_ms = fan_out_start.checked_duration_since(self.0.started_at)?.as_millis() as u64;

        // Subtract 1 ms, because a write that ended in the same millisecond may have ended after
        // the fan-out began.
        let idle_since_ms = fan_out_start_ms.checked_sub(1)?;
        let counters = self.write_counters().snapshot_if_idle(dependencies, idle_since_ms)?;
        Some(CacheValidator { counters, visible_lsns })
    }

    /// Returns true if a result with this validator may be cached, or served to a request with
    /// `token`.
    pub fn is_valid(&self, validator: &CacheValidator, token: &SessionToken) -> bool {
        validator.is_valid(&self.write_counters(), token)
    }

    /// Records that every write to `group` below `position` is visible to reads that start from now
    /// on.
    pub fn record_visible_lsn(&self, group: GroupId, position: GroupPosition) {
        self.visible_lsns().advance(group, position);
    }

    fn write_counters(&self) -> MutexGuard<'_, WriteCounters> {
        self.0.write_counters.lock()
    }

    fn visible_lsns(&self) -> MutexGuard<'_, VisibleLsnTracker> {
        self.0.visible_lsns.lock()
    }

    fn now_ms(&self) -> u64 {
        self.0.started_at.elapsed().as_millis() as u64
    }
}

impl WriteGuard {
    /// Ends the write with a known outcome: it has committed, or it never will.
    pub fn mark_outcome_known(mut self) {
        self.outcome = WriteOutcome::Known;
    }
}

impl Drop for WriteGuard {
    fn drop(&mut self) {
        let now_ms = self.freshness.now_ms();
        self.freshness.write_counters().end(&self.touched, self.outcome, now_ms);
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use atoll_proto::CollectionName;

    #[test]
    fn write_with_unknown_outcome_prevents_caching() {
        let freshness = FreshnessTracker::new(Duration::from_secs(1));
        let collection = CollectionName::parse("c").unwrap();
        let validator = || freshness.validator(&CounterSet::for_collection(&collection), CatalogVersion(1), []);
        let write = || freshness.begin_write(CounterSet::for_write(&collection, ["n"]));
        let before = validator().unwrap();
        let guard = write();
        assert!(validator().is_none() && !freshness.is_valid(&before, &SessionToken::default()));
        guard.mark_outcome_known();
        let between = validator().unwrap();
        assert!(freshness.is_valid(&between, &SessionToken::default()));
        drop(write());
        assert!(validator().is_none() && !freshness.is_valid(&between, &SessionToken::default()));
    }

    #[test]
    fn shared_result_must_postdate_startup_and_last_write() {
        let before_start = Instant::now();
        let freshness = FreshnessTracker::new(Duration::from_secs(1));
        let collection = CollectionName::parse("c").unwrap();
        let accepts = |fan_out_start| {
            let visible_lsns = VisibleLsns { catalog: CatalogVersion(1), groups: Box::default() };
            freshness.validator_since(&CounterSet::for_collection(&collection), visible_lsns, fan_out_start).is_some()
        };
        assert!(!accepts(before_start), "a previous process may have written since");
        while freshness.now_ms() == 0 {}
        let fan_out_start = Instant::now();
        assert!(accepts(fan_out_start));
        freshness.begin_write(CounterSet::for_write(&collection, ["n"])).mark_outcome_known();
        assert!(!accepts(fan_out_start) && accepts(Instant::now() + Duration::from_millis(1)));
    }
}
