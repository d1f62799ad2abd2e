//! A single PostgreSQL server with pgvector. It runs the same binaries as Atoll's workers, and has as much
//! memory as all of them together.

use super::cluster::PostgresInstallation;
use super::{LocalCluster, ServerProcess};
use anyhow::{Context, Result, ensure};
use std::fs::{File, OpenOptions};
use std::io::Write;
use std::os::unix::fs::{OpenOptionsExt, chown};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};
use tokio_postgres::NoTls;

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Allows for crash recovery after an import.
const START_TIMEOUT: Duration = Duration::from_mins(10);

/// A running server. Dropping it stops the server.
pub(crate) struct LocalPostgres {
    /// Contains the password.
    pub(crate) url: String,
    _process: ServerProcess,
}

impl LocalPostgres {
    /// Creates the server's data directory if necessary, starts it, and waits until it accepts connections.
    pub(crate) async fn start(cluster: &LocalCluster, work_dir: &Path, port: u16, memory_bytes: u64) -> Result<Self> {
        let installation = cluster.postgres_installation()?;
        let directory = work_dir.join("pgvector");
        if !directory.join("data/PG_VERSION").exists() {
            initialize(&installation, &directory)?;
        }

        let log_path = directory.with_extension("log");
        let mut postgres = command(&installation, "postgres", &directory);
        for setting in settings(port, memory_bytes) {
            postgres.args(["-c", &setting]);
        }
        let mut process = ServerProcess::spawn(postgres.stderr(File::create(&log_path)?))?;

        let password = std::fs::read_to_string(directory.join("password"))?;
        let url = format!("postgres://bench:{password}@127.0.0.1:{port}/postgres");

        let started = Instant::now();
        while tokio_postgres::connect(&url, NoTls).await.is_err() {
            let is_starting = !process.has_exited() && started.elapsed() < START_TIMEOUT;
            ensure!(is_starting, "the pgvector server failed to start; see {}", log_path.display());
            tokio::time::sleep(POLL_INTERVAL).await;
        }

        Ok(Self { url, _process: process })
    }
}

fn initialize(installation: &PostgresInstallation, directory: &Path) -> Result<()> {
    std::fs::create_dir_all(directory)?;

    let password_path = directory.join("password");
    let mut password = OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(&password_path)?;
    write!(password, "{:032x}", rand::random::<u128>())?;

    for path in [directory, &password_path] {
        chown(path, Some(installation.uid), Some(installation.gid))?;
    }

    let mut initdb = command(installation, "initdb", directory);
    initdb.args(["--username=bench", "--auth=scram-sha-256", "--pwfile=password", "--encoding=UTF8", "--locale=C"]);

    let output = initdb.output().context("failed to run initdb")?;
    ensure!(output.status.success(), "initdb failed: {}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}

/// Returns a command that works on the data directory `data` in `directory`.
fn command(installation: &PostgresInstallation, binary: &str, directory: &Path) -> Command {
    let mut command = Command::new(installation.bin_dir.join(binary));
    command.arg("-D").arg(directory.join("data")).current_dir(directory).env("LC_ALL", "C");

    if rustix::process::geteuid().is_root() {
        command.uid(installation.uid).gid(installation.gid);
    }
    command
}

/// Follows the advice in pgvector's README. Durability keeps PostgreSQL's defaults, as in Atoll.
fn settings(port: u16, memory_bytes: u64) -> Vec<String> {
    let memory_mb = memory_bytes >> 20;
    let cores = std::thread::available_parallelism().map_or(1, usize::from);

    vec![
        format!("port={port}"),
        "listen_addresses=127.0.0.1".to_owned(),
        "unix_socket_directories=".to_owned(),
        "max_connections=300".to_owned(),
        format!("shared_buffers={}MB", memory_mb / 4),
        format!("effective_cache_size={}MB", memory_mb / 2),
        // An HNSW build is much faster if the graph fits. A container's /dev/shm would limit a parallel build.
        format!("maintenance_work_mem={}MB", memory_mb / 4),
        "dynamic_shared_memory_type=sysv".to_owned(),
        format!("max_parallel_maintenance_workers={}", cores - 1),
        "max_wal_size=8GB".to_owned(),
        "random_page_cost=1.1".to_owned(),
        "jit=off".to_owned(),
    ]
}
