//! Two shards move from one server. Neither waits for the other's cut-over, and the role of moves may look into the schema `atoll` until
//! both have ended, and no longer.
#![allow(clippy::unwrap_used)]

use crate::support::{Place, RunningAgent, collection, desired, moving};
use atoll_agent::pg::session::Session;
use atoll_proto::MoveId;
use atoll_proto::moves::{MoveSubject, MoveWork};
use cluster_tests::poll;
use std::time::Duration;

const PATIENCE: Duration = Duration::from_secs(60);
/// Longer than anything is waited for.
const PAUSE_MS: u32 = 120_000;
/// Who drops a table does not commit until this session lets go.
const HOLD_COMMITS: &str = "
    create table public.drops ();
    create function public.note_drop() returns event_trigger language plpgsql as $$ begin
        insert into public.drops default values;
    end $$;
    create function public.hold() returns trigger language plpgsql as $$ begin
        perform pg_advisory_xact_lock_shared(1);
        return null;
    end $$;
    create constraint trigger hold after insert on public.drops initially deferred for each row execute function public.hold();
    create event trigger note_drop on ddl_command_end when tag in ('drop table') execute function public.note_drop();
    select pg_advisory_lock(1)";
/// The third right that a move takes back is that to `atoll`: it does not begin to until this session lets go.
const HOLD_LAST_REVOKE: &str = "
    create sequence public.revokes;
    create function public.hold() returns event_trigger language plpgsql as $$ begin
        perform pg_advisory_xact_lock_shared(1) where nextval('public.revokes') = 3;
    end $$;
    create event trigger hold on ddl_command_start when tag in ('revoke') execute function public.hold();
    select pg_advisory_lock(1)";
const WAITING: &str = "select from pg_locks where not granted";

#[tokio::test(flavor = "multi_thread")]
async fn of_two_moves_that_end_at_once_neither_leaves_it_to_the_other() {
    let place = Place::new("rights-at-once").await;
    let (agent, owner, [one, other]) = feed_two(&place).await;
    owner.run("hold commits", HOLD_COMMITS).await.unwrap();
    let let_go = async {
        until_rows(&owner, WAITING, 2).await;
        owner.run("let go", "select pg_advisory_unlock(1)").await.unwrap();
    };
    tokio::join!(end(&agent, &one), end(&agent, &other), let_go);
    assert!(!has_right(&owner).await);
    agent.stop();
}

#[tokio::test(flavor = "multi_thread")]
async fn one_that_ends_does_not_take_it_from_one_that_begins() {
    let place = Place::new("rights-crossing").await;
    let (agent, owner, [one, other]) = feed_two(&place).await;
    end(&agent, &other).await;
    let next = MoveSubject { id: MoveId(5), ..other };
    owner.run("hold the last revoke", HOLD_LAST_REVOKE).await.unwrap();
    let begin = async {
        until_rows(&owner, WAITING, 1).await;
        agent.order_until_done(&next, 22, MoveWork::Feed, PATIENCE).await;
    };
    let let_go = async {
        until_rows(&owner, WAITING, 2).await;
        owner.run("let go", "select pg_advisory_unlock(1)").await.unwrap();
    };
    tokio::join!(end(&agent, &one), begin, let_go);
    assert!(has_right(&owner).await);
    agent.stop();
}

#[tokio::test(flavor = "multi_thread")]
async fn the_right_stays_for_a_move_from_here_and_not_for_one_to_here() {
    let place = Place::new("rights-in-turn").await;
    let (agent, owner, [one, other]) = feed_two(&place).await;
    owner.run("have markers as a target has", "create table atoll.move_9 (marker bigint)").await.unwrap();
    end(&agent, &one).await;
    assert!(has_right(&owner).await);
    end(&agent, &other).await;
    assert!(!has_right(&owner).await);
    agent.stop();
}

#[tokio::test(flavor = "multi_thread")]
async fn one_is_cut_over_and_taken_back_while_the_other_is_fenced() {
    let place = Place::new("fences").await;
    let (agent, _, [one, other]) = feed_two(&place).await;
    let fence = MoveWork::Fence { pause_ms: PAUSE_MS };
    agent.order_until_done(&one, 20, fence, PATIENCE).await;
    for work in [fence, MoveWork::Retire, MoveWork::Restore] {
        agent.order_until_done(&other, 20, work, PATIENCE).await;
    }
    agent.order_until_done(&one, 20, MoveWork::Retire, PATIENCE).await;
    agent.stop();
}

/// Starts the agent, and has it feed two of its shards to moves.
async fn feed_two(place: &Place) -> (RunningAgent, Session, [MoveSubject; 2]) {
    let state = desired(2, vec![collection(5, "memories")], Vec::new());
    let first = &state.shards[0];
    let one = moving(place, "atoll");
    let other = MoveSubject { id: MoveId(4), shard: first.shard, source_generation: first.generation, ..one.clone() };
    place.coordinator.set_desired(state);
    let agent = place.start();
    place.until_applied(&agent, 2).await;
    for subject in [&one, &other] {
        agent.order_until_done(subject, 20, MoveWork::Feed, PATIENCE).await;
    }
    (agent, place.owner().connect(PATIENCE).await.unwrap(), [one, other])
}

async fn end(agent: &RunningAgent, subject: &MoveSubject) {
    agent.order_until_done(subject, 21, MoveWork::RemoveFeed, PATIENCE).await;
}

async fn until_rows(owner: &Session, statement: &str, count: usize) {
    poll::until(&format!("{count} rows of {statement}"), PATIENCE, async || {
        let rows = owner.query("look", statement, &[]).await.unwrap().len();
        if rows >= count { Ok(()) } else { Err(rows.to_string()) }
    })
    .await;
}

async fn has_right(owner: &Session) -> bool {
    let statement = "select has_schema_privilege('atoll_move', 'atoll', 'usage')";
    owner.query_one("look for the right", statement, &[]).await.unwrap().get(0)
}
