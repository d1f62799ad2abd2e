//! Tests that move steps which block other work finish in bounded time, even if they are blocked
//! themselves.
#![allow(clippy::unwrap_used)]

use crate::support::{GROUP, RunningAgent, WorkerFixture, collection, desired_state, move_spec};
use atoll_agent::postgres::session::PgSession;
use atoll_proto::Generation;
use atoll_proto::internal::moves::MoveOperation;
use cluster_tests::support::poll;
use std::time::Duration;
use tokio::net::TcpListener;

/// Shorter than the statement timeout of a move's sessions.
const WAIT_TIMEOUT: Duration = Duration::from_secs(40);

#[tokio::test(flavor = "multi_thread")]
async fn progress_is_dropped_although_source_is_unresponsive() {
    let fixture = WorkerFixture::new("unresponsive-source").await;
    let (agent, owner) = start_agent(&fixture).await;
    owner.run("create a progress table", "create table atoll.move_3_progress ()").await.unwrap();

    let unresponsive_source = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut spec = move_spec(&fixture, "atoll");
    spec.source_addresses.get_mut(&GROUP).unwrap().port = unresponsive_source.local_addr().unwrap().port();
    spec.targets[0].group = GROUP;
    spec.copy_generation = Generation(2);
    spec.target_generation = Generation(3);

    let create_copy = agent.send_command(&spec, 20, MoveOperation::CreateCopy);
    let drop_progress = async {
        let _connection = unresponsive_source.accept().await.unwrap();
        agent.run_command(&spec, 21, MoveOperation::DropProgress, WAIT_TIMEOUT).await;
    };
    let both = Box::pin(async { tokio::join!(create_copy, drop_progress) });
    let ((code, problem), ()) = tokio::time::timeout(WAIT_TIMEOUT, both).await.unwrap();
    assert_eq!(code, 409, "the cleanup must interrupt the command that waits for the source: {problem}");

    let tables = "select from pg_class where relname = 'move_3_progress'";
    assert!(owner.query("list progress tables", tables, &[]).await.unwrap().is_empty());
    agent.stop();
}

#[tokio::test(flavor = "multi_thread")]
async fn fence_timeouts_follow_the_maximum_write_pause() {
    let fixture = WorkerFixture::new("fence-timeout").await;
    let (agent, owner) = start_agent(&fixture).await;
    let spec = move_spec(&fixture, "atoll");
    agent.run_command(&spec, 20, MoveOperation::PrepareSource, WAIT_TIMEOUT).await;
    let blocker = fixture.owner_options().connect(WAIT_TIMEOUT).await.unwrap();

    // The agent locks the shard, and then blocks while writing the marker, a row that marks a point
    // in the source's history.
    blocker.run("lock the marker table", &format!("begin; lock table atoll.{}", spec.marker_table())).await.unwrap();
    let (code, problem) = agent.send_command(&spec, 20, MoveOperation::Fence { max_pause_ms: 1_500 }).await;
    assert!(problem["detail"].as_str().is_some_and(|detail| detail.contains("statement timeout")), "{code}: {problem}");

    // Verification does not wait for a slow writer.
    let write = format!("rollback; begin; lock table {}.memories in row exclusive mode", spec.sources[0].schema());
    blocker.run("write", &write).await.unwrap();
    agent.run_command(&spec, 20, MoveOperation::ChecksumSource, WAIT_TIMEOUT).await;

    // With a long maximum pause, the fence waits for that writer.
    let finish_write = async {
        poll::until("the agent to wait for the shard lock", WAIT_TIMEOUT, async || {
            let waiting =
                "select from pg_locks where mode = 'ExclusiveLock' and waitstart < clock_timestamp() - interval '0.5 s'";
            owner.query_opt("list waiting locks", waiting, &[]).await.unwrap().ok_or_else(String::new)
        })
        .await;
        blocker.run("finish the write", "rollback").await.unwrap();
    };
    tokio::join!(
        agent.run_command(&spec, 20, MoveOperation::Fence { max_pause_ms: 120_000 }, WAIT_TIMEOUT),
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
