//! Spreads the groups' primaries over their hosts, so that every host serves writes.

use crate::commands::admin::failover::wait_until_steady;
use crate::commands::poll::{get_with_retry, retry_transient};
use crate::output::error::CommandError;
use crate::output::print_stderr;
use atoll_client::Client;
use atoll_proto::api::admin::{GroupInfo, GroupList, SwitchoverRequest, WorkerInfo, WorkerList};
use atoll_proto::api::collection::CollectionList;
use atoll_proto::{Durability, GroupName};
use std::collections::BTreeMap;

/// Switches over those of `names` that have all their workers and whose primary is on a busier host.
/// Only prints the command if a switchover would empty an `ephemeral` collection, or stop the archiving.
pub(super) async fn spread(names: &[&str], client: &Client) -> Result<(), CommandError> {
    let GroupList { mut groups } = get_with_retry(client, "/v1/admin/groups").await?.json()?;
    let WorkerList { workers } = get_with_retry(client, "/v1/admin/workers").await?.json()?;
    let CollectionList { collections } = get_with_retry(client, "/v1/collections").await?.json()?;

    groups.retain(|group| names.contains(&group.group.as_str()) && !group.resizing);
    let has_ephemeral = collections.iter().any(|collection| collection.settings.durability == Durability::Ephemeral);
    let archives = |name: &str| workers.iter().any(|worker| worker.worker == name && worker.archives);

    for (group, to) in plan_switchovers(&groups, &workers) {
        let name = GroupName::parse(&group.group).map_err(|error| CommandError::from_chain(&error))?;
        let command = format!("atoll group failover {name} --to {to}");
        if has_ephemeral {
            print_stderr(format_args!("to spread the primaries, run `{command}`, which empties ephemeral collections"));
            continue;
        }
        if archives(&group.primary) && !archives(to) {
            print_stderr(format_args!("to spread the primaries, add `[archive]` to worker {to}, and run `{command}`"));
            continue;
        }

        print_stderr(format_args!("{name}: making {to} the primary"));
        let path = format!("/v1/admin/groups/{name}/failover");
        let request = SwitchoverRequest { to: Some(to.to_owned()) };
        retry_transient(async || client.post(&path, &request).await).await?;

        let GroupInfo { primary, .. } = wait_until_steady(&name, group.generation.0, client).await?;
        if primary != to {
            print_stderr(format_args!(
                "{name}: {primary} is the primary, because {to} did not receive all WAL in time. To spread the \
                 primaries, run `{command}`"
            ));
        }
    }

    Ok(())
}

/// Returns groups with their new primaries, such that no host keeps 2 more primaries than a standby's host.
fn plan_switchovers<'a>(groups: &'a [GroupInfo], workers: &[WorkerInfo]) -> Vec<(&'a GroupInfo, &'a str)> {
    let hosts: BTreeMap<&str, &str> =
        workers.iter().map(|worker| (worker.worker.as_str(), worker.location.host.as_str())).collect();
    let mut primaries: Vec<&str> = groups.iter().map(|group| group.primary.as_str()).collect();
    let mut switchovers = Vec::new();

    for (index, group) in groups.iter().enumerate() {
        let load = |worker: &str| primaries.iter().filter(|primary| hosts.get(**primary) == hosts.get(worker)).count();
        let Some(best) = group.in_sync.iter().min_by_key(|worker| load(worker)) else { continue };

        if load(best) + 1 < load(&group.primary) {
            primaries[index] = best;
            switchovers.push((group, best.as_str()));
        }
    }

    switchovers
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::host::plan::tests::cluster;

    #[test]
    fn each_of_3_hosts_gets_one_primary_and_keeps_it() {
        let mut cluster = cluster(3, 0);
        let targets: Vec<&str> =
            plan_switchovers(&cluster.groups, &cluster.workers).iter().map(|(_, to)| *to).collect();
        assert_eq!(targets, ["g1-2", "g2-3"]);

        "g1-2".clone_into(&mut cluster.groups[0].primary);
        "g2-3".clone_into(&mut cluster.groups[1].primary);
        assert!(plan_switchovers(&cluster.groups, &cluster.workers).is_empty());
    }
}
