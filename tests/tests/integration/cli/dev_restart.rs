//! Verifies that `atoll dev --sample` survives the loss of its terminal when started as with
//! `nohup`, and that a restart keeps the user's changes to the sample data and can add a worker.

#![allow(clippy::unwrap_used)]

use cluster_tests::TestClient;
use cluster_tests::api::entries::entry_path;
use cluster_tests::data::wordnet;
use cluster_tests::support::poll;
use cluster_tests::support::ports::PortRange;
use cluster_tests::support::processes::{binary_path, signal};
use cluster_tests::support::temp;
use rustix::process::Signal;
use serde_json::{Value, json};
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::{Child, Command};

const START_TIMEOUT: Duration = Duration::from_secs(240);
const PROCESS_TIMEOUT: Duration = Duration::from_secs(90);
const COLLECTION: &str = "memory_entries";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dev_survives_hangup_and_keeps_sample_changes_on_restart() {
    let ports = PortRange::reserve();
    let root = temp::create_directory("dev_restart");
    let data_dir = root.join("cluster");
    let client = TestClient::new(&format!("http://127.0.0.1:{}", ports.first()));
    let mut dev = start_dev(&data_dir, ports.first(), "1").await;

    // Simulate a closed terminal: `dev` receives SIGHUP, and its message about the killed
    // coordinator goes to a closed pipe.
    signal(dev.id().unwrap(), Signal::HUP);
    let killed_pid = coordinator_pid(&data_dir);
    signal(u32::try_from(killed_pid).unwrap(), Signal::KILL);
    poll::until("the coordinator to be restarted", PROCESS_TIMEOUT, async || {
        let ready = client.request(http::Method::GET, "/readyz").try_send().await?;
        if coordinator_pid(&data_dir) != killed_pid && ready.is_fully_ready() { Ok(()) } else { Err(ready.text()) }
    })
    .await;

    let sample = wordnet::sample();
    let path = |entry: &wordnet::SampleEntry| entry_path(COLLECTION, &entry.namespace, &entry.key);
    let (deleted, changed) = (path(&sample[0]), path(&sample[1]));
    // The entry that `atoll sample` uses for its example search.
    let example = entry_path(COLLECTION, "noun.animal", "n-01901828");
    client.delete(&deleted).await.expect(200);
    client.delete(&example).await.expect(200);
    client.patch(&changed, &json!({"value": "mine"})).await.expect(200);
    stop_dev(dev).await;

    // The cluster now has more groups than shards, which a new cluster must not have.
    dev = start_dev(&data_dir, ports.first(), "2").await;
    poll::until("the new group to be listed", PROCESS_TIMEOUT, async || {
        let groups = client.get("/v1/admin/groups").await.text();
        if groups.contains("\"g2\"") { Ok(()) } else { Err(groups) }
    })
    .await;
    client.get(&deleted).await.expect(404);
    client.get(&example).await.expect(404);
    assert_eq!(client.get(&changed).await.expect(200).json()["value"], "mine");
    stop_dev(dev).await;
    std::fs::remove_dir_all(&root).unwrap();
}

/// Starts `atoll dev` with SIGHUP ignored, as `nohup` does, waits until it is ready, and then
/// closes its output pipes. If the test drops the child, `dev` is killed and its processes stop
/// too.
async fn start_dev(data_dir: &Path, port: u16, workers: &str) -> Child {
    let mut command = Command::new("sh");
    command.args(["-c", "trap '' HUP; exec \"$0\" \"$@\""]).arg(binary_path("atoll")).args([
        "dev",
        "--sample",
        "--no-embedder",
    ]);
    command.args(["--workers", workers, "--shards", "1", "--port", &port.to_string()]).arg("--data-dir").arg(data_dir);
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
    let mut dev = command.spawn().unwrap();
    let mut lines = BufReader::new(dev.stdout.take().unwrap()).lines();
    let line = tokio::time::timeout(START_TIMEOUT, lines.next_line()).await;
    if !matches!(&line, Ok(Ok(Some(line))) if line.starts_with("ready: ")) {
        dev.start_kill().unwrap();
        let stderr = dev.wait_with_output().await.unwrap().stderr;
        panic!("expected the ready line, got {line:?}: {}", String::from_utf8_lossy(&stderr));
    }
    drop(dev.stderr.take());
    dev
}

/// Stops `atoll dev` with SIGTERM, and asserts that it exits successfully.
pub(super) async fn stop_dev(mut dev: Child) {
    signal(dev.id().unwrap(), Signal::TERM);
    let status =
        tokio::time::timeout(PROCESS_TIMEOUT, dev.wait()).await.expect("atoll dev stops within the timeout").unwrap();
    assert!(status.success(), "{status}");
}

/// Returns the coordinator's PID from `cluster.json`.
fn coordinator_pid(data_dir: &Path) -> u64 {
    let text = std::fs::read(data_dir.join("cluster.json")).unwrap();
    serde_json::from_slice::<Value>(&text).unwrap()["coordinators"][0]["pid"].as_u64().unwrap()
}
