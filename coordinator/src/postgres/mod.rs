//! The coordinator's access to PostgreSQL on the workers. No other module depends on table layouts,
//! SQL text or tokio-postgres.
//!
//! `pool` manages the connections and `sql` builds and runs the statements. Each call targets one
//! worker and returns rows or a [`pool::ShardError`]. The caller decides whether a shard's failure
//! fails the request.

pub mod pool;
pub mod sql;
