//! Findings about how a cluster is deployed: data with a single copy, replicas that can fail together,
//! open access, settings without effect, embedders that do not fit their collections, and stalled
//! re-embedding jobs.
//!
//! The first two skip workers on loopback addresses, which belong to a cluster on one machine.

use crate::catalog::{Catalog, Collection, Group, Worker};
use atoll_proto::api::admin::WorkerMode;
use atoll_proto::api::finding::{Finding, FindingCode, Severity};
use atoll_proto::api::reembed::{ReembedPhase, ReembedStatus};
use std::collections::{BTreeMap, BTreeSet};

/// The settings of one coordinator that its findings depend on.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DeploymentSettings {
    /// Whether the API listens beyond loopback, and does not demand that API keys exist.
    pub is_insecure: bool,
    /// `cluster.replicas`, or `None` if it has its default value.
    pub replicas: Option<u32>,
    /// `cluster.shards`, or `None` if it has its default value.
    pub shards: Option<u32>,
    /// The model of each configured embedder, by the embedder's name.
    pub embedder_models: BTreeMap<String, String>,
}

/// Returns the findings about the deployment. They depend only on the catalog and the settings.
pub fn deployment_findings(catalog: &Catalog, settings: &DeploymentSettings) -> Vec<Finding> {
    let mut findings = ignored_setting_findings(catalog, settings);
    if settings.is_insecure && catalog.cluster.is_some() && catalog.keys.is_empty() {
        findings.push(open_access_finding());
    }

    findings.extend(catalog.collections.values().filter_map(|collection| embedder_finding(collection, settings)));
    findings.extend(catalog.collections.values().filter_map(reembed_finding));

    let owners: BTreeSet<_> = catalog.placements.values().map(|placement| placement.group).collect();
    let groups = owners.iter().map(|id| &catalog.groups[id]).filter(|group| !is_on_loopback(catalog.primary(group)));
    let groups: Vec<&Group> = groups.collect();

    findings.extend(single_copy_finding(catalog, &groups));
    findings.extend(groups.iter().filter_map(|group| failure_domain_finding(catalog, group)));
    findings
}

/// Reports `cluster.replicas` and `cluster.shards` if the cluster does not match them.
pub fn ignored_setting_findings(catalog: &Catalog, settings: &DeploymentSettings) -> Vec<Finding> {
    let Some(cluster) = &catalog.cluster else { return Vec::new() };
    let finding = |setting: &str, value: u32, actual: String, command: String| Finding {
        severity: Severity::Warning,
        code: FindingCode::SettingIgnored,
        subject: format!("setting cluster.{setting}"),
        detail: format!("`cluster.{setting} = {value}` applies only to a new cluster, and {actual}"),
        action: format!("run `{command}`, or remove the setting from this coordinator's configuration"),
    };
    let mut findings = Vec::new();

    if let Some(replicas) = settings.replicas.filter(|replicas| *replicas != cluster.replicas)
        && let Some(group) = catalog.groups.values().find(|group| group.replicas() != replicas)
    {
        let actual = format!("group {} is set to {}", group.name, group.replicas());
        findings.push(finding(
            "replicas",
            replicas,
            actual,
            format!("atoll group set-replicas {} {replicas}", group.name),
        ));
    }

    let placed = (catalog.placements.len() as u32).max(cluster.shard_count);
    // A restore takes the number of shards from the archive, and ignores the setting by design.
    let shards = settings.shards.filter(|_| catalog.restore.is_none());
    if let Some(shards) = shards.filter(|shards| ![cluster.shard_count, placed].contains(shards)) {
        let actual = format!("this cluster has {placed} shards");
        findings.push(finding("shards", shards, actual, "atoll shard resize --help".to_owned()));
    }

    findings
}

/// Reports an upgrade that is not complete. The argument is the result of [`Catalog::members_by_release`].
pub fn mixed_versions_finding(releases: &BTreeMap<String, Vec<String>>) -> Option<Finding> {
    let describe = |(release, members): (&String, &Vec<String>)| format!("{release} on {}", members.join(", "));
    let descriptions: Vec<String> = releases.iter().map(describe).collect();

    // A warning would stop the script of a rolling upgrade, which waits for `atoll doctor` after each step.
    (releases.len() > 1).then(|| Finding {
        severity: Severity::Info,
        code: FindingCode::MixedVersions,
        subject: "cluster".to_owned(),
        detail: format!("the members run different releases: {}", descriptions.join("; ")),
        action: "upgrade the remaining agents, and then the coordinators".to_owned(),
    })
}

/// Reports a collection whose embedder this coordinator lacks, or has with another model.
fn embedder_finding(collection: &Collection, settings: &DeploymentSettings) -> Option<Finding> {
    let name = &collection.name;
    let embedder = collection.settings.embedder.as_ref()?;

    let (cause, action) = match (settings.embedder_models.get(embedder), &collection.settings.model) {
        (None, _) => (
            format!("its embedder {embedder} is not configured"),
            format!("add [embedders.{embedder}] to this coordinator's configuration, and restart it"),
        ),
        (Some(configured), Some(recorded)) if configured != recorded => (
            format!("its vectors are from the model {recorded}, but embedder {embedder} uses {configured}"),
            format!("restore the embedder's `model`, or run `atoll collection reembed {name} --embedder {embedder}`"),
        ),
        (Some(_), _) => return None,
    };

    Some(Finding {
        severity: Severity::Error,
        code: FindingCode::EmbedderMismatch,
        subject: format!("collection {name}"),
        detail: format!("this coordinator cannot embed text for collection {name}: {cause}"),
        action,
    })
}

/// Reports a re-embedding job that does not advance. It holds up all moves meanwhile.
fn reembed_finding(collection: &Collection) -> Option<Finding> {
    let name = &collection.name;
    let ReembedStatus { embedder, progress, .. } = collection.reembed_status()?;

    let (cause, action) = match (progress.phase, progress.problem) {
        (ReembedPhase::Cancelling, _) => return None,
        (ReembedPhase::Switching, Some(problem)) => (problem, "remove the cause; the job then finishes".to_owned()),
        (_, Some(problem)) => (problem, format!("remove the cause, or run `atoll collection reembed {name} --cancel`")),
        (ReembedPhase::Blocked, None) => (
            format!("{} of the entries would have no vector", progress.missing_vectors),
            format!("run `atoll collection reembed {name} --embedder {embedder}`, which names one and your options"),
        ),
        (_, None) => return None,
    };

    Some(Finding {
        severity: Severity::Warning,
        code: FindingCode::ReembedStalled,
        subject: format!("collection {name}"),
        detail: format!("the re-embedding of collection {name} does not advance, and shard moves wait for it: {cause}"),
        action,
    })
}

fn open_access_finding() -> Finding {
    Finding {
        severity: Severity::Info,
        code: FindingCode::OpenAccess,
        subject: "API".to_owned(),
        detail: "the cluster has no API keys, so every client that reaches this coordinator has full access".to_owned(),
        action: "run `atoll key create operator --access admin`".to_owned(),
    }
}

/// Reports the groups whose write quorum is 1. Another tool may replicate an external server.
fn single_copy_finding(catalog: &Catalog, groups: &[&Group]) -> Option<Finding> {
    let has_one_copy = |group: &&&Group| {
        let is_managed = catalog.primary(group).mode == WorkerMode::Managed;
        is_managed && group.replication.as_ref().is_none_or(|state| state.write_quorum == 1)
    };
    let groups: Vec<&Group> = groups.iter().filter(has_one_copy).copied().collect();
    let first = &groups.first()?.name;

    // An operator who has requested standbys may believe that they already protect the data.
    let awaits_standbys = groups.iter().any(|group| group.replicas() > 1);
    let names: Vec<&str> = groups.iter().map(|group| group.name.as_str()).collect();

    Some(Finding {
        severity: if awaits_standbys { Severity::Warning } else { Severity::Info },
        code: FindingCode::SingleCopy,
        subject: "groups".to_owned(),
        detail: format!(
            "these groups acknowledge a write that only one worker has, so one lost disk can lose data: {}",
            names.join(", ")
        ),
        action: format!(
            "add hosts with `atoll join` until there are 3, or run `atoll group set-replicas {first} 3` and start \
             the standbys' agents"
        ),
    })
}

/// Reports a host or zone that has several of the group's workers, and leaves less than a majority.
fn failure_domain_finding(catalog: &Catalog, group: &Group) -> Option<Finding> {
    let zones: BTreeSet<_> = catalog.workers.values().filter_map(|worker| worker.location.zone.as_ref()).collect();

    let mut domains = BTreeMap::<String, Vec<&str>>::new();
    for worker in group.members.iter().map(|id| &catalog.workers[id]) {
        let host = format!("host {}", worker.location.host);
        // An operator with a single zone has accepted that it can fail.
        let zone = worker.location.zone.as_ref().filter(|_| zones.len() > 1).map(|zone| format!("zone {zone}"));

        for domain in [host].into_iter().chain(zone) {
            domains.entry(domain).or_default().push(worker.name.as_str());
        }
    }

    let is_critical = |workers: &[&str]| workers.len() > 1 && 2 * workers.len() >= group.members.len();
    let (domain, workers) = domains.into_iter().find(|(_, workers)| is_critical(workers))?;
    let name = &group.name;

    Some(Finding {
        severity: Severity::Warning,
        code: FindingCode::SharedFailureDomain,
        subject: format!("group {name}"),
        detail: format!(
            "workers {} of group {name} are all in {domain}, whose loss would stop the group",
            workers.join(", ")
        ),
        action: "replace one of them with a worker elsewhere (see `atoll group set-replicas --help`), or correct \
             `host` and `zone` in the agents' configuration"
            .to_owned(),
    })
}

fn is_on_loopback(worker: &Worker) -> bool {
    let host = worker.postgres.host.trim_matches(['[', ']']);
    ["localhost", "::1"].contains(&host) || host.starts_with("127.")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalog::{CatalogCommand, testing};
    use atoll_proto::api::admin::WorkerLocation;

    /// Returns a cluster of one group, with a worker in each `(host, zone)`.
    fn cluster(address: &str, locations: &[(&str, &str)]) -> Catalog {
        let mut catalog = Catalog::default();
        catalog.apply(1, testing::init_replicated(4, 1, locations.len() as u32));

        for (index, (host, zone)) in (2..).zip(locations) {
            let mut worker = testing::member(&format!("w{index}"), "g");
            worker.mode = WorkerMode::Managed;
            worker.postgres.host = address.to_owned();
            worker.location = WorkerLocation { host: (*host).to_owned(), zone: Some((*zone).to_owned()) };
            catalog.apply(index, CatalogCommand::RegisterWorker(worker));
        }
        catalog
    }

    fn codes(catalog: &Catalog, settings: &DeploymentSettings) -> Vec<FindingCode> {
        deployment_findings(catalog, settings).into_iter().map(|finding| finding.code).collect()
    }

    #[test]
    fn single_copy_and_open_access_are_reported_beyond_loopback() {
        let insecure = DeploymentSettings { is_insecure: true, ..DeploymentSettings::default() };

        assert_eq!(codes(&cluster("127.0.0.1", &[("a", "1")]), &DeploymentSettings::default()), []);
        assert_eq!(
            codes(&cluster("10.0.0.1", &[("a", "1")]), &insecure),
            [FindingCode::OpenAccess, FindingCode::SingleCopy]
        );
    }

    #[test]
    fn host_or_zone_with_half_of_a_group_is_reported() {
        let detail = |locations: &[(&str, &str)]| {
            let findings = deployment_findings(&cluster("10.0.0.1", locations), &DeploymentSettings::default());
            findings.into_iter().map(|finding| finding.detail).collect::<String>()
        };

        assert!(detail(&[("a", "1"), ("b", "2"), ("a", "1")]).contains("w2, w4 of group g are all in host a"));
        assert!(detail(&[("a", "1"), ("b", "2"), ("c", "2")]).contains("zone 2"));
        assert_eq!(detail(&[("a", "1"), ("b", "1"), ("c", "1")]), "", "the cluster has one zone");
        assert_eq!(detail(&[("a", "1"), ("a", "1"), ("b", "2"), ("b", "2"), ("c", "3")]), "", "5 survive 2");
    }

    #[test]
    fn setting_is_reported_only_if_the_cluster_differs() {
        let catalog = cluster("127.0.0.1", &[("a", "1")]);
        let settings = |replicas, shards| DeploymentSettings { replicas, shards, ..DeploymentSettings::default() };

        assert_eq!(codes(&catalog, &settings(None, Some(4))), []);
        assert_eq!(codes(&catalog, &settings(Some(3), Some(8))), [FindingCode::SettingIgnored; 2]);
    }
}
