//! SQL access: read-only PostgreSQL logins, and the addresses of the shards that they can query.

use crate::{ShardId, SqlLoginName};
use serde::{Deserialize, Serialize};
use std::fmt;

/// The endpoint that creates and lists SQL logins.
pub const SQL_LOGINS_PATH: &str = "/v1/admin/sql/logins";
/// Maximum number of SQL logins in a cluster.
pub const MAX_SQL_LOGINS: usize = 100;
/// Precedes a login's name in the name of its PostgreSQL role.
pub const SQL_ROLE_PREFIX: &str = "atoll_sql_";

impl SqlLoginName {
    /// Returns the name of the login's PostgreSQL role.
    pub fn role(&self) -> String {
        format!("{SQL_ROLE_PREFIX}{self}")
    }
}

/// Body of `POST /v1/admin/sql/logins`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct CreateSqlLoginRequest {
    /// The login's name, which must be unused.
    pub name: SqlLoginName,
    /// Must be true, to confirm that the login may read every namespace. A login cannot be limited
    /// to some namespaces.
    pub all_namespaces: bool,
    /// The login's lifetime in seconds. Null for a login that never expires.
    #[serde(default)]
    pub expires_in_seconds: Option<u64>,
}

/// A SQL login's properties, without its password.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct SqlLoginInfo {
    /// The login's name.
    pub name: SqlLoginName,
    /// The PostgreSQL user name.
    pub role: String,
    /// The creation time (RFC 3339).
    pub created_at: String,
    /// The expiry time (RFC 3339). Null if the login never expires.
    pub expires_at: Option<String>,
}

/// Response of `POST /v1/admin/sql/logins`.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct CreateSqlLoginResponse {
    /// The new login.
    pub login: SqlLoginInfo,
    /// The password. It is returned only once, because the cluster stores only a SCRAM verifier.
    pub password: String,
    /// The groups on which the login cannot read every table yet.
    pub pending: Vec<PendingGroup>,
}

impl fmt::Debug for CreateSqlLoginResponse {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CreateSqlLoginResponse").field("login", &self.login).finish_non_exhaustive()
    }
}

/// Response of `DELETE /v1/admin/sql/logins/{login}`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RemoveSqlLoginResponse {
    /// The groups on which the login may still work.
    pub pending: Vec<PendingGroup>,
}

/// A group that has not applied a change to a SQL login. Its agent keeps trying.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct PendingGroup {
    /// The group's name.
    pub group: String,
    /// A human-readable reason.
    pub reason: String,
}

/// Response of `GET /v1/admin/sql/logins`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct SqlLoginList {
    /// The logins that have not expired, sorted by name.
    pub logins: Vec<SqlLoginInfo>,
}

/// Response of `GET /v1/sql/shards` and `GET /v1/sql/namespaces/{ns}`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct SqlShardList {
    /// The shards, sorted by ID.
    pub shards: Vec<SqlShard>,
}

/// The place to query a shard. A move, a resharding job or a failover changes it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct SqlShard {
    /// The shard's ID.
    pub shard: ShardId,
    /// The group that owns the shard.
    pub group: String,
    /// The host of the group's primary.
    pub host: String,
    /// PostgreSQL's port.
    pub port: u16,
    /// The database's name.
    pub database: String,
    /// The schema that holds one table per collection.
    pub schema: String,
    /// Whether to connect with `sslmode=verify-full`.
    pub tls: bool,
}
