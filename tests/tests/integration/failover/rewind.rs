//! Verifies the repair of a diverged primary in a group of 2, whose writes wait for the repair.

#![allow(clippy::unwrap_used)]

use cluster_tests::cluster::layout::WorkerLayout;
use cluster_tests::cluster::logs::WORKER_LOSS_LOGS;
use cluster_tests::cluster::standbys::{
    PRIMARY_LOSS_LOGS, assert_no_lost_writes, wait_for_primary, wait_until_healthy_with, write_entries,
};
use cluster_tests::cluster::{sql, standbys};
use cluster_tests::support::poll;
use cluster_tests::support::processes::signal;
use cluster_tests::{Cluster, ClusterOptions};
use rustix::process::Signal;
use serde_json::json;
use std::collections::BTreeSet;
use std::fs::File;
use std::path::PathBuf;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(60);
const DIVERGE_SQL: &str = "set synchronous_commit = local; create schema diverged";
/// A segment far beyond the end of the WAL, like one that PostgreSQL has recycled.
const FUTURE_SEGMENT: &str = "000000020000000100000000";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rewind_copies_neither_shared_nor_recycled_wal() {
    let mut group = Group::start("rewind_wal").await;
    let oldest = complete_segment(&group.old_primary).await;
    group.checkpoint_both().await;
    let before_checkpoint = complete_segment(&group.old_primary).await;
    sql::rows(&group.old_primary.owner_dsn(), "checkpoint").await;
    let after_checkpoint = complete_segment(&group.old_primary).await;

    // The rewind must not wait for the checkpoint after the promotion, which only PostgreSQL 15 needs.
    let checkpointer = backend_pid(&group.new_primary, "checkpointer").await;
    let version = sql::rows(&group.new_primary.socket_dsn(), "show server_version").await.remove(0);
    if !version.starts_with("15") {
        signal(checkpointer, Signal::STOP);
    }
    group.diverge(DIVERGE_SQL).await;

    let shared = [before_checkpoint, after_checkpoint].map(|name| wal_path(&group.old_primary, &name));
    let modification_times = || shared.each_ref().map(|path| path.metadata().unwrap().modified().unwrap());
    let modified = modification_times();
    std::fs::remove_file(wal_path(&group.old_primary, &oldest)).unwrap();
    File::create(wal_path(&group.new_primary, FUTURE_SEGMENT)).unwrap().set_len(16 << 20).unwrap();

    let log = group.repair().await;
    signal(checkpointer, Signal::CONT);
    assert!(log.contains(r#""action":"Rewind"#) && !log.contains(r#""action":"BaseBackup"#), "{log}");

    assert_eq!(modification_times(), modified, "a shared segment was rewritten");
    for name in [oldest.as_str(), FUTURE_SEGMENT] {
        assert!(wal_path(&group.new_primary, name).exists(), "the primary has removed {name}");
        assert!(!wal_path(&group.old_primary, name).exists(), "{name} was copied");
    }

    let staging_dir = group.old_primary.data_dir.with_extension("init");
    poll::until("the replaced files to be deleted", TIMEOUT, async || {
        staging_dir.read_dir().unwrap().next().map_or(Ok(()), |entry| Err(format!("{entry:?}")))
    })
    .await;

    group.finish().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rewind_is_not_attempted_if_the_primary_has_removed_the_fork() {
    let mut group = Group::start("rewind_wal_removed").await;
    group.diverge(DIVERGE_SQL).await;

    let dsn = group.new_primary.socket_dsn();
    sql::rows(&dsn, "alter system set wal_keep_size = 0").await;
    sql::rows(&dsn, "select pg_reload_conf()").await;
    complete_segment(&group.new_primary).await;
    let after_fork = wal_path(&group.new_primary, &complete_segment(&group.new_primary).await);
    poll::until("the primary to remove its WAL", TIMEOUT, async || {
        sql::rows(&dsn, "checkpoint").await;
        if after_fork.exists() { Err(format!("{after_fork:?} exists")) } else { Ok(()) }
    })
    .await;
    sql::rows(&dsn, "alter system reset wal_keep_size").await;
    sql::rows(&dsn, "select pg_reload_conf()").await;

    let log = group.repair().await;
    assert!(log.contains(r#""action":"BaseBackup"#) && !log.contains("Rewind"), "{log}");
    assert!(!log.contains("pg_rewind") && !log.contains("rewound"), "{log}");

    group.finish().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rewind_is_not_attempted_if_the_timelines_only_share_an_id() {
    let mut group = Group::start("rewind_timeline_id").await;

    // The record says that a promotion which the new primary has never seen began this timeline.
    group.diverge(&format!("{DIVERGE_SQL}; insert into atoll.generation values (1, 1)")).await;

    let log = group.repair().await;
    assert!(log.contains("timeline ID independently; taking a base backup"), "{log}");
    assert!(!log.contains("pg_rewind") && !log.contains("rewound"), "{log}");

    group.finish().await;
}

struct Group {
    cluster: Cluster,
    old_primary: WorkerLayout,
    new_primary: WorkerLayout,
    acknowledged: BTreeSet<String>,
}

impl Group {
    async fn start(test_name: &'static str) -> Self {
        let cluster = Cluster::start(ClusterOptions::new(test_name).workers(2).replicas(2)).await;
        let client = cluster.client();
        client.put("/v1/collections/c", &json!({"dimensions": 3})).await.expect(201);
        wait_until_healthy_with(&client, 2).await;

        let name = standbys::primary(&client, "g1").await;
        let mut workers = cluster.layout().workers;
        let old_primary = workers.remove(workers.iter().position(|worker| worker.name == name).unwrap());

        Self { cluster, old_primary, new_primary: workers.remove(0), acknowledged: BTreeSet::new() }
    }

    /// Writes a checkpoint and the standby's restartpoint, so that no recovery needs the earlier WAL.
    async fn checkpoint_both(&self) {
        let statement = "checkpoint; select redo_lsn from pg_control_checkpoint()";
        let checkpoint = sql::rows(&self.old_primary.socket_dsn(), statement).await;

        poll::until("the standby's restartpoint", TIMEOUT, async || {
            let restartpoint = sql::rows(&self.new_primary.socket_dsn(), statement).await;
            if restartpoint == checkpoint { Ok(()) } else { Err(format!("{restartpoint:?}")) }
        })
        .await;
    }

    /// Runs `statements` on the old primary alone, kills it, and waits for the failover.
    async fn diverge(&mut self, statements: &str) {
        let client = self.cluster.client();
        write_entries(&client, "c", &mut self.acknowledged).await;

        // The session stays usable, but no WAL is sent and the standby cannot reconnect.
        let session = sql::SqlSession::open(&self.old_primary.owner_dsn()).await;
        let wal_sender = backend_pid(&self.old_primary, "walsender").await;
        for pid in [self.old_primary.agent_pid, self.old_primary.postgres_pid, wal_sender] {
            signal(pid, Signal::STOP);
        }
        session.run(statements).await;

        self.cluster.kill_worker(&self.old_primary).await;
        wait_for_primary(&client, "g1", &self.new_primary.name).await;
    }

    /// Starts the old primary, waits until the group accepts writes, and returns the agent's new log lines.
    async fn repair(&mut self) -> String {
        let log_file = self.cluster.dev_dir().join(format!("logs/{}.log", self.old_primary.name));
        let earlier_bytes = std::fs::read(&log_file).unwrap().len();

        let client = self.cluster.client();
        self.cluster.start_member(&self.old_primary.name);
        wait_until_healthy_with(&client, 2).await;
        write_entries(&client, "c", &mut self.acknowledged).await;

        let schemas = "select nspname from pg_namespace where nspname = 'diverged'";
        assert!(sql::rows(&self.old_primary.socket_dsn(), schemas).await.is_empty());

        std::fs::read_to_string(log_file).unwrap().split_off(earlier_bytes)
    }

    async fn finish(self) {
        assert_no_lost_writes(&self.cluster.client(), "c", &self.acknowledged).await;
        self.cluster.finish(&[&PRIMARY_LOSS_LOGS[..], &WORKER_LOSS_LOGS].concat()).await;
    }
}

/// Writes to the primary's current WAL segment, completes it, and returns its name.
async fn complete_segment(primary: &WorkerLayout) -> String {
    let dsn = primary.socket_dsn();
    let name = sql::rows(&dsn, "select pg_walfile_name(pg_logical_emit_message(false, '', 'x'))").await.remove(0);
    sql::rows(&dsn, "select pg_switch_wal()").await;
    name
}

async fn backend_pid(worker: &WorkerLayout, backend_type: &str) -> u32 {
    let statement = format!("select pid from pg_stat_activity where backend_type = '{backend_type}'");
    poll::until("exactly one such process", TIMEOUT, async || {
        match sql::rows(&worker.socket_dsn(), &statement).await.as_slice() {
            [pid] => Ok(pid.parse().unwrap()),
            pids => Err(format!("{backend_type}: {pids:?}")),
        }
    })
    .await
}

fn wal_path(worker: &WorkerLayout, name: &str) -> PathBuf {
    worker.data_dir.join("pg_wal").join(name)
}
