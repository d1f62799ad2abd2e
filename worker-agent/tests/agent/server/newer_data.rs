//! Tests an agent on the data of a newer release.
#![allow(clippy::unwrap_used)]

use crate::support::WorkerFixture;
use atoll_proto::internal::agent::AgentStatus;
use cluster_tests::support::poll;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(90);
const READ_PASSWORD: &str = "select rolpassword from pg_authid where rolname = 'atoll_rw'";

#[tokio::test(flavor = "multi_thread")]
async fn agent_accepts_a_compatible_migration_and_changes_nothing_after_another() {
    let fixture = WorkerFixture::new("newer_schema").await;
    let connect = async || fixture.owner_options().connect(TIMEOUT).await.unwrap();
    let read_password = async || connect().await.query_one("read", READ_PASSWORD, &[]).await.unwrap().get(0);
    let is_registered = |status: &AgentStatus| status.worker.filter(|_| status.postgres_up);

    let agent = fixture.start_agent();
    fixture.wait_for_status(&agent, "a registered worker", is_registered).await;
    connect().await.run("migrate", "insert into atoll.migrations values (900, 1, '9.0.0')").await.unwrap();
    agent.stop();

    let registrations = fixture.coordinator.registrations().len();
    let agent = fixture.start_agent();
    let has_registered = |_: &AgentStatus| (fixture.coordinator.registrations().len() > registrations).then_some(());
    fixture.wait_for_status(&agent, "another registration", has_registered).await;
    connect().await.run("migrate", "insert into atoll.migrations values (901, 900, '9.1.0')").await.unwrap();
    let password: String = read_password().await;
    agent.stop();

    let agent = fixture.start_agent();
    poll::until("the rejection", TIMEOUT, async || {
        let log = fixture.log();
        if log.contains("Atoll 9.1.0 has migrated the database") { Ok(()) } else { Err(log) }
    })
    .await;

    // An agent that prepares the database sets this password with a new salt.
    assert_eq!(read_password().await, password);
    agent.stop();
}

#[tokio::test(flavor = "multi_thread")]
async fn agent_exits_on_a_newer_identity_file_and_creates_no_data() {
    let fixture = WorkerFixture::new("newer_identity").await;
    let path = fixture.data_dir().with_extension("identity");
    let contents = r#"{"format":2,"renamed_uid":"7f"}"#;
    std::fs::create_dir_all(path.parent().unwrap()).unwrap();
    std::fs::write(&path, contents).unwrap();

    assert!(!fixture.start_agent().wait_for_exit().success());

    assert!(fixture.log().contains("written by a newer version"), "{}", fixture.log());
    assert_eq!(std::fs::read_to_string(&path).unwrap(), contents);
    assert!(!fixture.data_dir().join("PG_VERSION").exists());
}
