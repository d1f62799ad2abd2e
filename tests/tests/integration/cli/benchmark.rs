//! Verifies `atoll-bench` on its smallest corpus, with servers that it starts and with running ones.

#![allow(clippy::unwrap_used)]

use cluster_tests::api::command_line::CommandOutput;
use cluster_tests::api::entries::entry_path;
use cluster_tests::cluster::external_postgres::ExternalPostgres;
use cluster_tests::cluster::sql;
use cluster_tests::support::ports::PortRange;
use cluster_tests::support::processes::{self, binary_path, signal};
use cluster_tests::support::{poll, temp};
use cluster_tests::{Cluster, ClusterOptions, TestClient};
use rustix::process::Signal;
use serde_json::{Value, json};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;
use tokio::process::{Child, Command};

const TIMEOUT: Duration = Duration::from_mins(5);
const SHORT_RUN: &str = "--clients 2 --seconds 0.1 --warm-up 0";
/// A parallel HNSW build with PostgreSQL's default settings does not fit into a container's `/dev/shm`.
const SERIAL_BUILDS: &str = "--set max_parallel_maintenance_workers=0";
const SAMPLE_ROWS: usize = 4_900;

/// A running cluster and a running pgvector server.
struct Fixture {
    work_dir: PathBuf,
    client: TestClient,
    pgvector: String,
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn benchmark_starts_its_servers_and_measures_every_kind_of_search() {
    let ports = PortRange::reserve();
    let work_dir = temp::create_directory("benchmark_local");

    let scenarios = "one five prefix largest/date-10% all/* upsert/replace";
    let options = format!("--workers 2 --shards 4 --port {} --rounds 2 --recall-queries 20", ports.first());
    let run = finish(spawn(&work_dir, &format!("{scenarios} {options} {SHORT_RUN}"), &[])).await;
    run.expect(0).expect_stdout(&["Atoll ÷ pgvector", "`all/hybrid-date-1%`", "ef 10", "seconds until indexed"]);

    let report = read_report(&work_dir);
    assert_eq!(report["complete"], true);
    assert!(work_dir.join("results/sample.svg").is_file());

    let results = report["results"].as_array().unwrap();
    let compared: Vec<&Value> = results.iter().filter(|result| result["is_compared"] == true).collect();
    assert_eq!(compared.len(), 2 * (4 + 16 + 1), "{report}");
    assert!(results.len() > compared.len() + 4, "the sweeps are missing: {report}");
    for pair in compared.chunks(2) {
        assert_comparable(pair[0], pair[1]);
    }

    let servers = processes::find_by_directory(&work_dir, &["atoll", "atoll-agent", "postgres"]);
    assert!(servers.is_empty(), "{servers:?} are still running");
    std::fs::remove_dir_all(work_dir).unwrap();
}

/// Asserts that both systems ran a scenario without errors, and that their searches are equivalent.
fn assert_comparable(atoll: &Value, pgvector: &Value) {
    assert_eq!([&atoll["system"], &pgvector["system"]], ["Atoll", "pgvector"]);

    let throughput = |result: &Value, round: usize| number(&result["load"]["round_throughputs"][round]);
    let ratio = |round| throughput(atoll, round) / throughput(pgvector, round);
    assert!((number(&pgvector["atoll_ratio"]) - (ratio(0) + ratio(1)) / 2.0).abs() < 1e-9, "{atoll} {pgvector}");

    for result in [atoll, pgvector] {
        assert_eq!(result["load"]["errors"], json!({}), "{result}");

        let scenario = result["scenario"].as_str().unwrap();
        if scenario.starts_with("upsert") {
            continue;
        }

        let has_recall = !["group-by", "keyword", "hybrid"].iter().any(|kind| scenario.contains(kind));
        assert!(number(&result["quality"]["mean_hits"]) > 0.0, "{result}");
        assert!(!has_recall || number(&result["quality"]["recall"]) >= 0.99, "{result}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn benchmark_of_running_servers_reuses_its_rows_and_cleans_up() {
    let options = ClusterOptions { shards: 4, ..ClusterOptions::new("benchmark_running").workers(2) };
    let cluster = Cluster::start(options.short_intervals()).await;
    let postgres = ExternalPostgres::create(&cluster, "pgvector", cluster.first_port() + 203).await;
    let work_dir = cluster.scratch_dir().join("benchmark");
    let fixture = Fixture { work_dir, client: cluster.client(), pgvector: postgres.dsn("atoll") };

    let table = import_is_timed_on_both_systems(&fixture).await;
    background_writes_are_paced_and_deleted(&fixture, &table).await;
    changed_copy_is_imported_again(&fixture, &table).await;
    wrong_hits_fail_the_run(&fixture, &table).await;
    password_is_not_printed(&fixture).await;
    interrupted_run_reports_and_cleans_up(&fixture, &table).await;

    drop(postgres);
    cluster.finish(&[]).await;
}

/// Returns the name of the collection and the table.
async fn import_is_timed_on_both_systems(fixture: &Fixture) -> String {
    let report = fixture.report("one").await;

    let import = &report["systems"][1]["import"];
    assert!(number(&import["total_seconds"]) > number(&import["load_seconds"]), "{report}");
    assert!(number(&report["systems"][0]["import"]["total_seconds"]) > 0.0, "{report}");

    let table = format!("atoll_bench_{}", report["corpus"]["fingerprint"].as_str().unwrap());
    let methods = format!(
        "select substring(indexdef from 'USING (\\w+)') from pg_indexes where tablename = '{table}' order by 1"
    );
    assert_eq!(sql::rows(&fixture.pgvector, &methods).await, ["btree", "hnsw"]);

    fixture.assert_only_the_corpus_is_stored(&table).await;
    table
}

async fn background_writes_are_paced_and_deleted(fixture: &Fixture, table: &str) {
    let report = fixture.report("all --background-writes 50").await;

    for system in 0..2 {
        assert_eq!(report["systems"][system]["import"], Value::Null, "{report}");

        let writes = number(&report["results"][system]["background_writes"]["requests"]);
        assert!((1.0..=5.0).contains(&writes), "{report}");
    }
    fixture.assert_only_the_corpus_is_stored(table).await;
}

async fn changed_copy_is_imported_again(fixture: &Fixture, table: &str) {
    let entry = json!({"value": "added later", "vector": vec![1.0; 384]});
    fixture.client.put(&entry_path(table, "noun.artifact", "new"), &entry).await.expect(201);
    sql::rows(&fixture.pgvector, &format!("delete from {table} where key = '7'")).await;

    let report = fixture.report("one").await;
    assert!(report["systems"].as_array().unwrap().iter().all(|system| system["import"].is_object()), "{report}");
    fixture.assert_only_the_corpus_is_stored(table).await;
}

async fn wrong_hits_fail_the_run(fixture: &Fixture, table: &str) {
    sql::rows(&fixture.pgvector, &format!("update {table} set tier = 3 where tier = 4")).await;

    fixture.run("all/equality-5%").await.expect(1).expect_stderr(&["pgvector", "returned rows that it must not"]);
    assert!(fixture.work_dir.join("results/sample-incomplete.json").is_file());
    assert_eq!(read_report(&fixture.work_dir)["complete"], true, "the earlier results were overwritten");
}

async fn password_is_not_printed(fixture: &Fixture) {
    for url in ["postgres://user:hunter2@127.0.0.1:1/db", "host=127.0.0.1 password=a hunter2=b"] {
        let servers = ["--atoll", fixture.client.base_url(), "--pgvector", url];
        let run = finish(spawn(&fixture.work_dir, "one", &servers)).await.expect(1);

        run.expect_stderr(&["failed to connect to the pgvector server"]);
        assert!(!run.stderr.contains("hunter2") && !run.stdout.contains("hunter2"), "{}", run.stderr);
    }
}

async fn interrupted_run_reports_and_cleans_up(fixture: &Fixture, collection: &str) {
    let options = format!("upsert --seconds 600 --no-pgvector --collection {collection}");
    let child = spawn(&fixture.work_dir, &options, &["--atoll", fixture.client.base_url()]);

    poll::until("the benchmark to write", TIMEOUT, async || match fixture.count_entries(collection).await {
        SAMPLE_ROWS => Err("no row was written".to_owned()),
        _ => Ok(()),
    })
    .await;
    signal(child.id().unwrap(), Signal::INT);

    finish(child).await.expect(1).expect_stdout(&["The run did not finish"]);
    fixture.assert_only_the_corpus_is_stored(collection).await;
}

impl Fixture {
    async fn run(&self, options: &str) -> CommandOutput {
        let options = format!("{options} {SHORT_RUN} {SERIAL_BUILDS} --rounds 1 --recall-queries 10 --no-sweep");

        finish(spawn(&self.work_dir, &options, &["--atoll", self.client.base_url(), "--pgvector", &self.pgvector]))
            .await
    }

    async fn report(&self, options: &str) -> Value {
        self.run(options).await.expect(0);

        read_report(&self.work_dir)
    }

    async fn count_entries(&self, collection: &str) -> usize {
        let response =
            self.client.post(&format!("/v1/collections/{collection}/entries/count"), &json!({"all": true})).await;

        number(&response.expect(200).json()["count"]) as usize
    }

    async fn assert_only_the_corpus_is_stored(&self, table: &str) {
        assert_eq!(self.count_entries(table).await, SAMPLE_ROWS);
        assert_eq!(
            sql::rows(&self.pgvector, &format!("select count(*) from {table}")).await,
            [SAMPLE_ROWS.to_string()]
        );
    }
}

/// Starts the benchmark with space-separated `options`, and `arguments` that may contain spaces.
fn spawn(work_dir: &Path, options: &str, arguments: &[&str]) -> Child {
    let mut command = Command::new(binary_path("atoll-bench"));
    command.arg("sample").args(options.split(' ')).args(arguments);
    command.args(["--idle-timeout", "0", "--work-dir"]).arg(work_dir).env_remove("ATOLL_KEY");

    command.stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true).spawn().unwrap()
}

async fn finish(child: Child) -> CommandOutput {
    let output = tokio::time::timeout(TIMEOUT, child.wait_with_output()).await.unwrap().unwrap();

    CommandOutput::new("atoll-bench".to_owned(), &output)
}

fn read_report(work_dir: &Path) -> Value {
    serde_json::from_slice(&std::fs::read(work_dir.join("results/sample.json")).unwrap()).unwrap()
}

fn number(value: &Value) -> f64 {
    value.as_f64().unwrap()
}
