//! Finds the most requested namespaces in bounded memory: the busy ones, which get latency metrics,
//! and a hot one, which gets a finding.

use atoll_proto::Namespace;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

/// The number of namespaces that a [`RequestCounter`] tracks. A count is too low by at most 0.1 % of
/// all requests.
const MAX_TRACKED_NAMESPACES: usize = 1_000;
/// The number of namespaces that are busy at a time.
const MAX_BUSY_NAMESPACES: usize = 20;
/// A namespace needs this many requests in one window to become busy. Evenly spread traffic would
/// otherwise select new namespaces in every window, and each one creates series in Prometheus.
const MIN_BUSY_REQUESTS: u64 = 30;
/// A namespace displaces a busy one only if it has over this many times its requests.
const DISPLACEMENT_FACTOR: u64 = 2;
/// A hot namespace receives at least this many requests per second, and at least half of all.
const MIN_HOT_REQUESTS_PER_SECOND: u64 = 200;
/// With fewer active namespaces, an uneven distribution is expected.
const MIN_ACTIVE_NAMESPACES: usize = 10;

/// Selects the busy namespaces from the requests of consecutive time windows.
#[derive(Debug, Default)]
pub struct BusyNamespaces {
    window: RequestCounter,
    selected: BTreeSet<Namespace>,
}

impl BusyNamespaces {
    /// Counts one request, and returns true if its namespace is busy. A free slot is filled at once.
    pub fn count(&mut self, namespace: &Namespace) -> bool {
        let requests = self.window.add(namespace);
        if self.selected.contains(namespace) {
            return true;
        }

        let is_admitted = requests >= MIN_BUSY_REQUESTS && self.selected.len() < MAX_BUSY_NAMESPACES;
        if is_admitted {
            self.selected.insert(namespace.clone());
        }
        is_admitted
    }

    /// Returns true if the namespace with this name is busy.
    pub fn contains(&self, name: &str) -> bool {
        self.selected.iter().any(|namespace| namespace.as_str() == name)
    }

    /// Selects the busy namespaces again by the window's requests, and returns the window's counts. A
    /// namespace without requests is no longer busy.
    pub fn end_window(&mut self) -> RequestCounter {
        let window = std::mem::take(&mut self.window);

        let mut ranking = Vec::new();
        for (namespace, &requests) in &window.counts {
            if self.selected.contains(namespace) {
                // The addition resolves a tie in favor of the busy namespace.
                ranking.push((Reverse(requests * DISPLACEMENT_FACTOR + 1), namespace));
            } else if requests >= MIN_BUSY_REQUESTS {
                ranking.push((Reverse(requests), namespace));
            }
        }
        ranking.sort_unstable();

        self.selected = ranking.into_iter().take(MAX_BUSY_NAMESPACES).map(|(_, name)| name.clone()).collect();
        window
    }
}

/// Counts the requests of the most requested namespaces, with the Misra-Gries algorithm (1982).
#[derive(Debug, Default)]
pub struct RequestCounter {
    counts: BTreeMap<Namespace, u64>,
    total: u64,
    /// The highest number of namespaces that were tracked at once.
    active_namespaces: usize,
}

/// A namespace that receives most of a coordinator's single-namespace requests.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HotNamespace {
    pub namespace: Namespace,
    pub requests_per_second: u64,
    /// The namespace's share of the requests.
    pub percent: u64,
    /// The number of shards that are dedicated to the namespace.
    pub dedicated_shards: usize,
}

impl RequestCounter {
    /// Counts one request, and returns a lower bound of the namespace's requests.
    fn add(&mut self, namespace: &Namespace) -> u64 {
        self.total += 1;

        if let Some(count) = self.counts.get_mut(namespace) {
            *count += 1;
            return *count;
        }

        if self.counts.len() < MAX_TRACKED_NAMESPACES {
            self.counts.insert(namespace.clone(), 1);
            self.active_namespaces = self.active_namespaces.max(self.counts.len());
            return 1;
        }

        // Each decrement cancels an earlier request, so the amortized cost per request is constant.
        self.counts.retain(|_, count| {
            *count -= 1;
            *count > 0
        });
        0
    }

    /// Returns the hot namespace, if any, given that the counter covers `seconds`.
    /// `dedicated_shards` returns a namespace's number of dedicated shards.
    pub fn hot_namespace(&self, seconds: u64, dedicated_shards: impl Fn(&Namespace) -> usize) -> Option<HotNamespace> {
        let (namespace, count) = self.counts.iter().max_by_key(|(_, count)| *count)?;
        let requests_per_second = count / seconds.max(1);
        let percent = count * 100 / self.total;

        let is_hot = requests_per_second >= MIN_HOT_REQUESTS_PER_SECOND
            && percent >= 50
            && self.active_namespaces >= MIN_ACTIVE_NAMESPACES;
        is_hot.then(|| HotNamespace {
            namespace: namespace.clone(),
            requests_per_second,
            percent,
            dedicated_shards: dedicated_shards(namespace),
        })
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    /// Counts `requests` for one namespace, and returns whether it is busy afterwards.
    fn send(busy: &mut BusyNamespaces, name: &str, requests: u64) -> bool {
        let namespace = name.parse().unwrap();
        for _ in 0..requests {
            busy.count(&namespace);
        }
        busy.contains(name)
    }

    fn fill_all_slots(busy: &mut BusyNamespaces, requests: u64) {
        for number in 0..MAX_BUSY_NAMESPACES {
            assert!(send(busy, &format!("early{number}"), requests));
        }
    }

    #[test]
    fn namespace_is_busy_from_the_minimum_until_a_window_without_requests() {
        let mut busy = BusyNamespaces::default();
        assert!(!send(&mut busy, "acme", MIN_BUSY_REQUESTS - 1));
        assert!(send(&mut busy, "acme", 1));

        busy.end_window();
        send(&mut busy, "acme", 1);
        busy.end_window();
        assert!(busy.contains("acme"));

        busy.end_window();
        assert!(!busy.contains("acme"));
    }

    #[test]
    fn busy_namespace_is_displaced_only_by_over_twice_its_requests() {
        let mut busy = BusyNamespaces::default();
        fill_all_slots(&mut busy, 50);
        assert!(!send(&mut busy, "above", 102) && !send(&mut busy, "double", 100), "no slot is free");

        busy.end_window();
        assert!(busy.contains("above") && !busy.contains("double"));
        assert_eq!(busy.selected.len(), MAX_BUSY_NAMESPACES);
    }

    #[test]
    fn busiest_of_200_000_namespaces_are_found_in_bounded_memory() {
        let mut busy = BusyNamespaces::default();
        fill_all_slots(&mut busy, MIN_BUSY_REQUESTS);

        // Each of the 20 busiest namespaces gets 0.2 % of the requests.
        for number in 0..200_000 {
            send(&mut busy, &format!("n{number}"), 1);
            if number % 25 == 0 {
                send(&mut busy, &format!("top{}", number / 25 % 20), 1);
            }
            assert!(busy.window.counts.len() <= MAX_TRACKED_NAMESPACES);
        }

        busy.end_window();
        assert!((0..20).all(|number| busy.contains(&format!("top{number}"))), "{:?}", busy.selected);
    }

    /// Counts one second, in which `acme` gets `requests` and `others` namespaces get one each.
    fn hot(requests: u64, others: u64) -> Option<HotNamespace> {
        let mut busy = BusyNamespaces::default();
        send(&mut busy, "acme", requests);
        for number in 0..others {
            send(&mut busy, &format!("n{number}"), 1);
        }
        busy.end_window().hot_namespace(1, |_| 0)
    }

    #[test]
    fn hot_namespace_needs_a_high_rate_a_majority_and_other_namespaces() {
        let found = hot(900, 300).unwrap();
        assert_eq!((found.namespace.as_str(), found.requests_per_second, found.percent), ("acme", 900, 75));
        assert_eq!([hot(199, 20), hot(900, 1_000), hot(9_000, 3)], [None, None, None]);
        assert!(hot(9_000, 1_000).is_some(), "the last request has cancelled all other counts");
    }
}
