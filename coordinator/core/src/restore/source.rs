//! Parses a restore's target, and chooses the cluster and the stanzas to restore.

use super::RestoreError;
use crate::catalog::RestoreRecord;
use atoll_proto::api::archive::RestorePointId;
use atoll_proto::internal::archive::StanzaListing;
use atoll_proto::internal::restore::RecoveryTarget;
use jiff::Timestamp;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

/// The number of restore points that an error lists.
const MAX_LISTED_POINTS: usize = 10;

/// An operator's request to restore a cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RestoreRequest {
    pub target: RestoreTarget,
    /// A prefix of the source cluster's ID. Empty for any cluster.
    pub cluster_prefix: String,
}

/// A target as an operator gives it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RestoreTarget {
    Exact(RecoveryTarget),
    /// The newest restore point with this name.
    PointName(String),
}

/// The cluster to restore, and the point at which its WAL replay stops.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct RestoreSource {
    pub(super) cluster_id: String,
    pub(super) target: RecoveryTarget,
}

impl RestoreTarget {
    /// Parses `latest`, a time with an offset, or a restore point's ID or name.
    ///
    /// # Errors
    ///
    /// Fails for any other text.
    pub fn parse(text: &str) -> Result<Self, RestoreError> {
        if text == "latest" {
            Ok(Self::Exact(RecoveryTarget::Latest))
        } else if let Ok(time) = text.parse::<Timestamp>() {
            Ok(Self::Exact(RecoveryTarget::Time { unix_micros: time.as_microsecond() }))
        } else if let Ok(id) = RestorePointId::parse(text) {
            Ok(Self::Exact(RecoveryTarget::Point(id)))
        } else if RestorePointId::new(0, text).is_ok() {
            Ok(Self::PointName(text.to_owned()))
        } else {
            Err(RestoreError::InvalidTarget { target: text.to_owned() })
        }
    }

    /// Returns the recovery target in the cluster with these stanzas, or `None` if they do not cover
    /// this target.
    fn resolve(&self, stanzas: &[&StanzaListing]) -> Option<RecoveryTarget> {
        match self {
            Self::PointName(name) => {
                let points = stanzas.iter().flat_map(|listing| &listing.status.restore_points);
                points.filter(|point| point.name() == name).max().cloned().map(RecoveryTarget::Point)
            }
            Self::Exact(RecoveryTarget::Point(id)) => {
                let is_listed = stanzas.iter().any(|listing| listing.status.restore_points.contains(id));
                is_listed.then(|| RecoveryTarget::Point(id.clone()))
            }
            Self::Exact(target) => {
                stanzas.iter().any(|listing| has_backup_before(listing, target)).then(|| target.clone())
            }
        }
    }
}

impl fmt::Display for RestoreTarget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Exact(RecoveryTarget::Time { unix_micros }) => f.write_str(&format_unix_micros(*unix_micros)),
            Self::Exact(RecoveryTarget::Point(id)) => write!(f, "{id}"),
            Self::Exact(RecoveryTarget::Latest) => f.write_str("latest"),
            Self::PointName(name) => f.write_str(name),
        }
    }
}

impl RestoreRequest {
    /// Returns whether this request is the one that created a cluster.
    pub fn matches(&self, record: &RestoreRecord) -> bool {
        record.summary.target == self.target.to_string()
            && record.summary.source_cluster.starts_with(&self.cluster_prefix)
    }

    /// Checks that the target is not in the future.
    ///
    /// # Errors
    ///
    /// Fails if the target is a time after `now_unix_micros`.
    pub fn check_not_future(&self, now_unix_micros: i64) -> Result<(), RestoreError> {
        match self.target {
            RestoreTarget::Exact(RecoveryTarget::Time { unix_micros }) if unix_micros > now_unix_micros => {
                Err(RestoreError::FutureTarget { target: self.target.to_string() })
            }
            RestoreTarget::Exact(_) | RestoreTarget::PointName(_) => Ok(()),
        }
    }

    /// Chooses the only cluster in the repository that covers the target.
    pub(super) fn choose_source(&self, listings: &[&StanzaListing]) -> Result<RestoreSource, RestoreError> {
        let mut clusters: BTreeMap<&str, Vec<&StanzaListing>> = BTreeMap::new();
        for listing in listings.iter().copied().filter(|listing| !listing.status.backups.is_empty()) {
            clusters.entry(listing.stanza.cluster_id.as_str()).or_default().push(listing);
        }
        if clusters.is_empty() {
            return Err(RestoreError::EmptyRepository);
        }

        let all_clusters = describe_clusters(&clusters);
        clusters.retain(|id, _| id.starts_with(&self.cluster_prefix));
        if clusters.is_empty() {
            return Err(RestoreError::NoSuchCluster { prefix: self.cluster_prefix.clone(), clusters: all_clusters });
        }

        let mut sources = Vec::new();
        for (id, stanzas) in &clusters {
            if let Some(target) = self.target.resolve(stanzas) {
                sources.push(RestoreSource { cluster_id: (*id).to_owned(), target });
            }
        }

        let target = self.target.to_string();
        if sources.len() > 1 {
            clusters.retain(|id, _| sources.iter().any(|source| source.cluster_id == *id));
            return Err(RestoreError::SeveralClusters { target, clusters: describe_clusters(&clusters) });
        }

        sources.pop().ok_or_else(|| match self.target {
            RestoreTarget::PointName(_) | RestoreTarget::Exact(RecoveryTarget::Point(_)) => {
                RestoreError::NoSuchPoint { target, points: describe_points(&clusters) }
            }
            RestoreTarget::Exact(_) => RestoreError::TargetTooEarly { target, clusters: describe_clusters(&clusters) },
        })
    }
}

/// Returns false if no base backup of the stanza can have ended before the target. The agent decides
/// about a backup that ended in the target's second.
pub(super) fn has_backup_before(listing: &StanzaListing, target: &RecoveryTarget) -> bool {
    let target_unix_s = match target {
        RecoveryTarget::Time { unix_micros } => unix_micros / 1_000_000,
        RecoveryTarget::Point(id) => id.unix_ms() / 1_000,
        RecoveryTarget::Latest => i64::MAX,
    };
    listing.status.backups.iter().any(|backup| backup.finished_unix_s <= target_unix_s)
}

/// Formats a Unix time as RFC 3339 in UTC.
pub fn format_unix_micros(unix_micros: i64) -> String {
    Timestamp::from_microsecond(unix_micros).map_or_else(|_| unix_micros.to_string(), |time| time.to_string())
}

fn describe_clusters(clusters: &BTreeMap<&str, Vec<&StanzaListing>>) -> String {
    let descriptions = clusters.iter().map(|(id, stanzas)| {
        let backups = stanzas.iter().flat_map(|listing| &listing.status.backups);
        let oldest_unix_s = backups.map(|backup| backup.finished_unix_s).min().unwrap_or_default();
        format!("cluster {id} (oldest base backup {})", format_unix_micros(oldest_unix_s.saturating_mul(1_000_000)))
    });
    descriptions.collect::<Vec<_>>().join(", ")
}

fn describe_points(clusters: &BTreeMap<&str, Vec<&StanzaListing>>) -> String {
    let points: BTreeSet<&RestorePointId> =
        clusters.values().flatten().flat_map(|listing| &listing.status.restore_points).collect();
    let newest: Vec<String> = points.iter().rev().take(MAX_LISTED_POINTS).map(ToString::to_string).collect();
    if newest.is_empty() { "none".to_owned() } else { newest.join(", ") }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::restore::testing::{listing, request};

    #[test]
    fn target_is_a_time_with_an_offset_a_point_or_latest() {
        for time in ["2026-12-30T08:15:00.123Z", "2026-12-30 08:15:00.123+00", "2026-12-30 09:45:00.123+01:30"] {
            assert_eq!(request(time, "").target.to_string(), "2026-12-30T08:15:00.123Z", "{time}");
        }
        for target in ["latest", "before-upgrade", "1798618500123-before-upgrade"] {
            assert_eq!(request(target, "").target.to_string(), target);
        }
        for invalid in ["2026-12-30T08:15:00", "2026-12-30", "Monday", ""] {
            assert!(RestoreTarget::parse(invalid).is_err(), "{invalid}");
        }
        let time = request("1970-01-01T00:00:01Z", "");
        assert!(time.check_not_future(1_000_000).is_ok() && time.check_not_future(999_999).is_err());
    }

    #[test]
    fn source_is_the_only_cluster_that_covers_the_target() {
        let listings = [
            listing("aa-2-g1", 60, &["70000-daily", "80000-daily", "90000-other"]),
            listing("ab-2-g1", 180, &["190000-other"]),
        ];
        let choose = |target, prefix| request(target, prefix).choose_source(&listings.iter().collect::<Vec<_>>());
        let newest_daily = RecoveryTarget::Point(RestorePointId::parse("80000-daily").unwrap());
        assert_eq!(choose("daily", ""), Ok(RestoreSource { cluster_id: "aa".to_owned(), target: newest_daily }));
        for (target, prefix, cluster) in
            [("1970-01-01T00:02:00Z", "", "aa"), ("latest", "ab", "ab"), ("190000-other", "", "ab")]
        {
            assert_eq!(choose(target, prefix).unwrap().cluster_id, cluster, "{target}");
        }
        for (target, prefix, message) in [
            ("latest", "a", "--restore-from ID: cluster aa (oldest base backup 1970-01-01T00:01:00Z), cluster ab"),
            ("other", "", "several clusters"),
            ("200000-unlisted", "", "lists no restore point 200000-unlisted"),
            ("latest", "b", "no cluster whose ID starts with b"),
            ("1970-01-01T00:00:59Z", "", "no base backup ended before"),
            ("weekly", "aa", "are: 90000-other, 80000-daily, 70000-daily"),
        ] {
            let error = choose(target, prefix).unwrap_err().to_string();
            assert!(error.contains(message), "{error}");
        }
        assert_eq!(request("latest", "").choose_source(&[]), Err(RestoreError::EmptyRepository));
    }
}
