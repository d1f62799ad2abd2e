//! Checks that a primary has the same origin as the local data, before it may overwrite that data.
//!
//! `initdb` gives each data directory a random system identifier, which base backups preserve. A
//! primary with another identifier has none of the local writes.

use super::ReplicaServer;
use super::error::ReplicaError;
use crate::server::data_files;
use atoll_proto::internal::agent::PostgresAddress;
use std::fs::File;
use std::io::Read;

impl ReplicaServer {
    /// Durably records that the data directory may receive writes from now on.
    pub fn mark_used(&self) -> Result<(), ReplicaError> {
        let marker = self.layout.unused_marker();
        if !marker.exists() {
            return Ok(());
        }

        data_files::remove_file(&marker)?;

        let data_dir = self.layout.data_dir();
        File::open(data_dir).and_then(|directory| directory.sync_all()).map_err(data_files::file_error(data_dir))?;
        Ok(())
    }

    /// Returns true if the data directory may hold writes, and the server at `primary` is not a copy of
    /// the same database. `registered_identifier` is the last system identifier that the local server
    /// reported, which counts if the control file is damaged.
    ///
    /// # Errors
    ///
    /// Fails if the primary cannot be queried.
    pub async fn is_unrelated_to(
        &self,
        primary: &PostgresAddress,
        registered_identifier: Option<&str>,
    ) -> Result<bool, ReplicaError> {
        let has_databases = self.layout.data_dir().join("base").try_exists().unwrap_or(true);
        if !has_databases || self.layout.unused_marker().exists() {
            return Ok(false);
        }

        let session = self.connect_to_peer(primary).await?;
        let statement = "select system_identifier from pg_control_system()";
        let identifier: i64 = session.query_one("report its system identifier", statement, &[]).await?.get(0);

        let is_registered = registered_identifier == Some(identifier.to_string().as_str());
        Ok(self.read_system_identifier() != Some(identifier) && !is_registered)
    }

    /// Reads the first field of `pg_control`, which does not need a running server.
    fn read_system_identifier(&self) -> Option<i64> {
        let mut file = File::open(self.layout.data_dir().join("global/pg_control")).ok()?;

        let mut bytes = [0; 8];
        file.read_exact(&mut bytes).ok()?;
        Some(i64::from_ne_bytes(bytes))
    }
}
