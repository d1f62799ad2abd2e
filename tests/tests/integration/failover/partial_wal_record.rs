//! Verifies a failover after the primary has sent only the first segments of a WAL record.

#![allow(clippy::unwrap_used)]

use cluster_tests::cluster::logs::WORKER_LOSS_LOGS;
use cluster_tests::cluster::standbys::{
    PRIMARY_LOSS_LOGS, assert_no_lost_writes, wait_for_in_sync_count, wait_until_healthy, write_entries,
};
use cluster_tests::cluster::{sql, standbys};
use cluster_tests::support::poll;
use cluster_tests::support::processes::signal;
use cluster_tests::{Cluster, ClusterOptions};
use rustix::process::Signal;
use serde_json::json;
use std::collections::BTreeSet;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(60);
const WRITE_RECORD_SQL: &str = "select pg_logical_emit_message(false, '', repeat('x', 96 << 20))::text";
/// Returns the name and the first LSN of a segment in the middle of the record.
const MISSING_SEGMENT_SQL: &str = "
    select unnest(array[file_name, (lsn - file_offset)::text])
      from (select pg_current_wal_lsn() + (64 << 20)) as middle (lsn), pg_walfile_name_offset(lsn)";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn standby_with_a_partial_wal_record_follows_the_new_primary() {
    let mut cluster = Cluster::start(ClusterOptions::new("partial_wal_record").workers(3).replicas(3)).await;
    let client = cluster.client();
    client.put("/v1/collections/c", &json!({"dimensions": 3})).await.expect(201);
    wait_until_healthy(&client).await;
    let mut acknowledged = BTreeSet::new();
    write_entries(&client, "c", &mut acknowledged).await;

    let name = standbys::primary(&client, "g1").await;
    let mut survivors = cluster.layout().workers;
    let primary = survivors.remove(survivors.iter().position(|worker| worker.name == name).unwrap());

    // A WAL receiver stops at a directory that has a segment's name. The standbys' agents are paused, so that
    // the failover cannot begin before both have reached it.
    let [segment, segment_start] = sql::rows(&primary.owner_dsn(), MISSING_SEGMENT_SQL).await.try_into().unwrap();
    for standby in &survivors {
        signal(standby.agent_pid, Signal::STOP);
        let path = standby.data_dir.join("pg_wal").join(&segment);
        let _ = std::fs::remove_file(&path);
        std::fs::create_dir(path).unwrap();
    }

    sql::rows(&primary.owner_dsn(), WRITE_RECORD_SQL).await;
    for standby in &survivors {
        poll::until("a standby to receive a part of the record", TIMEOUT, async || {
            let received = sql::rows(&standby.socket_dsn(), "select pg_last_wal_receive_lsn()::text").await.remove(0);
            if received == segment_start { Ok(()) } else { Err(received) }
        })
        .await;
    }

    cluster.kill_worker(&primary).await;
    for standby in &survivors {
        std::fs::remove_dir(standby.data_dir.join("pg_wal").join(&segment)).unwrap();
        signal(standby.agent_pid, Signal::CONT);
    }

    wait_for_in_sync_count(&client, "g1", 2).await;
    write_entries(&client, "c", &mut acknowledged).await;
    assert_no_lost_writes(&client, "c", &acknowledged).await;

    for worker in &survivors {
        let log = std::fs::read_to_string(cluster.dev_dir().join(format!("logs/{}.log", worker.name))).unwrap();
        assert!(!log.contains(r#""action":"Rewind"#), "{} had no complete record to discard", worker.name);
        assert!(!log.contains("PostgreSQL exited"), "{} crashed", worker.name);
    }

    cluster.start_member(&primary.name);
    wait_until_healthy(&client).await;
    cluster.finish(&[&PRIMARY_LOSS_LOGS[..], &WORKER_LOSS_LOGS].concat()).await;
}
