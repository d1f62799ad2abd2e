//! Checks whether a server meets the requirements for a worker. A server that could lose or corrupt
//! data is rejected before it receives any.

use crate::server::install::find::MIN_POSTGRES_MAJOR;
use crate::server::install::version::PgvectorVersion;
use crate::state::server_info::ServerInfo;

/// The reason that a server cannot be a worker. Each message includes the remedy.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ServerRejection {
    #[error("PostgreSQL {version} is older than {MIN_POSTGRES_MAJOR}: upgrade it")]
    PostgresTooOld { version: String },
    #[error(
        "Atoll {release} has migrated the database, and this agent cannot use it: install that release or a newer one"
    )]
    SchemaTooNew { release: String },
    /// The server is a standby.
    #[error("the server is in recovery: register its primary, or promote it")]
    InRecovery,
    /// The agent needs session settings, session locks and replication connections.
    #[error(
        "connection startup options do not reach the server, which suggests a pooler such as PgBouncer: \
         give the agent the server's own address and port, and set `postgres.pooler_port` to send \
         coordinators through the pooler"
    )]
    BehindPooler,
    /// A crash would lose acknowledged writes.
    #[error("fsync is off, so a crash could lose or corrupt data: set `fsync = on` and reload the server")]
    FsyncOff,
    /// A crash could leave torn pages.
    #[error(
        "full_page_writes is off, so a crash could corrupt data: set `full_page_writes = on` and reload the server"
    )]
    FullPageWritesOff,
    #[error(
        "the database's encoding is {encoding}, which cannot represent all of Unicode: use a database with \
         `encoding 'UTF8'`"
    )]
    UnsupportedEncoding { encoding: String },
    /// Statements could not resolve the `vector` type.
    #[error(
        "pgvector is in the schema {schema}, which Atoll's sessions cannot use: add it to the database's \
         `search_path`, and `grant usage on schema {schema}` to `atoll_rw` and to the agent's user"
    )]
    PgvectorInaccessible { schema: String },
    #[error(
        "pgvector is not installed on the server: install {} or newer for its PostgreSQL version",
        PgvectorVersion::MIN_SAFE
    )]
    PgvectorMissing,
    #[error(
        "pgvector {version} can corrupt HNSW indexes on vacuum: install {} or newer, then \
         `alter extension vector update` (allow_old_pgvector = true accepts the risk)",
        PgvectorVersion::MIN_SAFE
    )]
    PgvectorTooOld { version: String },
}

/// Checks that a server can be a worker. `pgvector` is the extension version that will be used, or
/// `None` if there is none.
///
/// # Errors
///
/// Returns the first requirement that the server does not meet.
pub fn validate_server(
    info: &ServerInfo,
    pgvector: Option<&str>,
    allow_old_pgvector: bool,
) -> Result<(), ServerRejection> {
    if info.version_num / 10_000 < MIN_POSTGRES_MAJOR {
        return Err(ServerRejection::PostgresTooOld { version: info.version.clone() });
    }
    if info.in_recovery {
        return Err(ServerRejection::InRecovery);
    }
    if !info.accepts_startup_options {
        return Err(ServerRejection::BehindPooler);
    }

    if !info.fsync {
        return Err(ServerRejection::FsyncOff);
    }
    if !info.full_page_writes {
        return Err(ServerRejection::FullPageWritesOff);
    }
    // SQL_ASCII stores bytes unchanged, so UTF-8 text survives.
    if !["UTF8", "SQL_ASCII"].contains(&info.encoding.as_str()) {
        return Err(ServerRejection::UnsupportedEncoding { encoding: info.encoding.clone() });
    }

    if let Some(schema) = &info.pgvector_inaccessible_schema {
        return Err(ServerRejection::PgvectorInaccessible { schema: schema.clone() });
    }
    let Some(version) = pgvector else {
        return Err(ServerRejection::PgvectorMissing);
    };

    // An unparsable version, such as a development build's, is not known to be safe.
    let safe = version.parse::<PgvectorVersion>().is_ok_and(|version| version >= PgvectorVersion::MIN_SAFE);
    if !safe && !allow_old_pgvector {
        return Err(ServerRejection::PgvectorTooOld { version: version.to_owned() });
    }

    Ok(())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use atoll_proto::internal::agent::MoveCapabilities;

    fn valid_info() -> ServerInfo {
        ServerInfo {
            version: "18.4".to_owned(),
            version_num: 180_004,
            max_connections: 100,
            fsync: true,
            full_page_writes: true,
            encoding: "UTF8".to_owned(),
            in_recovery: false,
            accepts_startup_options: true,
            started_at_us: 1,
            system_identifier: "7".to_owned(),
            pgvector_installed: Some("0.8.5".to_owned()),
            pgvector_available: Some("0.8.5".to_owned()),
            pgvector_inaccessible_schema: None,
            has_vectorchord: false,
            pending_restart: None,
            move_capabilities: MoveCapabilities { has_move_role: true, can_monitor_standbys: true },
        }
    }

    fn validate(info: &ServerInfo) -> Result<(), ServerRejection> {
        validate_server(info, info.pgvector(), false)
    }

    #[test]
    fn valid_server_is_accepted() {
        assert_eq!(validate(&valid_info()), Ok(()));
        assert_eq!(validate(&ServerInfo { version_num: 150_000, ..valid_info() }), Ok(()));
    }

    #[test]
    fn each_problem_is_rejected_with_its_reason() {
        let rejection = |info: ServerInfo| validate(&info).unwrap_err();
        assert!(matches!(
            rejection(ServerInfo { version_num: 140_012, ..valid_info() }),
            ServerRejection::PostgresTooOld { .. }
        ));
        assert_eq!(rejection(ServerInfo { in_recovery: true, ..valid_info() }), ServerRejection::InRecovery);
        assert_eq!(
            rejection(ServerInfo { accepts_startup_options: false, ..valid_info() }),
            ServerRejection::BehindPooler
        );
        assert_eq!(rejection(ServerInfo { fsync: false, ..valid_info() }), ServerRejection::FsyncOff);
        assert_eq!(
            rejection(ServerInfo { full_page_writes: false, ..valid_info() }),
            ServerRejection::FullPageWritesOff
        );
        assert!(matches!(
            rejection(ServerInfo { encoding: "LATIN1".to_owned(), ..valid_info() }),
            ServerRejection::UnsupportedEncoding { .. }
        ));
        let none = ServerInfo { pgvector_installed: None, pgvector_available: None, ..valid_info() };
        assert_eq!(rejection(none), ServerRejection::PgvectorMissing);
    }

    #[test]
    fn old_pgvector_requires_opt_in() {
        for old in ["0.8.3", "0.7.4", "0.8.x"] {
            let info = ServerInfo { pgvector_installed: Some(old.to_owned()), ..valid_info() };
            assert!(matches!(validate(&info), Err(ServerRejection::PgvectorTooOld { .. })), "{old}");
            assert_eq!(validate_server(&info, info.pgvector(), true), Ok(()));
            // Before bootstrapping, the version that the extension can be updated to is what
            // counts.
            assert_eq!(validate_server(&info, info.pgvector_after_update(), false), Ok(()));
        }
        let available =
            ServerInfo { pgvector_installed: None, pgvector_available: Some("0.8.4".to_owned()), ..valid_info() };
        assert_eq!(validate(&available), Ok(()));
        let outdated = ServerInfo { pgvector_available: Some("0.8.3".to_owned()), ..valid_info() };
        assert!(validate_server(&outdated, outdated.pgvector_after_update(), false).is_err());
    }
}
