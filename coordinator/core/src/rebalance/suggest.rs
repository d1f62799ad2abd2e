//! Suggests resharding jobs for the shards that moves cannot deal with: those over the size limit,
//! and those that keep the groups out of balance after all planned moves.
//!
//! A namespace that is too large alone is spread. One that is at least half of a shared shard is
//! isolated. Any other shard is split.

use super::balance::{BalanceState, PlanStep};
use super::{BalancePolicy, GroupAvailability, PlannerInput, PlannerShard, ShardSize, ShardTenant};
use atoll_proto::api::rebalance::{BalanceBy, ReshardSuggestion, SuggestionKind};
use atoll_proto::types::limits::MAX_SPREAD_SHARDS;
use atoll_proto::{GroupId, Namespace, ShardId};
use std::cmp::Reverse;
use std::collections::BTreeMap;

/// An imbalance does not justify resharding a smaller shard.
const MIN_SHARD_BYTES: u64 = 1 << 30;
/// An imbalance of query load does not justify resharding a shard with fewer rows per second.
const MIN_SHARD_QUERY_LOAD: u64 = 100_000;

/// A shard's problem. All amounts are in the measure `by`.
struct Excess {
    shard: ShardId,
    by: BalanceBy,
    /// The first part of the suggestion's reason.
    problem: String,
    shard_amount: u64,
    /// The part of the shard's largest namespace. `None` if it is unknown.
    tenant_amount: Option<u64>,
    /// The most that one shard should have.
    limit: u64,
}

/// Returns at most one suggestion per shard, largest shard first. `end` is the state after `steps`.
pub(super) fn suggest(
    input: &PlannerInput,
    policy: BalancePolicy,
    end: &BalanceState,
    steps: &[PlanStep],
) -> Vec<ReshardSuggestion> {
    let mut by_shard: BTreeMap<ShardId, ReshardSuggestion> = BTreeMap::new();
    for excess in imbalances(input, policy, end, steps) {
        by_shard.insert(excess.shard, remedy(&excess, input.tenants.get(&excess.shard)));
    }

    for (id, shard) in input.shards.iter().filter(|(_, shard)| shard.moving_to.is_none()) {
        let (Some(size), Some(limit)) = (shard.size, input.max_shard_bytes) else { continue };
        if let Some(suggestion) = suggest_for_size(*id, size, input.tenants.get(id), limit) {
            by_shard.insert(*id, suggestion);
        }
    }

    let mut suggestions: Vec<ReshardSuggestion> = by_shard.into_values().collect();
    suggestions.sort_by_key(|suggestion| Reverse(shard_bytes(&input.shards[&suggestion.shard])));
    suggestions
}

/// Returns the remedy for a shard that is larger than `max_shard_bytes`, or `None` if it is not.
pub fn suggest_for_size(
    shard: ShardId,
    size: ShardSize,
    tenant: Option<&ShardTenant>,
    max_shard_bytes: u64,
) -> Option<ReshardSuggestion> {
    if size.bytes <= max_shard_bytes {
        return None;
    }

    let actual = format_bytes(size.bytes);
    let allowed = format_bytes(max_shard_bytes);
    let excess = Excess {
        shard,
        by: BalanceBy::Bytes,
        problem: format!("shard {shard} has {actual}, over the limit of {allowed}"),
        shard_amount: size.bytes,
        tenant_amount: tenant.map(|tenant| tenant.size.bytes),
        limit: max_shard_bytes,
    };
    Some(remedy(&excess, tenant))
}

/// Finds the largest shard of each group that stays too full. If groups only stay too empty, finds
/// the largest shard of the fullest group.
fn imbalances(input: &PlannerInput, policy: BalancePolicy, end: &BalanceState, steps: &[PlanStep]) -> Vec<Excess> {
    let Some(mean) = end.mean_utilization() else { return Vec::new() };
    // The shards' granularity is not the obstacle while jobs are in progress.
    if input.shards.values().any(|shard| shard.moving_to.is_some()) {
        return Vec::new();
    }

    let targets: BTreeMap<ShardId, GroupId> = steps.iter().map(|step| (step.shard, step.to)).collect();
    let excess = |(group, unbalanced): (GroupId, GroupId)| {
        let owned = input.shards.iter().filter(|(id, shard)| *targets.get(*id).unwrap_or(&shard.group) == group);
        let (id, shard) = owned.max_by_key(|(_, shard)| (shard.load(policy), shard_bytes(shard)))?;
        let by = policy.by();
        let shard_amount = shard.load(policy)?;

        let is_substantial = match by {
            BalanceBy::Bytes | BalanceBy::Rows | BalanceBy::Count => shard_bytes(shard) >= MIN_SHARD_BYTES,
            BalanceBy::Load => shard_amount >= MIN_SHARD_QUERY_LOAD,
        };
        if !is_substantial || input.groups[&group].availability != GroupAvailability::Active {
            return None;
        }

        let tenant_amount = input.tenants.get(id).and_then(|tenant| match by {
            BalanceBy::Bytes => Some(tenant.size.bytes),
            BalanceBy::Rows => Some(tenant.size.rows),
            BalanceBy::Load => (tenant.dedicated_shards > 0).then_some(shard_amount),
            BalanceBy::Count => None,
        });

        let fair_share = |id: GroupId| (mean * f64::from(input.groups[&id].capacity.max(1))).round() as u64;
        let shard_level = match by {
            BalanceBy::Bytes | BalanceBy::Rows | BalanceBy::Load => format_amount(by, shard_amount),
            BalanceBy::Count => format_bytes(shard_bytes(shard)),
        };
        let problem = format!(
            "moves leave {} with {}, against a fair share of {}; shard {id} on {} has {shard_level}",
            input.groups[&unbalanced].name,
            format_amount(by, end.utilization(unbalanced)?.load),
            format_amount(by, fair_share(unbalanced)),
            input.groups[&group].name,
        );
        Some(Excess { shard: *id, by, problem, shard_amount, tenant_amount, limit: fair_share(group) })
    };

    groups_to_relieve(input, policy, end).into_iter().filter_map(excess).collect()
}

/// Returns pairs of a group to relieve, and the group that is out of balance.
fn groups_to_relieve(input: &PlannerInput, policy: BalancePolicy, end: &BalanceState) -> Vec<(GroupId, GroupId)> {
    let is_balanced =
        |id: &GroupId| input.groups[id].availability != GroupAvailability::Draining && end.utilization(*id).is_some();
    let groups = || input.groups.keys().copied().filter(is_balanced);

    let too_full = groups().filter(|group| end.is_too_full(*group, policy));
    let mut pairs: Vec<(GroupId, GroupId)> = too_full.map(|group| (group, group)).collect();
    if pairs.is_empty() {
        let too_empty = groups().find(|group| end.is_too_empty(*group, policy));
        pairs.extend(end.fullest().zip(too_empty));
    }
    pairs
}

fn remedy(excess: &Excess, tenant: Option<&ShardTenant>) -> ReshardSuggestion {
    let Excess { shard, by, ref problem, shard_amount, tenant_amount, limit } = *excess;
    let split = ReshardSuggestion {
        kind: SuggestionKind::Split,
        shard,
        namespace: tenant.filter(|tenant| tenant.dedicated_shards > 0).map(|tenant| tenant.namespace.clone()),
        reason: problem.clone(),
        command: format!("atoll shard split {shard}"),
    };

    let Some((ShardTenant { namespace, dedicated_shards, .. }, amount)) = tenant.zip(tenant_amount) else {
        return split;
    };

    let (kind, command) = match *dedicated_shards {
        // Splitting one shard of a spread namespace rewrites less than spreading it again.
        2.. => (SuggestionKind::Split, split.command),
        0 if amount <= limit && amount.saturating_mul(2) < shard_amount => return split,
        0 if amount <= limit => (SuggestionKind::Isolate, isolate_command(namespace)),
        // Each new shard starts at about half of the limit, so that it can grow.
        _ => (SuggestionKind::Spread, spread_command(namespace, amount.saturating_mul(2).div_ceil(limit.max(1)))),
    };

    let reason = format!("{problem}; namespace {namespace} accounts for {} of that", format_amount(by, amount));
    ReshardSuggestion { kind, shard, namespace: Some(namespace.clone()), reason, command }
}

/// Returns the command line that isolates a namespace.
pub(crate) fn isolate_command(namespace: &Namespace) -> String {
    namespace_command("isolate", namespace, "")
}

/// Returns the command line that spreads a namespace over the valid count nearest to `shards`.
pub(crate) fn spread_command(namespace: &Namespace, shards: u64) -> String {
    namespace_command("spread", namespace, &format!(" --shards {}", shards.clamp(2, MAX_SPREAD_SHARDS.into())))
}

/// Builds a command for a POSIX shell. Clients choose the names, and operators paste the result.
fn namespace_command(action: &str, namespace: &Namespace, options: &str) -> String {
    let name = namespace.as_str();
    let is_plain = name.chars().all(|c| c.is_ascii_alphanumeric() || "-_.:/".contains(c));
    let argument = if is_plain { name.to_owned() } else { format!("'{}'", name.replace('\'', r"'\''")) };

    if name.starts_with('-') {
        format!("atoll namespace {action}{options} -- {argument}")
    } else {
        format!("atoll namespace {action} {argument}{options}")
    }
}

fn shard_bytes(shard: &PlannerShard) -> u64 {
    shard.size.map_or(0, |size| size.bytes)
}

fn format_amount(by: BalanceBy, amount: u64) -> String {
    match by {
        BalanceBy::Bytes => format_bytes(amount),
        BalanceBy::Rows => format!("{amount} rows"),
        BalanceBy::Count if amount == 1 => "1 shard".to_owned(),
        BalanceBy::Count => format!("{amount} shards"),
        BalanceBy::Load => format!("{amount} rows/s"),
    }
}

fn format_bytes(bytes: u64) -> String {
    let mib = bytes as f64 / 1_048_576.0;
    if mib < 1024.0 { format!("{mib:.1} MiB") } else { format!("{:.1} GiB", mib / 1024.0) }
}

#[cfg(test)]
#[path = "suggest_tests.rs"]
mod tests;
