//! Tests the visible LSN, below which the agent reports all commits as visible.
//!
//! It may be one past the WAL position only if no write transaction is in progress. A server that
//! does not return it in time is reported as down.
#![allow(clippy::unwrap_used)]

use crate::support::{WorkerFixture, collection, desired_state};
use atoll_proto::Lsn;
use atoll_proto::internal::agent::AgentStatus;
use std::time::Duration;
use tokio_postgres::Client;

/// The check is repeated because the server's background WAL writes can hide an off-by-one LSN in a
/// single attempt.
const ATTEMPTS: usize = 4;

async fn flush_lsn(client: &Client) -> Lsn {
    let row = client.query_one("select pg_current_wal_flush_lsn()::text", &[]).await.unwrap();
    row.get::<_, &str>(0).parse().unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn visible_lsn_passes_the_wal_position_only_without_open_writes() {
    let fixture = WorkerFixture::new("visible-lsn").await;
    fixture.coordinator.set_desired(desired_state(5, vec![collection(5, "memories")], Vec::new()));
    let agent = fixture.start_agent();
    fixture.wait_until_applied(&agent, 5).await;
    let (writer, other) = (fixture.connect_as_coordinator().await, fixture.connect_as_coordinator().await);
    let insert = "insert into s0001_g1.memories (namespace, key, embedding, version, created_at, updated_at)
                  select 'n', $1, '[1,2,3]', 1, now(), now()";

    // Without an open write transaction, everything in the WAL is visible.
    other.execute(insert, &[&"first"]).await.unwrap();
    let first = flush_lsn(&other).await;
    fixture
        .wait_for_status(&agent, "the first write is visible", |status| {
            status.visible_lsn.filter(|visible| *visible > first)
        })
        .await;

    // One write transaction stays open while others advance the WAL.
    writer.batch_execute("begin").await.unwrap();
    writer.execute(insert, &[&"open"]).await.unwrap();
    for i in 0..ATTEMPTS {
        other.execute(insert, &[&format!("concurrent-{i}")]).await.unwrap();
        let written = flush_lsn(&other).await;
        let reached = |status: &AgentStatus| status.visible_lsn.filter(|visible| *visible >= written);
        let visible = fixture.wait_for_status(&agent, "the visible LSN reaches the concurrent write", reached).await;
        let current = flush_lsn(&other).await;
        assert!(visible <= current, "{visible} is beyond {current} while a write transaction is in progress");
    }

    writer.batch_execute("commit").await.unwrap();
    let last = flush_lsn(&other).await;
    fixture
        .wait_for_status(&agent, "all writes are visible", |status| {
            status.visible_lsn.filter(|visible| *visible > last)
        })
        .await;
    agent.stop();
}

#[tokio::test(flavor = "multi_thread")]
async fn server_is_reported_down_if_the_lsn_query_times_out() {
    let fixture = WorkerFixture::new("slow-lsn").await;
    fixture.coordinator.set_desired(desired_state(5, vec![collection(5, "memories")], Vec::new()));
    let agent = fixture.start_agent();
    fixture.wait_until_applied(&agent, 5).await;
    fixture.wait_for_status(&agent, "a visible LSN", |status| status.visible_lsn).await;

    let locker = fixture.owner_options().connect(Duration::ZERO).await.unwrap();
    locker
        .run("lock the pg_locks view", "begin; lock table pg_catalog.pg_locks in access exclusive mode")
        .await
        .unwrap();
    fixture
        .wait_for_status(&agent, "the server is reported as down", |status| (!status.postgres_up).then_some(()))
        .await;
    drop(locker);
    let is_up = |status: &AgentStatus| status.visible_lsn.filter(|_| status.postgres_up);
    fixture.wait_for_status(&agent, "the server is reported as up again", is_up).await;
    agent.stop();
}
