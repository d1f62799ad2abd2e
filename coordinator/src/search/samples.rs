//! Samples of tables' rows: what filtered searches are planned by, and searches of part of a table.

use super::kept::{Kept, Rule};
use crate::targets::{Place, Target};
use crate::workers::sample;
use atoll_core::filter::Expr;
use atoll_core::search::sample::Sample;
use atoll_core::search::tried::Tried;
use atoll_proto::key_namespaces::KeyNamespaces;
use lru::LruCache;
use std::hash::{BuildHasher, RandomState};
use std::num::NonZeroUsize;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

/// What is held of a table says less the older it is; drawing takes milliseconds.
const RULE: Rule = Rule {
    name: "sample",
    fresh: Duration::from_secs(60),
    fresh_while_changing: Duration::from_secs(2),
    bytes_max: 128 << 20,
    making_max: 2,
};
/// Filters of which a sample remembers what came of them.
const FILTERS_MAX: NonZeroUsize = NonZeroUsize::new(32).expect("it is not 0");

/// The samples.
#[derive(Debug)]
pub(super) struct Samples(Arc<Kept<Drawn>>);

/// A sample, and what came of the last filters: applications have few, and to try one takes longer than all else that planning does.
#[derive(Debug)]
pub(super) struct Drawn {
    sample: Sample,
    /// By a hash of filter and asker, for a filter may have a megabyte. Two that met in it would cost time alone, as an old sample does.
    tried: Mutex<LruCache<u64, Arc<Tried>>>,
    hashes: RandomState,
}

impl Samples {
    /// None yet.
    pub(super) fn new() -> Arc<Self> {
        Arc::new(Self(Kept::new(RULE)))
    }

    /// The sample of a table of so many rows, if there is one by now.
    pub(super) fn of(&self, target: &Target, place: &Place, table_rows: u64) -> Option<Arc<Drawn>> {
        self.0.of(target, place, table_rows, |place, deadline| async move {
            let drawn = sample::draw(&place.pool, &place.table, table_rows, deadline).await?;
            let bytes = drawn.bytes(FILTERS_MAX.get());
            Ok(Some((Drawn::new(drawn), bytes)))
        })
    }
}

impl Drawn {
    fn new(sample: Sample) -> Self {
        Self { sample, tried: Mutex::new(LruCache::new(FILTERS_MAX)), hashes: RandomState::new() }
    }

    /// What comes of a filter, or of none, for who sees all namespaces or only their `own`.
    pub(super) fn tried(&self, filter: Option<&Expr>, own: Option<&KeyNamespaces>) -> Arc<Tried> {
        let hash = self.hashes.hash_one((filter, own));
        let known = || self.tried.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(tried) = known().get(&hash) {
            return tried.clone();
        }
        let tried = Arc::new(self.sample.tried(filter, |name| own.is_none_or(|own| own.hold(name))));
        known().put(hash, tried.clone());
        tried
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use atoll_core::filter::Test;
    use atoll_core::search::sample::SampledRow;

    #[test]
    fn a_filter_is_tried_once_for_each_asker() {
        let row = |name: &str| SampledRow {
            namespace: name.to_owned(),
            key: name.to_owned(),
            metadata: serde_json::Map::new(),
            tags: Vec::new(),
            created_micros: 0,
            updated_micros: 0,
        };
        let drawn = Drawn::new(Sample::new(vec![row("a"), row("a"), row("b")], Vec::new()));
        let tried = |key: &str, own| drawn.tried(Some(&Expr::Test(Test::KeyPrefix(key.to_owned()))), own);
        let first = tried("a", None);
        assert!(Arc::ptr_eq(&first, &tried("a", None)));
        assert!(tried("b", None).matching(|_| true) < first.matching(|_| true));
        let own: KeyNamespaces = serde_json::from_str(r#"["b"]"#).unwrap();
        assert_eq!((first.rows(), tried("a", Some(&own)).rows()), (3, 1), "nothing is told of others' rows");
    }
}
