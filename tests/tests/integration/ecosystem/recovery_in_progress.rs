//! Verifies restores to times at which a move, a split or a collection's creation was in progress.

#![allow(clippy::unwrap_used)]

use cluster_tests::api::findings;
use cluster_tests::cluster::moves;
use cluster_tests::cluster::recovery::{other_group, read_entries, wait_until_archived, write_entries};
use cluster_tests::cluster::reshard::{self, ReshardRequest, ShardPlacement};
use cluster_tests::cluster::sql::{self, SqlSession};
use cluster_tests::faults::injectors::Failpoint;
use cluster_tests::support::poll;
use cluster_tests::{Cluster, ClusterOptions, TestClient};
use jiff::Timestamp;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(180);
/// The agents log these if the test's lock outlasts their `lock_timeout`.
const BLOCKED_AGENT_LOGS: [&str; 3] =
    ["desired state not applied", "the agent could not apply the desired state", r#""code":"shard-unavailable""#];

/// A target, and the state that a restore to it must have.
struct RestoreCase {
    name: &'static str,
    time: Timestamp,
    entries: BTreeMap<String, Value>,
    placements: BTreeMap<u64, ShardPlacement>,
}

impl RestoreCase {
    /// Expects the current entries and placements at `time`.
    async fn new(name: &'static str, time: Timestamp, client: &TestClient) -> Self {
        Self { name, time, entries: read_entries(client, "c").await, placements: reshard::placements(client).await }
    }
}

#[tokio::test]
#[ignore = "needs pgBackRest"]
async fn restore_resolves_the_jobs_that_were_in_progress() {
    let options = ClusterOptions { shards: 2, ..ClusterOptions::new("recovery_jobs").workers(2).archived() };
    let mut cluster = Cluster::start(options.short_intervals()).await;
    let client = cluster.client();
    client.put("/v1/collections/c", &json!({"dimensions": 2})).await.expect(201);
    write_entries(&client, "c", 0..40, "first").await;
    wait_until_archived(&client).await;
    let copying = Box::pin(pause_a_move(&cluster, &client)).await;
    let [retired, taken_over] = Box::pin(pause_a_split(&cluster, &client)).await;
    let creating = Box::pin(pause_a_creation(&cluster, &client)).await;
    wait_until_archived(&client).await;

    let mut allowed: &[&str] = &BLOCKED_AGENT_LOGS;
    for RestoreCase { name, time, entries, placements } in [copying, retired, taken_over, creating] {
        println!("restoring to {time}: {name}");
        cluster.destroy(std::mem::take(&mut allowed)).await;
        cluster.restore(&time.to_string()).await;
        assert_eq!(reshard::placements(&client).await, placements, "{name}");
        assert_eq!(read_entries(&client, "c").await, entries, "{name}");
        write_entries(&client, "c", 0..60, "restored").await;
        assert_eq!(client.export("c", None).await.len(), 60, "{name}");
        reshard::wait_for_cleanup(&cluster, &client).await;
        findings::wait_for_no_errors(&client).await;
    }
    client.wait_until_active("unfinished").await;
    write_entries(&client, "unfinished", 0..20, "restored").await;
    // The tables that the restore had to create must not count as lost.
    let findings = findings::list(&client).await;
    assert!(findings.iter().all(|finding| finding["code"] != "shard-emptied"), "{findings:?}");
    cluster.finish(&[]).await;
}

/// Notes a time at which a move's target has a copy that lags its source. A restore rolls the move back.
async fn pause_a_move(cluster: &Cluster, client: &TestClient) -> RestoreCase {
    let failpoint = Failpoint::arm(cluster, "record-catching-up");
    let id = moves::start(client, 0, other_group(client, 0).await).await;
    failpoint.wait_until_reached(TIMEOUT).await.unwrap();
    write_entries(client, "c", 20..50, "during the move").await;
    let case = RestoreCase::new("a move has copied its rows", Timestamp::now(), client).await;
    failpoint.release();
    reshard::wait_until_done(client, id).await;
    case
}

/// Notes 2 times in a split's cutover. A restore rolls the split back while only the source has
/// renamed its schema, and forward once the targets have too.
async fn pause_a_split(cluster: &Cluster, client: &TestClient) -> [RestoreCase; 2] {
    write_entries(client, "c", 30..60, "before the split").await;
    let mut retired = RestoreCase::new("a split's source is retired", Timestamp::now(), client).await;
    let retirement = Failpoint::arm(cluster, "after-retire_schema");
    let switch = Failpoint::arm(cluster, "record-switching");
    let id = ReshardRequest::split(1).to(other_group(client, 1).await).start(client).await;
    retirement.wait_until_reached(TIMEOUT).await.unwrap();
    retired.time = Timestamp::now();
    retirement.release();
    switch.wait_until_reached(TIMEOUT).await.unwrap();
    let time = Timestamp::now();
    switch.release();
    reshard::wait_until_done(client, id).await;
    [retired, RestoreCase::new("a split's targets have taken over", time, client).await]
}

/// Notes a time at which every group has stored a catalog with a new collection, but lacks its tables.
async fn pause_a_creation(cluster: &Cluster, client: &TestClient) -> RestoreCase {
    let (workers, mut locks) = (cluster.layout().workers, Vec::new());
    for worker in &workers {
        let has_applied = "select 1 from atoll.applied, atoll.catalog where applied = version";
        wait_for_row(&worker.owner_dsn(), has_applied).await;
        // An agent writes to this table after it has stored the catalog, and before it creates tables.
        let session = SqlSession::open(&worker.owner_dsn()).await;
        session.run("begin; lock table atoll.applied in share mode").await;
        locks.push(session);
    }
    let note_time = async {
        for worker in &workers {
            wait_for_row(&worker.owner_dsn(), r#"select 1 from atoll.catalog where catalog like '%"unfinished"%'"#)
                .await;
        }
        let time = Timestamp::now();
        drop(locks);
        time
    };
    let settings = json!({"dimensions": 2});
    let (_, time) = tokio::join!(client.put("/v1/collections/unfinished", &settings), note_time);
    client.wait_until_active("unfinished").await;
    RestoreCase::new("a collection is being created", time, client).await
}

async fn wait_for_row(dsn: &str, query: &str) {
    poll::until(query, TIMEOUT, async || sql::try_rows(dsn, query).await?.pop().ok_or_else(|| "no row".to_owned()))
        .await;
}
