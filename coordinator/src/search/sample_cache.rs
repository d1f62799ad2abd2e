//! A stale-while-revalidate cache of table samples, refreshed in the background.
//!
//! A sample is loaded on first use, and reloaded on the first use after it expires. It expires
//! sooner if its table's size changes. Searches never wait: they plan with the old sample or with
//! none, so a failed load is harmless. Loads are limited in number and are not queued, because
//! searches have priority. An evicted sample leaves its slot behind, so that it is not reloaded
//! immediately.

use crate::routing::scope::{CollectionScope, ShardTarget};
use atoll_postgres::pool::ShardError;
use atoll_proto::{CatalogVersion, error_chain};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio::time::Instant;

/// Maximum number of slots, including those without a sample.
const MAX_TABLES: usize = 4_096;
/// Timeout for reading a table's sample.
const LOAD_TIMEOUT: Duration = Duration::from_secs(5);

/// The cache's expiry times and limits.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SampleCacheConfig {
    /// Identifies the cache in log messages.
    pub(crate) name: &'static str,
    /// The age at which a sample is reloaded.
    pub(super) ttl: Duration,
    /// Replaces `ttl` if the table's row count changed by more than 25 %, there is no sample, or
    /// the last load failed.
    pub(super) short_ttl: Duration,
    /// The limit on the total size. The least recently used samples are evicted first.
    pub(super) max_bytes: usize,
    pub(super) max_concurrent_loads: usize,
}

/// Caches one value of type `T` per table.
#[derive(Debug)]
pub(crate) struct SampleCache<T> {
    config: SampleCacheConfig,
    tables: Mutex<HashMap<TableKey, SampleSlot<T>>>,
    load_permits: Arc<Semaphore>,
}

/// The catalog version of the collection's last change, and the table's name. The version
/// distinguishes a collection that was recreated under the same name.
type TableKey = (CatalogVersion, String);

#[derive(Debug)]
struct SampleSlot<T> {
    /// The sample and its size in bytes.
    value: Option<(Arc<T>, usize)>,
    /// The table's row count when the last load started.
    table_rows: u64,
    load_started_at: Instant,
    /// True if the last load failed, so that `value` predates `load_started_at`.
    load_failed: bool,
    last_used_at: Instant,
}

impl<T: Send + Sync + 'static> SampleCache<T> {
    pub(crate) fn new(config: SampleCacheConfig) -> Arc<Self> {
        Arc::new(Self {
            config,
            tables: Mutex::default(),
            load_permits: Arc::new(Semaphore::new(config.max_concurrent_loads)),
        })
    }

    /// Returns a table's cached value, even if it has expired. Starts a background load if the
    /// value is missing or expired and a permit is free.
    ///
    /// `load` receives a deadline, and returns the value with its size in bytes, or `None` to leave
    /// the table without one.
    pub(crate) fn get_or_refresh<F>(
        self: &Arc<Self>,
        scope: &CollectionScope,
        target: &ShardTarget,
        table_rows: u64,
        load: impl FnOnce(ShardTarget, Instant) -> F,
    ) -> Option<Arc<T>>
    where
        F: Future<Output = Result<Option<(T, usize)>, ShardError>> + Send + 'static,
    {
        let key = (scope.collection.changed_at, target.table.quoted());
        let now = Instant::now();

        let mut tables = self.tables.lock();
        let mut value = None;
        if let Some(slot) = tables.get_mut(&key) {
            slot.last_used_at = now;
            value = slot.value.clone();
            if slot.is_fresh(&self.config, table_rows, now) {
                return value.map(|(value, _)| value);
            }
        }

        let stale_value = value.as_ref().map(|(value, _)| value.clone());
        let Ok(permit) = self.load_permits.clone().try_acquire_owned() else { return stale_value };
        let slot = SampleSlot { value, table_rows, load_started_at: now, load_failed: false, last_used_at: now };
        tables.insert(key.clone(), slot);
        drop(tables);

        let cache = self.clone();
        let load_future = load(target.clone(), now + LOAD_TIMEOUT);
        tokio::spawn(async move {
            match load_future.await {
                Ok(value) => cache.store(&key, value),
                Err(error) => {
                    let error = error_chain(&error);
                    tracing::debug!(
                        error,
                        table = key.1,
                        cache = cache.config.name,
                        "failed to load a table sample; will retry"
                    );
                    cache.mark_failed(&key);
                }
            }
            drop(permit);
        });

        stale_value
    }

    fn store(&self, key: &TableKey, value: Option<(T, usize)>) {
        let mut tables = self.tables.lock();
        if let Some(slot) = tables.get_mut(key) {
            slot.value = value.map(|(value, bytes)| (Arc::new(value), bytes));
        }

        evict(&mut tables, self.config.max_bytes);
    }

    fn mark_failed(&self, key: &TableKey) {
        let mut tables = self.tables.lock();
        if let Some(slot) = tables.get_mut(key) {
            slot.load_failed = true;
        }
    }
}

impl<T> SampleSlot<T> {
    fn is_fresh(&self, config: &SampleCacheConfig, table_rows: u64, now: Instant) -> bool {
        let size_changed = self.table_rows.abs_diff(table_rows) > self.table_rows / 4;
        let use_short_ttl = size_changed || self.load_failed || self.value.is_none();
        let ttl = if use_short_ttl { config.short_ttl } else { config.ttl };

        now.saturating_duration_since(self.load_started_at) < ttl
    }
}

/// Drops the least recently used samples until the rest fit in `max_bytes`, then the least recently
/// used slots beyond `MAX_TABLES`.
fn evict<T>(tables: &mut HashMap<TableKey, SampleSlot<T>>, max_bytes: usize) {
    let mut bytes: usize = tables.values().flat_map(|slot| &slot.value).map(|(_, bytes)| bytes).sum();
    while bytes > max_bytes {
        let oldest = tables.values_mut().filter(|slot| slot.value.is_some()).min_by_key(|slot| slot.last_used_at);
        let Some((_, freed)) = oldest.and_then(|slot| slot.value.take()) else { break };
        bytes -= freed;
    }

    while tables.len() > MAX_TABLES {
        let oldest = tables.iter().min_by_key(|(_, slot)| slot.last_used_at).map(|(key, _)| key.clone());
        if oldest.and_then(|key| tables.remove(&key)).is_none() {
            break;
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    const CONFIG: SampleCacheConfig = SampleCacheConfig {
        name: "test",
        ttl: Duration::from_secs(60),
        short_ttl: Duration::from_secs(2),
        max_bytes: 1_000,
        max_concurrent_loads: 1,
    };

    fn test_slot(bytes: Option<usize>, load_started_at: Instant) -> SampleSlot<()> {
        let value = bytes.map(|bytes| (Arc::new(()), bytes));
        SampleSlot { value, table_rows: 1_000, load_started_at, load_failed: false, last_used_at: load_started_at }
    }

    fn table_key(i: usize) -> TableKey {
        (CatalogVersion(1), format!("t{i}"))
    }

    #[test]
    fn sample_expires_by_age_or_table_size_change() {
        let started = Instant::now();
        let is_fresh = |bytes, rows, after| test_slot(bytes, started).is_fresh(&CONFIG, rows, started + after);
        let second = Duration::from_secs(1);
        assert!(is_fresh(Some(1), 1_000, CONFIG.ttl - second) && !is_fresh(Some(1), 1_000, CONFIG.ttl));
        for rows in [750, 1_250] {
            assert!(is_fresh(Some(1), rows, CONFIG.ttl - second), "{rows}");
        }
        for rows in [700, 1_300] {
            assert!(is_fresh(Some(1), rows, second) && !is_fresh(Some(1), rows, CONFIG.short_ttl), "{rows}");
        }
        assert!(is_fresh(None, 1_000, second) && !is_fresh(None, 1_000, CONFIG.short_ttl));
    }

    #[test]
    fn failed_refresh_keeps_old_sample_and_retries_soon() {
        let cache = SampleCache::new(CONFIG);
        let started = Instant::now();
        cache.tables.lock().insert(table_key(0), test_slot(Some(1), started));
        cache.mark_failed(&table_key(0));
        cache.mark_failed(&table_key(1));
        let tables = cache.tables.lock();
        let is_fresh = |after| tables[&table_key(0)].is_fresh(&CONFIG, 1_000, started + after);
        assert!(is_fresh(Duration::from_secs(1)) && !is_fresh(CONFIG.short_ttl));
        assert!(tables[&table_key(0)].value.is_some() && tables.len() == 1, "the old sample must remain in use");
    }

    #[test]
    fn eviction_drops_lru_samples_but_keeps_their_slots() {
        let now = Instant::now();
        let entry = |i: usize| (table_key(i), test_slot(Some(400), now + Duration::from_secs(i as u64)));
        let mut tables: HashMap<TableKey, SampleSlot<()>> = (0..4).map(entry).collect();
        evict(&mut tables, CONFIG.max_bytes);
        let is_cached = |i| tables[&table_key(i)].value.is_some();
        assert_eq!([is_cached(0), is_cached(1), is_cached(2), is_cached(3)], [false, false, true, true]);
    }

    #[test]
    fn slot_count_is_bounded() {
        let now = Instant::now();
        let entry = |i: usize| (table_key(i), test_slot(None, now + Duration::from_millis(i as u64)));
        let mut tables: HashMap<TableKey, SampleSlot<()>> = (0..MAX_TABLES + 3).map(entry).collect();
        evict(&mut tables, CONFIG.max_bytes);
        assert_eq!(tables.len(), MAX_TABLES);
        assert!(!tables.contains_key(&table_key(2)) && tables.contains_key(&table_key(3)));
    }
}
