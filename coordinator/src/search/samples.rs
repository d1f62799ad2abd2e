//! Estimates selectivity from random samples of table rows. The planner uses the estimates for
//! filtered searches and for searches of part of a table.

use super::sample_cache::{SampleCache, SampleCacheConfig};
use crate::routing::scope::{CollectionScope, ShardTarget};
use atoll_core::filter::Expr;
use atoll_core::search::sample::TableSample;
use atoll_core::search::selectivity::SelectivityEstimate;
use atoll_postgres::sql::sample;
use atoll_proto::api::key_scope::KeyNamespaces;
use lru::LruCache;
use parking_lot::Mutex;
use std::cell::OnceCell;
use std::hash::{BuildHasher, RandomState};
use std::num::NonZeroUsize;
use std::sync::Arc;
use std::time::Duration;

/// The TTLs are short because a sample loses accuracy with age, and sampling takes only
/// milliseconds.
const CACHE_CONFIG: SampleCacheConfig = SampleCacheConfig {
    name: "sample",
    ttl: Duration::from_secs(60),
    short_ttl: Duration::from_secs(2),
    max_bytes: 128 << 20,
    max_concurrent_loads: 2,
};
/// The number of filters whose estimates are cached per sample.
const MAX_CACHED_FILTERS: NonZeroUsize = NonZeroUsize::new(32).expect("32 is not zero");

/// This coordinator's samples of all tables.
#[derive(Debug)]
pub(crate) struct TableSamples {
    cache: Arc<SampleCache<CachedSample>>,
    hasher: RandomState,
}

/// Evaluates one search's filter, if it has one, against the samples of its shards.
pub(crate) struct SelectivityEstimator<'a> {
    samples: &'a TableSamples,
    filter: Option<&'a Expr>,
    /// The namespaces that the API key may access. `None` if it may access all.
    visible_namespaces: Option<&'a KeyNamespaces>,
    /// The key into `CachedSample::estimates`, computed on first use.
    hash: OnceCell<u64>,
}

/// A sample and the estimates for its most recent filters. Applications use few distinct filters,
/// and evaluating one is the most expensive step of planning.
#[derive(Debug)]
struct CachedSample {
    sample: TableSample,
    /// Keyed by a hash of the filter and the visible namespaces, because a filter can be 1 MB. Like
    /// a stale sample, a collision costs only time.
    estimates: Mutex<LruCache<u64, Arc<SelectivityEstimate>>>,
}

impl TableSamples {
    pub(crate) fn new() -> Arc<Self> {
        Arc::new(Self { cache: SampleCache::new(CACHE_CONFIG), hasher: RandomState::new() })
    }

    /// Returns an estimator for one search. It considers only rows in `visible_namespaces`, or all
    /// rows if `None`.
    pub(super) fn estimator<'a>(
        &'a self,
        filter: Option<&'a Expr>,
        visible_namespaces: Option<&'a KeyNamespaces>,
    ) -> SelectivityEstimator<'a> {
        SelectivityEstimator { samples: self, filter, visible_namespaces, hash: OnceCell::new() }
    }
}

impl SelectivityEstimator<'_> {
    /// Returns the estimate for a table, or `None` if the table has no sample yet.
    pub(crate) fn estimate(
        &self,
        scope: &CollectionScope,
        target: &ShardTarget,
        table_rows: u64,
    ) -> Option<Arc<SelectivityEstimate>> {
        let cached = self.samples.cache.get_or_refresh(scope, target, table_rows, |target, deadline| async move {
            let table_sample = sample::sample_table(&target.pool, &target.table, table_rows, deadline).await?;
            let bytes = table_sample.bytes(MAX_CACHED_FILTERS.get());
            Ok(Some((CachedSample::new(table_sample), bytes)))
        })?;

        Some(self.evaluate(&cached))
    }

    fn evaluate(&self, cached: &CachedSample) -> Arc<SelectivityEstimate> {
        let hash = *self.hash.get_or_init(|| self.samples.hasher.hash_one((self.filter, self.visible_namespaces)));
        let estimates = || cached.estimates.lock();

        if let Some(estimate) = estimates().get(&hash) {
            return estimate.clone();
        }

        let is_visible = |name: &str| self.visible_namespaces.is_none_or(|visible| visible.contains(name));
        let estimate = Arc::new(cached.sample.evaluate(self.filter, is_visible));
        estimates().put(hash, estimate.clone());
        estimate
    }
}

impl CachedSample {
    fn new(sample: TableSample) -> Self {
        Self { sample, estimates: Mutex::new(LruCache::new(MAX_CACHED_FILTERS)) }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use atoll_core::filter::Predicate;
    use atoll_core::search::sample::SampledRow;

    #[test]
    fn estimate_is_cached_per_filter_and_grant() {
        let row = |name: &str| SampledRow {
            value: None,
            namespace: name.to_owned(),
            key: name.to_owned(),
            metadata: serde_json::Map::new(),
            tags: Vec::new(),
            created_micros: 0,
            updated_micros: 0,
        };
        let cached = CachedSample::new(TableSample::new(vec![row("a"), row("a"), row("b")], Vec::new()));
        let samples = TableSamples::new();
        let estimate_for = |key: &str, visible_namespaces| {
            samples
                .estimator(Some(&Expr::Predicate(Predicate::KeyPrefix(key.to_owned()))), visible_namespaces)
                .evaluate(&cached)
        };
        let first = estimate_for("a", None);
        assert!(Arc::ptr_eq(&first, &estimate_for("a", None)));
        assert!(estimate_for("b", None).matching_share(|_| true) < first.matching_share(|_| true));
        let visible_namespaces: KeyNamespaces = serde_json::from_str(r#"["b"]"#).unwrap();
        assert_eq!(
            (first.evaluated_rows(), estimate_for("a", Some(&visible_namespaces)).evaluated_rows()),
            (3, 1),
            "other tenants' rows must not affect the estimate"
        );
    }
}
