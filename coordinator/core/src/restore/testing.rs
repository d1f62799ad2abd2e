//! Fixtures for the tests of this module.

#![allow(clippy::unwrap_used)]

use super::{RestoreRequest, RestoreTarget};
use atoll_proto::api::archive::{ArchiveStatus, BaseBackup, RestorePointId};
use atoll_proto::internal::archive::{Stanza, StanzaListing};

/// Returns a stanza with one base backup.
pub(super) fn listing(stanza: &str, finished_unix_s: i64, points: &[&str]) -> StanzaListing {
    let backups =
        vec![BaseBackup { label: "F".to_owned(), full: true, finished_unix_s, bytes: 1, ..BaseBackup::default() }];
    let restore_points = points.iter().map(|id| RestorePointId::parse(id).unwrap()).collect();
    let status = ArchiveStatus { backups, restore_points, ..ArchiveStatus::default() };
    StanzaListing { stanza: Stanza::parse(stanza).unwrap(), status }
}

pub(super) fn request(target: &str, cluster_prefix: &str) -> RestoreRequest {
    RestoreRequest { target: RestoreTarget::parse(target).unwrap(), cluster_prefix: cluster_prefix.to_owned() }
}
