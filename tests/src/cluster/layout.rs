//! Types for `cluster.json`, the file in which `atoll dev` lists its processes and their addresses.

use serde::Deserialize;
use std::path::{Path, PathBuf};

/// The contents of `cluster.json`.
#[derive(Debug, Clone, Deserialize)]
pub struct ClusterLayout {
    /// Ordered by coordinator number.
    pub coordinators: Vec<CoordinatorLayout>,
    /// Ordered by worker number: `w1`, `w2` and so on.
    pub workers: Vec<WorkerLayout>,
}

impl ClusterLayout {
    /// Reads the file in the `--data-dir` of `atoll dev`.
    pub(super) fn read(dev_dir: &Path) -> Self {
        let path = dev_dir.join("cluster.json");
        let text = std::fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
        serde_json::from_str(&text).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
    }
}

/// The address and process of one coordinator.
#[derive(Debug, Clone, Deserialize)]
pub struct CoordinatorLayout {
    /// The coordinator's ID in the catalog.
    pub id: u64,
    /// The base URL of the public HTTP API.
    pub http: String,
    pub pid: u32,
}

/// The addresses and processes of one worker.
#[derive(Debug, Clone, Deserialize)]
pub struct WorkerLayout {
    /// The worker's ID in the catalog.
    pub id: u64,
    pub name: String,
    pub group: String,
    /// The DSN of the worker's database, for a role that is not the superuser.
    pub dsn: String,
    pub agent_pid: u32,
    /// The PID of the postmaster.
    pub postgres_pid: u32,
    /// PostgreSQL's data directory.
    pub data_dir: PathBuf,
}

impl WorkerLayout {
    /// Returns the DSN that logs in as the superuser through the Unix socket. Unlike
    /// [`Self::owner_dsn`], it also works on a standby, whose replicated superuser password differs
    /// from the one in its agent's `.secret` file.
    pub fn socket_dsn(&self) -> String {
        let port = self.dsn.rsplit(':').next().and_then(|rest| rest.split('/').next()).expect("the DSN has a port");
        format!("host={}.sock port={port} user=atoll_owner dbname=atoll", self.data_dir.display())
    }

    /// Returns the DSN that logs in over TCP as `atoll_owner`, the superuser that the agent uses.
    pub fn owner_dsn(&self) -> String {
        let mut file = self.data_dir.clone().into_os_string();
        file.push(".secret");
        let password =
            std::fs::read_to_string(&file).expect("the agent stores its password next to the data directory");
        let (_, address) = self.dsn.split_once('@').expect("the DSN has a user");
        format!("postgresql://atoll_owner:{}@{address}", password.trim())
    }
}
