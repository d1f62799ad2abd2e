//! Decides which namespaces of one table to count and to report. No I/O.
//!
//! Invariant: a reported usage is the result of a count. An upper bound only postpones a count.

use atoll_proto::types::quota::{NamespaceQuota, NamespaceUsage};
use std::collections::{BTreeSet, HashMap};
use std::time::SystemTime;

/// A smaller namespace has no upper bound, because counting it after each change is cheap. The
/// ledger's memory therefore does not grow with the number of small namespaces.
const MIN_BOUNDED_ENTRIES: u64 = 200;

/// The usage of some or all rows of a namespace.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct NamespaceCount {
    pub(super) namespace: String,
    pub(super) usage: NamespaceUsage,
    /// The earliest expiry time of those rows. `None` if none expires.
    pub(super) next_expiry: Option<SystemTime>,
}

/// The known usage of one table's namespaces.
#[derive(Debug)]
pub(super) struct UsageLedger {
    quota: NamespaceQuota,
    /// The spread namespaces. They are always reported, because only a coordinator can add up their shards.
    spread: BTreeSet<String>,
    /// For large namespaces below the quota: the last count plus all rows that were written since.
    upper_bounds: HashMap<String, NamespaceUsage>,
    reported: HashMap<String, ReportedCount>,
}

#[derive(Debug)]
struct ReportedCount {
    usage: NamespaceUsage,
    next_expiry: Option<SystemTime>,
}

impl UsageLedger {
    pub(super) fn new(quota: NamespaceQuota, spread: BTreeSet<String>) -> Self {
        Self { quota, spread, upper_bounds: HashMap::new(), reported: HashMap::new() }
    }

    /// Adds written rows to the upper bounds, and returns the namespaces that must be counted at
    /// the time `now`. Adding the same rows twice is harmless.
    pub(super) fn add_changes(&mut self, changes: Vec<NamespaceCount>, now: SystemTime) -> Vec<String> {
        let mut outdated = BTreeSet::new();
        for NamespaceCount { namespace, usage, .. } in changes {
            let Some(bound) = self.upper_bounds.get_mut(&namespace) else {
                outdated.insert(namespace);
                continue;
            };
            *bound = [*bound, usage].into_iter().sum();
            if self.quota.reached_limit(*bound).is_some() {
                outdated.insert(namespace);
            }
        }

        // An entry expires without a write, and its row may be deleted without a tombstone.
        let expired = self.reported.iter().filter(|(_, count)| count.next_expiry.is_some_and(|at| at <= now));
        outdated.extend(expired.map(|(namespace, _)| namespace.clone()));
        outdated.into_iter().collect()
    }

    /// Records `counts`. Those of the `requested` namespaces that it lacks are empty. Returns true if
    /// the report may have changed.
    pub(super) fn record_counts(&mut self, requested: &[String], counts: Vec<NamespaceCount>) -> bool {
        let mut has_changed = false;
        for namespace in requested.iter().chain(counts.iter().map(|count| &count.namespace)) {
            self.upper_bounds.remove(namespace);
            has_changed |= self.reported.remove(namespace).is_some();
        }

        for NamespaceCount { namespace, usage, next_expiry } in counts {
            if self.quota.reached_limit(usage).is_some() || self.spread.contains(&namespace) {
                self.reported.insert(namespace, ReportedCount { usage, next_expiry });
                has_changed = true;
            } else if usage.entries >= MIN_BOUNDED_ENTRIES {
                self.upper_bounds.insert(namespace, usage);
            }
        }
        has_changed
    }

    /// Forgets all counts.
    pub(super) fn clear(&mut self) {
        self.upper_bounds.clear();
        self.reported.clear();
    }

    /// Returns the namespaces that have reached the quota or are spread.
    pub(super) fn report(&self) -> HashMap<String, NamespaceUsage> {
        self.reported.iter().map(|(namespace, count)| (namespace.clone(), count.usage)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::num::NonZeroU64;
    use std::time::{Duration, UNIX_EPOCH};

    fn ledger() -> UsageLedger {
        let quota = NamespaceQuota { entries: NonZeroU64::new(1_000), bytes: None };
        UsageLedger::new(quota, BTreeSet::from(["spread".to_owned()]))
    }

    fn count(namespace: &str, entries: u64) -> NamespaceCount {
        let usage = NamespaceUsage { entries, bytes: entries };
        NamespaceCount { namespace: namespace.to_owned(), usage, next_expiry: None }
    }

    #[test]
    fn only_full_and_spread_namespaces_are_reported_or_remembered() {
        let mut ledger = ledger();
        let small = (0..200_000).map(|number| count(&number.to_string(), 3));
        assert!(!ledger.record_counts(&[], small.collect()));
        assert!(ledger.upper_bounds.is_empty());

        assert!(ledger.record_counts(&[], vec![count("full", 1_000), count("large", 999), count("spread", 1)]));
        let reported: BTreeSet<String> = ledger.report().into_keys().collect();
        assert_eq!(reported, BTreeSet::from(["full", "spread"].map(str::to_owned)));
    }

    #[test]
    fn large_namespace_is_counted_only_when_its_bound_reaches_the_quota() {
        let mut ledger = ledger();
        ledger.record_counts(&[], vec![count("large", 500)]);

        assert_eq!(ledger.add_changes(vec![count("large", 499), count("new", 1)], UNIX_EPOCH), ["new"]);
        assert_eq!(ledger.add_changes(vec![count("large", 1)], UNIX_EPOCH), ["large"]);
        assert!(ledger.report().is_empty(), "the writes may have been updates");
    }

    #[test]
    fn full_namespace_is_counted_after_a_delete_or_an_expiry() {
        let mut ledger = ledger();
        let expiry = UNIX_EPOCH + Duration::from_secs(1);
        ledger.record_counts(&[], vec![NamespaceCount { next_expiry: Some(expiry), ..count("full", 1_000) }]);

        assert!(ledger.add_changes(Vec::new(), UNIX_EPOCH).is_empty());
        assert_eq!(ledger.add_changes(Vec::new(), expiry), ["full"]);
        let outdated = ledger.add_changes(vec![count("full", 0)], UNIX_EPOCH);
        assert_eq!(outdated, ["full"]);

        assert!(ledger.record_counts(&outdated, Vec::new()));
        assert!(ledger.report().is_empty());
    }
}
