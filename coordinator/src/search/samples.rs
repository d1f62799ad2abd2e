//! Samples of tables' rows: what filtered searches are planned by, and searches of part of a table.

use super::kept::{Kept, Rule};
use crate::targets::{Place, Target};
use crate::workers::sample;
use atoll_core::filter::Expr;
use atoll_core::search::sample::Sample;
use atoll_core::search::tried::Tried;
use atoll_proto::key_namespaces::KeyNamespaces;
use lru::LruCache;
use std::cell::OnceCell;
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
pub(super) struct Samples {
    kept: Arc<Kept<Drawn>>,
    hashes: RandomState,
}

/// One search's filter, or none, on its way through the samples of its shards.
pub(super) struct Trial<'a> {
    samples: &'a Samples,
    filter: Option<&'a Expr>,
    /// None of who sees all namespaces.
    own: Option<&'a KeyNamespaces>,
    hash: OnceCell<u64>,
}

/// A sample, and what came of the last filters: applications have few, and to try one takes longer than all else that planning does.
#[derive(Debug)]
struct Drawn {
    sample: Sample,
    /// By a hash of filter and asker, for a filter may have a megabyte. Two that met in it would cost time alone, as an old sample does.
    tried: Mutex<LruCache<u64, Arc<Tried>>>,
}

impl Samples {
    /// None yet.
    pub(super) fn new() -> Arc<Self> {
        Arc::new(Self { kept: Kept::new(RULE), hashes: RandomState::new() })
    }

    /// For a search by who sees all namespaces, or only their `own`.
    pub(super) fn trial<'a>(&'a self, filter: Option<&'a Expr>, own: Option<&'a KeyNamespaces>) -> Trial<'a> {
        Trial { samples: self, filter, own, hash: OnceCell::new() }
    }
}

impl Trial<'_> {
    /// What comes of it in a table of so many rows, if that has a sample by now.
    pub(super) fn at(&self, target: &Target, place: &Place, table_rows: u64) -> Option<Arc<Tried>> {
        let drawn = self.samples.kept.of(target, place, table_rows, |place, deadline| async move {
            let drawn = sample::draw(&place.pool, &place.table, table_rows, deadline).await?;
            let bytes = drawn.bytes(FILTERS_MAX.get());
            Ok(Some((Drawn::new(drawn), bytes)))
        })?;
        Some(self.on(&drawn))
    }

    fn on(&self, drawn: &Drawn) -> Arc<Tried> {
        let hash = *self.hash.get_or_init(|| self.samples.hashes.hash_one((self.filter, self.own)));
        let known = || drawn.tried.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(tried) = known().get(&hash) {
            return tried.clone();
        }
        let tried = Arc::new(drawn.sample.tried(self.filter, |name| self.own.is_none_or(|own| own.hold(name))));
        known().put(hash, tried.clone());
        tried
    }
}

impl Drawn {
    fn new(sample: Sample) -> Self {
        Self { sample, tried: Mutex::new(LruCache::new(FILTERS_MAX)) }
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
        let samples = Samples::new();
        let tried = |key: &str, own| samples.trial(Some(&Expr::Test(Test::KeyPrefix(key.to_owned()))), own).on(&drawn);
        let first = tried("a", None);
        assert!(Arc::ptr_eq(&first, &tried("a", None)));
        assert!(tried("b", None).matching(|_| true) < first.matching(|_| true));
        let own: KeyNamespaces = serde_json::from_str(r#"["b"]"#).unwrap();
        assert_eq!((first.rows(), tried("a", Some(&own)).rows()), (3, 1), "nothing is told of others' rows");
    }
}
