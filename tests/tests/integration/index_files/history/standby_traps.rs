//! A history in a group of 2, in which a member lacks the marker of its saved indexes.

use super::recorder::{self, Role, Sessions};
use crate::index_files::fixture::{Fixture, MARKER_MISSING, TIMEOUT};
use crate::index_files::metrics::AgentMetrics;
use cluster_tests::CommandLine;
use cluster_tests::cluster::layout::WorkerLayout;
use cluster_tests::cluster::{moves, sql, standbys};
use cluster_tests::faults::injectors::kill_workers;
use cluster_tests::support::poll;
use cluster_tests::support::processes::signal;
use rustix::process::Signal;
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};

const MAX_CRASHES: usize = 10;
/// Grows with each marker.
const MARKER_COUNT: &str = "select coalesce(sum(sequence), 0) from atoll.index_markers";
const DELAYED_STARTUP_PID: &str = "select pid from pg_stat_activity where wait_event = 'RecoveryApplyDelay'";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn standby_waits_for_its_replay_and_rewound_primary_rebuilds() {
    let mut fixture = Fixture::start("index_history_standby", 2).await;
    let client = fixture.client.clone();
    let table = fixture.table.clone();
    let workers = fixture.cluster.layout().workers;
    let standby = workers.into_iter().find(|worker| worker.name != fixture.worker.name).unwrap();

    let sessions = Sessions::start([client.clone(), client.clone()], &[Role::Primary, Role::Standby]);
    let insert = recorder::insert_sql(&table);
    sessions.put_manually(&table, async |update| drop(fixture.sql(&format!("{insert}; {update}")).await)).await;
    sessions.wait_for_searches("the start").await;

    let startup_pid = crash_behind_marker(&mut fixture, &standby).await;
    fixture.enable_failpoint(MARKER_MISSING);
    fixture.cluster.start_member(&standby.name);
    moves::wait_for_failpoint(&fixture.cluster, MARKER_MISSING, TIMEOUT).await;

    signal(startup_pid, Signal::CONT);
    wait_for_marker_count(&standby, query_number(&fixture.worker, MARKER_COUNT).await).await;
    fixture.resume(MARKER_MISSING);
    standbys::wait_until_healthy_with(&client, 2).await;
    sessions.wait_for_searches("a standby's crash").await;
    assert_eq!(AgentMetrics::of(&fixture.cluster, &standby).builds().await, 0, "the standby did not wait");

    // The primary saves a commit that the standby lacks. Its markers must not wait for the standby.
    let paused = sessions.pause().await;
    kill_workers(&mut fixture.cluster, &[&standby]).await;
    fixture.sql(&recorder::remove_sql(&table)).await;
    fixture.wait_until_indexed().await;
    fixture.wait_until_saved().await;

    kill_workers(&mut fixture.cluster, &[&fixture.worker]).await;
    fixture.cluster.start_member(&standby.name);
    standbys::wait_for_primary(&client, "g1", &standby.name).await;
    fixture.start_agent();
    standbys::wait_until_healthy_with(&client, 2).await;
    drop(paused);
    sessions.wait_for_searches("a rewind").await;

    // Only searches on a primary must reflect other sessions' writes.
    CommandLine::new(client.base_url()).json(&["group", "failover", "g1", "--to", fixture.worker.name.as_str()]).await;
    standbys::wait_for_primary(&client, "g1", &fixture.worker.name).await;
    sessions.wait_for_searches("the promotion of the rewound member").await;
    assert!(fixture.metrics().builds().await > 0, "the rewound member reused its indexes");

    sessions.check().await;
    fixture.finish(&[r#""code":"not-enough-replicas""#]).await;
}

/// Kills the standby, and restarts only its server, whose replay then stands still before the marker of
/// the saved indexes. Returns the PID of the stopped startup process.
async fn crash_behind_marker(fixture: &mut Fixture, standby: &WorkerLayout) -> u32 {
    let metrics = AgentMetrics::of(&fixture.cluster, standby);

    for _ in 0..MAX_CRASHES {
        let earlier_markers = query_number(&fixture.worker, MARKER_COUNT).await;
        wait_for_marker_count(standby, earlier_markers).await;
        metrics.wait_until_saved(async || {}).await;
        kill_workers(&mut fixture.cluster, &[standby]).await;
        start_server_with_delayed_replay(standby);

        // The startup process sleeps without holding a lock.
        let startup_pid = query_number(standby, DELAYED_STARTUP_PID).await;
        signal(startup_pid, Signal::STOP);
        sql::rows(&standby.socket_dsn(), "alter system reset recovery_min_apply_delay").await;
        sql::rows(&standby.socket_dsn(), "select pg_reload_conf()").await;

        if query_number(standby, MARKER_COUNT).await <= earlier_markers {
            return startup_pid;
        }

        // The server had written a later page, so it could not accept connections before the marker.
        signal(startup_pid, Signal::CONT);
        fixture.cluster.start_member(&standby.name);
        standbys::wait_until_healthy_with(&fixture.client, 2).await;
    }

    panic!("the standby replayed its marker after every crash");
}

/// Starts a standby's server as its agent did, but without the option that forbids a delay. The delay applies
/// from the point at which the server accepts connections.
fn start_server_with_delayed_replay(standby: &WorkerLayout) {
    let data_dir = &standby.data_dir;
    std::fs::write(data_dir.join("postgresql.auto.conf"), "recovery_min_apply_delay = '1h'\n").unwrap();

    let command_line = std::fs::read_to_string(data_dir.join("postmaster.opts")).unwrap();
    let command_line = command_line.replace(r#" "-c" "recovery_min_apply_delay=0""#, "");
    let owner = std::fs::metadata(data_dir).unwrap();

    // The killed postmaster may still be a zombie, whose PID would count as in use.
    let pid_file = std::fs::read_to_string(data_dir.join("postmaster.pid")).unwrap();
    let mut command = Command::new("sh");
    command.env("PG_GRANDPARENT_PID", pid_file.lines().next().unwrap());

    command.arg("-c").arg(format!("{} &", command_line.trim_end())).current_dir(data_dir);
    command.uid(owner.uid()).gid(owner.gid()).stdout(Stdio::null()).stderr(Stdio::null());
    assert!(command.status().unwrap().success());
}

async fn wait_for_marker_count(worker: &WorkerLayout, count: u32) {
    query_number(worker, &format!("select 1 where ({MARKER_COUNT}) >= {count}")).await;
}

/// Repeats a query until it returns a row.
async fn query_number(worker: &WorkerLayout, query: &str) -> u32 {
    poll::until(query, TIMEOUT, async || {
        let rows = sql::try_rows(&worker.socket_dsn(), query).await?;

        rows.first().map(|number| number.parse().unwrap()).ok_or_else(|| "no row".to_owned())
    })
    .await
}
