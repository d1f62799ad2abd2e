//! A server of somebody else's, whose user owns the database and may make roles, but not replicate: what providers give. It becomes a
//! worker, and its agent tells that shards can move neither from it nor to it. Of a move that is tried all the same nothing stays.
#![allow(clippy::unwrap_used)]

use crate::support::{Place, collection, desired, moving};
use crate::tells_vitals;
use atoll_agent::pg::connect::Target;
use atoll_proto::agent::MoveFacts;
use atoll_proto::moves::MoveWork;
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(30);

#[tokio::test(flavor = "multi_thread")]
async fn a_server_whose_user_may_not_replicate_is_ready_all_the_same() {
    let place = Place::new("few-rights").await;
    let agent = place.start();
    let managed = place.until_applied(&agent, 1).await;
    let everything =
        MoveFacts { logical_log: true, role: true, slots: true, subscriptions: true, slots_unbounded: false };
    assert_eq!(managed.move_facts, Some(everything));
    agent.kill();
    let owner = place.owner().connect(LIMIT).await.unwrap();
    for statement in [
        "drop owned by atoll_move",
        "drop role atoll_move",
        "do $$ begin
             execute format('create role plain login createrole password %L',
                            (select rolpassword from pg_authid where rolname = 'atoll_owner'));
         end $$",
        "create database plain owner plain",
    ] {
        owner.run("make a plain user", statement).await.unwrap();
    }
    let database = Target { database: "plain".to_owned(), ..place.owner() }.connect(LIMIT).await.unwrap();
    database.run("make the extension", "create extension vector").await.unwrap();

    place.coordinator.set_desired(desired(2, vec![collection(5, "memories")], Vec::new()));
    let agent = place.start_external_as("plain", "plain");
    let status = place.until_applied(&agent, 2).await;
    let nothing = MoveFacts { role: false, slots: false, subscriptions: false, ..everything };
    assert_eq!(status.move_facts, Some(nothing), "{}", place.log());
    // The owner's, of which this user is told next to nothing.
    tells_vitals::until(&agent, "postgres_connections{state=\"unknown\"}", |connections| connections >= 1.0).await;

    let subject = moving(&place, "plain");
    for (work, code) in [(MoveWork::Feed, 500), (MoveWork::RemoveFeed, 200)] {
        let (answered, body) = agent.order(&subject, 3, work).await;
        assert_eq!(answered, code, "{work:?}: {body}");
        let waits = agent.status().await.unwrap().moves.pop().and_then(|seen| seen.waits);
        assert!(code == 200 || waits.is_some(), "it is shown why at once");
    }
    agent.stop();
}
