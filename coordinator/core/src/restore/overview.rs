//! Combines the groups' archives into the times and points that the cluster can be restored to.

use crate::catalog::Catalog;
use atoll_proto::GroupId;
use atoll_proto::api::archive::{ArchiveOverview, ArchiveStatus, GroupArchive, RestorePointId};
use std::collections::{BTreeMap, BTreeSet};

/// Builds the overview. `statuses` has the response or the error of each archiving primary.
///
/// The range covers only the times from which every group that has data now can be restored. An
/// earlier time may be restorable from the groups that had the data then.
pub fn archive_overview(
    catalog: &Catalog,
    statuses: &BTreeMap<GroupId, Result<ArchiveStatus, String>>,
) -> ArchiveOverview {
    let status = |id: &GroupId| statuses.get(id)?.as_ref().ok();
    let with_data = catalog.groups_with_data();
    let required: Vec<&ArchiveStatus> = with_data.iter().map(status).collect::<Option<_>>().unwrap_or_default();
    let range = restorable_range(&required);

    let groups = catalog.groups.iter().map(|(id, group)| GroupArchive {
        group: group.name.to_string(),
        primary: catalog.primary(group).name.to_string(),
        archives: catalog.primary(group).archives,
        status: status(id).cloned(),
        error: statuses.get(id).and_then(|result| result.as_ref().err().cloned()),
    });
    let groups: Vec<GroupArchive> = groups.collect();

    ArchiveOverview {
        cluster_id: catalog.cluster.as_ref().map(|cluster| cluster.id.clone()),
        restorable_from_unix_ms: range.map(|(from, _)| from),
        restorable_until_unix_ms: range.map(|(_, until)| until),
        restore_points: complete_points(&required),
        unarchived_groups: groups.iter().filter(|group| !group.archives).map(|group| group.group.clone()).collect(),
        groups,
        restored: catalog.restore.as_ref().map(|record| record.summary.clone()),
    }
}

/// Returns the first and the last Unix time in milliseconds that every archive covers.
fn restorable_range(archives: &[&ArchiveStatus]) -> Option<(i64, i64)> {
    let starts: Vec<i64> = archives.iter().map(|archive| archive.restorable_from_unix_ms()).collect::<Option<_>>()?;
    let ends: Vec<i64> = archives.iter().map(|archive| archive.archived_until_unix_ms).collect::<Option<_>>()?;

    let from = starts.into_iter().max()?;
    let until = ends.into_iter().min()?;
    (from <= until).then_some((from, until))
}

/// Returns the oldest group's points that every other group has too, unless it started archiving
/// later. `archives` are ordered by the age of their groups.
fn complete_points(archives: &[&ArchiveStatus]) -> Vec<RestorePointId> {
    let Some(oldest) = archives.first() else { return Vec::new() };
    let is_complete = |point: &&RestorePointId| {
        archives.iter().all(|archive| {
            // A group that has lost backups may have had an earlier one.
            let started_later = archive.lost_backups.is_empty()
                && archive.backups.first().is_none_or(|backup| backup.follows_at_unix_ms() > point.unix_ms());
            archive.restore_points.contains(point) || started_later
        })
    };

    let points: BTreeSet<&RestorePointId> = oldest.restore_points.iter().filter(is_complete).collect();
    points.into_iter().cloned().collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalog::testing::two_groups;
    use crate::restore::testing::listing;

    #[test]
    fn cluster_is_restorable_where_all_groups_with_data_are() {
        let archive = |finished_unix_s, until_unix_ms, points: &[&str]| {
            let status = listing("c-2-a", finished_unix_s, points).status;
            ArchiveStatus { archived_until_unix_ms: Some(until_unix_ms), ..status }
        };
        let catalog = two_groups(&["a", "b", "empty"]);
        let mut statuses = BTreeMap::from([
            (GroupId(2), Ok(archive(10, 90_000, &["15000-before-b", "30000-both", "40000-partial"]))),
            (GroupId(3), Ok(archive(20, 80_000, &["30000-both"]))),
        ]);
        let overview = archive_overview(&catalog, &statuses);
        assert_eq!((overview.restorable_from_unix_ms, overview.restorable_until_unix_ms), (Some(21_000), Some(80_000)));
        assert!(overview.restore_points.iter().map(RestorePointId::name).eq(["before-b", "both"]));

        statuses.insert(GroupId(3), Err("down".to_owned()));
        let overview = archive_overview(&catalog, &statuses);
        assert_eq!((overview.restorable_from_unix_ms, overview.groups[1].error.as_deref()), (None, Some("down")));
    }
}
