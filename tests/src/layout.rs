//! What `atoll dev` says of its processes.

use serde::Deserialize;
use std::path::PathBuf;

/// What runs where: `cluster.json`.
#[derive(Debug, Clone, Deserialize)]
pub struct Layout {
    /// Coordinators, in the order of their numbers.
    pub coordinators: Vec<CoordinatorPlace>,
    /// Workers, in the order of their names.
    pub workers: Vec<WorkerPlace>,
}

/// A coordinator's process.
#[derive(Debug, Clone, Deserialize)]
pub struct CoordinatorPlace {
    /// Its id in the catalog.
    pub id: u64,
    /// Its base URL.
    pub http: String,
    /// Its process.
    pub pid: u32,
}

/// A worker's processes.
#[derive(Debug, Clone, Deserialize)]
pub struct WorkerPlace {
    /// Its id in the catalog.
    pub id: u64,
    /// Its name.
    pub name: String,
    /// Its group.
    pub group: String,
    /// How to connect to its database.
    pub dsn: String,
    /// The agent's process.
    pub agent_pid: u32,
    /// The postmaster's process.
    pub postgres_pid: u32,
    /// The server's data directory.
    pub data_dir: PathBuf,
}

impl WorkerPlace {
    /// Returns the DSN that logs in as the superuser through the Unix socket. Unlike
    /// [`Self::owner_dsn`], it also works on a standby, which has its primary's passwords.
    pub fn socket_dsn(&self) -> String {
        let port = self.dsn.rsplit(':').next().and_then(|rest| rest.split('/').next()).expect("the DSN has a port");
        format!("host={}.sock port={port} user=atoll_owner dbname=atoll", self.data_dir.display())
    }

    /// How to connect to its database as the agent does, who may do everything.
    pub fn owner_dsn(&self) -> String {
        let mut file = self.data_dir.clone().into_os_string();
        file.push(".secret");
        let password = std::fs::read_to_string(&file).expect("the agent keeps its password beside the data");
        let (_, place) = self.dsn.split_once('@').expect("a user comes first");
        format!("postgresql://atoll_owner:{}@{place}", password.trim())
    }
}
