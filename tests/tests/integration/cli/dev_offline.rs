//! Verifies that `atoll dev --sample` falls back to keyword search if it cannot download its
//! embedder. The tutorials cover the download.

#![allow(clippy::unwrap_used)]

use super::dev_restart::stop_dev;
use cluster_tests::CommandLine;
use cluster_tests::support::ports::PortRange;
use cluster_tests::support::processes::binary_path;
use cluster_tests::support::{poll, temp};
use std::fs::File;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;
use tokio::process::{Child, Command};

const START_TIMEOUT: Duration = Duration::from_secs(240);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dev_searches_by_keyword_when_offline() {
    let ports = PortRange::reserve();
    let root = temp::create_directory("dev_offline");
    let atoll = CommandLine::new(&format!("http://127.0.0.1:{}", ports.first()));
    let run = async |arguments: &[&str]| atoll.run(&[arguments, &["--timeout-ms", "60000"]].concat()).await.expect(0);

    let dev = start_offline(&root, ports.first()).await;
    // Leave the collection as a run with a working embedder does.
    run(&["collection", "create", "memory_entries", "--embedder", "minilm"]).await;
    run(&["collection", "show", "memory_entries"]).await.expect_stdout(&["english", "minilm"]);
    stop_dev(dev).await;

    let dev = start_offline(&root, ports.first()).await;
    let found = run(&["search", "wildcats with tufted ears", "-k", "1", "--explain"]).await;
    found.expect_stdout(&["lynx", "statistics", "wildcat"]).expect_stderr(&["keyword search"]);
    let hybrid = run(&["search", "tufted ears", "--like", "noun.animal:n-01901828", "--fusion", "score"]).await;
    hybrid.expect_stdout(&["lynx"]);
    stop_dev(dev).await;
    std::fs::remove_dir_all(&root).unwrap();
}

/// Starts `atoll dev` with an empty cache and an unreachable model hub, and waits until it has
/// shown its example question.
async fn start_offline(root: &Path, port: u16) -> Child {
    // PostgreSQL may come from the real cache.
    let postgres = Command::new(binary_path("atoll-agent")).arg("pg").output().await.unwrap();
    assert!(postgres.status.success(), "{postgres:?}");
    let log_path = root.join("dev.out");
    let log = File::create(&log_path).unwrap();
    let mut command = Command::new(binary_path("atoll"));
    command.args(["dev", "--sample", "--workers", "1", "--shards", "1", "--port", &port.to_string()]);
    command.args(["--pg-bin", String::from_utf8_lossy(&postgres.stdout).trim()]);
    command.arg("--data-dir").arg(root.join("cluster")).env("ATOLL_CACHE_DIR", root.join("cache"));
    // Nothing listens on this port of the reserved range.
    command.env("HF_ENDPOINT", format!("http://127.0.0.1:{}", port + 49)).env("no_proxy", "127.0.0.1");
    command.stdin(Stdio::null()).stdout(log.try_clone().unwrap()).stderr(log).kill_on_drop(true);
    let dev = command.spawn().unwrap();
    let expected = ["ready: ", "text is searched by keyword", "\"a wild cat with a short tail\" -k 5\n#", "5 hits"];
    poll::until("the example question", START_TIMEOUT, async || {
        let output = std::fs::read_to_string(&log_path).unwrap();
        if expected.iter().all(|text| output.contains(text)) { Ok(()) } else { Err(output) }
    })
    .await;
    dev
}
