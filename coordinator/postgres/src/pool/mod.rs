//! Connection pools with pipelining, prepared statements and lock waits.
//!
//! [`WorkerPools`] holds one [`WorkerPool`] per worker. [`WorkerPool::run`] checks out a
//! connection, runs statements on its [`WorkerSession`] until a deadline, and classifies failures
//! as [`ShardError`].

pub(crate) mod connection;
pub(crate) mod error;
mod execute;
mod identity;
mod idle;
mod in_doubt;
pub(crate) mod lock_wait;
mod manager;
pub(crate) mod pipeline;
mod pooler;
mod prepared;
mod reachability;
pub(crate) mod registry;
pub(crate) mod replica_latency;
pub(crate) mod session;
pub(crate) mod statement;
pub(crate) mod worker_pool;

pub use connection::PooledConnection;
pub use error::ShardError;
pub use execute::Checkout;
pub(crate) use manager::PROBE_SQL;
pub use pipeline::{ReservedRows, WriteOutput};
pub use registry::WorkerPools;
pub use replica_latency::ReadTimer;
pub use session::WorkerSession;
pub use worker_pool::{PoolGauge, PoolSettings, TCP_USER_TIMEOUT, WorkerPool, time_reserve, unless_superseded};
