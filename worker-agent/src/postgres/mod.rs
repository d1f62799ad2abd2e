//! PostgreSQL connections, sessions, quoting, and the statements that several higher layers share.
//!
//! Only this module imports `tokio_postgres`. It re-exports the driver types that other modules
//! need.

pub mod applied_version;
pub(crate) mod bigint;
pub mod checksums;
pub mod connect;
pub(crate) mod copy_pipe;
pub mod error;
pub mod lock_retry;
pub(crate) mod parameter;
mod permanent;
pub mod quoting;
pub mod session;
pub(crate) mod system_catalogs;
pub mod wal_position;
pub(crate) mod wal_segment;

pub(crate) use tokio_postgres::{Row, RowStream, Statement, types};
