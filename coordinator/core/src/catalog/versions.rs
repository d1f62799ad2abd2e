//! Decides whether all members support a format, and lists their releases. See ADR 0040.

use super::Catalog;
use atoll_proto::CoordinatorId;
use atoll_proto::internal::version::MemberVersion;
use std::collections::BTreeMap;

impl Catalog {
    /// Names a member that may not support `format`. `coordinators` has the versions of those that are up.
    pub fn find_outdated_member(
        &self,
        format: u32,
        coordinators: &BTreeMap<CoordinatorId, MemberVersion>,
    ) -> Option<String> {
        let mut members = self.member_versions(coordinators);
        members.find(|(_, version)| version.is_none_or(|version| version.protocol < format)).map(|(name, _)| name)
    }

    /// Returns the names of the members that run each release. Omits the coordinators that are down.
    pub fn members_by_release(
        &self,
        coordinators: &BTreeMap<CoordinatorId, MemberVersion>,
    ) -> BTreeMap<String, Vec<String>> {
        let mut releases = BTreeMap::<String, Vec<String>>::new();
        for (name, version) in self.member_versions(coordinators) {
            let Some(version) = version else { continue };
            releases.entry(version.release.clone()).or_default().push(name);
        }

        releases
    }

    fn member_versions<'a>(
        &'a self,
        coordinators: &'a BTreeMap<CoordinatorId, MemberVersion>,
    ) -> impl Iterator<Item = (String, Option<&'a MemberVersion>)> {
        let workers =
            self.workers.values().map(|worker| (format!("worker {}", worker.name), Some(&worker.agent_version)));
        self.coordinators.keys().map(|id| (format!("coordinator {id}"), coordinators.get(id))).chain(workers)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalog::{FORMAT, testing};

    #[test]
    fn new_format_needs_every_coordinator_and_worker() {
        let mut catalog = testing::two_groups(&["w1", "w2"]);
        let next = MemberVersion { protocol: FORMAT + 1, ..MemberVersion::current() };
        let mut coordinators = BTreeMap::new();
        let outdated = |catalog: &Catalog, coordinators: &_| catalog.find_outdated_member(FORMAT + 1, coordinators);

        assert_eq!(outdated(&catalog, &coordinators).as_deref(), Some("coordinator 1"), "it is down");

        coordinators.insert(CoordinatorId(1), next.clone());
        assert_eq!(outdated(&catalog, &coordinators).as_deref(), Some("worker w1"));

        catalog.workers.values_mut().for_each(|worker| worker.agent_version = next.clone());
        assert_eq!(outdated(&catalog, &coordinators), None);
    }
}
