//! An Atoll cluster that `atoll dev` runs.

use super::ServerProcess;
use anyhow::{Context, Result, ensure};
use serde::Deserialize;
use std::fs::File;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;
use tokio_postgres::{Config, NoTls};

const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// A running cluster. Dropping it stops the cluster.
pub(crate) struct LocalCluster {
    pub(crate) url: String,
    workers: Vec<Worker>,
    _process: ServerProcess,
}

/// The PostgreSQL binaries of a worker, and the Unix user that runs them.
pub(super) struct PostgresInstallation {
    pub(super) bin_dir: PathBuf,
    pub(super) uid: u32,
    pub(super) gid: u32,
}

/// The part of `cluster.json` that the benchmark needs.
#[derive(Deserialize)]
struct ClusterFile {
    workers: Vec<Worker>,
}

#[derive(Deserialize)]
struct Worker {
    dsn: String,
    postgres_pid: u32,
    data_dir: PathBuf,
}

impl LocalCluster {
    /// Starts the `atoll` binary in `bin_dir`, and waits until the cluster is ready. `atoll dev` limits the wait.
    pub(crate) async fn start(bin_dir: &Path, work_dir: &Path, port: u16, workers: u32, shards: u32) -> Result<Self> {
        let data_dir = work_dir.join(format!("atoll-{workers}x{shards}"));
        let log_path = data_dir.with_extension("log");
        let log = File::create(&log_path).with_context(|| format!("failed to create {}", log_path.display()))?;

        let mut command = Command::new(bin_dir.join("atoll"));
        command.args(["dev", "--no-restart", "--data-dir"]).arg(&data_dir);
        command.args([format!("--port={port}"), format!("--workers={workers}"), format!("--shards={shards}")]);
        let mut process = ServerProcess::spawn(command.stdout(log.try_clone()?).stderr(log))?;

        let url = loop {
            let has_exited = process.has_exited();
            let output = std::fs::read_to_string(&log_path)?;
            ensure!(!has_exited, "`atoll dev` failed; if its ports are in use, pass --port:\n{output}");

            if let Some(url) = output.lines().find_map(|line| line.strip_prefix("ready: ")) {
                break url.to_owned();
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        };

        let file: ClusterFile = serde_json::from_slice(&std::fs::read(data_dir.join("cluster.json"))?)?;
        Ok(Self { url, workers: file.workers, _process: process })
    }

    /// Does the maintenance after an import now, as on the other systems, and not during a measurement.
    pub(crate) async fn vacuum(&self) -> Result<()> {
        for worker in &self.workers {
            let port = worker.dsn.parse::<Config>()?.get_ports()[0];

            let mut config = Config::new();
            config.host_path(worker.data_dir.with_extension("sock")).port(port).user("atoll_owner").dbname("atoll");
            let (session, connection) = config.connect(NoTls).await.context("failed to connect to a worker")?;
            tokio::spawn(connection);

            session.batch_execute("vacuum analyze").await?;
        }

        Ok(())
    }

    pub(super) fn postgres_installation(&self) -> Result<PostgresInstallation> {
        let worker = self.workers.first().context("the cluster has no worker")?;
        let owner = std::fs::metadata(&worker.data_dir)?;

        let binary = std::fs::read_link(format!("/proc/{}/exe", worker.postgres_pid));
        let mut bin_dir = binary.context("failed to find the workers' PostgreSQL binaries; pass --pgvector URL")?;
        bin_dir.pop();

        Ok(PostgresInstallation { bin_dir, uid: owner.uid(), gid: owner.gid() })
    }
}
