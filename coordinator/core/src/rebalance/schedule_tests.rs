//! Tests of the rebalance schedule: cron parsing, late and repeated polls, and windows.

#![allow(clippy::unwrap_used)]
use super::*;
use crate::rebalance::{RequestedRunState, RunMove, RunMoveStatus, ScheduleWindow, ShardMove};
use atoll_proto::{GroupId, ShardId};
use proptest::prelude::*;

fn at(text: &str) -> i64 {
    text.parse::<jiff::Timestamp>().unwrap().as_second()
}

/// Returns a schedule for Sundays at 02:00 that was set on a Friday.
fn weekly() -> ScheduleState {
    let policy = RebalancePolicy { enabled: true, ..RebalancePolicy::default() };
    ScheduleState { policy, handled_until_s: at("2026-11-20T12:00:00Z") }
}

fn active_run(scheduled: Option<ScheduleWindow>) -> RebalanceRun {
    let planned = ShardMove { shard: ShardId(0), from: GroupId(1), to: GroupId(2) };
    RebalanceRun {
        plan_id: "p".to_owned(),
        began_at: CatalogVersion(7),
        parallel: 1,
        requested_state: RequestedRunState::Run,
        failures: 0,
        moves: vec![RunMove { planned, status: RunMoveStatus::Waiting }],
        scheduled,
    }
}

#[test]
fn schedule_follows_cron_semantics() {
    let next = |text: &str, after: &str| CronSchedule::parse(text).unwrap().next_after(at(after));
    let sunday = at("2026-11-22T02:00:00Z");
    for text in ["0 2 * * 0", "0 2 * * SUN", "0 2 * * 7", " 0  2 * *  0 "] {
        assert_eq!(next(text, "2026-11-20T12:00:00Z"), Some(sunday), "{text}");
    }
    assert_eq!(next("0 2 * * 0", "2026-11-22T02:00:00Z"), Some(at("2026-11-29T02:00:00Z")), "strictly after");
    assert_eq!(next("*/15 8-10 1,15 * *", "2026-11-15T10:46:00Z"), Some(at("2026-12-01T08:00:00Z")));
    assert_eq!(next("0 0 29 2 *", "2026-11-20T12:00:00Z"), Some(at("2028-02-29T00:00:00Z")));
    assert_eq!(next("0 0 30 2 *", "2026-11-20T12:00:00Z"), None);
}

#[test]
fn invalid_schedule_is_rejected_with_one_line_error() {
    for (text, expected) in [
        ("", "five fields, 0 given"),
        ("0 2 * *", "five fields, 4 given"),
        ("0 2 * * 0 Europe/Berlin", "five fields, 6 given"),
        ("60 2 * * 0", "60"),
        ("0 2 * * x", "invalid cron schedule"),
        (&format!("{}x 2 * * 0", "0,".repeat(33_000)), "1000 bytes at most"),
    ] {
        let message = CronSchedule::parse(text).unwrap_err().to_string();
        assert!(message.contains(expected) && !message.contains('\n'), "{text:?}: {message:?}");
    }
}

#[test]
fn trigger_fires_from_scheduled_time_until_max_delay() {
    let state = weekly();
    let sunday = at("2026-11-22T02:00:00Z");
    assert_eq!(due_action(Some(&state), None, sunday - 1), None);
    let trigger = Some(ScheduleAction::Trigger { due_s: sunday, needs_plan: true });
    assert_eq!(due_action(Some(&state), None, sunday), trigger);
    assert_eq!(
        due_action(Some(&state), None, sunday + MAX_SCHEDULE_DELAY_SECONDS),
        trigger,
        "a new leader may be late"
    );
    assert_eq!(
        due_action(Some(&state), None, sunday + MAX_SCHEDULE_DELAY_SECONDS + 1),
        None,
        "a missed time is skipped"
    );
    let disabled = ScheduleState { policy: RebalancePolicy { enabled: false, ..state.policy }, ..state };
    assert_eq!(due_action(Some(&disabled), None, sunday), None);
    assert_eq!(due_action(None, None, sunday), None);
}

#[test]
fn handled_time_does_not_fire_again() {
    let sunday = at("2026-11-22T02:00:00Z");
    let state = ScheduleState { handled_until_s: sunday + 2, ..weekly() };
    assert_eq!(due_action(Some(&state), None, sunday + 2), None);
    assert_eq!(due_action(Some(&state), None, sunday - 5), None, "not even on a lagging clock");
    let week = 7 * 24 * 60 * 60;
    assert_eq!(
        due_action(Some(&state), None, sunday + week),
        Some(ScheduleAction::Trigger { due_s: sunday + week, needs_plan: true })
    );
    // A policy set one minute after a scheduled time waits for the next one.
    let late = ScheduleState { handled_until_s: sunday + 60, ..weekly() };
    assert_eq!(due_action(Some(&late), None, sunday + 61), None);
}

#[test]
fn active_run_suppresses_a_new_plan() {
    let sunday = at("2026-11-22T02:00:00Z");
    let mut run = active_run(None);
    assert_eq!(
        due_action(Some(&weekly()), Some(&run), sunday),
        Some(ScheduleAction::Trigger { due_s: sunday, needs_plan: false })
    );
    run.moves[0].status = RunMoveStatus::Moved(atoll_proto::MoveId(8));
    assert_eq!(
        due_action(Some(&weekly()), Some(&run), sunday),
        Some(ScheduleAction::Trigger { due_s: sunday, needs_plan: true })
    );
}

#[test]
fn run_pauses_at_window_end_and_resumes_at_next_time() {
    let sunday = at("2026-11-22T02:00:00Z");
    let mut state = ScheduleState { handled_until_s: sunday, ..weekly() };
    let until_s = sunday + 600;
    let mut run = active_run(Some(ScheduleWindow { until_s: Some(until_s) }));
    assert_eq!(due_action(Some(&state), Some(&run), until_s - 1), None);
    let pause = Some(ScheduleAction::Pause { run_began_at: CatalogVersion(7), until_s });
    assert_eq!(due_action(Some(&state), Some(&run), until_s), pause);
    assert_eq!(due_action(None, Some(&run), until_s + 9_999), pause, "the pause has no maximum delay");
    state.policy.schedule = "*/10 2 * * 0".to_owned();
    assert_eq!(due_action(Some(&state), Some(&run), until_s), pause, "the pause comes first if windows are adjacent");
    run.requested_state = RequestedRunState::Pause;
    assert_eq!(
        due_action(Some(&state), Some(&run), until_s),
        Some(ScheduleAction::Trigger { due_s: until_s, needs_plan: false })
    );
    assert_eq!(due_action(Some(&weekly()), Some(&run), until_s), None);
    let unlimited = active_run(Some(ScheduleWindow { until_s: None }));
    assert_eq!(due_action(Some(&state), Some(&unlimited), sunday + 500), None);
}

proptest! {
    /// Simulates leaders that poll at arbitrary intervals and record the times that they handle.
    #[test]
    fn each_scheduled_time_fires_at_most_once(gaps in prop::collection::vec(1_i64..900, 1..200)) {
        let mut state = weekly();
        state.policy.schedule = "*/5 * * * *".to_owned();
        let start = state.handled_until_s;
        let (mut now_s, mut fired) = (start, Vec::new());
        for gap in gaps {
            now_s += gap;
            if let Some(ScheduleAction::Trigger { due_s, needs_plan: true }) = due_action(Some(&state), None, now_s) {
                prop_assert!(due_s <= now_s && now_s - due_s <= MAX_SCHEDULE_DELAY_SECONDS && due_s % 300 == 0);
                fired.push(due_s);
                state.handled_until_s = now_s;
            }
            prop_assert_eq!(due_action(Some(&state), None, now_s), None);
        }
        prop_assert!(fired.windows(2).all(|pair| pair[0] < pair[1]), "{fired:?}");
        prop_assert!(now_s - start < 900 || !fired.is_empty());
    }
}
