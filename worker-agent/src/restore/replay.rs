//! Configures WAL replay, and decides from its traces whether it reached the target. This module
//! does no I/O.
//!
//! PostgreSQL treats a missing, an unreadable and a corrupt segment as the end of the WAL, and
//! without a target it then promotes. The `restore_command` therefore serves only the planned files,
//! makes every failure to fetch one fatal, and records each request. PostgreSQL requests a segment
//! only after it has read the previous one to its end.

use super::RestoreError;
use super::plan::{RecoveryPlan, history_file, target_time};
use atoll_proto::internal::restore::{RecoveryJob, RecoveryTarget};
use jiff::Timestamp;
use std::collections::BTreeSet;

/// The file in the staged data directory that lists the files to serve, one per line.
pub(super) const ALLOWED_FILE: &str = "atoll.wal_allowed";
/// The file in the staged data directory to which each requested file name is appended.
pub(super) const REQUESTED_FILE: &str = "atoll.wal_requested";

const TARGET_MISSED_MESSAGE: &str = "recovery ended before configured recovery target was reached";
const LAST_COMMIT_MESSAGE: &str = "last completed transaction was at log time ";
const REDO_DONE_MESSAGE: &str = "redo done at ";
/// The most log lines in an error.
const MAX_ERROR_LINES: usize = 6;

/// Returns the contents of [`ALLOWED_FILE`].
pub(super) fn allowed_files(plan: &RecoveryPlan) -> String {
    let names = plan.segments.iter().map(ToString::to_string).chain(plan.timeline.map(history_file));
    names.map(|name| name + "\n").collect()
}

/// Returns the recovery's settings as `name=value` pairs. `pgbackrest` is the start of a shell
/// command.
pub(super) fn settings(
    plan: &RecoveryPlan,
    target: &RecoveryTarget,
    pgbackrest: &str,
) -> Result<Vec<String>, RestoreError> {
    let timeline = plan.timeline.map_or_else(|| "current".to_owned(), |timeline| timeline.to_string());
    let mut settings = vec![
        // An exit status above 125 aborts the recovery.
        format!(
            "restore_command=echo %f >> {REQUESTED_FILE} || exit 126; grep -qxF %f {ALLOWED_FILE} || exit 1; \
             {pgbackrest} --no-archive-async archive-get %f \"%p\" || exit 126"
        ),
        format!("recovery_target_timeline={timeline}"),
        "recovery_target_action=promote".to_owned(),
        // Prefetching would request segments beyond the target.
        "recovery_prefetch=off".to_owned(),
    ];

    match target {
        RecoveryTarget::Time { .. } => {
            let time = target_time(target)?;
            settings.push(format!("recovery_target_time={}+00", time.strftime("%Y-%m-%d %H:%M:%S%.6f")));
        }
        RecoveryTarget::Point(point) => settings.push(format!("recovery_target_name={point}")),
        RecoveryTarget::Latest => {}
    }
    Ok(settings)
}

/// Returns the number of planned segments up to the last one in `requested`.
pub(super) fn segments_read(plan: &RecoveryPlan, requested: &str) -> usize {
    let requested: BTreeSet<&str> = requested.lines().collect();
    let last_read = plan.segments.iter().rposition(|segment| requested.contains(segment.to_string().as_str()));
    last_read.map_or(0, |last| last + 1)
}

/// The traces of a recovery that has ended.
pub(super) struct ReplayTraces<'a> {
    /// True if the server accepts connections. Otherwise it has exited.
    pub(super) is_promoted: bool,
    /// The contents of [`REQUESTED_FILE`].
    pub(super) requested: &'a str,
    /// The server's log.
    pub(super) log: &'a str,
}

/// Checks that the recovery reached its target.
pub(super) fn verify(job: &RecoveryJob, plan: &RecoveryPlan, traces: &ReplayTraces<'_>) -> Result<(), RestoreError> {
    let ReplayTraces { is_promoted, requested, log } = *traces;
    // With a target, PostgreSQL promotes only there.
    if is_promoted && job.target != RecoveryTarget::Latest {
        return Ok(());
    }

    let stanza = job.stanza.to_string();
    let next_segment = plan.next_segment.to_string();
    let last_commit = last_commit(log);
    let read_all_segments = requested.lines().any(|name| name == next_segment);

    if read_all_segments && plan.has_gap {
        return Err(RestoreError::MissingSegment { stanza, segment: next_segment, last_commit });
    }
    if !is_promoted && !log.contains(TARGET_MISSED_MESSAGE) {
        return Err(RestoreError::ServerExited { log: errors_in(log) });
    }
    if !read_all_segments {
        let last_read = plan.segments[..segments_read(plan, requested)].last();
        let segment = last_read.map_or(next_segment, ToString::to_string);
        return Err(RestoreError::CorruptSegment { stanza, segment, reason: end_of_redo_reason(log), last_commit });
    }

    match &job.target {
        RecoveryTarget::Time { .. } => {
            Err(RestoreError::TargetTooLate { stanza, end: last_commit.unwrap_or(plan.backup.stopped_at) })
        }
        RecoveryTarget::Point(point) => Err(RestoreError::PointNotFound { stanza, point: point.clone() }),
        RecoveryTarget::Latest => Ok(()),
    }
}

/// Returns the last errors of PostgreSQL and pgBackRest on one line. Their details are indented.
pub(super) fn errors_in(log: &str) -> String {
    let is_error = |line: &&str| {
        line.starts_with(char::is_whitespace)
            || ["ERROR:", "FATAL:", "PANIC:", "DETAIL:", "terminated by"].iter().any(|word| line.contains(word))
    };
    let mut lines: Vec<&str> = log.lines().filter(is_error).map(str::trim).collect();
    if lines.is_empty() {
        lines.extend(log.lines());
    }

    lines[lines.len().saturating_sub(MAX_ERROR_LINES)..].join(" | ")
}

fn last_commit(log: &str) -> Option<Timestamp> {
    log.lines().rev().find_map(|line| line.split_once(LAST_COMMIT_MESSAGE)?.1.trim().parse().ok())
}

/// Returns the message that precedes the end of redo, such as "incorrect resource manager data
/// checksum in record at 0/8011158".
fn end_of_redo_reason(log: &str) -> String {
    let line = log.lines().take_while(|line| !line.contains(REDO_DONE_MESSAGE)).last().unwrap_or_default();
    line.rsplit("LOG:").next().unwrap_or(line).trim().to_owned()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::restore::plan::tests::job;
    use crate::restore::plan::{Backup, Segment};
    use atoll_proto::Lsn;
    use atoll_proto::api::archive::RestorePointId;

    const FIRST: &str = "000000010000000000000002";
    const NEXT: &str = "000000020000000000000003";
    const TIME: RecoveryTarget = RecoveryTarget::Time { unix_micros: 1_798_617_984_595_000 };
    const REDO_DONE: &str = "LOG:  incorrect resource manager data checksum in record at 0/8011158\n\
        LOG:  redo done at 0/8011110 system usage: CPU: user: 0.00 s\n\
        LOG:  last completed transaction was at log time 2026-12-30 08:06:25.07917+00\n";

    fn plan(has_gap: bool) -> RecoveryPlan {
        let first_segment = Segment::parse(FIRST).unwrap();
        let backup = Backup {
            label: "F".to_owned(),
            first_segment,
            stop_lsn: Lsn(1),
            stopped_at: Timestamp::UNIX_EPOCH,
            is_damaged: false,
        };
        let next_segment = Segment::parse(NEXT).unwrap();
        RecoveryPlan { backup, timeline: Some(2), segments: vec![first_segment], next_segment, has_gap }
    }

    /// Returns the error of a replay that ran out of WAL, as PostgreSQL leaves it for `target`.
    fn error_at_end_of_wal(target: RecoveryTarget, has_gap: bool, requested: &[&str]) -> Option<String> {
        let is_promoted = target == RecoveryTarget::Latest;
        let log = format!("{REDO_DONE}{}", if is_promoted { "" } else { TARGET_MISSED_MESSAGE });
        let traces = ReplayTraces { is_promoted, requested: &requested.join("\n"), log: &log };
        verify(&job(target), &plan(has_gap), &traces).err().map(|error| error.to_string())
    }

    #[test]
    fn gap_before_the_target_fails_even_if_postgresql_promotes() {
        let expected = format!(
            "WAL segment {NEXT} of stanza ab-1-g is missing from the repository; the last transaction before it \
             committed at 2026-12-30T08:06:25.07917Z. Restore the file, or choose a target before \
             2026-12-30T08:06:25.07917Z"
        );
        for target in [TIME, RecoveryTarget::Latest] {
            assert_eq!(error_at_end_of_wal(target, true, &[FIRST, NEXT]).unwrap(), expected);
        }
    }

    #[test]
    fn gap_after_the_target_is_harmless() {
        let traces = ReplayTraces { is_promoted: true, requested: FIRST, log: "" };
        assert!(verify(&job(TIME), &plan(true), &traces).is_ok());
    }

    #[test]
    fn replay_that_stops_inside_a_segment_is_corrupt() {
        for target in [TIME, RecoveryTarget::Latest] {
            let error = error_at_end_of_wal(target, false, &[FIRST, FIRST]).unwrap();
            assert!(error.contains(&format!("{FIRST} of stanza ab-1-g is corrupt (incorrect resource")), "{error}");
        }
    }

    #[test]
    fn end_of_the_archive_satisfies_only_latest() {
        let error = |target| error_at_end_of_wal(target, false, &[FIRST, NEXT]);
        assert_eq!(error(RecoveryTarget::Latest), None);
        assert!(error(TIME).unwrap().starts_with("the archive of ab-1-g ends at 2026-12-30T08:06:25.07917Z, before"));
        let point = RecoveryTarget::Point(RestorePointId::new(7, "p").unwrap());
        assert!(error(point).unwrap().starts_with("restore point 7-p is not in the archive"));
    }

    #[test]
    fn repository_failure_is_passed_on() {
        let log =
            "LOG:  redo starts\nERROR: [042]: unable to get it:\n   zst error\nFATAL:  could not restore\nLOG:  down";
        let traces = ReplayTraces { is_promoted: false, requested: FIRST, log };
        let error = verify(&job(RecoveryTarget::Latest), &plan(true), &traces).unwrap_err().to_string();
        assert!(
            error.ends_with(": ERROR: [042]: unable to get it: | zst error | FATAL:  could not restore"),
            "{error}"
        );
    }

    #[test]
    fn settings_name_the_target_and_only_planned_files_are_allowed() {
        let settings = settings(&plan(false), &TIME, "pgbackrest").unwrap();
        for setting in ["recovery_target_time=2026-12-30 08:06:24.595000+00", "recovery_target_timeline=2"] {
            assert!(settings.iter().any(|actual| actual == setting), "{settings:?}");
        }
        assert_eq!(allowed_files(&plan(false)), format!("{FIRST}\n00000002.history\n"));
    }
}
