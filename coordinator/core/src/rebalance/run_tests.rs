//! Tests of rebalance runs, including arbitrary completion orders and leader changes.

#![allow(clippy::unwrap_used)]
use super::*;
use proptest::prelude::*;

/// Returns a run that moves each of `shards` from group 1 to group 2.
fn make_run(shards: &[u32], parallel: u32) -> RebalanceRun {
    let planned = |shard: &u32| ShardMove { shard: ShardId(*shard), from: GroupId(1), to: GroupId(2) };
    let moves =
        shards.iter().map(|shard| RunMove { planned: planned(shard), status: RunMoveStatus::Waiting }).collect();
    let began_at = CatalogVersion(7);
    RebalanceRun {
        plan_id: "p".to_owned(),
        began_at,
        parallel,
        requested_state: RequestedRunState::Run,
        failures: 0,
        moves,
        scheduled: None,
    }
}

#[test]
fn moves_start_in_order_up_to_the_parallel_limit() {
    let mut run = make_run(&[5, 6, 5, 7], 2);
    assert_eq!(run.next_move(), Some(0));
    run.moves[0].status = RunMoveStatus::InProgress(MoveId(10));
    assert_eq!(run.next_move(), Some(1));
    run.moves[1].status = RunMoveStatus::InProgress(MoveId(11));
    assert_eq!(run.next_move(), None);
    run.record_move_end(MoveId(11), RunMoveStatus::Moved(MoveId(11)));
    assert_eq!(run.next_move(), Some(3), "shard 5 is still moving");
    run.record_move_end(MoveId(10), RunMoveStatus::Moved(MoveId(10)));
    assert_eq!(run.next_move(), Some(2));
}

#[test]
fn moves_of_other_groups_overtake_those_of_a_busy_group() {
    let mut run = make_run(&[0, 1, 2, 3, 4, 5, 6], 10);
    let groups = [(1, 2), (1, 2), (1, 3), (4, 2), (4, 3), (4, 3), (5, 3)];
    for (entry, (from, to)) in run.moves.iter_mut().zip(groups) {
        entry.planned = ShardMove { from: GroupId(from), to: GroupId(to), ..entry.planned };
    }

    let mut started = Vec::new();
    while let Some(index) = run.next_move() {
        run.moves[index].status = RunMoveStatus::InProgress(MoveId(index as u64));
        started.push(index);
    }
    assert_eq!(started, [0, 1, 4, 5]);

    run.record_move_end(MoveId(4), RunMoveStatus::Moved(MoveId(4)));
    assert_eq!(run.next_move(), Some(6), "groups 1 and 2 are still busy");
}

#[test]
fn run_state_follows_requested_state_and_move_statuses() {
    let mut run = make_run(&[1, 2], 1);
    run.requested_state = RequestedRunState::Pause;
    assert_eq!((run.state(), run.next_move(), run.is_active()), (RebalanceRunState::Paused, None, true));
    run.requested_state = RequestedRunState::Cancel;
    assert_eq!((run.state(), run.is_active()), (RebalanceRunState::Cancelled, false));
    run.moves[0].status = RunMoveStatus::InProgress(MoveId(9));
    assert_eq!((run.state(), run.is_active()), (RebalanceRunState::Cancelling, true));
    run.requested_state = RequestedRunState::Run;
    run.record_move_end(MoveId(9), RunMoveStatus::Moved(MoveId(9)));
    assert_eq!(run.state(), RebalanceRunState::Running);
    run.moves[1].status = RunMoveStatus::Skipped(MoveSkipReason::ShardRelocated);
    assert_eq!(run.state(), RebalanceRunState::Done);
}

#[test]
fn repeated_failures_pause_the_run() {
    let mut run = make_run(&[1, 2, 3, 4], 1);
    for id in 1..=3 {
        let index = run.next_move().unwrap();
        run.moves[index].status = RunMoveStatus::InProgress(MoveId(id));
        run.record_move_end(MoveId(id), RunMoveStatus::Failed(MoveId(id), "disk full".to_owned()));
    }
    assert_eq!((run.next_move(), run.state(), run.failures), (None, RebalanceRunState::Paused, MAX_RUN_FAILURES));
    run.record_move_end(MoveId(1), RunMoveStatus::Moved(MoveId(1)));
    assert_eq!(
        run.moves[0].status,
        RunMoveStatus::Failed(MoveId(1), "disk full".to_owned()),
        "only the first outcome is recorded"
    );
}

#[test]
fn move_depends_on_moves_out_of_its_target_or_into_its_source() {
    let (id, error) = (MoveId(9), String::new());
    let failed = [
        RunMoveStatus::Cancelled(id),
        RunMoveStatus::Failed(id, error),
        RunMoveStatus::Skipped(MoveSkipReason::TargetUnavailable),
        RunMoveStatus::DependencyFailed,
    ];
    let pending = [RunMoveStatus::Waiting, RunMoveStatus::InProgress(id)];
    let done = [RunMoveStatus::Moved(id), RunMoveStatus::Skipped(MoveSkipReason::ShardRelocated)];
    let dependency_state = |from, to, status: &RunMoveStatus| {
        let mut run = make_run(&[1, 2], 2);
        run.moves[0].status = status.clone();
        run.moves[1].planned = ShardMove { shard: ShardId(2), from: GroupId(from), to: GroupId(to) };
        (run.has_failed_dependency(1), run.has_pending_dependency(1))
    };
    // The first move goes from group 1 to group 2.
    for (from, to) in [(3, 1), (2, 3)] {
        assert!(failed.iter().all(|status| dependency_state(from, to, status) == (true, false)), "{from} to {to}");
        assert!(pending.iter().all(|status| dependency_state(from, to, status) == (false, true)), "{from} to {to}");
        assert!(done.iter().all(|status| dependency_state(from, to, status) == (false, false)), "{from} to {to}");
    }
    for (from, to) in [(1, 3), (3, 2), (3, 4)] {
        let mut all = failed.iter().chain(&pending).chain(&done);
        assert!(all.all(|status| dependency_state(from, to, status) == (false, false)), "{from} to {to}");
    }
}

proptest! {
    /// Each step uses a freshly deserialized record, as a new leader would.
    #[test]
    fn every_run_ends_with_each_move_started_once(
        shards in prop::collection::vec(0_u32..6, 0..20),
        parallel in 1_u32..4,
        outcomes in prop::collection::vec((any::<prop::sample::Index>(), 0_u8..8), 40),
    ) {
        let mut run = make_run(&shards, parallel);
        let mut start_counts = vec![0; shards.len()];
        let mut outcomes = outcomes.into_iter().cycle();
        while run.is_active() {
            run = serde_json::from_str(&serde_json::to_string(&run).unwrap()).unwrap();
            if let Some(index) = run.next_move() {
                start_counts[index] += 1;
                run.moves[index].status = RunMoveStatus::InProgress(MoveId(index as u64));
                let moving: Vec<ShardId> = run.moves_in_progress().map(|(_, shard)| shard).collect();
                prop_assert!(moving.len() <= parallel as usize);
                let shards: std::collections::BTreeSet<&ShardId> = moving.iter().collect();
                prop_assert_eq!(shards.len(), moving.len(), "a shard has at most one move in progress");
                continue;
            }
            let moving: Vec<MoveId> = run.moves_in_progress().map(|(id, _)| id).collect();
            if moving.is_empty() {
                prop_assert_eq!(run.state(), RebalanceRunState::Paused);
                prop_assert!(run.failures >= MAX_RUN_FAILURES);
                (run.requested_state, run.failures) = (RequestedRunState::Run, 0);
                continue;
            }
            let (choice, outcome) = outcomes.next().unwrap();
            let id = *choice.get(&moving);
            run.record_move_end(
                id,
                if outcome == 0 { RunMoveStatus::Failed(id, String::new()) } else { RunMoveStatus::Moved(id) }
            );
        }
        prop_assert!(start_counts.iter().all(|count| *count == 1), "{start_counts:?}");
    }
}
