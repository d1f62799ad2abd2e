//! Tests the PostgreSQL metrics that the agent exports.
//!
//! The metrics must match `docs/reference/metrics.md`, reflect activity on the server, and
//! disappear when the server is down. The metric queries are also run against every PostgreSQL
//! version that is installed on the machine.
#![allow(clippy::unwrap_used)]

use crate::support::{RunningAgent, WorkerFixture, collection, desired_state, request, signal};
use atoll_agent::server::account::ServerAccount;
use cluster_tests::cluster::external_postgres::{default_bin_dir, installed_bin_dirs};
use cluster_tests::support::ports::PortRange;
use cluster_tests::support::temp;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};
use tokio_postgres::{Client, NoTls, types::Type};

const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// These metrics need `pg_stat_statements`, which an installation may lack. An integration test covers them.
const STATEMENT_METRIC_PREFIX: &str = "postgres_statement_";

/// Returns the PostgreSQL samples from the agent's `/metrics`, keyed by metric name and labels.
async fn scrape(agent: &RunningAgent) -> Vec<(String, f64)> {
    let Some((_, body)) = request::send("GET", &format!("{}/metrics", agent.url), None, None).await else {
        // The agent is not listening yet.
        return Vec::new();
    };
    let text = String::from_utf8(body.to_vec()).unwrap();
    let samples =
        text.lines().filter(|line| line.starts_with("postgres_") && !line.starts_with(STATEMENT_METRIC_PREFIX));
    samples
        .map(|line| line.rsplit_once(' ').unwrap())
        .map(|(key, value)| (key.to_owned(), value.parse().unwrap()))
        .collect()
}

fn sample_value(samples: &[(String, f64)], key: &str) -> Option<f64> {
    samples.iter().find(|(sample_key, _)| sample_key == key).map(|(_, value)| *value)
}

/// Waits until the sample `key` exists and satisfies `predicate`, and returns its value.
pub(crate) async fn wait_for_metric(agent: &RunningAgent, key: &str, predicate: impl Fn(f64) -> bool) -> f64 {
    let started_at = Instant::now();
    loop {
        let samples = scrape(agent).await;
        if let Some(value) = sample_value(&samples, key).filter(|value| predicate(*value)) {
            return value;
        }
        assert!(started_at.elapsed() < WAIT_TIMEOUT, "timed out waiting for {key}: {samples:#?}");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

/// Returns the name and label names of each PostgreSQL metric in the metrics reference.
fn documented_metrics() -> Vec<(String, Vec<String>)> {
    let page = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap().join("docs/reference/metrics.md");
    let page = std::fs::read_to_string(page).unwrap();
    let section = page.split("\n## ").find(|section| section.starts_with("PostgreSQL\n")).unwrap();
    let code_spans = |cell: &str| cell.split('`').skip(1).step_by(2).map(str::to_owned).collect::<Vec<_>>();
    let rows = section.lines().filter(|line| line.starts_with("| `")).map(|line| {
        let cells: Vec<&str> = line.split('|').collect();
        (code_spans(cells[1]).remove(0), code_spans(cells[3]))
    });
    rows.filter(|(name, _)| !name.starts_with(STATEMENT_METRIC_PREFIX)).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn metrics_match_the_reference_and_reflect_server_activity() {
    let fixture = WorkerFixture::new("metrics").await;
    fixture.coordinator.set_desired(desired_state(5, vec![collection(5, "memories")], Vec::new()));
    let agent = fixture.start_agent();
    fixture.wait_until_applied(&agent, 5).await;
    wait_for_metric(&agent, "postgres_up", |up| up == 1.0).await;
    wait_for_metric(&agent, "postgres_live_rows{kind=\"entries\"}", |_| true).await;

    let samples = scrape(&agent).await;
    let names: BTreeSet<&str> = samples.iter().map(|(key, _)| key.split('{').next().unwrap()).collect();
    let documented = documented_metrics();
    assert_eq!(names, documented.iter().map(|(name, _)| name.as_str()).collect());
    assert!(samples.len() < 150, "the number of series must not grow with the number of tables: {samples:#?}");
    assert_eq!(sample_value(&samples, "postgres_connections_max"), Some(100.0));
    let disk = |name| sample_value(&samples, name).unwrap();
    assert!(disk("postgres_disk_bytes") >= disk("postgres_disk_free_bytes"));

    // Autovacuum could remove the dead rows before a scrape counts them.
    let owner = fixture.owner_options().connect(Duration::ZERO).await.unwrap();
    owner.run("disable autovacuum", "alter system set autovacuum = off").await.unwrap();
    owner.run("reload the configuration", "select pg_reload_conf()").await.unwrap();

    // Produce dead rows, sequential scans and index scans. The planner scans a small table
    // sequentially unless `enable_seqscan` is off.
    let client = fixture.connect_as_coordinator().await;
    let insert = "insert into s0001_g1.memories (namespace, key, embedding, version, created_at, updated_at)
                  select 'n', 'k' || i, '[1,2,3]', 1, now(), now() from generate_series(1, 400) as i";
    client.batch_execute(insert).await.unwrap();
    client.batch_execute("delete from s0001_g1.memories where key > 'k2'").await.unwrap();
    wait_for_metric(&agent, "postgres_dead_rows{kind=\"entries\"}", |rows| rows > 100.0).await;
    let heap = "postgres_scans_total{kind=\"entries\",method=\"heap\"}";
    let btree = "postgres_scans_total{kind=\"entries\",method=\"btree\"}";
    let (heap_before, btree_before) =
        (sample_value(&scrape(&agent).await, heap).unwrap(), sample_value(&scrape(&agent).await, btree).unwrap());
    for _ in 0..10 {
        client
            .batch_execute("set enable_seqscan = on; select count(*) from s0001_g1.memories where version = 1")
            .await
            .unwrap();
        let by_key = "set enable_seqscan = off; select from s0001_g1.memories where namespace = 'n' and key = 'k1'";
        client.batch_execute(by_key).await.unwrap();
    }
    wait_for_metric(&agent, heap, |scans| scans >= heap_before + 10.0).await;
    wait_for_metric(&agent, btree, |scans| scans >= btree_before + 10.0).await;

    // Leave a transaction open, and block a second one on its row lock.
    client.batch_execute("begin; select from s0001_g1.memories where key = 'k1' for update").await.unwrap();
    let blocked_client = fixture.connect_as_coordinator().await;
    let blocked_update = tokio::spawn(async move {
        blocked_client.batch_execute("update s0001_g1.memories set version = 2 where key = 'k1'").await
    });
    wait_for_metric(&agent, "postgres_connections{state=\"idle in transaction\"}", |connections| connections == 1.0)
        .await;
    wait_for_metric(&agent, "postgres_locks_waiting", |locks| locks == 1.0).await;
    wait_for_metric(&agent, "postgres_lock_wait_seconds", |seconds| seconds > 1.0).await;
    wait_for_metric(&agent, "postgres_oldest_transaction_seconds", |seconds| seconds > 1.0).await;
    client.batch_execute("commit").await.unwrap();
    blocked_update.await.unwrap().unwrap();
    wait_for_metric(&agent, "postgres_locks_waiting", |locks| locks == 0.0).await;

    // An inactive replication slot retains WAL.
    let slot = "select pg_create_physical_replication_slot('forgotten', true)";
    owner.query("create a replication slot", slot, &[]).await.unwrap();
    client.batch_execute(&insert.replace("'k'", "'x'")).await.unwrap();
    wait_for_metric(&agent, "postgres_slots_inactive{purpose=\"other\"}", |slots| slots == 1.0).await;
    wait_for_metric(&agent, "postgres_slot_retained_bytes{purpose=\"other\"}", |bytes| bytes > 10_000.0).await;
    assert_eq!(sample_value(&scrape(&agent).await, "postgres_slots{purpose=\"standby\"}"), Some(0.0));
    owner.query("drop the replication slot", "select pg_drop_replication_slot('forgotten')", &[]).await.unwrap();

    // Counters do not decrease when a table is dropped.
    let scans_before = sample_value(&scrape(&agent).await, heap).unwrap();
    fixture.coordinator.set_desired(desired_state(6, Vec::new(), vec![collection(5, "memories")]));
    drop((client, owner));
    fixture.wait_until_applied(&agent, 6).await;
    wait_for_metric(&agent, "postgres_relation_bytes{kind=\"idempotency\",method=\"heap\"}", |_| true).await;
    if let Some(scans_after) = sample_value(&scrape(&agent).await, heap) {
        assert!(scans_after >= scans_before, "{scans_after} after {scans_before}");
    }

    // A stopped server has no metrics but `postgres_up`. An agent in external mode does not restart
    // it.
    agent.stop();
    let agent = fixture.start_external();
    wait_for_metric(&agent, "postgres_up", |up| up == 0.0).await;
    assert_eq!(scrape(&agent).await, [("postgres_up".to_owned(), 0.0)]);
    agent.stop();
}

/// A PostgreSQL server in a temporary directory, without an agent.
struct StandalonePostgres {
    directory: PathBuf,
    postgres: Child,
}

impl StandalonePostgres {
    fn start(bin: &Path, port: u16) -> Self {
        let directory = temp::create_directory("agent-standalone");
        let account = ServerAccount::default_for_server().unwrap();
        let data_dir = directory.join("data");
        let run = |binary: &str, arguments: &[&str]| {
            let mut command = Command::new(bin.join(binary));
            command.args(arguments).arg("-D").arg(&data_dir).env("LC_ALL", "C").current_dir("/");
            if let Some(account) = &account {
                account.chown(&directory).unwrap();
                account.apply_to(&mut command);
            }
            command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap()
        };
        assert!(run("initdb", &["-A", "trust", "-U", "owner", "--locale=C"]).wait().unwrap().success());
        let (port, sockets) = (port.to_string(), "unix_socket_directories=");
        let postgres = run("postgres", &["-p", &port, "-c", "listen_addresses=127.0.0.1", "-c", sockets]);
        Self { directory, postgres }
    }
}

impl Drop for StandalonePostgres {
    fn drop(&mut self) {
        signal(self.postgres.id(), rustix::process::Signal::QUIT);
        let _ = self.postgres.wait();
        let _ = std::fs::remove_dir_all(&self.directory);
    }
}

async fn connect_with_retry(port: u16) -> Client {
    let mut config = tokio_postgres::Config::new();
    config.host("127.0.0.1").port(port).user("owner").dbname("postgres");
    let started_at = Instant::now();
    loop {
        match config.connect(NoTls).await {
            Ok((client, connection)) => {
                tokio::spawn(connection);
                return client;
            }
            Err(error) => assert!(started_at.elapsed() < WAIT_TIMEOUT, "{error:?}"),
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

/// Runs the SQL files directly, because the agent would require pgvector.
#[tokio::test(flavor = "multi_thread")]
async fn metric_queries_work_on_every_installed_postgres_version() {
    let documented = documented_metrics();
    let labels: BTreeSet<&str> = documented.iter().flat_map(|(_, labels)| labels).map(String::as_str).collect();
    let queries_dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/stats/postgres_metrics");
    let installations: BTreeSet<PathBuf> = installed_bin_dirs().into_iter().chain([default_bin_dir()]).collect();
    for bin in installations {
        let ports = PortRange::reserve();
        let port = ports.first();
        let _server = StandalonePostgres::start(&bin, port);
        let client = connect_with_retry(port).await;
        let version: i32 =
            client.query_one("select current_setting('server_version_num')::int", &[]).await.unwrap().get(0);
        println!("{}: {version}", bin.display());
        let mut returned = BTreeSet::new();
        for entry in std::fs::read_dir(&queries_dir).unwrap().flatten() {
            let file = entry.file_name().into_string().unwrap();
            let other_version_file = if version >= 170_000 { "checkpoints_before_17.sql" } else { "checkpoints.sql" };
            if !file.ends_with(".sql") || file == other_version_file {
                continue;
            }
            let text = std::fs::read_to_string(entry.path()).unwrap();
            let rows = client.query(&text, &[]).await.unwrap_or_else(|error| panic!("{version} {file}: {error:?}"));
            assert!(!rows.is_empty(), "{version} {file}");
            for column in rows[0].columns() {
                match column.name() {
                    "object" => assert_eq!(*column.type_(), Type::INT8, "{file}"),
                    label if labels.contains(label) => assert_eq!(*column.type_(), Type::TEXT, "{file} {label}"),
                    metric => {
                        assert_eq!(*column.type_(), Type::FLOAT8, "{file} {metric}");
                        returned.insert(metric.to_owned());
                    }
                }
            }
        }
        // The agent computes these metrics itself, so no query returns them.
        let computed_by_agent = ["postgres_up", "postgres_disk_bytes", "postgres_disk_free_bytes"];
        let expected: BTreeSet<String> = documented
            .iter()
            .map(|(name, _)| name.clone())
            .filter(|name| !computed_by_agent.contains(&name.as_str()))
            .collect();
        assert_eq!(returned, expected, "{version}");
    }
}

/// A backup receives WAL without replaying it, so PostgreSQL reports an ever-growing `replay_lag`,
/// which the metric must ignore. The test also checks that a slot's purpose is derived from the
/// client that uses it.
#[tokio::test(flavor = "multi_thread")]
async fn wal_receiver_that_never_replays_reports_no_lag() {
    let bin = default_bin_dir();
    let ports = PortRange::reserve();
    let port = ports.first();
    let server = StandalonePostgres::start(&bin, port);
    let client = connect_with_retry(port).await;
    let mut receivers = Vec::new();
    client.batch_execute("select pg_create_physical_replication_slot('pg_basebackup_7')").await.unwrap();
    let names = [("backup", None), ("w2_i1764480000000", None), ("atoll_copy", Some("--slot=pg_basebackup_7"))];
    for (name, slot) in names {
        let directory = server.directory.join(name);
        std::fs::create_dir(&directory).unwrap();
        let source = format!("host=127.0.0.1 port={port} user=owner application_name={name}");
        let mut command = Command::new(bin.join("pg_receivewal"));
        command
            .args(["--no-loop", "--status-interval=1", "--dbname", &source, "--directory"])
            .arg(&directory)
            .args(slot);
        receivers.push(command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap());
    }
    let all_lag = "select count(*) = 3 from pg_stat_replication where replay_lag > interval '1 second'";
    let started_at = Instant::now();
    while !client.query_one(all_lag, &[]).await.unwrap().get::<_, bool>(0) {
        assert!(started_at.elapsed() < WAIT_TIMEOUT, "timed out waiting for replay_lag to grow");
        client.batch_execute("select pg_logical_emit_message(true, 'test', 'written')").await.unwrap();
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    let rows = client.query(include_str!("../../../src/stats/postgres_metrics/replication.sql"), &[]).await.unwrap();
    let parse_row = |row: &tokio_postgres::Row| {
        let metric = |name: &str| row.get::<_, f64>(name);
        let values = ["postgres_slots", "postgres_senders", "postgres_replication_lag_seconds"].map(metric);
        (row.get::<_, String>("purpose"), values)
    };
    let mut actual: Vec<(String, [f64; 3])> = rows.iter().map(parse_row).collect();
    actual.sort_by(|a, b| a.0.cmp(&b.0));
    let expected = [("other", [0.0, 1.0, 0.0]), ("standby", [1.0, 2.0, 0.0])];
    assert_eq!(actual, expected.map(|(purpose, values)| (purpose.to_owned(), values)));
    for mut receiver in receivers {
        receiver.kill().unwrap();
        receiver.wait().unwrap();
    }
}
