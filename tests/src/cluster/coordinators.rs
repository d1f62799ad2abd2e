//! Helpers that back up, lose and recover the coordinators' data.

use crate::api::command_line::{CommandLine, CommandOutput, path_arg};
use crate::cluster::Cluster;
use crate::faults::injectors::coordinator_name;
use crate::support::poll;
use crate::support::processes::{binary_path, copy_tree};
use http::Method;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(60);
/// The offset of the first coordinator's internal port from the cluster's first port.
const INTERNAL_PORT_OFFSET: u16 = 50;

/// Warnings and errors that are expected while the catalog is outdated or lost.
pub const OUTDATED_CATALOG_LOGS: [&str; 4] = [
    "this coordinator changes and serves nothing",
    r#""code":"catalog-outdated""#,
    r#""code":"no-leader""#,
    "registration rejected",
];

/// Copies the data directory of the first coordinator, which must be stopped. Returns the copy's path.
pub fn back_up(cluster: &Cluster) -> PathBuf {
    let backup = cluster.scratch_dir().join("catalog-backup");
    copy_tree(&data_dir(cluster, 1), &backup);
    backup
}

/// Deletes the data directory of a stopped coordinator.
pub fn delete(cluster: &Cluster, number: u16) {
    std::fs::remove_dir_all(data_dir(cluster, number)).expect("the coordinator has a data directory");
}

/// Replaces the data directory of the first coordinator, which must be stopped, with `backup`.
pub fn restore(cluster: &Cluster, backup: &Path) {
    delete(cluster, 1);
    copy_tree(backup, &data_dir(cluster, 1));
}

fn data_dir(cluster: &Cluster, number: u16) -> PathBuf {
    cluster.dev_dir().join(coordinator_name(number))
}

/// Runs the first coordinator once with `--force-new-cluster`, until it responds.
pub async fn force_new_cluster(cluster: &Cluster) {
    let config = cluster.dev_dir().join("config").join(format!("{}.toml", coordinator_name(1)));
    let mut command = tokio::process::Command::new(binary_path("atoll"));
    command.args(["serve", "--force-new-cluster", "--stop-on-stdin-eof", "--config"]).arg(config);
    let mut process = command.stdin(Stdio::piped()).kill_on_drop(true).spawn().expect("failed to spawn atoll serve");

    let client = cluster.client();
    poll::until("the coordinator to force a new cluster", TIMEOUT, async || {
        let response = client.request(Method::GET, "/version").try_send().await?;
        if response.status == 200 { Ok(()) } else { Err(response.text()) }
    })
    .await;

    // `wait` closes the child's standard input, which stops the process.
    let status = tokio::time::timeout(TIMEOUT, process.wait()).await.expect("the coordinator stops");
    assert!(status.is_ok_and(|status| status.success()));
}

/// Waits until the first coordinator rejects API requests because the workers have a newer catalog.
/// Panics if it serves one first.
pub async fn wait_until_outdated(cluster: &Cluster) {
    let client = cluster.client();
    poll::until("the coordinator to find its catalog outdated", TIMEOUT, async || {
        let response = client.request(Method::GET, "/v1/aliases").try_send().await?;
        assert_eq!(response.status, 503, "an outdated catalog served a request: {}", response.text());
        if response.code() == "catalog-outdated" { Ok(()) } else { Err(response.text()) }
    })
    .await;
}

/// Runs `atoll coordinator recover` against the first coordinator, with further `arguments`.
pub async fn recover(cluster: &Cluster, arguments: &[&str]) -> CommandOutput {
    let secret_file = cluster.dev_dir().join("secrets/cluster.secret");
    let url = format!("http://127.0.0.1:{}", cluster.first_port() + INTERNAL_PORT_OFFSET);
    let command = ["coordinator", "recover", "--secret-file", path_arg(&secret_file), "--internal-url", &url];

    CommandLine::new(cluster.client().base_url()).run(&[&command, arguments].concat()).await
}
