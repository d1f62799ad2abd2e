//! Tests two concurrent moves from the same source server.
//!
//! Neither move waits for the other's cutover. The move role has `USAGE` on the `atoll` schema
//! exactly as long as at least one outgoing move needs it.
//!
//! The number passed to `run_command` is the catalog version that started the move's phase.
#![allow(clippy::unwrap_used)]

use crate::support::{RunningAgent, WorkerFixture, collection, desired_state, move_spec};
use atoll_agent::postgres::session::PgSession;
use atoll_proto::MoveId;
use atoll_proto::internal::moves::{MoveOperation, MoveSpec};
use cluster_tests::support::poll;
use std::time::Duration;

const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
/// Longer than `WAIT_TIMEOUT`, so that the fence (a lock against writes) outlasts any wait.
const MAX_PAUSE_MS: u32 = 120_000;
/// Blocks the commit of every table drop until this session releases advisory lock 1. A move's
/// cleanup drops its marker table (`atoll.move_<id>`) and revokes `USAGE` in one transaction.
const BLOCK_DROP_COMMITS: &str = "
    create table public.drops ();
    create function public.note_drop() returns event_trigger language plpgsql as $$ begin
        insert into public.drops default values;
    end $$;
    create function public.hold() returns trigger language plpgsql as $$ begin
        perform pg_advisory_xact_lock_shared(1);
        return null;
    end $$;
    create constraint trigger hold after insert on public.drops initially deferred \
    for each row execute function public.hold();
    create event trigger note_drop on sql_drop when tag in ('drop table') execute function public.note_drop();
    select pg_advisory_lock(1)";
/// Blocks the third `REVOKE` until this session releases advisory lock 1. In a move's cleanup, that
/// is the first one for a privilege that all outgoing moves share.
const BLOCK_SHARED_REVOKE: &str = "
    create sequence public.revokes;
    create function public.hold() returns event_trigger language plpgsql as $$ begin
        perform pg_advisory_xact_lock_shared(1) where nextval('public.revokes') = 3;
    end $$;
    create event trigger hold on ddl_command_start when tag in ('revoke') execute function public.hold();
    select pg_advisory_lock(1)";
const BLOCKED_LOCKS: &str = "select from pg_locks where not granted";

#[tokio::test(flavor = "multi_thread")]
async fn usage_is_revoked_when_two_moves_finish_concurrently() {
    let fixture = WorkerFixture::new("usage-concurrent").await;
    let (agent, owner, [first_move, second_move]) = start_two_moves(&fixture).await;
    owner.run("block commits", BLOCK_DROP_COMMITS).await.unwrap();
    let unblock = async {
        wait_for_rows(&owner, BLOCKED_LOCKS, 2).await;
        owner.run("release the advisory lock", "select pg_advisory_unlock(1)").await.unwrap();
    };
    tokio::join!(finish_move(&agent, &first_move), finish_move(&agent, &second_move), unblock);
    assert!(!has_schema_usage(&owner).await);
    agent.stop();
}

#[tokio::test(flavor = "multi_thread")]
async fn finishing_move_does_not_revoke_usage_from_a_starting_move() {
    let fixture = WorkerFixture::new("usage-overlap").await;
    let (agent, owner, [first_move, second_move]) = start_two_moves(&fixture).await;
    finish_move(&agent, &second_move).await;
    let next_move = MoveSpec { id: MoveId(5), ..second_move };
    owner.run("block the revoke", BLOCK_SHARED_REVOKE).await.unwrap();
    let start_next = async {
        wait_for_rows(&owner, BLOCKED_LOCKS, 1).await;
        agent.run_command(&next_move, 22, MoveOperation::PrepareSource, WAIT_TIMEOUT).await;
    };
    let unblock = async {
        wait_for_rows(&owner, BLOCKED_LOCKS, 2).await;
        owner.run("release the advisory lock", "select pg_advisory_unlock(1)").await.unwrap();
    };
    tokio::join!(finish_move(&agent, &first_move), start_next, unblock);
    assert!(has_schema_usage(&owner).await);
    agent.stop();
}

#[tokio::test(flavor = "multi_thread")]
async fn usage_is_retained_for_outgoing_moves_but_not_incoming_ones() {
    let fixture = WorkerFixture::new("usage-sequential").await;
    let (agent, owner, [first_move, second_move]) = start_two_moves(&fixture).await;
    owner
        .run("create an incoming move's progress table", "create table atoll.move_9_progress (snapshot text)")
        .await
        .unwrap();
    finish_move(&agent, &first_move).await;
    assert!(has_schema_usage(&owner).await);
    finish_move(&agent, &second_move).await;
    assert!(!has_schema_usage(&owner).await);
    agent.stop();
}

#[tokio::test(flavor = "multi_thread")]
async fn move_cuts_over_and_rolls_back_while_another_is_fenced() {
    let fixture = WorkerFixture::new("fences").await;
    let (agent, _, [first_move, second_move]) = start_two_moves(&fixture).await;
    let fence = MoveOperation::Fence { max_pause_ms: MAX_PAUSE_MS };
    agent.run_command(&first_move, 20, fence, WAIT_TIMEOUT).await;
    for operation in [fence, MoveOperation::RetireSchema, MoveOperation::UndoRetire] {
        agent.run_command(&second_move, 20, operation, WAIT_TIMEOUT).await;
    }
    agent.run_command(&first_move, 20, MoveOperation::RetireSchema, WAIT_TIMEOUT).await;
    agent.stop();
}

/// Starts the agent and prepares the moves of two of its shards.
async fn start_two_moves(fixture: &WorkerFixture) -> (RunningAgent, PgSession, [MoveSpec; 2]) {
    let state = desired_state(2, vec![collection(5, "memories")], Vec::new());
    let shard = &state.shards[0];
    let first_move = move_spec(fixture, "atoll");
    let mut second_move = MoveSpec { id: MoveId(4), ..first_move.clone() };
    (second_move.sources[0].shard, second_move.targets[0].shard) = (shard.shard, shard.shard);
    fixture.coordinator.set_desired(state);
    let agent = fixture.start_agent();
    fixture.wait_until_applied(&agent, 2).await;
    for spec in [&first_move, &second_move] {
        agent.run_command(spec, 20, MoveOperation::PrepareSource, WAIT_TIMEOUT).await;
    }
    (agent, fixture.owner_options().connect(WAIT_TIMEOUT).await.unwrap(), [first_move, second_move])
}

async fn finish_move(agent: &RunningAgent, spec: &MoveSpec) {
    agent.run_command(spec, 21, MoveOperation::DropMarkers, WAIT_TIMEOUT).await;
}

async fn wait_for_rows(owner: &PgSession, statement: &str, count: usize) {
    poll::until(&format!("{count} rows of {statement}"), WAIT_TIMEOUT, async || {
        let rows = owner.query("count rows", statement, &[]).await.unwrap().len();
        if rows >= count { Ok(()) } else { Err(rows.to_string()) }
    })
    .await;
}

async fn has_schema_usage(owner: &PgSession) -> bool {
    let statement = "select has_schema_privilege('atoll_move', 'atoll', 'usage')";
    owner.query_one("check the schema privilege", statement, &[]).await.unwrap().get(0)
}
