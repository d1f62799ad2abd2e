//! Verifies that findings (the problems that `atoll doctor` lists) and readiness report
//! configuration mistakes that no single process can detect on its own.

#![allow(clippy::unwrap_used)]

use cluster_tests::api::findings;
use cluster_tests::cluster::logs::WORKER_LOSS_LOGS;
use cluster_tests::cluster::sql;
use cluster_tests::cluster::standbys::{PRIMARY_LOSS_LOGS, wait_until_healthy_with};
use cluster_tests::faults::injectors::{coordinator_name, coordinator_pid, kill_workers};
use cluster_tests::support::poll;
use cluster_tests::{Cluster, ClusterOptions, CommandLine};
use std::time::Duration;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn wrong_coordinator_password_is_reported() {
    let mut cluster = Cluster::start(ClusterOptions::new("wrong_coordinator_password").workers(1)).await;
    let atoll = CommandLine::new(cluster.client().base_url());
    let output = atoll.run(&["doctor"]).await.stdout;
    assert!(!output.contains("cannot connect to"), "{output}");

    cluster.kill(coordinator_pid(&cluster, 1)).await;
    // The server keeps the old password, because its agent gets no SIGHUP to reload the file.
    std::fs::write(cluster.dev_dir().join("secrets/postgres.password"), "f".repeat(64)).unwrap();
    cluster.start_member(&coordinator_name(1));
    poll::until("the cause to be reported", Duration::from_secs(60), async || {
        let output = atoll.run(&["doctor"]).await.stdout;
        let is_reported =
            output.contains("cannot connect to its PostgreSQL") && output.contains("password authentication failed");
        if is_reported { Ok(()) } else { Err(output) }
    })
    .await;
    poll::until("readiness to report the connection failure", Duration::from_secs(60), async || {
        let ready = cluster.client().get("/readyz").await;
        if ready.status == 503 && ready.text().contains("cannot connect to a worker's PostgreSQL") {
            Ok(())
        } else {
            Err(ready.text())
        }
    })
    .await;
    cluster.finish(&["password authentication failed", r#""code":"no-leader""#]).await;
}

/// The standby keeps replicating, so only the finding reveals that it would lock the coordinators
/// out after a failover.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn wrong_standby_password_is_reported() {
    let cluster =
        Cluster::start(ClusterOptions::new("standby_password").short_intervals().workers(2).replicas(2)).await;
    let client = cluster.client();
    wait_until_healthy_with(&client, 2).await;
    let file = cluster.dev_dir().join("secrets/postgres.password");
    let correct = std::fs::read_to_string(&file).unwrap();
    // Both agents share the file. The standby's agent reads it for every password check. The
    // primary keeps the old password, because its agent gets no SIGHUP to reload the file.
    for (password, is_reported) in [("f".repeat(64), true), (correct, false)] {
        std::fs::write(&file, password).unwrap();
        poll::until("the findings to reflect the password file", Duration::from_secs(60), async || {
            let findings = client.get("/v1/admin/findings").await.expect(200).text();
            if findings.contains("does not match the password that the primary set") == is_reported {
                Ok(())
            } else {
                Err(findings)
            }
        })
        .await;
    }
    cluster.finish(&[&PRIMARY_LOSS_LOGS[..], &WORKER_LOSS_LOGS].concat()).await;
}

/// If a dead server counted as a wrong password, a failover would remove every coordinator that has
/// not served a request yet from the load balancer.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dead_server_is_not_reported_as_wrong_password() {
    let mut cluster = Cluster::start(ClusterOptions::new("no_wrong_password").workers(1)).await;
    let (client, worker) = (cluster.client(), cluster.layout().workers.remove(0));
    kill_workers(&mut cluster, &[&worker]).await;
    poll::until("readiness to report the dead worker", Duration::from_secs(60), async || {
        // This request probes the worker, which discards the coordinator's only idle connection.
        // Readiness would count that connection as proof of a correct password.
        client.get("/v1/admin/findings").await.expect(200);
        let ready = client.get("/readyz").await.text();
        assert!(!ready.contains("cannot connect to a worker's PostgreSQL"), "{ready}");
        if ready.contains("no worker of group g1 is responding") { Ok(()) } else { Err(ready) }
    })
    .await;
    cluster.finish(&WORKER_LOSS_LOGS).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn memory_settings_beyond_the_machine_are_reported_until_they_are_reset() {
    let cluster = Cluster::start(ClusterOptions::new("memory_settings").short_intervals().workers(1)).await;
    let dsn = cluster.layout().workers[0].owner_dsn();

    sql::rows(&dsn, "alter system set work_mem = '1TB'").await;
    sql::rows(&dsn, "select pg_reload_conf()").await;
    findings::wait_for(&cluster.client(), "memory-overcommitted", &["worker w1"]).await;

    sql::rows(&dsn, "alter system reset work_mem").await;
    sql::rows(&dsn, "select pg_reload_conf()").await;
    findings::wait_for_none(&cluster.client()).await;
    cluster.finish(&[]).await;
}
