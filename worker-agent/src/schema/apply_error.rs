//! The reasons why a desired state was not applied.

use crate::postgres::error::PgError;
use crate::state::catalog_store::OutdatedCatalog;
use atoll_proto::CatalogVersion;

/// An error from applying a desired state.
#[derive(Debug, thiserror::Error)]
pub enum ApplyError {
    /// A newer desired state arrived first.
    #[error("catalog version {requested} is stale: this server has already received version {newest}")]
    Stale {
        requested: CatalogVersion,
        /// The newest version that was started or is queued.
        newest: CatalogVersion,
    },
    /// The desired state comes from a catalog that has gone back in time.
    #[error(transparent)]
    OutdatedCatalog(#[from] OutdatedCatalog),
    /// The desired state is for another cluster or group.
    #[error("this worker belongs to {ours}, but the desired state is for {theirs}")]
    MembershipMismatch { ours: String, theirs: String },
    /// The worker provisioned a database before, but this one has no record of it. Applying the
    /// state would recreate the worker's shards empty.
    #[error(
        "database `{database}` has no Atoll data, but this worker has provisioned a database before: check \
         `postgres.database` and the server's address, or restore the database; to continue with empty \
         shards, set `provisioned` to false in the identity file and restart the agent"
    )]
    WrongDatabase { database: String },
    /// The agent has not received the response to its first registration.
    #[error("the worker has not registered yet")]
    NotRegistered,
    /// A temporary condition: for example, the server is down, is a standby, or failed validation.
    #[error("the server is not ready: {reason}")]
    NotReady { reason: String },
    /// A statement or the connection failed.
    #[error("failed to apply the schema")]
    Postgres {
        #[from]
        source: PgError,
    },
}
