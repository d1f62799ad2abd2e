//! Orders of a move's earlier phase come after those of a later one, and after the move is over: nothing that they say is done.
#![allow(clippy::unwrap_used)]

use crate::support::{Place, collection, desired, moving};
use atoll_proto::ShardId;
use atoll_proto::moves::MoveWork;
use std::time::Duration;

const PATIENCE: Duration = Duration::from_secs(60);
/// The lock must not be let go before the next order comes, however slow the machine is.
const PAUSE_MS: u32 = 60_000;

#[tokio::test(flavor = "multi_thread")]
async fn an_order_that_comes_late_undoes_nothing() {
    let place = Place::new("late-orders").await;
    place.coordinator.set_desired(desired(2, vec![collection(5, "memories")], Vec::new()));
    let agent = place.start();
    place.until_applied(&agent, 2).await;

    let subject = moving(&place, "atoll");
    for work in [MoveWork::Feed, MoveWork::Fence { pause_ms: PAUSE_MS }, MoveWork::Retire] {
        agent.order_until_done(&subject, 20, work, PATIENCE).await;
    }
    let made = [subject.channel(), subject.retired_schema()];
    assert_eq!(there(&place).await, made);

    for work in [MoveWork::Restore, MoveWork::DropRetired, MoveWork::RemoveFeed] {
        let (code, answer) = agent.order(&subject, 19, work).await;
        assert_eq!(code, 409, "{work:?}: {answer}");
    }
    assert_eq!(there(&place).await, made);

    // The move is over, and the shard another group's: the server has forgotten how old its newest order was.
    let mut after = desired(30, vec![collection(5, "memories")], Vec::new());
    after.shards.retain(|shard| shard.shard != ShardId(1));
    place.coordinator.set_desired(after);
    place.until_applied(&agent, 30).await;
    let (code, answer) = agent.order(&subject, 20, MoveWork::Restore).await;
    assert_eq!(code, 409, "{answer}");
    assert_eq!(there(&place).await, made);
    agent.stop();
}

/// The publication and the schema, by whatever name it has.
async fn there(place: &Place) -> Vec<String> {
    let statement = "select pubname::text from pg_publication
                     union all select nspname::text from pg_namespace where nspname like '%s0001\\_g1'
                     order by 1";
    let rows = place.connect().await.query(statement, &[]).await.unwrap();
    rows.iter().map(|row| row.get(0)).collect()
}
