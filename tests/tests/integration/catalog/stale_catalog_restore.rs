//! Verifies that a coordinator which was restored from an old backup changes and serves nothing until
//! `atoll coordinator recover` has given it the workers' newer catalog.

#![allow(clippy::unwrap_used)]

use cluster_tests::api::{findings, keys};
use cluster_tests::cluster::coordinators::{self, OUTDATED_CATALOG_LOGS};
use cluster_tests::cluster::layout::WorkerLayout;
use cluster_tests::cluster::logs::WORKER_LOSS_LOGS;
use cluster_tests::cluster::moves::{shard_of, start, wait_for_cleanup, wait_for_phase, wait_until_finished};
use cluster_tests::cluster::sql;
use cluster_tests::cluster::standbys::{
    self, PRIMARY_LOSS_LOGS, assert_no_lost_writes, group, restore_nonce_count, wait_until_healthy, write_entries,
};
use cluster_tests::faults::injectors::{Failpoint, coordinator_name, coordinator_pid};
use cluster_tests::support::poll;
use cluster_tests::{Cluster, ClusterOptions, CommandLine, TestClient};
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(60);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn old_catalog_lowers_no_durability_recreates_no_shard_and_opens_no_api() {
    let mut cluster = Cluster::start(ClusterOptions::new("stale_catalog").workers(2).shards(2)).await;
    let anonymous = cluster.client();
    anonymous.put("/v1/collections/c", &json!({"dimensions": 3, "durability": "ephemeral"})).await.expect(201);
    let backup = back_up_catalog(&mut cluster).await;

    anonymous.put("/v1/collections/c", &json!({"dimensions": 3, "durability": "quorum"})).await.expect(200);
    let mut acknowledged = BTreeSet::new();
    write_entries(&anonymous, "c", &mut acknowledged).await;
    let (shard, from) = shard_of(&anonymous, "c", "n").await;
    let workers = cluster.layout().workers;
    let target = workers.iter().find(|worker| worker.group != from).unwrap();
    let id = start(&anonymous, shard, &target.group).await;
    assert_eq!(wait_until_finished(&anonymous, id).await["phase"], "done");
    wait_for_cleanup(&cluster, &anonymous).await;
    let client = anonymous.with_key(&keys::create(&anonymous, "admin", &[]).await);

    for forces_new_cluster in [false, true] {
        cluster.kill(coordinator_pid(&cluster, 1)).await;
        coordinators::restore(&cluster, &backup);
        if forces_new_cluster {
            coordinators::force_new_cluster(&cluster).await;
        }
        cluster.start_member(&coordinator_name(1));
        coordinators::wait_until_outdated(&cluster).await;

        anonymous.get("/v1/admin/backup").await.expect_problem(503, "catalog-outdated");
        anonymous.post("/v1/admin/groups/g1/drain", &json!({})).await.expect_problem(503, "catalog-outdated");
        anonymous.get("/readyz").await.expect(503);
        let doctor = CommandLine::new(anonymous.base_url()).run(&["doctor"]).await.expect(1);
        doctor.expect_stderr(&["older than the copy on", "atoll coordinator recover"]);
    }

    coordinators::recover(&cluster, &[]).await.expect(0).expect_stdout(&["recovered the catalog", "1 API key"]);

    anonymous.get("/v1/collections").await.expect(401);
    assert_no_lost_writes(&client, "c", &acknowledged).await;
    wait_for_cleanup(&cluster, &client).await;
    let unlogged = "select relname from pg_class where relname = 'c' and relpersistence <> 'p'";
    assert_eq!(sql::rows(&target.dsn, unlogged).await, [""; 0]);
    findings::wait_for_no_errors(&client).await;
    cluster.finish(&OUTDATED_CATALOG_LOGS).await;
}

/// The restored catalog treats the live shard as an unfinished copy, which a cancel would drop.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn catalog_from_the_middle_of_a_finished_move_cannot_cancel_it() {
    let mut cluster = Cluster::start(ClusterOptions::new("stale_catalog_open_move").workers(2).shards(2)).await;
    let client = cluster.client();
    client.put("/v1/collections/c", &json!({"dimensions": 3})).await.expect(201);
    let mut acknowledged = BTreeSet::new();
    write_entries(&client, "c", &mut acknowledged).await;
    let (shard, from) = shard_of(&client, "c", "n").await;
    let target = cluster.layout().workers.into_iter().find(|worker| worker.group != from).unwrap();

    // The failpoint `warm` pauses the move after its index builds.
    let failpoint = Failpoint::arm(&cluster, "warm");
    let id = start(&client, shard, &target.group).await;
    wait_for_phase(&client, id, &["indexing"]).await;
    let backup = back_up_catalog(&mut cluster).await;
    failpoint.release();
    assert_eq!(wait_until_finished(&client, id).await["phase"], "done");
    write_entries(&client, "c", &mut acknowledged).await;

    cluster.kill(coordinator_pid(&cluster, 1)).await;
    coordinators::restore(&cluster, &backup);
    cluster.start_member(&coordinator_name(1));
    coordinators::wait_until_outdated(&cluster).await;
    let cancel = CommandLine::new(client.base_url()).run(&["move", "cancel", &id.to_string()]).await;
    cancel.expect(1).expect_stderr(&["atoll coordinator recover"]);

    coordinators::recover(&cluster, &[]).await.expect(0);
    assert_eq!(wait_until_finished(&client, id).await["phase"], "done");
    wait_for_cleanup(&cluster, &client).await;
    assert_no_lost_writes(&client, "c", &acknowledged).await;
    cluster.finish(&OUTDATED_CATALOG_LOGS).await;
}

/// The former primary has missed the failover too, so its copy confirms the old catalog. The backup also
/// has outdated restore nonces, which must not make the members count as restored from a snapshot.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn former_primary_that_starts_first_does_not_serve() {
    let options = ClusterOptions::new("stale_catalog_standbys").short_deadline().workers(3).replicas(3).shards(2);
    let mut cluster = Cluster::start(options.env("ATOLL__FAILOVER__NONCE_INTERVAL_SECONDS", "1")).await;
    let client = cluster.client();
    let workers = cluster.layout().workers;
    client.put("/v1/collections/c", &json!({"dimensions": 3})).await.expect(201);
    wait_until_healthy(&client).await;
    let old_name = standbys::primary(&client, "g1").await;
    let old_primary = workers.iter().find(|worker| worker.name == old_name).unwrap();
    let others: Vec<_> = workers.iter().filter(|worker| worker.name != old_name).collect();

    cluster.kill(coordinator_pid(&cluster, 1)).await;
    cluster.kill_worker(old_primary).await;
    let backup = coordinators::back_up(&cluster);
    let nonce_count = restore_nonce_count(others[0]);
    cluster.start_member(&coordinator_name(1));
    cluster.wait_until_ready(1).await;
    poll::until("a failover and newer restore nonces", TIMEOUT, async || {
        let group = group(&client, "g1").await;
        let has_failed_over = group["phase"] == "steady" && group["primary"] != old_name.as_str();
        let has_new_nonces = restore_nonce_count(others[0]) >= nonce_count + 3;
        if has_failed_over && has_new_nonces { Ok(()) } else { Err(group.to_string()) }
    })
    .await;
    let mut acknowledged = BTreeSet::new();
    write_entries(&client, "c", &mut acknowledged).await;

    cluster.kill_all().await;
    coordinators::restore(&cluster, &backup);
    cluster.start_member(&coordinator_name(1));
    cluster.start_member(&old_name);
    poll::until("the coordinator to serve", TIMEOUT, async || {
        let response = client.request(http::Method::GET, "/v1/aliases").try_send().await?;
        if response.status == 200 { Ok(()) } else { Err(response.text()) }
    })
    .await;

    // Each request waits for a primary until its deadline, so a lease would have time to arrive.
    for _ in 0..3 {
        let count = client.post("/v1/collections/c/entries/count", &json!({})).await;
        assert!(count.status >= 500, "the former primary served a read: {}", count.text());
    }

    for worker in &others {
        cluster.start_member(&worker.name);
    }
    wait_for_rejection(&client).await;
    coordinators::recover(&cluster, &[]).await.expect(0);

    wait_until_healthy(&client).await;
    write_entries(&client, "c", &mut acknowledged).await;
    assert_no_lost_writes(&client, "c", &acknowledged).await;
    let unavailable = [r#""code":"shard-unavailable""#];
    cluster.finish(&[&OUTDATED_CATALOG_LOGS[..], &PRIMARY_LOSS_LOGS, &WORKER_LOSS_LOGS, &unavailable].concat()).await;
}

/// The missing member was promoted alone after the backup. Its generation must not outrank the writes that
/// the other two acknowledge without it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn write_quorum_serves_without_an_in_sync_replica_and_keeps_its_writes() {
    let options = ClusterOptions::new("forgotten_promotion").short_deadline().workers(3).replicas(3).shards(2);
    let mut cluster = Cluster::start(options).await;
    let client = cluster.client();
    client.put("/v1/collections/c", &json!({"dimensions": 3})).await.expect(201);
    wait_until_healthy(&client).await;

    let primary_name = standbys::primary(&client, "g1").await;
    let mut workers = cluster.layout().workers;
    workers.sort_by_key(|worker| worker.name != primary_name);
    let [primary, promoted, lagging] = &workers[..] else { panic!("expected 3 workers") };
    wait_until_standbys_have_registered_again(primary).await;
    cluster.kill_worker(lagging).await;
    standbys::wait_for_in_sync_count(&client, "g1", 2).await;
    let mut acknowledged = BTreeSet::new();
    write_entries(&client, "c", &mut acknowledged).await;

    // The lagging member will need a base backup before it can acknowledge writes.
    for statement in ["alter system set wal_keep_size = 0", "select pg_reload_conf()"] {
        sql::rows(&primary.owner_dsn(), statement).await;
    }
    for _ in 0..3 {
        switch_wal_and_wait_for_standby(&primary.owner_dsn()).await;
        sql::rows(&primary.owner_dsn(), "checkpoint").await;
    }

    let backup = back_up_catalog(&mut cluster).await;
    write_entries(&client, "c", &mut acknowledged).await;
    cluster.kill_worker(primary).await;
    standbys::wait_for_primary(&client, "g1", &promoted.name).await;

    cluster.kill_all().await;
    coordinators::restore(&cluster, &backup);
    for name in [&coordinator_name(1), &primary.name, &lagging.name] {
        cluster.start_member(name);
    }
    poll::until("the group to acknowledge a write", TIMEOUT, async || {
        let request = client.request(http::Method::PUT, "/v1/collections/c/namespaces/probe/entries/k");
        let response = request.json(&json!({"vector": [1, 0, 0]})).try_send().await?;
        if response.status < 300 { Ok(()) } else { Err(response.text()) }
    })
    .await;
    write_entries(&client, "c", &mut acknowledged).await;

    cluster.start_member(&promoted.name);
    wait_for_rejection(&client).await;
    coordinators::recover(&cluster, &["--from", &promoted.name]).await.expect(0);

    wait_until_healthy(&client).await;
    assert_no_lost_writes(&client, "c", &acknowledged).await;
    let unavailable = [r#""code":"shard-unavailable""#, r#""code":"not-enough-replicas""#];
    cluster.finish(&[&OUTDATED_CATALOG_LOGS[..], &PRIMARY_LOSS_LOGS, &WORKER_LOSS_LOGS, &unavailable].concat()).await;
}

/// A standby's first heartbeat after its base backup records its new system identifier. If that change followed
/// a backup of the catalog, the primary's copy would be newer than the backup.
async fn wait_until_standbys_have_registered_again(primary: &WorkerLayout) {
    poll::until("all workers to have the same system identifier", TIMEOUT, async || {
        let file = std::fs::read(primary.data_dir.with_extension("identity.catalog")).unwrap();
        let file: Value = serde_json::from_slice(&file).unwrap();
        let catalog: Value = serde_json::from_str(file["copy"]["json"].as_str().unwrap()).unwrap();

        let workers = catalog["workers"].as_object().unwrap().values();
        let identifiers: BTreeSet<&str> =
            workers.map(|worker| worker["server_info"]["system_identifier"].as_str().unwrap()).collect();
        if identifiers.len() == 1 { Ok(()) } else { Err(format!("{identifiers:?}")) }
    })
    .await;
}

/// The coordinator cannot tell this restart from a restore.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn operator_resumes_a_group_whose_standby_is_down_after_a_restart() {
    let options = ClusterOptions::new("restart_without_standby").short_deadline().workers(2).replicas(2).shards(2);
    let mut cluster = Cluster::start(options).await;
    let client = cluster.client();
    client.put("/v1/collections/c", &json!({"dimensions": 3})).await.expect(201);
    standbys::wait_until_healthy_with(&client, 2).await;
    let mut acknowledged = BTreeSet::new();
    write_entries(&client, "c", &mut acknowledged).await;

    let primary = standbys::primary(&client, "g1").await;
    let standby = cluster.layout().workers.into_iter().find(|worker| worker.name != primary).unwrap();
    cluster.kill_all().await;
    cluster.start_member(&coordinator_name(1));
    cluster.start_member(&primary);

    poll::until("the doctor to name the command", TIMEOUT, async || {
        let text = client.request(http::Method::GET, "/v1/admin/findings").try_send().await?.text();
        if text.contains("--allow-missing` safely continues") { Ok(()) } else { Err(text) }
    })
    .await;

    coordinators::recover(&cluster, &["--allow-missing"]).await.expect(0);
    poll::until("the primary to serve reads", TIMEOUT, async || {
        let count = client.post("/v1/collections/c/entries/count", &json!({})).await;
        if count.status == 200 { Ok(()) } else { Err(count.text()) }
    })
    .await;

    cluster.start_member(&standby.name);
    standbys::wait_until_healthy_with(&client, 2).await;
    assert_no_lost_writes(&client, "c", &acknowledged).await;
    let unavailable = [r#""code":"shard-unavailable""#];
    cluster.finish(&[&OUTDATED_CATALOG_LOGS[..], &PRIMARY_LOSS_LOGS, &WORKER_LOSS_LOGS, &unavailable].concat()).await;
}

/// Starts a new WAL segment, and waits until a standby has the old one, which the next checkpoint may remove.
async fn switch_wal_and_wait_for_standby(primary_dsn: &str) {
    sql::rows(primary_dsn, "select pg_switch_wal()").await;
    let segment_end = sql::rows(primary_dsn, "select pg_current_wal_flush_lsn()").await.remove(0);

    let query = format!("select pid from pg_stat_replication where flush_lsn >= '{segment_end}'");
    poll::until("the standby to receive the segment", TIMEOUT, async || {
        sql::rows(primary_dsn, &query).await.pop().ok_or_else(|| "the standby is behind".to_owned())
    })
    .await;
}

/// Waits until a serving coordinator finds its catalog outdated.
async fn wait_for_rejection(client: &TestClient) {
    poll::until("the coordinator to find its catalog outdated", TIMEOUT, async || {
        let response = client.get("/v1/aliases").await;
        if response.status == 503 { Ok(()) } else { Err(response.text()) }
    })
    .await;
}

/// Stops the coordinator, copies its data directory and restarts it. Returns the path of the copy.
async fn back_up_catalog(cluster: &mut Cluster) -> PathBuf {
    cluster.kill(coordinator_pid(cluster, 1)).await;
    let backup = coordinators::back_up(cluster);

    cluster.start_member(&coordinator_name(1));
    cluster.wait_until_ready(1).await;
    backup
}
