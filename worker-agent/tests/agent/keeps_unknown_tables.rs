//! A catalog that was put back knows nothing of the collections made since. A move would leave their tables behind, and drop them with the old schema.
#![allow(clippy::unwrap_used)]

use crate::support::{Place, collection, desired, moving};
use atoll_agent::pg::stats::Counter;
use atoll_proto::moves::MoveWork;
use std::collections::HashSet;
use std::time::Duration;

#[tokio::test(flavor = "multi_thread")]
async fn a_shard_with_a_table_that_would_be_lost_does_not_move() {
    let place = Place::new("unknown-table").await;
    place.coordinator.set_desired(desired(2, vec![collection(5, "memories")], Vec::new()));
    let agent = place.start();
    place.until_applied(&agent, 2).await;
    let owner = place.owner().connect(Duration::from_secs(30)).await.unwrap();
    let subject = moving(&place, "atoll");
    let table = format!("{}.forgotten", subject.source_schema());
    owner.run("make a table", &format!("create table {table} (key text)")).await.unwrap();

    let (code, body) = agent.order(&subject, 3, MoveWork::Feed).await;
    assert!(code == 503 && body.to_string().contains("`forgotten` on the source"), "{code}: {body}");
    // Nor can it be counted, which says nothing of the figures of collections.
    let (mut counter, schemas) = (Counter::default(), [subject.source_schema()]);
    assert_eq!(counter.count(&owner, &schemas, &HashSet::new()).await.unwrap().len(), 1);
    assert_eq!(counter.failing_since(), None);
    owner.run("do as told", &format!("alter table {table} set schema public")).await.unwrap();
    let (code, body) = agent.order(&subject, 3, MoveWork::Feed).await;
    assert_eq!(code, 200, "{body}");
    agent.stop();
}
