//! Plans carried out by commands: which are taken, what becomes of their moves, and what stopping does.

#![allow(clippy::unwrap_used)]
use super::*;
use crate::catalog::testing;
use crate::moves::Advance;
use atoll_proto::group::{Disk, GroupRecord, Incarnation};
use atoll_proto::rebalance::RunState;
use atoll_proto::{GroupId, WorkerId};

/// Two groups with two shards each; at version 3.
fn catalog() -> Catalog {
    testing::two_groups(&["w1", "w2"])
}

fn of_first_group(catalog: &Catalog) -> Vec<ShardMove> {
    let (from, to) = (GroupId(2), GroupId(3));
    let own = catalog.placements.iter().filter(|(_, placement)| placement.group == from);
    own.map(|(shard, _)| ShardMove { shard: *shard, from, to }).collect()
}

fn applied(plan_id: &str, planned_at: u64, moves: Vec<ShardMove>) -> Command {
    Command::ApplyPlan { plan_id: plan_id.to_owned(), planned_at: CatalogVersion(planned_at), parallel: 1, moves }
}

fn begin(place: usize) -> Command {
    Command::BeginPlannedMove { run_began_at: CatalogVersion(5), place }
}

fn steer(wish: Wish) -> Command {
    Command::SteerRebalance { wish }
}

fn advance(catalog: &mut Catalog, index: u64, id: MoveId, to: MovePhase) -> Outcome {
    let decided_at = catalog.moves[&id].changed_at;
    catalog.apply(index, Command::AdvanceMove { id, decided_at, to, brings: Advance::default() })
}

/// A run of the first group's two shards, the first of them under way as move 6.
fn running() -> Catalog {
    let mut catalog = catalog();
    let moves = of_first_group(&catalog);
    assert_eq!(catalog.apply(5, applied("p", 4, moves)), Outcome::Done);
    assert_eq!(catalog.apply(6, begin(0)), Outcome::MoveStarted { id: MoveId(6) });
    catalog
}

fn fates(catalog: &Catalog) -> Vec<Fate> {
    catalog.rebalance.as_ref().unwrap().moves.iter().map(|one| one.fate.clone()).collect()
}

fn state(catalog: &Catalog) -> RunState {
    catalog.rebalance.as_ref().unwrap().state()
}

#[test]
fn a_plan_is_stale_once_groups_or_moves_have_changed() {
    let mut catalog = catalog();
    let moves = of_first_group(&catalog);
    let before = catalog.clone();
    let stale = Refusal::StalePlan { planned_at: CatalogVersion(2), changed_at: CatalogVersion(3) };
    assert_eq!(catalog.apply(5, applied("p", 2, moves.clone())), Outcome::Refused(stale));
    assert_eq!(catalog, before);
    let shard = moves[0].shard;
    let start = Command::StartMove { token: "t".to_owned(), shard, to: GroupId(3), max_write_pause_ms: 500 };
    catalog.apply(5, start);
    assert!(matches!(catalog.apply(6, applied("p", 4, moves)), Outcome::Refused(Refusal::StalePlan { .. })));
}

#[test]
fn one_run_at_a_time_and_one_for_a_plan() {
    let mut catalog = running();
    let moves = of_first_group(&catalog);
    assert_eq!(catalog.apply(7, applied("p", 4, moves.clone())), Outcome::Unchanged);
    let other = catalog.apply(8, applied("q", 8, moves));
    assert_eq!(other, Outcome::Refused(Refusal::RebalanceInProgress { plan_id: "p".to_owned() }));
}

#[test]
fn a_move_is_begun_once_and_its_end_makes_way_for_the_next() {
    let mut catalog = running();
    for place in [0, 1, 7] {
        assert_eq!(catalog.apply(7, begin(place)), Outcome::Unchanged);
    }
    assert_eq!(catalog.apply(7, Command::CancelMove { id: MoveId(6) }), Outcome::Done);
    assert_eq!(catalog.apply(8, begin(1)), Outcome::Unchanged, "the first still goes back");
    assert_eq!(advance(&mut catalog, 8, MoveId(6), MovePhase::Cancelled), Outcome::Done);
    assert_eq!(fates(&catalog), [Fate::Cancelled(MoveId(6)), Fate::Waiting]);
    assert_eq!(catalog.apply(9, begin(1)), Outcome::MoveStarted { id: MoveId(9) });
    let brings = Advance { error: Some("no".to_owned()), ..Advance::default() };
    let (id, decided_at) = (MoveId(9), CatalogVersion(9));
    catalog.apply(10, Command::AdvanceMove { id, decided_at, to: MovePhase::Cancelling, brings });
    advance(&mut catalog, 11, id, MovePhase::Failed);
    assert_eq!(fates(&catalog)[1], Fate::Failed(id, "no".to_owned()));
    assert_eq!(state(&catalog), RunState::Done);
    let Outcome::Refused(refusal) = catalog.apply(12, Command::CancelMove { id }) else { panic!("it is over") };
    assert!(refusal.to_string().ends_with("the shard is where it was"), "{refusal}");
    assert_eq!(catalog.apply(12, steer(Wish::Pause)), Outcome::Refused(Refusal::NoRebalance));
}

#[test]
fn what_cannot_begin_is_skipped() {
    let mut catalog = catalog();
    let mut moves = of_first_group(&catalog);
    moves[0].from = GroupId(3);
    let other = Command::StartMove {
        token: "by hand".to_owned(),
        shard: moves[1].shard,
        to: GroupId(3),
        max_write_pause_ms: 500,
    };
    catalog.apply(5, applied("p", 4, moves));
    catalog.apply(6, other);
    assert_eq!(catalog.apply(7, begin(0)), Outcome::Done);
    assert_eq!(catalog.apply(8, begin(1)), Outcome::Done);
    let skipped = [SkipReason::Elsewhere, SkipReason::OtherMove].map(Fate::Skipped);
    assert_eq!((fates(&catalog), state(&catalog)), (skipped.to_vec(), RunState::Done));
}

#[test]
fn a_move_to_where_room_was_to_be_made_is_passed_over_unless_it_drains() {
    let mut catalog = catalog();
    let mut moves = of_first_group(&catalog);
    let (giver, taker) = (GroupId(3), GroupId(2));
    let back = catalog.placements.iter().find(|(_, placement)| placement.group == giver).unwrap();
    moves[1] = ShardMove { shard: *back.0, from: giver, to: taker };
    catalog.apply(5, applied("p", 4, moves));
    catalog.rebalance.as_mut().unwrap().parallel = 2;
    assert_eq!(catalog.next_of_plan(Group::can_acknowledge), Some(begin(0)));
    catalog.apply(6, begin(0));
    assert_eq!(catalog.next_of_plan(Group::can_acknowledge), None, "whether there will be room is not known yet");
    catalog.apply(7, Command::CancelMove { id: MoveId(6) });
    advance(&mut catalog, 8, MoveId(6), MovePhase::Cancelled);

    let skip = Command::SkipPlannedMove { run_began_at: CatalogVersion(5), place: 1 };
    assert_eq!((catalog.next_of_plan(Group::can_acknowledge), catalog.least_format()), (Some(skip.clone()), 4));
    let mut draining = catalog.clone();
    draining.apply(9, Command::SetGroupState { id: giver, state: GroupState::Draining });
    assert_eq!(draining.next_of_plan(Group::can_acknowledge), Some(begin(1)));

    assert_eq!(catalog.apply(9, skip.clone()), Outcome::Done);
    assert_eq!(catalog.apply(10, skip.clone()), Outcome::Unchanged);
    assert_eq!((fates(&catalog)[1].clone(), state(&catalog)), (Fate::NoRoom, RunState::Done));
    assert_eq!((catalog.least_format(), skip.format()), (11, 11));
}

#[test]
fn a_move_waits_until_both_groups_have_a_primary_and_acknowledge() {
    let mut catalog = catalog();
    let moves = of_first_group(&catalog);
    catalog.apply(5, applied("p", 4, moves));
    let disk = Disk { worker: WorkerId(2), incarnation: Incarnation(1) };
    let steady = |copies| GroupRecord::founded(disk, [disk.worker].into(), copies, CatalogVersion(4));
    let fencing = GroupRecord { phase: Phase::Fencing { wish: None }, ..steady(1) };
    let next = |giver: &GroupRecord, taker: &GroupRecord| {
        let mut catalog = catalog.clone();
        catalog.groups.get_mut(&GroupId(2)).unwrap().record = Some(giver.clone());
        catalog.groups.get_mut(&GroupId(3)).unwrap().record = Some(taker.clone());
        catalog.next_of_plan(Group::can_acknowledge)
    };
    assert_eq!(next(&steady(1), &steady(1)), Some(begin(0)));
    assert_eq!(next(&fencing, &steady(1)), None);
    assert_eq!(next(&steady(1), &fencing), None);
    assert_eq!(next(&steady(1), &steady(2)), None, "too few are in sync");
    assert_eq!(next(&steady(2), &steady(1)), None);
}

#[test]
fn a_move_that_will_be_skipped_waits_for_no_group() {
    let mut catalog = catalog();
    let moves = of_first_group(&catalog);
    catalog.apply(5, applied("p", 4, moves));
    assert_eq!(catalog.next_of_plan(|_| false), None);
    let (mut by_hand, shard) = (catalog.clone(), of_first_group(&catalog)[0].shard);
    by_hand.apply(6, Command::StartMove { token: "t".to_owned(), shard, to: GroupId(3), max_write_pause_ms: 500 });
    assert_eq!(by_hand.next_of_plan(|_| false), Some(begin(0)));
    catalog.apply(6, Command::SetGroupState { id: GroupId(3), state: GroupState::Draining });
    assert_eq!(catalog.next_of_plan(|_| false), Some(begin(0)));
    catalog.apply(7, begin(0));
    assert_eq!(fates(&catalog)[0], Fate::Skipped(SkipReason::NoTaker));
}

#[test]
fn a_move_is_not_begun_while_it_could_only_wait() {
    let mut catalog = catalog();
    let moves = of_first_group(&catalog);
    catalog.apply(5, applied("p", 4, moves));
    let settings = atoll_proto::CollectionSettings::memory_entries();
    catalog.apply(6, Command::PutCollection { name: "late".parse().unwrap(), settings });
    assert_eq!(catalog.next_of_plan(|_| true), None, "a pause would not hold it");
    catalog.apply(7, Command::SettleCollection { id: atoll_proto::CollectionId(6), changed_at: CatalogVersion(6) });
    assert_eq!(catalog.next_of_plan(|_| true), Some(begin(0)));
}

#[test]
fn a_pause_lets_moves_end_and_a_cancel_sends_them_back() {
    let mut catalog = running();
    assert_eq!(catalog.apply(7, steer(Wish::Pause)), Outcome::Done);
    assert_eq!(catalog.apply(8, steer(Wish::Pause)), Outcome::Unchanged);
    assert_eq!((state(&catalog), catalog.moves[&MoveId(6)].phase), (RunState::Paused, MovePhase::Planned));
    assert_eq!(catalog.apply(9, steer(Wish::Run)), Outcome::Done);
    assert_eq!(catalog.apply(10, steer(Wish::Cancel)), Outcome::Done);
    assert_eq!((state(&catalog), catalog.moves[&MoveId(6)].phase), (RunState::Cancelling, MovePhase::Cancelling));
    assert_eq!(catalog.apply(11, steer(Wish::Run)), Outcome::Refused(Refusal::NoRebalance));
    advance(&mut catalog, 12, MoveId(6), MovePhase::Cancelled);
    assert_eq!(state(&catalog), RunState::Cancelled);
    assert_eq!(catalog.apply(13, steer(Wish::Cancel)), Outcome::Unchanged, "the first answer may be lost");
    assert_eq!(catalog.apply(13, steer(Wish::Pause)), Outcome::Refused(Refusal::NoRebalance));
    assert_eq!(fates(&catalog), [Fate::Cancelled(MoveId(6)), Fate::Waiting]);
}

#[test]
fn a_catalog_from_before_runs_is_readable() {
    let mut old = serde_json::to_value(catalog()).unwrap();
    old.as_object_mut().unwrap().remove("rebalance");
    assert_eq!(serde_json::from_value::<Catalog>(old).unwrap(), catalog());
}
