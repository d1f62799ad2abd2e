//! Tests for starting, pausing and resuming scheduled rebalance runs.
//!
//! A run starts or resumes at a scheduled time, and pauses when its *window* (`window_minutes`)
//! ends. Times are Unix seconds. The first argument of `apply` is the Raft log index, which here
//! equals the resulting catalog version.

#![allow(clippy::unwrap_used)]
use super::*;
use crate::catalog::{CatalogCommand, CommandRejection, testing};
use crate::rebalance::{RunMoveStatus, ShardMove};
use atoll_proto::api::rebalance::{MoveSkipReason, RebalanceRunState};
use atoll_proto::{GroupId, MoveId};

/// Returns a catalog at version 5: groups 2 and 3 with 2 shards each, and a policy set at time 100.
fn catalog(window_minutes: Option<u32>) -> Catalog {
    let mut catalog = testing::two_groups(&["w1", "w2"]);
    let policy = RebalancePolicy { enabled: true, window_minutes, max_parallel_moves: 2, ..RebalancePolicy::default() };
    assert_eq!(catalog.apply(5, CatalogCommand::SetRebalancePolicy { policy, now_s: 100 }), CommandOutcome::Done);
    catalog
}

/// Returns the command that handles scheduled time `due_s`, 2 seconds late. `plan` is the ID and
/// catalog version of a plan that moves all shards of group 2 to group 3.
fn fire(due_s: i64, plan: Option<(&str, u64)>, catalog: &Catalog) -> CatalogCommand {
    let (from, to) = (GroupId(2), GroupId(3));
    let owned = catalog.placements.iter().filter(|(_, placement)| placement.group == from);
    let moves: Vec<ShardMove> = owned.map(|(shard, _)| ShardMove { shard: *shard, from, to }).collect();
    let plan = plan.map(|(plan_id, at)| {
        let planned_at = CatalogVersion(at);
        ScheduledPlan { plan_id: plan_id.to_owned(), planned_at, moves }
    });
    CatalogCommand::FireSchedule { due_s, now_s: due_s + 2, plan }
}

fn state(catalog: &Catalog) -> RebalanceRunState {
    catalog.rebalance.as_ref().unwrap().state()
}

/// Returns the time up to which scheduled times count as handled and no longer fire.
fn handled_until(catalog: &Catalog) -> i64 {
    catalog.schedule.as_ref().unwrap().handled_until_s
}

#[test]
fn scheduled_time_starts_one_run_across_leaders() {
    let mut catalog = catalog(None);
    let first = fire(160, Some(("a", 5)), &catalog);
    assert_eq!(catalog.apply(6, first.clone()), CommandOutcome::Done);
    let run = catalog.rebalance.clone().unwrap();
    let scheduled = Some(ScheduleWindow { until_s: None });
    assert_eq!((run.plan_id.as_str(), run.parallel, run.scheduled, handled_until(&catalog)), ("a", 2, scheduled, 162));
    // A second leader proposes its own plan for the same scheduled time.
    let duplicate = fire(160, Some(("b", 6)), &catalog);
    assert_eq!(catalog.apply(7, duplicate), CommandOutcome::Unchanged);
    assert_eq!(catalog.apply(8, first), CommandOutcome::Unchanged);
    assert_eq!(catalog.rebalance.clone().unwrap(), run);
}

#[test]
fn scheduled_time_without_plan_is_marked_handled() {
    let mut catalog = catalog(None);
    let no_plan = fire(160, None, &catalog);
    assert_eq!(catalog.apply(6, no_plan), CommandOutcome::Done);
    assert_eq!((catalog.rebalance.as_ref(), handled_until(&catalog)), (None, 162));
}

#[test]
fn scheduled_time_during_open_run_is_skipped() {
    let mut catalog = catalog(Some(10));
    let moves = vec![ShardMove { shard: atoll_proto::ShardId(0), from: GroupId(2), to: GroupId(3) }];
    let manual =
        CatalogCommand::ApplyPlan { plan_id: "manual".to_owned(), planned_at: CatalogVersion(5), parallel: 1, moves };
    catalog.apply(6, manual);
    catalog.apply(7, CatalogCommand::RequestRunState { requested: RequestedRunState::Pause });
    let run = catalog.rebalance.clone();
    let fire = fire(160, Some(("a", 7)), &catalog);
    assert_eq!(catalog.apply(8, fire), CommandOutcome::Done);
    assert_eq!((&catalog.rebalance, handled_until(&catalog)), (&run, 162), "a manually paused run stays paused");
}

#[test]
fn stale_plan_leaves_scheduled_time_unhandled() {
    let mut catalog = catalog(None);
    let stale = fire(160, Some(("a", 2)), &catalog);
    assert!(matches!(catalog.apply(6, stale), CommandOutcome::Rejected(CommandRejection::StalePlan { .. })));
    assert_eq!(handled_until(&catalog), 100);
    let fresh = fire(160, Some(("b", 5)), &catalog);
    assert_eq!(catalog.apply(7, fresh), CommandOutcome::Done);
}

#[test]
fn run_pauses_from_window_end_until_next_scheduled_time() {
    let mut catalog = catalog(Some(10));
    let first = fire(160, Some(("a", 5)), &catalog);
    catalog.apply(6, first);
    // The 10-minute window ends at 160 + 600 = 760.
    let pause = |until_s| CatalogCommand::PauseScheduledRun { run_began_at: CatalogVersion(6), until_s };
    assert_eq!(catalog.apply(7, pause(759)), CommandOutcome::Unchanged, "wrong window");
    assert_eq!(catalog.apply(7, pause(760)), CommandOutcome::Done);
    assert_eq!(
        (state(&catalog), catalog.rebalance.as_ref().unwrap().is_awaiting_window()),
        (RebalanceRunState::Paused, true)
    );
    assert_eq!(catalog.apply(8, pause(760)), CommandOutcome::Unchanged);
    let next = fire(1_000, None, &catalog);
    assert_eq!(catalog.apply(8, next), CommandOutcome::Done);
    assert_eq!((state(&catalog), handled_until(&catalog)), (RebalanceRunState::Running, 1_002));
    assert_eq!(catalog.apply(9, pause(760)), CommandOutcome::Unchanged, "previous window");
    assert_eq!(catalog.apply(9, pause(1_600)), CommandOutcome::Done);
}

#[test]
fn manual_control_detaches_run_from_schedule() {
    for requested in [RequestedRunState::Run, RequestedRunState::Pause] {
        let mut catalog = catalog(Some(10));
        let first = fire(160, Some(("a", 5)), &catalog);
        catalog.apply(6, first);
        let pause = CatalogCommand::PauseScheduledRun { run_began_at: CatalogVersion(6), until_s: 760 };
        catalog.apply(7, pause.clone());
        assert_eq!(catalog.apply(8, CatalogCommand::RequestRunState { requested }), CommandOutcome::Done);
        assert!(!catalog.rebalance.as_ref().unwrap().is_awaiting_window());
        let before = catalog.rebalance.clone();
        let next = fire(1_000, None, &catalog);
        catalog.apply(9, next);
        catalog.apply(10, pause);
        assert_eq!(catalog.rebalance, before, "{requested:?}");
    }
}

#[test]
fn same_policy_is_a_no_op_and_disabled_policy_never_fires() {
    let mut catalog = catalog(None);
    let policy = catalog.schedule.clone().unwrap().policy;
    assert_eq!(
        catalog.apply(6, CatalogCommand::SetRebalancePolicy { policy: policy.clone(), now_s: 900 }),
        CommandOutcome::Unchanged
    );
    assert_eq!(handled_until(&catalog), 100);
    let off = RebalancePolicy { enabled: false, ..policy };
    // The proposer's clock is behind.
    assert_eq!(catalog.apply(6, CatalogCommand::SetRebalancePolicy { policy: off, now_s: 50 }), CommandOutcome::Done);
    assert_eq!(handled_until(&catalog), 100);
    let fire = fire(160, Some(("a", 6)), &catalog);
    assert_eq!(catalog.apply(7, fire), CommandOutcome::Unchanged, "the schedule is disabled");
}

#[test]
fn schedule_recovers_from_forward_clock_jump() {
    let mut catalog = catalog(None);
    let year_ahead = fire(31_536_000, None, &catalog);
    catalog.apply(6, year_ahead);
    let mut rewound = catalog.clone();
    let policy = RebalancePolicy { max_parallel_moves: 1, ..catalog.schedule.clone().unwrap().policy };
    // A policy change caps `handled_until` at the current time plus the tolerated clock skew.
    catalog.apply(7, CatalogCommand::SetRebalancePolicy { policy, now_s: 1_000 });
    assert_eq!(handled_until(&catalog), 1_000 + MAX_SCHEDULE_DELAY_SECONDS);

    // A rewind has the same effect without a policy change.
    let rewind = CatalogCommand::RewindSchedule { now_s: 1_000 };
    assert_eq!(rewound.apply(7, rewind.clone()), CommandOutcome::Done);
    assert_eq!(handled_until(&rewound), 1_000 + MAX_SCHEDULE_DELAY_SECONDS);
    assert_eq!(rewound.apply(8, rewind), CommandOutcome::Unchanged);
}

#[test]
fn run_continues_after_schedule_is_disabled() {
    let mut catalog = catalog(Some(10));
    let first = fire(160, Some(("a", 5)), &catalog);
    catalog.apply(6, first);
    let policy = RebalancePolicy { enabled: false, ..catalog.schedule.clone().unwrap().policy };
    catalog.apply(7, CatalogCommand::SetRebalancePolicy { policy, now_s: 400 });
    let pause = CatalogCommand::PauseScheduledRun { run_began_at: CatalogVersion(6), until_s: 760 };
    assert_eq!(catalog.apply(8, pause), CommandOutcome::Unchanged);
    assert_eq!(state(&catalog), RebalanceRunState::Running);
}

#[test]
fn scheduled_run_obeys_lowered_parallelism() {
    let mut catalog = catalog(None);
    let first = fire(160, Some(("a", 5)), &catalog);
    catalog.apply(6, first);
    catalog.apply(7, CatalogCommand::BeginPlannedMove { run_began_at: CatalogVersion(6), move_index: 0 });
    // `|_| true` means that every group can acknowledge writes.
    assert!(catalog.next_rebalance_command(|_| true).is_some());
    let policy = RebalancePolicy { max_parallel_moves: 1, ..catalog.schedule.clone().unwrap().policy };
    catalog.apply(8, CatalogCommand::SetRebalancePolicy { policy, now_s: 170 });
    assert_eq!(catalog.next_rebalance_command(|_| true), None);
    catalog.apply(9, CatalogCommand::RequestRunState { requested: RequestedRunState::Run });
    assert!(catalog.next_rebalance_command(|_| true).is_some(), "the policy no longer applies after manual control");
}

#[test]
fn moves_to_group_that_starts_draining_are_skipped() {
    let mut catalog = catalog(None);
    let first = fire(160, Some(("a", 5)), &catalog);
    catalog.apply(6, first);
    let drain =
        |id| CatalogCommand::SetGroupState { id: GroupId(id), state: atoll_proto::api::admin::GroupState::Draining };
    catalog.apply(7, CatalogCommand::BeginPlannedMove { run_began_at: CatalogVersion(6), move_index: 0 });
    assert_eq!(catalog.apply(8, drain(3)), CommandOutcome::Done);
    catalog.apply(9, CatalogCommand::BeginPlannedMove { run_began_at: CatalogVersion(6), move_index: 1 });
    let run = catalog.rebalance.as_ref().unwrap();
    let statuses: Vec<&RunMoveStatus> = run.moves.iter().map(|run_move| &run_move.status).collect();
    assert_eq!(
        statuses,
        [&RunMoveStatus::InProgress(MoveId(7)), &RunMoveStatus::Skipped(MoveSkipReason::TargetUnavailable)]
    );
}
