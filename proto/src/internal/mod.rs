//! The cluster's internal protocols. They are not part of the public API.
//!
//! - [`agent`]: worker registration, desired state and agent status.
//! - [`archive`]: WAL archiving, base backups and restore points.
//! - [`catalog_copy`]: the workers' copies of the catalog, which [`catalog_history`] compares.
//! - [`restore`]: restoring a cluster from its archive.
//! - [`host`]: handing the cluster's credentials to a new host.
//! - [`join`]: adding a coordinator to the Raft cluster.
//! - [`moves`]: the commands of a shard move.
//! - [`index`]: requests to an agent's search indexes.
//! - [`namespace_usage`]: the sizes of the namespaces that may have reached their quota.
//! - [`replication`]: a group's replication state, and the failover rules for its members.
//! - [`server_issue`]: problems that an agent found on its PostgreSQL server.
//! - [`sql_access`]: read-only SQL logins.
//! - [`version`]: the members' releases and protocol versions.

pub mod agent;
pub mod archive;
pub mod catalog_copy;
pub mod catalog_history;
pub mod host;
pub mod index;
pub mod join;
pub mod mirror;
pub mod moves;
pub mod namespace_usage;
pub mod replication;
pub mod restore;
pub mod server_issue;
pub mod sql_access;
pub mod version;
pub mod wal_report;
mod worker_database;
