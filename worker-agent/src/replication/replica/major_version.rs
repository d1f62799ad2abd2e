//! Checks that a base backup's source has the local PostgreSQL major version. A backup of another
//! version would succeed, but the server could never start on it.

use super::error::ReplicaError;
use super::{ReplicaServer, settings};
use crate::postgres::session::PgSession;
use atoll_proto::WorkerId;
use atoll_proto::internal::agent::PostgresAddress;
use std::collections::BTreeMap;

impl ReplicaServer {
    /// Connects to worker `from`, checks its major version, and returns the session.
    ///
    /// # Errors
    ///
    /// Fails if the server is unreachable, or with [`ReplicaError::MajorVersionMismatch`].
    pub async fn check_backup_source(
        &self,
        from: WorkerId,
        servers: &BTreeMap<WorkerId, PostgresAddress>,
    ) -> Result<PgSession, ReplicaError> {
        let session = self.connect_to_peer(settings::address_of(servers, from)?).await?;

        let statement = "select current_setting('server_version_num')::integer";
        let version_num: i32 = session.query_one("report its version", statement, &[]).await?.get(0);

        check_major_version(self.install.major, version_num)?;
        Ok(session)
    }
}

fn check_major_version(local: u32, version_num: i32) -> Result<(), ReplicaError> {
    let primary = u32::try_from(version_num).unwrap_or(0) / 10_000;
    if primary == local { Ok(()) } else { Err(ReplicaError::MajorVersionMismatch { primary, local }) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn different_major_version_is_rejected() {
        assert!(check_major_version(18, 180_004).is_ok() && check_major_version(15, 150_018).is_ok());
        let rejection = check_major_version(18, 160_010).map_err(|error| error.to_string());
        let names_both =
            rejection.is_err_and(|message| message.contains("PostgreSQL 16") && message.contains("PostgreSQL 18"));
        assert!(names_both, "the error names both versions");
    }
}
