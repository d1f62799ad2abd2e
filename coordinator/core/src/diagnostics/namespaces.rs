//! Findings about a namespace that is too large or too busy for the shard that it is on.

use crate::rebalance::{isolate_command, spread_command};
use atoll_proto::Namespace;
use atoll_proto::api::finding::{Finding, FindingCode, Severity};
use atoll_proto::api::rebalance::ReshardSuggestion;

/// The number of namespaces that a [`RequestCounter`] tracks. A count is too high by at most 1/32
/// of all requests.
const MAX_TRACKED_NAMESPACES: usize = 32;
/// A hot namespace receives at least this many requests per second, and at least half of all.
const MIN_HOT_REQUESTS_PER_SECOND: u64 = 200;
/// With fewer active namespaces, an uneven distribution is expected.
const MIN_ACTIVE_NAMESPACES: usize = 10;

/// Finds the most requested namespace in constant memory, with the Space-Saving algorithm (Metwally
/// et al., 2005).
#[derive(Debug, Default)]
pub struct RequestCounter {
    counts: Vec<(Namespace, u64)>,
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
    /// Adds `requests` for a namespace.
    pub fn add(&mut self, namespace: &Namespace, requests: u64) {
        if let Some((_, count)) = self.counts.iter_mut().find(|(tracked, _)| tracked == namespace) {
            *count += requests;
        } else if self.counts.len() < MAX_TRACKED_NAMESPACES {
            self.counts.push((namespace.clone(), requests));
        } else if let Some(rarest) = self.counts.iter_mut().min_by_key(|(_, count)| *count) {
            *rarest = (namespace.clone(), rarest.1 + requests);
        }
    }

    /// Returns the hot namespace, if any, given that the counter covers `seconds`.
    /// `dedicated_shards` returns a namespace's number of dedicated shards.
    pub fn hot_namespace(&self, seconds: u64, dedicated_shards: impl Fn(&Namespace) -> usize) -> Option<HotNamespace> {
        let (namespace, count) = self.counts.iter().max_by_key(|(_, count)| *count)?;
        let total: u64 = self.counts.iter().map(|(_, count)| count).sum();
        let requests_per_second = count / seconds.max(1);
        let percent = count * 100 / total.max(1);

        let is_hot = requests_per_second >= MIN_HOT_REQUESTS_PER_SECOND
            && percent >= 50
            && self.counts.len() >= MIN_ACTIVE_NAMESPACES;
        is_hot.then(|| HotNamespace {
            namespace: namespace.clone(),
            requests_per_second,
            percent,
            dedicated_shards: dedicated_shards(namespace),
        })
    }
}

/// Reports an oversized shard if one namespace is the cause.
pub(super) fn oversized_finding(suggestion: &ReshardSuggestion) -> Option<Finding> {
    Some(Finding {
        severity: Severity::Warning,
        code: FindingCode::NamespaceOversized,
        subject: format!("namespace {}", suggestion.namespace.as_ref()?),
        detail: suggestion.reason.clone(),
        action: format!("run `{}`, or raise the limit with `atoll rebalance policy`", suggestion.command),
    })
}

/// Reports a hot namespace, unless it is already spread or there is no other group to take load.
pub(super) fn hot_finding(hot: &HotNamespace, groups: u32) -> Option<Finding> {
    let HotNamespace { namespace, requests_per_second, percent, dedicated_shards } = hot;
    if groups < 2 {
        return None;
    }

    let command = match dedicated_shards {
        0 => isolate_command(namespace),
        1 => spread_command(namespace, groups.into()),
        _ => return None,
    };

    Some(Finding {
        severity: Severity::Info,
        code: FindingCode::NamespaceHot,
        subject: format!("namespace {namespace}"),
        detail: format!(
            "namespace {namespace} receives about {requests_per_second} requests per second, {percent} % of this \
             coordinator's single-namespace requests"
        ),
        action: format!("if its group is overloaded, run `{command}`, then `atoll rebalance apply --by load`"),
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    /// Counts one second, in which `acme` gets `requests` and `others` namespaces get one each.
    fn hot(requests: u64, others: u64) -> Option<HotNamespace> {
        let mut counter = RequestCounter::default();
        for number in 0..requests.max(others) {
            if number < others {
                counter.add(&format!("n{number}").parse().unwrap(), 1);
            }
            if number < requests {
                counter.add(&"acme".parse().unwrap(), 1);
            }
        }
        assert!(counter.counts.len() <= MAX_TRACKED_NAMESPACES);
        counter.hot_namespace(1, |_| 0)
    }

    #[test]
    fn hot_namespace_needs_a_high_rate_a_majority_and_other_namespaces() {
        let found = hot(900, 300).unwrap();
        assert_eq!((found.namespace.as_str(), found.requests_per_second, found.percent), ("acme", 900, 75));
        assert_eq!([hot(199, 20), hot(900, 1_000), hot(9_000, 3)], [None, None, None]);
    }

    #[test]
    fn hot_namespace_is_isolated_first_and_then_spread() {
        let action = |dedicated_shards, groups| {
            Some(hot_finding(&HotNamespace { dedicated_shards, ..hot(900, 300).unwrap() }, groups)?.action)
        };
        assert!(action(0, 3).unwrap().contains("`atoll namespace isolate acme`"));
        assert!(action(1, 3).unwrap().contains("`atoll namespace spread acme --shards 3`"));
        assert_eq!([action(3, 3), action(0, 1)], [None, None]);
    }
}
