//! Tests of the choice of a base backup and its WAL.
#![allow(clippy::unwrap_used)]

use super::*;
use atoll_proto::api::archive::RestorePointId;
use atoll_proto::internal::archive::Stanza;

pub(in crate::restore) fn job(target: RecoveryTarget) -> RecoveryJob {
    RecoveryJob { attempt: "a".to_owned(), stanza: Stanza::parse("ab-1-g").unwrap(), target }
}

fn at(unix_ms: i64) -> RecoveryJob {
    job(RecoveryTarget::Time { unix_micros: unix_ms * 1_000 })
}

fn segment(timeline: u32, number: u64) -> Segment {
    Segment { timeline, number }
}

fn backup(timeline: u32, number: u64, stop_unix_s: i64) -> Backup {
    Backup {
        label: format!("{timeline}:{number}"),
        first_segment: segment(timeline, number),
        stop_lsn: Lsn(number * SEGMENT_BYTES + 500),
        stopped_at: Timestamp::from_second(stop_unix_s).unwrap(),
        is_damaged: false,
    }
}

/// Timeline 2 branches off in segment 5, and the former primary archived up to segment 9.
fn failed_over() -> StanzaContents {
    let old = (2..=9).map(|number| segment(1, number));
    StanzaContents {
        major: 18,
        backups: vec![backup(1, 2, 100)],
        segments: old.chain((5..=7).map(|number| segment(2, number))).collect(),
        history_files: BTreeSet::from([2]),
        switch_points: BTreeMap::from([(1, Lsn(5 * SEGMENT_BYTES + 100))]),
    }
}

fn latest(contents: &StanzaContents) -> RecoveryPlan {
    plan(&job(RecoveryTarget::Latest), contents).unwrap()
}

#[test]
fn segment_names_round_trip_across_a_log_boundary() {
    let last = Segment::parse("0000000A00000001000000FF").unwrap();
    assert_eq!(segment(last.timeline, last.number + 1).to_string(), "0000000A0000000200000000");
    for name in ["00000002.history", "000000010000000000000007.partial", "00000001000000000000000G"] {
        assert_eq!(Segment::parse(name), None, "{name}");
    }
}

#[test]
fn path_leaves_the_parent_timeline_at_the_switch_point() {
    let plan = latest(&failed_over());
    let path = [(1, 2), (1, 3), (1, 4), (2, 5), (2, 6), (2, 7)].map(|(timeline, number)| segment(timeline, number));
    assert_eq!(plan.segments, path);
    assert_eq!((plan.timeline, plan.next_segment, plan.has_gap), (Some(2), segment(2, 8), false));
}

#[test]
fn missing_segment_is_a_gap_even_if_the_parent_timeline_has_one() {
    for missing in [segment(1, 2), segment(1, 4), segment(2, 5), segment(2, 6)] {
        let mut contents = failed_over();
        contents.segments.remove(&missing);
        let plan = latest(&contents);
        assert_eq!((plan.next_segment, plan.has_gap), (missing, true));
    }
}

#[test]
fn history_file_or_later_backup_proves_that_deleted_segments_existed() {
    let mut contents = failed_over();
    contents.segments.retain(|segment| segment.timeline == 1);
    assert!(latest(&contents).has_gap);

    let mut contents = failed_over();
    contents.backups.push(backup(2, 12, 200));
    let plan = plan(&at(150_000), &contents).unwrap();
    assert_eq!((plan.next_segment, plan.has_gap), (segment(2, 8), true));
}

#[test]
fn missing_history_file_fails_unless_a_backup_is_on_the_newest_timeline() {
    let mut contents =
        StanzaContents { history_files: BTreeSet::new(), switch_points: BTreeMap::new(), ..failed_over() };
    let error = plan(&job(RecoveryTarget::Latest), &contents).unwrap_err().to_string();
    assert!(error.contains("00000002.history of stanza ab-1-g is missing"), "{error}");

    contents.backups.push(backup(2, 6, 200));
    let plan = latest(&contents);
    assert_eq!((plan.timeline, plan.segments), (None, vec![segment(2, 6), segment(2, 7)]));
}

#[test]
fn backup_of_an_abandoned_timeline_is_skipped() {
    let mut contents = failed_over();
    contents.backups.push(backup(1, 5, 200));
    assert_eq!(latest(&contents).backup.label, "1:2");
}

#[test]
fn backup_must_end_a_whole_second_before_a_time() {
    let mut contents = failed_over();
    contents.backups.push(backup(2, 6, 200));
    let labels = [200_999, 201_000].map(|unix_ms| plan(&at(unix_ms), &contents).unwrap().backup.label);
    assert_eq!(labels, ["1:2", "2:6"]);
    let error = plan(&at(100_999), &contents).unwrap_err().to_string();
    assert!(error.ends_with("the earliest restorable time is 1970-01-01T00:01:41Z"), "{error}");
    assert!(matches!(plan(&at(0), &StanzaContents::default()), Err(RestoreError::NoBackup { .. })));
}

#[test]
fn restore_point_may_follow_the_first_backup_within_its_second() {
    let point = |unix_ms| job(RecoveryTarget::Point(RestorePointId::new(unix_ms, "p").unwrap()));
    assert!(plan(&point(100_500), &failed_over()).is_ok());
    assert!(plan(&point(99_999), &failed_over()).is_err());
}

#[test]
fn corrupt_backup_is_used_only_if_no_clean_one_leads_to_it() {
    let mut contents = failed_over();
    contents.backups.push(Backup { is_damaged: true, ..backup(2, 6, 200) });
    assert_eq!(latest(&contents).backup.label, "1:2");

    contents.segments.remove(&segment(1, 4));
    assert_eq!(latest(&contents).backup.label, "2:6");
}
