//! What the server holds is not replaced by nothing: by a database that was never shaped, by what an agent before this one began, or by a standby
//! that has not got the rows.
#![allow(clippy::unwrap_used)]

use crate::support::{Place, collection, desired};
use atoll_proto::agent::{AgentStatus, DesiredState};
use atoll_proto::{Durability, Generation};
use cluster_tests::poll;
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(30);
/// The statement has done its work, and has not committed.
const SLOWLY: &str = "
    create function public.slowly() returns event_trigger language plpgsql as $$ begin perform pg_sleep(8); end $$;
    create event trigger slowly on ddl_command_end when tag in ('ALTER TABLE') execute function public.slowly()";
const SLEEPING: &str = "select count(*) from pg_stat_activity where wait_event = 'PgSleep'";

fn with(version: u64, durability: Durability) -> DesiredState {
    let mut memories = collection(5, "memories");
    memories.settings.durability = durability;
    desired(version, vec![memories], Vec::new())
}

#[tokio::test(flavor = "multi_thread")]
async fn another_database_is_not_given_empty_shards() {
    let mut place = Place::new("elsewhere").await;
    place.coordinator.set_desired(with(2, Durability::Quorum));
    let agent = place.start();
    place.until_applied(&agent, 2).await;
    agent.stop();

    let own = std::mem::replace(&mut place.postgres_lines, "database = \"other\"\n".to_owned());
    let agent = place.start();
    let refusal = |status: &AgentStatus| status.apply_error.clone().filter(|error| error.contains("`other`"));
    let told = place.until(&agent, "a refusal", refusal).await;
    assert!(told.contains("postgres.database"), "{told}");
    let other = atoll_agent::pg::connect::Target { database: "other".to_owned(), ..place.owner() };
    let made = "select to_regnamespace('s0001_g1') is not null";
    assert!(!other.connect(LIMIT).await.unwrap().query_one("look", made, &[]).await.unwrap().get::<_, bool>(0));
    agent.stop();

    place.postgres_lines = own;
    let agent = place.start();
    place.until_applied(&agent, 2).await;
    agent.stop();
}

/// As on a server that was put back to before the shard came, or a standby that was away then and is all that is left.
#[tokio::test(flavor = "multi_thread")]
async fn a_shard_that_is_made_anew_is_told_of_until_somebody_has_seen_to_it() {
    let place = Place::new("emptied").await;
    let mut state = with(2, Durability::Quorum);
    state.shards[1].generation = Generation(2);
    place.coordinator.set_desired(state);
    let is_told = |status: &AgentStatus| (status.emptied == ["s0001_g2"]).then_some(());
    let agent = place.start();
    place.until(&agent, "it tells", is_told).await;
    agent.stop();
    let agent = place.start();
    place.until(&agent, "the next one tells too", is_told).await;
    let owner = place.owner().connect(LIMIT).await.unwrap();
    owner.run("do as told", "comment on schema s0001_g2 is null").await.unwrap();
    place.until(&agent, "it tells no more", |status| status.emptied.is_empty().then_some(())).await;
    agent.stop();
}

/// As when a configuration is copied, and all but this is changed. New data would set the identity aside.
#[tokio::test(flavor = "multi_thread")]
async fn the_identity_of_an_agent_that_runs_is_not_taken() {
    let place = Place::new("identity").await;
    place.coordinator.set_desired(with(2, Durability::Quorum));
    let agent = place.start();
    place.until_applied(&agent, 2).await;
    let file = place.data_dir().with_extension("identity");
    let before = std::fs::read(&file).unwrap();
    let mut other = Place::new("identity-other").await;
    other.first_lines = format!("identity_file = \"{}\"\n", file.display());
    let _second = other.start();
    let is_refused =
        async || Some(other.log()).filter(|log| log.contains("`identity_file`")).ok_or_else(|| other.log());
    poll::until("a refusal", LIMIT, is_refused).await;
    assert_eq!(std::fs::read(&file).unwrap(), before);
    agent.stop();
}

#[tokio::test(flavor = "multi_thread")]
async fn what_a_killed_agent_began_does_not_happen_after_it_was_taken_back() {
    let place = Place::new("orphan").await;
    place.coordinator.set_desired(with(2, Durability::Quorum));
    let agent = place.start();
    place.until_applied(&agent, 2).await;
    let owner = place.owner().connect(LIMIT).await.unwrap();
    let count = async |statement| owner.query_one("count", statement, &[]).await.unwrap().get::<_, i64>(0);
    let until = async |what, statement, is_so: fn(i64) -> bool| {
        poll::until(what, LIMIT, async || Some(count(statement).await).filter(|n| is_so(*n)).ok_or_else(String::new))
            .await
    };
    owner.run("slow down", SLOWLY).await.unwrap();
    let ephemeral = with(3, Durability::Ephemeral);
    tokio::select! {
        _ = agent.put(&ephemeral) => panic!("it was not held up"),
        _ = until("a table to be written anew", SLEEPING, |sleeping| sleeping > 0) => {}
    }
    agent.kill();
    owner.run("go on", "drop event trigger slowly").await.unwrap();

    place.coordinator.set_desired(with(4, Durability::Quorum));
    let agent = place.start();
    place.until_applied(&agent, 4).await;
    let others = "select count(*) from pg_stat_activity where query like '%set unlogged%' and pid <> pg_backend_pid()";
    until("what was begun to end", others, |others| others == 0).await;
    assert_eq!(count("select count(*) from pg_class where relpersistence = 'u'").await, 0, "{}", place.log());
    agent.stop();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_table_is_not_durable_before_standbys_have_it() {
    let place = Place::new("durable").await;
    place.coordinator.set_desired(with(2, Durability::Ephemeral));
    let agent = place.start();
    place.until_applied(&agent, 2).await;
    place.count_standbys("ANY 1 (nobody)").await;
    let durable = with(3, Durability::Quorum);
    place.coordinator.set_desired(durable.clone());
    for nothing_is_left_to_do in [false, true] {
        let (code, problem) = agent.put(&durable).await;
        assert_eq!(code, 503, "{nothing_is_left_to_do}: {problem}");
    }
    agent.kill();
    let agent = place.start();
    let waits = |status: &AgentStatus| status.apply_error.clone().filter(|error| error.contains("standbys"));
    place.until(&agent, "the next agent to wait too", waits).await;

    place.count_standbys("").await;
    place.until_applied(&agent, 3).await;
    agent.stop();
}
