//! Verifies that an administrator's PostgreSQL settings cannot undermine durability or failover.

#![allow(clippy::unwrap_used)]

use cluster_tests::api::findings;
use cluster_tests::api::findings::DRIFT_CORRECTED_LOG;
use cluster_tests::cluster::layout::WorkerLayout;
use cluster_tests::cluster::logs::WORKER_LOSS_LOGS;
use cluster_tests::cluster::sql;
use cluster_tests::cluster::standbys::{
    PRIMARY_LOSS_LOGS, assert_no_lost_writes, group, primary, wait_for_in_sync_count, wait_for_primary,
    wait_until_healthy, write_entries,
};
use cluster_tests::support::poll;
use cluster_tests::support::processes::signal;
use cluster_tests::{Cluster, ClusterOptions, CommandLine, TestClient, TestResponse};
use http::Method;
use rustix::process::Signal;
use serde_json::json;
use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt;
use std::time::Duration;

const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
const WAITING_COMMITS_SQL: &str = "select count(*) from pg_stat_activity where wait_event = 'SyncRep'";
/// Returns true if `synchronous_standby_names` has the agent's value and no correction is in
/// progress.
const STANDBY_NAMES_INTACT_SQL: &str = "select current_setting('synchronous_standby_names') like 'ANY 1 (w%'
    and coalesce(current_setting('atoll.restoring_standby_names', true), '') = ''";

/// A group of three workers with the `quorum` collection `c`.
struct GroupFixture {
    cluster: Cluster,
    client: TestClient,
    primary: WorkerLayout,
    standbys: Vec<WorkerLayout>,
}

impl GroupFixture {
    async fn start(name: &'static str) -> Self {
        let cluster =
            Cluster::start(ClusterOptions { shards: 2, ..ClusterOptions::new(name).short_deadline().replicas(3) })
                .await;
        let client = cluster.client();
        client.put("/v1/collections/c", &json!({"dimensions": 3})).await.expect(201);
        wait_until_healthy(&client).await;
        let name = primary(&client, "g1").await;
        let (mut primary, standbys): (Vec<_>, Vec<_>) =
            cluster.layout().workers.into_iter().partition(|worker| worker.name == name);
        Self { cluster, client, primary: primary.remove(0), standbys }
    }

    async fn current_primary(&self) -> WorkerLayout {
        let name = primary(&self.client, "g1").await;
        self.cluster.layout().workers.into_iter().find(|worker| worker.name == name).unwrap()
    }

    async fn put(&self, key: &str, timeout_ms: u32) -> TestResponse {
        let request = self.client.request(Method::PUT, &format!("/v1/collections/c/namespaces/n/entries/{key}"));
        request.header("x-timeout-ms", timeout_ms.to_string()).json(&json!({"vector": [1, 0, 0]})).send().await
    }

    /// Kills the primary, and keeps its agent from restarting it until another worker serves.
    async fn crash_primary(&mut self) {
        let worker = &self.current_primary().await;
        signal(worker.agent_pid, Signal::STOP);
        self.cluster.kill_postgres(self.cluster.postmaster(worker).unwrap()).await;
        poll::until("another primary", WAIT_TIMEOUT, async || {
            let group = group(&self.client, "g1").await;
            if group["primary"] != worker.name && group["phase"] == "steady" { Ok(()) } else { Err(group.to_string()) }
        })
        .await;
        signal(worker.agent_pid, Signal::CONT);
    }

    async fn finish(self, provoked: &[&str]) {
        let expected = [DRIFT_CORRECTED_LOG, "restarting the standby", r#""code":"not-enough-replicas""#];
        self.cluster.finish(&[&expected[..], provoked, &PRIMARY_LOSS_LOGS, &WORKER_LOSS_LOGS].concat()).await;
    }
}

async fn alter_system(worker: &WorkerLayout, assignment: &str) {
    sql::rows(&worker.socket_dsn(), &format!("alter system set {assignment}")).await;
    sql::rows(&worker.socket_dsn(), "select pg_reload_conf()").await;
}

/// Rewrites a file in the worker's data directory and reloads the server. Returns the old content.
async fn edit_file(worker: &WorkerLayout, file: &str, edit: impl FnOnce(&str) -> String) -> String {
    let path = worker.data_dir.join(file).canonicalize().unwrap();
    let before = std::fs::read_to_string(&path).unwrap();
    // Replace the file atomically, because a process may still be reading it for an earlier reload.
    let (edited, owner) = (path.with_extension("edited"), std::fs::metadata(&path).unwrap());
    std::fs::write(&edited, edit(&before)).unwrap();
    std::os::unix::fs::chown(&edited, Some(owner.uid()), Some(owner.gid())).unwrap();
    std::fs::rename(&edited, &path).unwrap();
    sql::rows(&worker.socket_dsn(), "select pg_reload_conf()").await;
    before
}

async fn wait_for_value(worker: &WorkerLayout, query: &str, expected: &str) {
    poll::until(&format!("`{query}` to return {expected}"), WAIT_TIMEOUT, async || {
        let rows = sql::try_rows(&worker.socket_dsn(), query).await?;
        if rows == [expected] { Ok(()) } else { Err(format!("{rows:?}")) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn overridden_settings_are_corrected_and_lose_no_acknowledged_write() {
    let mut group = GroupFixture::start("overridden_settings").await;
    let mut acknowledged = BTreeSet::new();
    write_entries(&group.client, "c", &mut acknowledged).await;

    commit_released_by_alter_system_is_not_acknowledged(&group).await;
    overrides_from_other_sources_are_corrected(&group).await;
    uncorrectable_override_rejects_quorum_writes(&group).await;

    write_entries(&group.client, "c", &mut acknowledged).await;
    group.crash_primary().await;
    assert_no_lost_writes(&group.client, "c", &acknowledged).await;

    // A write with a deadline of 200 ms can expire while the pool opens its connection.
    group.finish(&["import ended early", "timed out waiting for a connection"]).await;
}

async fn commit_released_by_alter_system_is_not_acknowledged(group: &GroupFixture) {
    let mut receivers = Vec::new();
    for standby in &group.standbys {
        let pid = sql::rows(&standby.socket_dsn(), "select pid from pg_stat_wal_receiver").await;
        receivers.push(pid[0].parse().unwrap());
    }
    receivers.iter().for_each(|pid| signal(*pid, Signal::STOP));
    let release = async {
        wait_for_value(&group.primary, WAITING_COMMITS_SQL, "1").await;
        alter_system(&group.primary, "synchronous_standby_names = ''").await;
    };
    let (released, ()) = tokio::join!(group.put("released", 20_000), release);
    released.expect_problem(504, "write-outcome-unknown");

    // No write succeeds before, during or after the correction, because the WAL receivers are still
    // stopped.
    let details = ["`synchronous_standby_names`", "postgresql.auto.conf", "corrected"];
    let writes = async {
        loop {
            let response = group.put("unreplicated", 200).await;
            assert!(response.status >= 500, "{}", response.text());
        }
    };
    let corrected = async {
        findings::wait_for(&group.client, "setting-overridden", &details).await;
        wait_for_value(&group.primary, STANDBY_NAMES_INTACT_SQL, "t").await;
    };
    tokio::select! {
        () = corrected => {}
        () = writes => {}
    }
    receivers.iter().for_each(|pid| signal(*pid, Signal::CONT));
    wait_until_healthy(&group.client).await;
}

async fn overrides_from_other_sources_are_corrected(group: &GroupFixture) {
    let (primary, standby) = (&group.primary, &group.standbys[0]);
    edit_file(primary, "postgresql.conf", |text| format!("{text}synchronous_standby_names = ''\n")).await;
    sql::rows(&primary.socket_dsn(), "alter role atoll_rw set zero_damaged_pages = on").await;
    sql::rows(&primary.socket_dsn(), "alter database atoll set ignore_checksum_failure = on").await;
    for assignment in
        ["fsync = off", "recovery_min_apply_delay = '1h'", "max_standby_streaming_delay = -1", "work_mem = '9MB'"]
    {
        alter_system(standby, assignment).await;
    }
    for (setting, source) in [
        ("`zero_damaged_pages`", "alter role atoll_rw"),
        ("`ignore_checksum_failure`", "alter database atoll"),
        ("`fsync`", "postgresql.auto.conf"),
        ("`recovery_min_apply_delay`", "postgresql.auto.conf"),
        ("`max_standby_streaming_delay`", "postgresql.auto.conf"),
        ("`synchronous_standby_names`", "/postgresql.conf"),
    ] {
        findings::wait_for(&group.client, "setting-overridden", &[setting, source, "corrected"]).await;
    }
    wait_for_value(primary, STANDBY_NAMES_INTACT_SQL, "t").await;
    edit_file(primary, "atoll.replica.conf", |text| text.replace("'ANY 1 (", "'' # ")).await;
    findings::wait_for(&group.client, "setting-overridden", &["atoll.replica.conf", "corrected"]).await;
    wait_for_value(primary, STANDBY_NAMES_INTACT_SQL, "t").await;
    wait_for_value(standby, "show max_standby_streaming_delay", "500ms").await;
    wait_for_value(standby, "show work_mem", "9MB").await;
}

async fn uncorrectable_override_rejects_quorum_writes(group: &GroupFixture) {
    // The agent does not write through a symbolic link.
    let [link, target] = ["postgresql.conf", "linked.conf"].map(|name| group.primary.data_dir.join(name));
    std::fs::rename(&link, &target).unwrap();
    std::os::unix::fs::symlink(&target, &link).unwrap();
    let emptied = |text: &str| format!("{text}synchronous_standby_names = ''\n");
    edit_file(&group.primary, "postgresql.conf", emptied).await;
    let details = ["`synchronous_standby_names`", "postgresql.conf", "quorum writes are unsafe"];
    findings::wait_for(&group.client, "setting-overridden", &details).await;
    // Until the coordinator has the agent's next status, only the check after the commit applies.
    poll::until("the coordinator to reject quorum writes", WAIT_TIMEOUT, async || {
        let response = group.put("unreplicated", 2_000).await;
        assert!(response.status >= 500, "{}", response.text());
        if response.code() == "not-enough-replicas" { Ok(()) } else { Err(response.text()) }
    })
    .await;
    group.put("rejected", 2_000).await.expect_problem(503, "not-enough-replicas");
    group.client.get("/v1/collections/c/namespaces/n/entries/rejected").await.expect(404);

    let line = json!({"namespace": "n", "key": "imported", "vector": [1, 0, 0]});
    let summary = group.client.import("c", format!("{line}\n")).await;
    assert!(summary.to_string().contains("makes quorum writes unsafe"), "{summary}");
    group.client.get("/v1/collections/c/namespaces/n/entries/imported").await.expect(404);

    std::fs::rename(&target, &link).unwrap();
    poll::until("quorum writes to succeed again", WAIT_TIMEOUT, async || {
        let response = group.put("replicated", 2_000).await;
        if response.status < 300 { Ok(()) } else { Err(response.text()) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn standbys_take_over_from_a_primary_with_higher_limits() {
    let mut group = GroupFixture::start("higher_limits").await;
    let (client, first) = (group.client.clone(), group.primary.clone());
    let atoll = CommandLine::new(client.base_url());
    let mut acknowledged = BTreeSet::new();

    // The first switchover restarts the worker with the new values. The second makes it the primary.
    for assignment in ["max_connections = 200", "max_locks_per_transaction = 256"] {
        alter_system(&first, assignment).await;
    }
    for target in [&group.standbys[0].name, &first.name] {
        atoll.run(&["group", "failover", "g1", "--to", target]).await.expect(0);
        wait_for_primary(&client, "g1", target).await;
        wait_until_healthy(&client).await;
    }
    for standby in &group.standbys {
        wait_for_value(standby, "show max_connections", "200").await;
        findings::wait_for(&client, "setting-raised", &[&standby.name, "`max_connections` = 200"]).await;
    }
    wait_until_healthy(&client).await;
    findings::wait_for_no_errors(&client).await;
    write_entries(&client, "c", &mut acknowledged).await;

    group.crash_primary().await;
    write_entries(&client, "c", &mut acknowledged).await;
    assert_no_lost_writes(&client, "c", &acknowledged).await;
    group.finish(&[]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn standby_that_cannot_take_over_is_reported_and_not_in_sync() {
    let mut group = GroupFixture::start("unpromotable_standby").await;
    let (client, standby) = (group.client.clone(), group.standbys[0].clone());

    sql::rows(&standby.socket_dsn(), "select pg_wal_replay_pause()").await;
    findings::wait_for(&client, "replay-stopped", &[&standby.name, "pg_wal_replay_pause"]).await;
    sql::rows(&standby.socket_dsn(), "select pg_wal_replay_resume()").await;

    let original = edit_file(&standby, "postgresql.conf", |text| format!("{text}work_mem = 64mb\n")).await;
    findings::wait_for(&client, "config-file-invalid", &[&standby.name, "`work_mem`"]).await;
    edit_file(&standby, "postgresql.conf", |_| original).await;

    // PostgreSQL now ignores reloads, so the agent could not stop this standby's WAL receiver.
    let original = edit_file(&standby, "postgresql.conf", |text| format!("work_mem = = 4MB\n{text}")).await;
    findings::wait_for(&client, "config-file-invalid", &[&standby.name, "postgresql.conf, line 1"]).await;
    wait_for_in_sync_count(&client, "g1", 2).await;

    group.cluster.kill_postgres(group.cluster.postmaster(&standby).unwrap()).await;
    findings::wait_for(&client, "server-exited", &[&standby.name, "syntax error"]).await;
    std::fs::write(standby.data_dir.join("postgresql.auto.conf"), "hot_standby = off\n").unwrap();
    std::fs::write(standby.data_dir.join("postgresql.conf"), original).unwrap();
    wait_until_healthy(&client).await;
    findings::wait_for_no_errors(&client).await;
    group.finish(&[]).await;
}
