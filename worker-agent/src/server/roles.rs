//! The PostgreSQL roles that only a managed server has.

/// The managed server's superuser. Only the agent uses it.
pub const OWNER_ROLE: &str = "atoll_owner";

/// The role that standbys connect as. It can stream WAL and read the server's files, which base
/// backups and `pg_rewind` require.
pub const REPLICA_ROLE: &str = "atoll_replica";
