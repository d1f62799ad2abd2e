//! Verifies the status of a troubled move: the copy's lag during index builds, the write pause
//! of an aborted cutover, and the reason why the source retains the retired schema after the move.
//! A move whose target cannot connect to the source reports why, and continues once that is fixed.
//!
//! In the cutover, the source retires (renames) its schema and the target takes over the shard. A
//! failpoint is a file that pauses a process at the named step until the file is removed.

#![allow(clippy::unwrap_used)]

use cluster_tests::cluster::moves::{
    shard_of, start, wait_for_cleanup, wait_for_failpoint, wait_for_phase, wait_until_finished,
};
use cluster_tests::cluster::sql;
use cluster_tests::cluster::standbys::{assert_no_lost_writes, write_entries};
use cluster_tests::faults::injectors::Failpoint;
use cluster_tests::support::poll;
use cluster_tests::{Cluster, ClusterOptions, TestClient};
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

const TIMEOUT: Duration = Duration::from_secs(60);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn move_status_reports_lag_write_pause_and_wait_reason() {
    let options = ClusterOptions { shards: 2, ..ClusterOptions::new("move_status_reporting").short_intervals() };
    let cluster = Cluster::start(options.coordinators(1).workers(2)).await;
    let (client, mut written) = (cluster.client(), BTreeSet::new());
    client.put("/v1/collections/c", &json!({"dimensions": 3})).await.expect(201);
    write_entries(&client, "c", &mut written).await;
    let (shard, from) = shard_of(&client, "c", "n").await;
    let target = cluster.layout().workers.into_iter().find(|worker| worker.group != from).unwrap();
    let failpoint = |step: &str| cluster.failpoint_dir().join(step);
    for step in ["warm", "after-retire_schema", "record-cleaning"] {
        std::fs::write(failpoint(step), "").unwrap();
    }

    let id = start(&client, shard, &target.group).await;
    wait_for_status(&client, id, "its lag", |status| status["phase"] == "indexing" && status["lag_bytes"].is_u64())
        .await;
    std::fs::remove_file(failpoint("warm")).unwrap();

    // The shard has no table throughout the measured interval, which is therefore a lower bound on
    // the write pause.
    wait_for_failpoint(&cluster, "after-retire_schema", TIMEOUT).await;
    let retired_at = Instant::now();
    wait_for_phase(&client, id, &["catching-up"]).await;
    let min_pause = retired_at.elapsed();
    std::fs::remove_file(failpoint("after-retire_schema")).unwrap();

    // Simulate a target that was restored from an older backup, by erasing its record of the
    // takeover.
    wait_for_phase(&client, id, &["switching"]).await;
    sql::rows(&target.owner_dsn(), "update atoll.moves set taken_over = false").await;
    std::fs::remove_file(failpoint("record-cleaning")).unwrap();
    let finished = wait_until_finished(&client, id).await;
    assert_eq!(finished["phase"], "done", "{finished}");
    assert!(
        u128::from(finished["write_pause_ms"].as_u64().unwrap()) >= min_pause.as_millis(),
        "{min_pause:?}: {finished}"
    );

    let blocked = wait_for_status(&client, id, "why the retired schema is retained", |status| {
        status["waits"].to_string().contains("may lack its rows")
    })
    .await;
    // The wait reason quotes, in backticks, the SQL that unblocks the cleanup.
    let remedy = blocked["waits"].as_str().unwrap().split('`').nth(1).unwrap();
    sql::rows(&target.owner_dsn(), remedy).await;
    wait_for_cleanup(&cluster, &client).await;
    wait_for_status(&client, id, "no wait reason and no lag", |status| {
        status["waits"].is_null() && status["lag_bytes"].is_null()
    })
    .await;
    assert_no_lost_writes(&client, "c", &written).await;
    cluster.finish(&[]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stuck_move_reports_why_the_source_rejects_the_target() {
    let options = ClusterOptions { shards: 2, ..ClusterOptions::new("move_unreachable_source") };
    let cluster = Cluster::start(options.workers(2).short_intervals()).await;
    let client = cluster.client();
    client.put("/v1/collections/c", &json!({})).await.expect(201);
    let (shard, group) = shard_of(&client, "c", "n").await;
    let (source, target): (Vec<_>, Vec<_>) =
        cluster.layout().workers.into_iter().partition(|worker| worker.group == group);
    let source_dsn = source[0].owner_dsn();

    sql::rows(&source_dsn, "alter role atoll_move nologin").await;
    let id = start(&client, shard, &target[0].group).await;
    wait_for_reason(&client, id, "failed to connect to source group").await;
    wait_for_reason(&client, id, "is not permitted to log in").await;

    sql::rows(&source_dsn, "alter role atoll_move login connection limit 0").await;
    wait_for_reason(&client, id, "too many connections for role").await;

    sql::rows(&source_dsn, "alter role atoll_move connection limit -1").await;
    assert_eq!(wait_until_finished(&client, id).await["phase"], "done");
    cluster.finish(&[]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn move_reports_a_slow_catch_up() {
    let cluster = Cluster::start(ClusterOptions::new("move_slow_catch_up").workers(2).shards(2)).await;
    let client = cluster.client();
    client.put("/v1/collections/c", &json!({"dimensions": 3})).await.expect(201);
    let (shard, group) = shard_of(&client, "c", "n").await;
    let target = cluster.layout().workers.into_iter().find(|worker| worker.group != group).unwrap();

    let failpoint = Failpoint::arm(&cluster, "warm");
    let id = start(&client, shard, &target.group).await;
    failpoint.wait_until_reached(TIMEOUT).await.unwrap();

    let find_copy = format!("select nspname from pg_namespace where nspname ~ '^s{shard:04}_g'");
    let copy = sql::rows(&target.owner_dsn(), &find_copy).await.remove(0);
    let delay_inserts = format!("alter table {copy}.c add check (pg_sleep(600)::text = '') not valid");
    sql::rows(&target.owner_dsn(), &delay_inserts).await;

    let mut written = BTreeSet::new();
    write_entries(&client, "c", &mut written).await;
    failpoint.release();
    wait_for_reason(&client, id, "the copy has not caught up").await;

    client.post(&format!("/v1/admin/moves/{id}/cancel"), &json!({})).await.expect(200);
    assert_eq!(wait_until_finished(&client, id).await["phase"], "cancelled");
    wait_for_cleanup(&cluster, &client).await;

    assert_no_lost_writes(&client, "c", &written).await;
    cluster.finish(&[]).await;
}

async fn wait_for_reason(client: &TestClient, id: u64, reason: &str) {
    wait_for_status(client, id, reason, |status| status["waits"].to_string().contains(reason)).await;
}

async fn wait_for_status(client: &TestClient, id: u64, description: &str, predicate: impl Fn(&Value) -> bool) -> Value {
    poll::until(&format!("the move to report {description}"), TIMEOUT, async || {
        let status = client.get(&format!("/v1/admin/moves/{id}")).await.expect(200).json();
        if predicate(&status) { Ok(status) } else { Err(status.to_string()) }
    })
    .await
}
