//! Tests a database configured as is common with hosting providers: pgvector is in a separate
//! schema, and a database-wide transaction timeout is set.
#![allow(clippy::unwrap_used)]

use crate::support::{WorkerFixture, collection, desired_state};
use atoll_proto::CatalogVersion;
use atoll_proto::internal::agent::AgentStatus;
use std::time::Duration;

const WAIT_TIMEOUT: Duration = Duration::from_secs(30);
/// Returns `0` before PostgreSQL 17, which introduced `transaction_timeout`.
const SHOW_TRANSACTION_TIMEOUT: &str = "select coalesce(current_setting('transaction_timeout', true), '0')";

#[tokio::test(flavor = "multi_thread")]
async fn hosted_database_needs_pgvector_on_path_and_timeouts_are_overridden() {
    let fixture = WorkerFixture::new("hosted").await;
    fixture.coordinator.set_desired(desired_state(2, vec![collection(5, "memories")], Vec::new()));
    let agent = fixture.start_agent();
    fixture.wait_until_applied(&agent, 2).await;
    let owner = fixture.owner_options().connect(WAIT_TIMEOUT).await.unwrap();
    let statements = "create schema extensions; alter extension vector set schema extensions;
        do $$ begin
            if current_setting('transaction_timeout', true) is not null \
            then alter database atoll set transaction_timeout = '1h'; end if;
        end $$";
    owner.run("configure the database like a hosting provider", statements).await.unwrap();
    let schema_error =
        |status: &AgentStatus| status.apply_error.clone().filter(|error| error.contains("schema extensions"));
    fixture.wait_for_status(&agent, "an apply error", schema_error).await;

    owner
        .run("add pgvector's schema to the search path", "alter database atoll set search_path = public, extensions")
        .await
        .unwrap();
    fixture.coordinator.set_desired(desired_state(
        3,
        vec![collection(5, "memories"), collection(6, "more")],
        Vec::new(),
    ));
    fixture
        .wait_for_status(&agent, "version 3 applied", |status| {
            (status.applied_version == Some(CatalogVersion(3))).then_some(())
        })
        .await;
    let coordinator = fixture.connect_as_coordinator().await;
    coordinator.batch_execute("select '[1]'::vector <-> '[2]'").await.unwrap();
    assert_eq!(coordinator.query_one(SHOW_TRANSACTION_TIMEOUT, &[]).await.unwrap().get::<_, &str>(0), "0");
    let mut agent_session = fixture.owner_options().connect(WAIT_TIMEOUT).await.unwrap();
    for _ in 0..2 {
        assert_eq!(
            agent_session
                .query_one("read transaction_timeout", SHOW_TRANSACTION_TIMEOUT, &[])
                .await
                .unwrap()
                .get::<_, &str>(0),
            "0"
        );
        agent_session = agent_session.reset(WAIT_TIMEOUT).await.unwrap();
    }
    let move_role_has_no_timeouts = "select rolconfig @> '{statement_timeout=0, \
        idle_in_transaction_session_timeout=0}' from pg_roles where rolname = 'atoll_move'";
    assert!(
        agent_session
            .query_one("read the move role's settings", move_role_has_no_timeouts, &[])
            .await
            .unwrap()
            .get::<_, bool>(0)
    );
    agent.stop();
}
