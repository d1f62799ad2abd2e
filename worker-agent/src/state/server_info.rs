//! The PostgreSQL server's version, settings and capabilities, as the health check last read them.

use crate::config::machine::MachineResources;
use atoll_proto::internal::agent::{MoveCapabilities, PostgresInfo};

/// A PostgreSQL server's properties.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServerInfo {
    /// `server_version`, such as `18.4`.
    pub version: String,
    /// `server_version_num`, such as 180004.
    pub version_num: u32,
    pub max_connections: u32,
    pub fsync: bool,
    pub full_page_writes: bool,
    /// The database's encoding, such as `UTF8`.
    pub encoding: String,
    /// True on a standby.
    pub in_recovery: bool,
    /// True if the session's startup options reached the server. Connection poolers drop them.
    pub accepts_startup_options: bool,
    /// The postmaster's start time in microseconds since the Unix epoch. A change reveals a
    /// restart.
    pub started_at_us: i64,
    /// Identifies the data directory. For an external server, see
    /// `WorkerIdentity::system_identifier`.
    pub system_identifier: String,
    /// The version of the `vector` extension in this database, if it is installed.
    pub pgvector_installed: Option<String>,
    /// The version of the `vector` extension that the server can install, if any.
    pub pgvector_available: Option<String>,
    /// The extension's schema, quoted as needed, if it is outside the agent's `search_path` or
    /// coordinators may not use it.
    pub pgvector_inaccessible_schema: Option<String>,
    /// See [`PostgresInfo::has_vectorchord`].
    pub has_vectorchord: bool,
    /// A comma-separated list of the changed settings that take effect only after a restart.
    pub pending_restart: Option<String>,
    /// The server's support for shard moves.
    pub move_capabilities: MoveCapabilities,
}

impl ServerInfo {
    /// Returns the installed pgvector version, or else the available one.
    pub fn pgvector(&self) -> Option<&str> {
        self.pgvector_installed.as_deref().or(self.pgvector_available.as_deref())
    }

    /// Returns the pgvector version that the database will have once the agent creates or updates
    /// the extension.
    pub fn pgvector_after_update(&self) -> Option<&str> {
        self.pgvector_available.as_deref().or(self.pgvector_installed.as_deref())
    }

    /// Returns the subset that is reported to coordinators.
    ///
    /// The core count is that of the agent's machine, which may not be an external server's
    /// machine.
    pub fn to_postgres_info(&self) -> PostgresInfo {
        PostgresInfo {
            version: self.version.split_whitespace().next().unwrap_or_default().to_owned(),
            version_num: self.version_num,
            pgvector: self.pgvector().unwrap_or_default().to_owned(),
            has_vectorchord: self.has_vectorchord,
            system_identifier: self.system_identifier.clone(),
            max_connections: self.max_connections,
            cores: MachineResources::cores(),
        }
    }
}
