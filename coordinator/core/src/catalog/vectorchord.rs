//! Decides which groups build the indexes of kind `vchordrq`.
//!
//! A server that cannot load VectorChord can neither read nor drop a table with such an index. A
//! standby receives its primary's indexes, so a group builds them only if every member has the
//! extension.

use super::{Catalog, Worker};
use atoll_proto::{CollectionName, CollectionSettings, GroupId, IndexKind, WorkerId};

impl Catalog {
    /// Returns true if the group exists and all its members have VectorChord.
    pub fn has_vectorchord(&self, group: GroupId) -> bool {
        let has_extension =
            |id: &WorkerId| self.workers.get(id).is_some_and(|worker| worker.server_info.has_vectorchord);
        self.groups.get(&group).is_some_and(|group| group.members.iter().all(has_extension))
    }

    /// Returns false if the group lacks the extension that the collection's index kind needs.
    pub fn can_build_index(&self, settings: &CollectionSettings, group: GroupId) -> bool {
        settings.index_kind() != IndexKind::Vchordrq || self.has_vectorchord(group)
    }

    /// Returns the collections whose index kind needs VectorChord, if `worker` lacks it.
    pub fn collections_missing_vectorchord(&self, worker: &Worker) -> Vec<CollectionName> {
        if worker.server_info.has_vectorchord {
            return Vec::new();
        }

        let collections = self.collections.values();
        let in_need = collections.filter(|collection| collection.settings.index_kind() == IndexKind::Vchordrq);
        in_need.map(|collection| collection.name.clone()).collect()
    }

    /// Returns a collection's settings for a group's desired state. A group that cannot build the
    /// index gets the index kind `none`, so its primary drops any index that it built earlier.
    pub(super) fn settings_for_group(&self, settings: &CollectionSettings, group: GroupId) -> CollectionSettings {
        let mut settings = settings.clone();
        if !self.can_build_index(&settings, group) {
            settings.index.kind = IndexKind::None;
        }
        settings
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::catalog::testing::two_groups;

    #[test]
    fn group_builds_the_index_only_if_every_member_has_the_extension() {
        let mut catalog = two_groups(&["w1", "w2"]);
        let group = GroupId(2);
        let primary = WorkerId(2);
        let standby = WorkerId(3);
        catalog.collections.values_mut().for_each(|collection| collection.settings.index.kind = IndexKind::Vchordrq);
        let kind = |catalog: &Catalog| catalog.desired_state(group).unwrap().collections[0].settings.index.kind;
        assert_eq!(kind(&catalog), IndexKind::None);

        catalog.workers.get_mut(&primary).unwrap().server_info.has_vectorchord = true;
        assert_eq!(kind(&catalog), IndexKind::Vchordrq);

        catalog.groups.get_mut(&group).unwrap().members.extend([standby]);
        assert_eq!(kind(&catalog), IndexKind::None);
        let missing = |id: WorkerId| catalog.collections_missing_vectorchord(&catalog.workers[&id]).len();
        assert_eq!([primary, standby].map(missing), [0, 1]);
    }
}
