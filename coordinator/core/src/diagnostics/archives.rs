//! Findings about the WAL archive and the base backups that point-in-time recovery needs.

use crate::catalog::name_list::format_name_list;
use atoll_proto::api::archive::ArchiveStatus;
use atoll_proto::api::finding::{Finding, FindingCode, Severity};

/// A group may lack its first base backup for this long.
const FIRST_BACKUP_TIMEOUT_SECONDS: u64 = 600;
/// A base backup is old after this many backup intervals.
const MAX_BACKUP_AGE_INTERVALS: u64 = 2;
/// A gap in the archived WAL is reported until a base backup has followed it for this long.
const GAP_REPORT_SECONDS: i64 = 24 * 60 * 60;

/// The archiving state of one group.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ArchiveHealth {
    pub group: String,
    /// Whether a restore of the cluster needs the group.
    pub has_data: bool,
    /// Whether any member has an archive.
    pub archives: bool,
    /// The members that have no archive.
    pub unarchived_workers: Vec<String>,
    /// The primary's report. `None` if the primary is down or does not archive.
    pub status: Option<ArchiveStatus>,
    /// How long this coordinator has observed the group without any base backup.
    pub seconds_without_backup: u64,
}

pub(super) fn archive_findings(groups: &[ArchiveHealth]) -> Vec<Finding> {
    let cluster_archives = groups.iter().any(|group| group.has_data && group.archives);

    let mut findings = Vec::new();
    for group in groups {
        findings.extend(failure_finding(group));
        findings.extend(backup_finding(group));
        findings.extend(corrupt_backup_finding(group));
        findings.extend(lost_backups_finding(group));
        findings.extend(wal_gap_finding(group));
        findings.extend(verification_finding(group));
        findings.extend(incomplete_finding(group, cluster_archives));
    }
    findings
}

/// Reports the groups that a restored cluster waits for before it places its shards.
pub(super) fn pending_restore_finding(groups: &[String]) -> Finding {
    Finding {
        severity: Severity::Error,
        code: FindingCode::NotPlaced,
        subject: "shards".to_owned(),
        detail: format!("shards are not placed yet: the restore waits for {}", groups.join(", ")),
        action: "start the missing agents and check their logs. If a worker with restored data is lost, restore \
                 again with empty data directories"
            .to_owned(),
    }
}

fn failure_finding(ArchiveHealth { group, status, .. }: &ArchiveHealth) -> Option<Finding> {
    let status = status.as_ref()?;
    let error = status.archive_error.as_ref()?;
    let pending = status.pending_segments;

    Some(Finding {
        severity: Severity::Error,
        code: FindingCode::ArchiveFailing,
        subject: format!("group {group}"),
        detail: format!("group {group} fails to archive its WAL, and {pending} segments are waiting: {error}"),
        action: "check the repository and the agent's [archive] settings. Until archiving resumes, new writes \
                 cannot be restored and WAL fills the primary's disk"
            .to_owned(),
    })
}

fn backup_finding(ArchiveHealth { group, status, seconds_without_backup, .. }: &ArchiveHealth) -> Option<Finding> {
    let status = status.as_ref()?;
    let interval = status.backup_interval_seconds;

    let detail = match (&status.backup_error, status.backup_age_seconds) {
        (Some(error), _) => format!("the last base backup of group {group} failed: {error}"),
        (None, Some(age)) if age > interval.saturating_mul(MAX_BACKUP_AGE_INTERVALS) => {
            format!("the newest base backup of group {group} is {age} s old, but one is due every {interval} s")
        }
        (None, None) if *seconds_without_backup >= FIRST_BACKUP_TIMEOUT_SECONDS => {
            format!("group {group} has no base backup, so it cannot be restored")
        }
        (None, Some(_) | None) => return None,
    };

    let action = if status.backup_running {
        "a base backup is in progress; follow it with `atoll backup status`"
    } else {
        "check the agent's log and the repository, then run `atoll backup base`"
    };

    Some(Finding {
        severity: Severity::Warning,
        code: FindingCode::BaseBackupOld,
        subject: format!("group {group}"),
        detail,
        action: action.to_owned(),
    })
}

fn corrupt_backup_finding(ArchiveHealth { group, status, .. }: &ArchiveHealth) -> Option<Finding> {
    let label = &status.as_ref()?.corrupt_backup()?.label;
    Some(Finding {
        severity: Severity::Error,
        code: FindingCode::BaseBackupDamaged,
        subject: format!("group {group}"),
        detail: format!(
            "base backup {label} of group {group} has pages with invalid checksums, so its primary is corrupt"
        ),
        action: "fail over to a standby or restore the cluster, then run `atoll backup base --full`. Until a clean \
                 backup follows, no backup expires and the repository grows"
            .to_owned(),
    })
}

fn lost_backups_finding(ArchiveHealth { group, status, .. }: &ArchiveHealth) -> Option<Finding> {
    let status = status.as_ref().filter(|status| !status.lost_backups.is_empty())?;
    let labels = format_name_list(status.lost_backups.iter().cloned());

    Some(Finding {
        severity: if status.restorable_from_unix_ms().is_some() { Severity::Warning } else { Severity::Error },
        code: FindingCode::BaseBackupDamaged,
        subject: format!("group {group}"),
        detail: format!("the repository lacks files of these base backups of group {group}: {labels}"),
        action: "find what deletes the files, such as a bucket's lifecycle rule. The agent takes a new backup if it \
                 needs one, and `atoll backup status` shows the times that are still restorable"
            .to_owned(),
    })
}

fn wal_gap_finding(ArchiveHealth { group, status, .. }: &ArchiveHealth) -> Option<Finding> {
    let status = status.as_ref()?;
    let before_gap = status.backups.iter().rposition(|backup| backup.precedes_gap)?;

    let now_unix_s = status.backups.last()?.finished_unix_s.saturating_add_unsigned(status.backup_age_seconds?);
    let replacement = status.backups.get(before_gap + 1);
    if replacement.is_some_and(|backup| now_unix_s - backup.finished_unix_s >= GAP_REPORT_SECONDS) {
        return None;
    }

    let label = &status.backups[before_gap].label;
    Some(Finding {
        severity: if status.restorable_from_unix_ms().is_some() { Severity::Warning } else { Severity::Error },
        code: FindingCode::BaseBackupDamaged,
        subject: format!("group {group}"),
        detail: format!(
            "the repository lacks valid WAL of group {group} that follows base backup {label}, so the times from that gap \
             to the next base backup cannot be restored"
        ),
        action: "find what deleted the WAL or interrupted the archiving. The agent takes a new backup, and `atoll \
                 backup status` shows the times that are still restorable"
            .to_owned(),
    })
}

fn verification_finding(ArchiveHealth { group, status, .. }: &ArchiveHealth) -> Option<Finding> {
    let verification = status.as_ref()?.verification.as_ref()?;
    let problem = verification.problem.as_ref()?;

    let action = if verification.affects_newest_backup {
        "run `atoll backup base --full` now, because a restore of the newest state may fail. Then check the \
         repository's storage"
    } else {
        "check the repository's storage. Replace damaged files from a copy, and run `atoll backup base` to verify \
         again. Otherwise a restore to an earlier time may fail until they expire"
    };

    Some(Finding {
        severity: if verification.affects_newest_backup { Severity::Error } else { Severity::Warning },
        code: FindingCode::ArchiveVerificationFailed,
        subject: format!("group {group}"),
        detail: format!("the archive of group {group} failed its verification: {problem}"),
        action: action.to_owned(),
    })
}

fn incomplete_finding(health: &ArchiveHealth, cluster_archives: bool) -> Option<Finding> {
    let ArchiveHealth { group, has_data, archives, unarchived_workers, .. } = health;
    let detail = if *archives && !unarchived_workers.is_empty() {
        format!(
            "in group {group}, {} would not archive WAL as the primary, although other members do",
            unarchived_workers.join(", ")
        )
    } else if !archives && *has_data && cluster_archives {
        format!("group {group} does not archive although other groups do, so the cluster cannot be restored")
    } else {
        return None;
    };

    Some(Finding {
        severity: Severity::Warning,
        code: FindingCode::ArchiveIncomplete,
        subject: format!("group {group}"),
        detail,
        action: "give every agent the same [archive] settings and restart it. An external group cannot be \
                 archived, so move its shards to managed groups"
            .to_owned(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use FindingCode::{ArchiveFailing, ArchiveIncomplete, BaseBackupOld};
    use atoll_proto::api::archive::{ArchiveVerification, BaseBackup};

    fn codes(groups: &[ArchiveHealth]) -> Vec<FindingCode> {
        archive_findings(groups).into_iter().map(|finding| finding.code).collect()
    }

    #[test]
    fn failed_archiving_and_missing_failed_or_old_backups_are_reported() {
        let codes_for = |status, seconds_without_backup| {
            codes(&[ArchiveHealth {
                archives: true,
                status: Some(status),
                seconds_without_backup,
                ..Default::default()
            }])
        };
        let aged = |age| ArchiveStatus { backup_age_seconds: age, backup_interval_seconds: 100, ..Default::default() };
        let error = Some("disk full".to_owned());
        assert_eq!(codes_for(aged(Some(200)), 0), []);
        assert_eq!(codes_for(aged(Some(201)), 0), [BaseBackupOld]);
        assert_eq!(codes_for(aged(None), 599), []);
        assert_eq!(codes_for(aged(None), 600), [BaseBackupOld]);
        assert_eq!(codes_for(ArchiveStatus { backup_error: error.clone(), ..aged(Some(1)) }, 0), [BaseBackupOld]);
        assert_eq!(codes_for(ArchiveStatus { archive_error: error, ..aged(Some(1)) }, 0), [ArchiveFailing]);
    }

    #[test]
    fn wal_gap_is_reported_until_a_day_after_the_next_backup() {
        let severities = |gaps: &[bool], age| {
            let backups = gaps.iter().map(|gap| BaseBackup { precedes_gap: *gap, ..BaseBackup::default() }).collect();
            let status = ArchiveStatus { backups, backup_age_seconds: Some(age), ..ArchiveStatus::default() };
            wal_gap_finding(&ArchiveHealth { status: Some(status), ..Default::default() }).map(|found| found.severity)
        };

        assert_eq!(severities(&[false], 0), None);
        assert_eq!(severities(&[true], 86_400), Some(Severity::Error));
        assert_eq!(severities(&[true, false], 86_399), Some(Severity::Warning));
        assert_eq!(severities(&[true, false], 86_400), None);
    }

    #[test]
    fn failed_verification_is_an_error_only_if_it_affects_the_newest_backup() {
        let severity = |problem: Option<&str>, affects_newest_backup| {
            let problem = problem.map(str::to_owned);
            let verification = Some(ArchiveVerification { finished_unix_s: 1, problem, affects_newest_backup });
            let status = Some(ArchiveStatus { verification, ..ArchiveStatus::default() });
            verification_finding(&ArchiveHealth { status, ..ArchiveHealth::default() }).map(|found| found.severity)
        };

        assert_eq!(severity(None, false), None);
        assert_eq!(severity(Some("invalid checksum"), false), Some(Severity::Warning));
        assert_eq!(severity(Some("invalid checksum"), true), Some(Severity::Error));
    }

    #[test]
    fn partly_archived_cluster_or_group_is_reported() {
        let archiving = || ArchiveHealth { has_data: true, archives: true, ..ArchiveHealth::default() };
        let plain = || ArchiveHealth { archives: false, unarchived_workers: vec!["w2".to_owned()], ..archiving() };
        assert_eq!(codes(&[plain(), plain()]), []);
        assert_eq!(codes(&[archiving(), ArchiveHealth { has_data: false, ..plain() }]), []);
        assert_eq!(codes(&[archiving(), plain()]), [ArchiveIncomplete]);
        assert_eq!(codes(&[ArchiveHealth { archives: true, ..plain() }]), [ArchiveIncomplete]);
    }
}
