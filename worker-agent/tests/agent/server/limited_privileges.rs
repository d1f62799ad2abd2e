//! Tests an external server whose user owns the database but has neither `CREATEROLE` nor
//! `pg_read_all_stats`.
//!
//! The server becomes a worker, and its agent reports that shards can move neither from it nor to
//! it. A move that is attempted anyway fails and can be cleaned up.
#![allow(clippy::unwrap_used)]

use crate::stats::postgres_metrics;
use crate::support::{WorkerFixture, collection, desired_state, move_spec};
use atoll_agent::postgres::connect::ConnectOptions;
use atoll_proto::internal::agent::MoveCapabilities;
use atoll_proto::internal::moves::MoveOperation;
use std::time::Duration;

const WAIT_TIMEOUT: Duration = Duration::from_secs(30);

#[tokio::test(flavor = "multi_thread")]
async fn server_without_move_privileges_is_ready_but_cannot_move_shards() {
    let fixture = WorkerFixture::new("few-privileges").await;
    let agent = fixture.start_agent();
    let managed = fixture.wait_until_applied(&agent, 1).await;
    let full_capabilities = MoveCapabilities { has_move_role: true, can_monitor_standbys: true };
    assert_eq!(managed.move_capabilities, Some(full_capabilities));
    agent.kill();
    let owner = fixture.owner_options().connect(WAIT_TIMEOUT).await.unwrap();
    for statement in [
        "drop owned by atoll_move",
        "drop role atoll_move",
        "do $$ begin
             execute format('create role plain login password %L',
                            (select rolpassword from pg_authid where rolname = 'atoll_owner'));
         end $$",
        "create database plain owner plain",
    ] {
        owner.run("create an unprivileged user", statement).await.unwrap();
    }
    let database =
        ConnectOptions { database: "plain".to_owned(), ..fixture.owner_options() }.connect(WAIT_TIMEOUT).await.unwrap();
    database.run("install pgvector", "create extension vector").await.unwrap();

    fixture.coordinator.set_desired(desired_state(2, vec![collection(5, "memories")], Vec::new()));
    let agent = fixture.start_external_as("plain", "plain");
    let status = fixture.wait_until_applied(&agent, 2).await;
    let limited_capabilities = MoveCapabilities { has_move_role: false, can_monitor_standbys: false };
    assert_eq!(status.move_capabilities, Some(limited_capabilities), "{}", fixture.log());
    // This user cannot see the state of the owner's sessions, so they count as `unknown`.
    postgres_metrics::wait_for_metric(&agent, "postgres_connections{state=\"unknown\"}", |connections| {
        connections >= 1.0
    })
    .await;

    let spec = move_spec(&fixture, "plain");
    for (operation, expected_code) in [(MoveOperation::PrepareSource, 500), (MoveOperation::DropMarkers, 200)] {
        let (code, body) = agent.send_command(&spec, 3, operation).await;
        assert_eq!(code, expected_code, "{operation:?}: {body}");
        let wait_reason = agent.status().await.unwrap().moves.pop().and_then(|progress| progress.wait_reason);
        assert!(
            expected_code == 200 || wait_reason.is_some(),
            "the status must show the reason for the failure immediately"
        );
    }
    agent.stop();
}
