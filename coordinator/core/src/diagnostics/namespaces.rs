//! Findings about a namespace that is too large or too busy for the shard that it is on.

use crate::rebalance::{isolate_command, spread_command};
use crate::routing::traffic::HotNamespace;
use atoll_proto::api::finding::{Finding, FindingCode, Severity};
use atoll_proto::api::rebalance::ReshardSuggestion;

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

    #[test]
    fn hot_namespace_is_isolated_first_and_then_spread() {
        let action = |dedicated_shards, groups| {
            let namespace = "acme".parse().unwrap();
            let hot = HotNamespace { namespace, requests_per_second: 900, percent: 75, dedicated_shards };
            Some(hot_finding(&hot, groups)?.action)
        };
        assert!(action(0, 3).unwrap().contains("`atoll namespace isolate acme`"));
        assert!(action(1, 3).unwrap().contains("`atoll namespace spread acme --shards 3`"));
        assert_eq!([action(3, 3), action(0, 1)], [None, None]);
    }
}
