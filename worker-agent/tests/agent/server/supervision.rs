//! Tests server supervision. The agent restarts a crashed managed server, adopts a running one
//! after its own crash, leaves an external server alone, and rejects unsafe settings.
#![allow(clippy::unwrap_used)]

use crate::support::{WorkerFixture, collection, desired_state, signal};
use rustix::process::Signal;
use std::time::Duration;

const INSERT: &str = "insert into s0001_g1.memories (namespace, key, embedding, version, created_at, updated_at)
    values ('n', 'k', '[1,2,3]', 1, now(), now())";

#[tokio::test(flavor = "multi_thread")]
async fn killed_server_is_restarted_and_survives_a_killed_agent() {
    let mut fixture = WorkerFixture::new("running").await;
    fixture.coordinator.set_desired(desired_state(2, vec![collection(5, "memories")], Vec::new()));
    let agent = fixture.start_agent();
    let first_pid = fixture.wait_until_applied(&agent, 2).await.postgres_pid.unwrap();
    fixture.connect_as_coordinator().await.execute(INSERT, &[]).await.unwrap();

    signal(first_pid, Signal::KILL);
    let restarted = |status: &atoll_proto::internal::agent::AgentStatus| {
        status.postgres_pid.filter(|pid| *pid != first_pid && status.postgres_up)
    };
    let second_pid = fixture.wait_for_status(&agent, "a restarted postmaster", restarted).await;
    let rows: i64 = count_rows(&fixture).await;
    assert_eq!(rows, 1);

    // A second agent on the same data directory exits without touching the server.
    let second_port = fixture.unused_port();
    let port = std::mem::replace(&mut fixture.agent_port, second_port);
    assert!(!fixture.start_agent().wait_for_exit().success());
    fixture.agent_port = port;
    assert!(fixture.log().contains("PostgreSQL exited unexpectedly") && !fixture.log().contains("stopping a server"));

    // The server survives a killed agent, and the next agent adopts it.
    agent.kill();
    assert_eq!(count_rows(&fixture).await, 1);
    let agent = fixture.start_agent();
    let adopted = fixture.wait_until_applied(&agent, 2).await;
    assert_eq!(adopted.postgres_pid, Some(second_pid));

    // The agent supervises and stops an adopted server like one that it started.
    signal(second_pid, Signal::KILL);
    let restarted = |status: &atoll_proto::internal::agent::AgentStatus| {
        status.postgres_pid.filter(|pid| *pid != second_pid && status.postgres_up)
    };
    fixture.wait_for_status(&agent, "a third postmaster", restarted).await;
    agent.stop();
    assert!(!fixture.data_dir().join("postmaster.pid").exists());
}

#[tokio::test(flavor = "multi_thread")]
async fn server_starts_after_its_volume_was_opened_to_the_group() {
    let fixture = WorkerFixture::new("fs_group").await;
    let agent = fixture.start_agent();
    fixture.wait_until_applied(&agent, 1).await;
    agent.stop();

    let volume = fixture.data_dir().parent().unwrap().to_owned();
    assert!(std::process::Command::new("chmod").args(["-R", "g+rwX"]).arg(volume).status().unwrap().success());

    let agent = fixture.start_agent();
    fixture.wait_for_status(&agent, "a running server", |status| status.postgres_up.then_some(())).await;
    agent.stop();
}

#[tokio::test(flavor = "multi_thread")]
async fn external_server_is_neither_started_nor_stopped() {
    let fixture = WorkerFixture::new("external").await;
    let agent = fixture.start_agent();
    let pid = fixture.wait_until_applied(&agent, 1).await.postgres_pid.unwrap();
    agent.kill();
    let owner = fixture.owner_options().connect(Duration::from_secs(30)).await.unwrap();
    owner.run("change the move role", "alter role atoll_move nologin replication").await.unwrap();
    fixture.coordinator.set_desired(desired_state(2, vec![collection(5, "memories")], Vec::new()));
    let agent = fixture.start_external();
    let status = fixture.wait_until_applied(&agent, 2).await;
    assert_eq!((status.postgres_pid, status.data_dir), (None, None));
    assert!(status.move_capabilities.unwrap().has_move_role);

    let statement = "select rolcanlogin and not rolreplication from pg_roles where rolname = 'atoll_move'";
    let is_corrected: bool = owner.query_one("read the move role", statement, &[]).await.unwrap().get(0);
    assert!(is_corrected, "an existing role must gain LOGIN and lose REPLICATION");

    let registrations = fixture.coordinator.registrations();
    assert_ne!(registrations[0].uid, registrations[registrations.len() - 1].uid);
    agent.stop();
    let server_cwd = std::fs::read_link(format!("/proc/{pid}/cwd"));
    assert_eq!(server_cwd.unwrap(), fixture.data_dir());
    assert_eq!(count_rows(&fixture).await, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn managed_server_writes_replica_wal_and_bounds_its_retention() {
    let fixture = WorkerFixture::new("wal-defaults").await;
    let agent = fixture.start_agent();
    fixture.wait_until_applied(&agent, 1).await;

    let statement = "select current_setting('wal_level'), current_setting('max_slot_wal_keep_size')";
    let settings = fixture.connect_as_coordinator().await.query_one(statement, &[]).await.unwrap();
    assert_eq!(settings.get::<_, &str>(0), "replica");
    assert_ne!(settings.get::<_, &str>(1), "-1");
    agent.stop();
}

#[tokio::test(flavor = "multi_thread")]
async fn server_with_fsync_off_is_rejected() {
    let mut fixture = WorkerFixture::new("fsync-off").await;
    fixture.extra_postgres_config = "fsync = false\n".to_owned();
    let agent = fixture.start_agent();
    let error = fixture.wait_for_status(&agent, "an apply error", |status| status.apply_error.clone()).await;
    assert!(error.contains("fsync is off"), "{error}");
    let status = agent.status().await.unwrap();
    assert!(status.postgres_up && status.server_info.is_some());
    assert_eq!(fixture.coordinator.registrations(), []);
    assert_eq!(agent.put_desired(&desired_state(1, Vec::new(), Vec::new())).await.0, 503);
    agent.stop();
}

async fn count_rows(fixture: &WorkerFixture) -> i64 {
    fixture
        .connect_as_coordinator()
        .await
        .query_one("select count(*) from s0001_g1.memories", &[])
        .await
        .unwrap()
        .get(0)
}
