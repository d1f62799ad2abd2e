//! Verifies `atoll bench` against a cluster, with a plain PostgreSQL server with pgvector as the
//! baseline.

#![allow(clippy::unwrap_used)]

use cluster_tests::api::command_line::path_arg;
use cluster_tests::api::entries::entry_path;
use cluster_tests::cluster::external_postgres::ExternalPostgres;
use cluster_tests::cluster::sql;
use cluster_tests::support::poll;
use cluster_tests::support::processes::{binary_path, signal};
use cluster_tests::{Cluster, ClusterOptions, CommandLine, TestClient};
use rustix::process::Signal;
use serde_json::{Value, json};
use std::process::Stdio;
use std::time::Duration;
use tokio::process::Command;

const BENCH_TIMEOUT: Duration = Duration::from_secs(60);
const BASELINE_TABLE: &str = "atoll_bench_memory_entries";
const SHORT_RUN: &str = "--query-limit 20 --clients 2 --seconds 0.2 --warm-up 0";

struct BenchFixture {
    client: TestClient,
    atoll: CommandLine,
    baseline: String,
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bench_compares_with_a_baseline_and_cleans_up() {
    let options = ClusterOptions { shards: 4, ..ClusterOptions::new("benchmarks").workers(2) };
    let cluster = Cluster::start(options.short_intervals()).await;
    let postgres = ExternalPostgres::create(&cluster, "baseline", cluster.first_port() + 203).await;
    let client = cluster.client();
    let fixture = BenchFixture { atoll: CommandLine::new(client.base_url()), client, baseline: postgres.dsn("atoll") };

    fixture.atoll.run(&["bench", "one"]).await.expect(1).expect_stderr(&["no entries", "atoll bench import"]);
    import_is_timed_on_both_systems(&fixture).await;
    every_scenario_is_measured_on_both_systems(&fixture).await;
    sweep_and_background_writes_add_rows(&fixture, &cluster).await;
    stale_table_is_reloaded(&fixture).await;
    foreign_table_is_not_touched(&fixture).await;
    password_is_not_printed(&fixture).await;
    interrupted_run_reports_and_cleans_up(&fixture).await;
    drop(postgres);
    cluster.finish(&[]).await;
}

async fn import_is_timed_on_both_systems(fixture: &BenchFixture) {
    let report = fixture.atoll.json(&fixture.command("import --limit 1500")).await;
    let (atoll, baseline) = (&report["imports"][0], &report["imports"][1]);
    assert_eq!((&atoll["rows"], &baseline["rows"]), (&json!(1500), &json!(1500)), "{report}");
    assert!(number(&baseline["total_seconds"]) > number(&baseline["load_seconds"]), "{report}");
    assert!(number(&atoll["ratio"]) > 0.0, "{report}");
    let methods = format!(
        "select substring(indexdef from 'USING (\\w+)') from pg_indexes where tablename = '{BASELINE_TABLE}' order by 1"
    );
    assert_eq!(sql::rows(&fixture.baseline, &methods).await, ["btree", "gin", "hnsw"]);
}

async fn every_scenario_is_measured_on_both_systems(fixture: &BenchFixture) {
    // Without index scans the baseline is exact, so a recall of 1 shows that the queries are
    // equivalent.
    let options = format!("{SHORT_RUN} --rounds 2 --exact --baseline-set enable_indexscan=off --json");
    let run = fixture.atoll.run(&fixture.command(&options)).await.expect(0);
    let report = run.expect_stderr(&["reusing"]).json();
    let results = report["results"].as_array().unwrap();
    assert_eq!((results.len(), &report["complete"]), (9 * 2, &json!(true)), "{report}");
    for pair in results.chunks(2) {
        let (atoll, baseline) = (&pair[0], &pair[1]);
        assert_eq!((&atoll["system"], &baseline["system"]), (&json!("atoll"), &json!("baseline")));
        let throughput = |result: &Value, round: usize| number(&result["load"]["round_throughputs"][round]);
        let ratio = |round| throughput(atoll, round) / throughput(baseline, round);
        assert!((number(&atoll["ratio"]) - (ratio(0) + ratio(1)) / 2.0).abs() < 1e-9, "{atoll} {baseline}");
        for result in pair {
            assert_eq!(result["load"]["errors"], json!({}), "{result}");
            assert!(result["scenario"] == "upsert" || result["recall"]["mean"] == 1.0, "{result}");
        }
    }
    assert_eq!(scratch_namespaces(&fixture.client).await, 0);
    assert_eq!(sql::rows(&fixture.baseline, &format!("select count(*) from {BASELINE_TABLE}")).await, ["1500"]);
}

async fn sweep_and_background_writes_add_rows(fixture: &BenchFixture, cluster: &Cluster) {
    let file = cluster.scratch_dir().join("sweep.json");
    let options = format!("all {SHORT_RUN} --rounds 1 --sweep --background-writes 50");
    let command = [fixture.command(&options), vec!["--output", path_arg(&file)]].concat();
    fixture.atoll.run(&command).await.expect(0).expect_stdout(&["RATIO", "target 0.8", "of idle", "ef_search 200"]);
    let report: Value = serde_json::from_slice(&std::fs::read(file).unwrap()).unwrap();
    let results = report["results"].as_array().unwrap();
    assert_eq!(results.len(), 5 + 1 + 5, "{report}");
    let writes = number(&results[5]["background_writes"]["load"]["requests"]);
    assert!((1.0..=10.0).contains(&writes), "{}", results[5]);
    assert!(number(&results[10]["recall"]["mean"]) > 0.95, "{}", results[10]);
    assert_eq!(scratch_namespaces(&fixture.client).await, 0);
}

async fn stale_table_is_reloaded(fixture: &BenchFixture) {
    let entry = json!({"value": "added later", "vector": vec![1.0; 384]});
    fixture.client.put(&entry_path("memory_entries", "noun.artifact", "new"), &entry).await.expect(201);
    let command = fixture.command("one --recall-only --query-limit 5 --profile speed,accuracy --json");
    let run = fixture.atoll.run(&command).await.expect(0);
    let report = run.expect_stderr(&["the size of namespace noun.artifact", "copied 1501 rows"]).json();
    let result = &report["results"][1];
    assert_eq!((&result["setting"], &result["load"]), (&json!("accuracy"), &Value::Null), "{report}");
    fixture.atoll.run(&command).await.expect(0).expect_stderr(&["reusing"]);
    let reload = [command, vec!["--baseline-reload"]].concat();
    fixture.atoll.run(&reload).await.expect(0).expect_stderr(&["copied 1501 rows"]);
}

async fn foreign_table_is_not_touched(fixture: &BenchFixture) {
    sql::rows(&fixture.baseline, &format!("comment on table {BASELINE_TABLE} is null; truncate {BASELINE_TABLE}"))
        .await;
    let run = fixture.atoll.run(&fixture.command("one --baseline-reload")).await;
    run.expect(1).expect_stderr(&["was not created by atoll bench"]);
    assert_eq!(sql::rows(&fixture.baseline, &format!("select count(*) from {BASELINE_TABLE}")).await, ["0"]);
}

async fn password_is_not_printed(fixture: &BenchFixture) {
    for url in ["postgres://user:hunter2@127.0.0.1:1/db", "host=127.0.0.1 password=a hunter2=b"] {
        let mut bench = Command::new(binary_path("atoll"));
        let output =
            bench.args(["bench", "--baseline", url, "--url", fixture.client.base_url()]).output().await.unwrap();
        let printed = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert!(printed.contains("baseline") && !printed.contains("hunter2"), "{printed}");
    }
}

async fn interrupted_run_reports_and_cleans_up(fixture: &BenchFixture) {
    let mut bench = Command::new(binary_path("atoll"));
    bench.args([
        "bench",
        "upsert",
        "--query-limit",
        "20",
        "--seconds",
        "600",
        "--json",
        "--url",
        fixture.client.base_url(),
    ]);
    let bench = bench.stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true).spawn().unwrap();
    poll::until("the benchmark to write", BENCH_TIMEOUT, async || match scratch_namespaces(&fixture.client).await {
        0 => Err("no benchmark namespaces".to_owned()),
        _ => Ok(()),
    })
    .await;
    signal(bench.id().unwrap(), Signal::INT);
    let output = tokio::time::timeout(BENCH_TIMEOUT, bench.wait_with_output()).await.unwrap().unwrap();
    let report: Value = serde_json::from_slice(&output.stdout).unwrap();
    assert!(!output.status.success() && report["complete"] == false, "{report}");
    assert_eq!(scratch_namespaces(&fixture.client).await, 0);
}

impl BenchFixture {
    /// Returns the arguments of `atoll bench` with space-separated `options` and the baseline.
    fn command<'a>(&'a self, options: &'a str) -> Vec<&'a str> {
        ["bench"].into_iter().chain(options.split(' ')).chain(["--baseline", &self.baseline]).collect()
    }
}

/// Counts the temporary namespaces that a benchmark writes to.
async fn scratch_namespaces(client: &TestClient) -> usize {
    let page = client.get("/v1/collections/memory_entries/namespaces?prefix=bench:").await.expect(200).json();
    page["namespaces"].as_array().unwrap().len()
}

fn number(value: &Value) -> f64 {
    value.as_f64().unwrap()
}
