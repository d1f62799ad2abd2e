//! Tests the safeguards against silent data loss: an unprovisioned database, a missing shard
//! schema, a shared identity file, a statement left running by a killed agent, and standbys that
//! lack a table's rows.
#![allow(clippy::unwrap_used)]

use crate::support::{WorkerFixture, collection, desired_state};
use atoll_proto::internal::agent::{AgentStatus, DesiredState};
use atoll_proto::{Durability, Generation};
use cluster_tests::support::poll;
use std::time::Duration;

const WAIT_TIMEOUT: Duration = Duration::from_secs(30);
/// Delays every `ALTER TABLE` after it has done its work and before it commits.
const DELAY_ALTER_TABLE: &str = "
    create function public.slowly() returns event_trigger language plpgsql as $$ begin perform pg_sleep(8); end $$;
    create event trigger slowly on ddl_command_end when tag in ('ALTER TABLE') execute function public.slowly()";
const COUNT_SLEEPING: &str = "select count(*) from pg_stat_activity where wait_event = 'PgSleep'";

fn desired_with_durability(version: u64, durability: Durability) -> DesiredState {
    let mut memories = collection(5, "memories");
    memories.settings.durability = durability;
    desired_state(version, vec![memories], Vec::new())
}

#[tokio::test(flavor = "multi_thread")]
async fn desired_state_before_the_first_registration_is_rejected_without_an_apply_error() {
    let fixture = WorkerFixture::new("early-desired").await;
    fixture.coordinator.stop_responding();
    let agent = fixture.start_agent();
    fixture.wait_for_status(&agent, "a registration", |_| fixture.coordinator.registrations().pop()).await;

    let (status, problem) = agent.put_desired(&desired_with_durability(2, Durability::Quorum)).await;

    assert_eq!(status, 503, "{problem}");
    assert_eq!(agent.status().await.unwrap().apply_error, None);
    agent.stop();
}

#[tokio::test(flavor = "multi_thread")]
async fn wrong_database_is_not_provisioned_with_empty_shards() {
    let mut fixture = WorkerFixture::new("wrong-database").await;
    fixture.coordinator.set_desired(desired_with_durability(2, Durability::Quorum));
    let agent = fixture.start_agent();
    fixture.wait_until_applied(&agent, 2).await;
    agent.stop();

    let original_config = std::mem::replace(&mut fixture.extra_postgres_config, "database = \"other\"\n".to_owned());
    let agent = fixture.start_agent();
    let wrong_database_error =
        |status: &AgentStatus| status.apply_error.clone().filter(|error| error.contains("`other`"));
    let error = fixture.wait_for_status(&agent, "an apply error", wrong_database_error).await;
    assert!(error.contains("postgres.database"), "{error}");
    let other =
        atoll_agent::postgres::connect::ConnectOptions { database: "other".to_owned(), ..fixture.owner_options() };
    let schema_exists = "select to_regnamespace('s0001_g1') is not null";
    assert!(
        !other
            .connect(WAIT_TIMEOUT)
            .await
            .unwrap()
            .query_one("look up the schema", schema_exists, &[])
            .await
            .unwrap()
            .get::<_, bool>(0)
    );
    agent.stop();

    fixture.extra_postgres_config = original_config;
    let agent = fixture.start_agent();
    fixture.wait_until_applied(&agent, 2).await;
    agent.stop();
}

/// Simulates a server restored from a snapshot taken before the shard moved in, or a sole surviving
/// standby that was offline during the move.
#[tokio::test(flavor = "multi_thread")]
async fn recreated_shard_is_reported_until_an_operator_acknowledges_it() {
    let fixture = WorkerFixture::new("recreated-shard").await;
    let mut state = desired_with_durability(2, Durability::Quorum);
    state.shards[1].generation = Generation(2);
    fixture.coordinator.set_desired(state);
    let is_reported = |status: &AgentStatus| (status.emptied_schemas == ["s0001_g2"]).then_some(());
    let agent = fixture.start_agent();
    fixture.wait_for_status(&agent, "the emptied schema is reported", is_reported).await;
    agent.stop();
    let agent = fixture.start_agent();
    fixture.wait_for_status(&agent, "the restarted agent also reports it", is_reported).await;
    let owner = fixture.owner_options().connect(WAIT_TIMEOUT).await.unwrap();
    owner.run("acknowledge the data loss", "comment on schema s0001_g2 is null").await.unwrap();
    fixture
        .wait_for_status(&agent, "the report is cleared", |status| status.emptied_schemas.is_empty().then_some(()))
        .await;
    agent.stop();
}

/// Simulates a copied configuration in which `identity_file` was not changed. Initializing the
/// second data directory would rename the first agent's identity file.
#[tokio::test(flavor = "multi_thread")]
async fn identity_file_of_a_running_agent_cannot_be_shared() {
    let fixture = WorkerFixture::new("identity").await;
    fixture.coordinator.set_desired(desired_with_durability(2, Durability::Quorum));
    let agent = fixture.start_agent();
    fixture.wait_until_applied(&agent, 2).await;
    let identity_file = fixture.data_dir().with_extension("identity");
    let before = std::fs::read(&identity_file).unwrap();
    let mut other = WorkerFixture::new("identity-other").await;
    other.extra_config = format!("identity_file = \"{}\"\n", identity_file.display());
    let _second = other.start_agent();
    let is_rejected =
        async || Some(other.log()).filter(|log| log.contains("`identity_file`")).ok_or_else(|| other.log());
    poll::until("the second agent to reject the identity file", WAIT_TIMEOUT, is_rejected).await;
    assert_eq!(std::fs::read(&identity_file).unwrap(), before);
    agent.stop();
}

#[tokio::test(flavor = "multi_thread")]
async fn killed_agents_ddl_does_not_commit_after_the_change_is_reverted() {
    let fixture = WorkerFixture::new("orphan").await;
    fixture.coordinator.set_desired(desired_with_durability(2, Durability::Quorum));
    let agent = fixture.start_agent();
    fixture.wait_until_applied(&agent, 2).await;
    let owner = fixture.owner_options().connect(WAIT_TIMEOUT).await.unwrap();
    let count = async |statement| owner.query_one("count", statement, &[]).await.unwrap().get::<_, i64>(0);
    let wait_for_count = async |description, statement, predicate: fn(i64) -> bool| {
        poll::until(description, WAIT_TIMEOUT, async || {
            Some(count(statement).await).filter(|n| predicate(*n)).ok_or_else(String::new)
        })
        .await
    };
    owner.run("delay ALTER TABLE", DELAY_ALTER_TABLE).await.unwrap();
    let ephemeral = desired_with_durability(3, Durability::Ephemeral);
    tokio::select! {
        _ = agent.put_desired(&ephemeral) => panic!("the ALTER TABLE was not delayed"),
        _ = wait_for_count("a table rewrite to start", COUNT_SLEEPING, |sleeping| sleeping > 0) => {}
    }
    agent.kill();
    owner.run("remove the delay", "drop event trigger slowly").await.unwrap();

    fixture.coordinator.set_desired(desired_with_durability(4, Durability::Quorum));
    let agent = fixture.start_agent();
    fixture.wait_until_applied(&agent, 4).await;
    let count_leftovers =
        "select count(*) from pg_stat_activity where query like '%set unlogged%' and pid <> pg_backend_pid()";
    wait_for_count("the killed agent's statement to end", count_leftovers, |leftovers| leftovers == 0).await;
    assert_eq!(count("select count(*) from pg_class where relpersistence = 'u'").await, 0, "{}", fixture.log());
    agent.stop();
}

#[tokio::test(flavor = "multi_thread")]
async fn change_to_quorum_durability_waits_for_standbys() {
    let fixture = WorkerFixture::new("durable").await;
    fixture.coordinator.set_desired(desired_with_durability(2, Durability::Ephemeral));
    let agent = fixture.start_agent();
    fixture.wait_until_applied(&agent, 2).await;
    fixture.set_synchronous_standbys("ANY 1 (missing)").await;
    let durable = desired_with_durability(3, Durability::Quorum);
    fixture.coordinator.set_desired(durable.clone());
    // The retry has no DDL left to run, but must still wait for the standbys.
    for is_retry in [false, true] {
        let (code, problem) = agent.put_desired(&durable).await;
        assert_eq!(code, 503, "{is_retry}: {problem}");
    }
    agent.kill();
    let agent = fixture.start_agent();
    let standby_error = |status: &AgentStatus| status.apply_error.clone().filter(|error| error.contains("standbys"));
    fixture.wait_for_status(&agent, "the restarted agent also waits for standbys", standby_error).await;

    fixture.set_synchronous_standbys("").await;
    fixture.wait_until_applied(&agent, 3).await;
    agent.stop();
}
