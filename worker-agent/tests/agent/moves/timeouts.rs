//! Tests that move steps which block other work finish in bounded time, even if they are blocked
//! themselves.
#![allow(clippy::unwrap_used)]

use crate::support::{RunningAgent, WorkerFixture, collection, desired_state, move_spec};
use atoll_agent::postgres::session::PgSession;
use atoll_proto::internal::moves::MoveOperation;
use cluster_tests::support::poll;
use std::net::TcpListener;
use std::time::Duration;

/// Shorter than the statement timeout of a move's sessions.
const WAIT_TIMEOUT: Duration = Duration::from_secs(40);

#[tokio::test(flavor = "multi_thread")]
async fn subscription_is_dropped_although_source_is_unresponsive() {
    let fixture = WorkerFixture::new("unresponsive-source").await;
    let (agent, owner) = start_agent(&fixture).await;
    let (spec, unresponsive_source) = (move_spec(&fixture, "atoll"), TcpListener::bind("127.0.0.1:0").unwrap());
    let (name, port) = (spec.replication_name(), unresponsive_source.local_addr().unwrap().port());
    // The `pg_subscription_rel` row simulates a table synchronization in progress.
    let statements = format!(
        "create subscription {name} connection 'host=127.0.0.1 port={port}' publication {name} with (connect = false);
         insert into pg_subscription_rel select oid, 'atoll.moves'::regclass, 'd' from pg_subscription"
    );
    owner.run("subscribe", &statements).await.unwrap();

    let drop_subscription = agent.run_command(&spec, 20, MoveOperation::DropProgress, WAIT_TIMEOUT);
    tokio::time::timeout(WAIT_TIMEOUT, drop_subscription).await.unwrap();
    assert!(owner.query("list subscriptions", "select from pg_subscription", &[]).await.unwrap().is_empty());
    agent.stop();
}

#[tokio::test(flavor = "multi_thread")]
async fn checksum_timeouts_follow_the_maximum_write_pause() {
    let fixture = WorkerFixture::new("checksum-timeout").await;
    let (agent, owner) = start_agent(&fixture).await;
    let spec = move_spec(&fixture, "atoll");
    agent.run_command(&spec, 20, MoveOperation::PrepareSource, WAIT_TIMEOUT).await;
    let blocker = fixture.owner_options().connect(WAIT_TIMEOUT).await.unwrap();

    // The agent locks the shard, and then blocks while writing the marker, a row that marks a point
    // in the move's replication stream.
    blocker.run("lock the marker table", &format!("begin; lock table atoll.{}", spec.marker_table())).await.unwrap();
    let (code, problem) = agent.send_command(&spec, 20, MoveOperation::ChecksumSource { max_pause_ms: 1_500 }).await;
    assert!(problem["detail"].as_str().is_some_and(|detail| detail.contains("within 1.5 s")), "{code}: {problem}");

    // With a long maximum pause, the agent waits for a slow writer.
    let write = format!("rollback; begin; lock table {}.memories in row exclusive mode", spec.sources[0].schema());
    blocker.run("write", &write).await.unwrap();
    let finish_write = async {
        poll::until("the agent to wait for the shard lock", WAIT_TIMEOUT, async || {
            let waiting =
                "select from pg_locks where mode = 'ShareLock' and waitstart < clock_timestamp() - interval '0.5 s'";
            owner.query_opt("list waiting locks", waiting, &[]).await.unwrap().ok_or_else(String::new)
        })
        .await;
        blocker.run("finish the write", "rollback").await.unwrap();
    };
    tokio::join!(
        agent.run_command(&spec, 20, MoveOperation::ChecksumSource { max_pause_ms: 120_000 }, WAIT_TIMEOUT),
        finish_write
    );
    agent.stop();
}

async fn start_agent(fixture: &WorkerFixture) -> (RunningAgent, PgSession) {
    fixture.coordinator.set_desired(desired_state(2, vec![collection(5, "memories")], Vec::new()));
    let agent = fixture.start_agent();
    fixture.wait_until_applied(&agent, 2).await;
    (agent, fixture.owner_options().connect(WAIT_TIMEOUT).await.unwrap())
}
