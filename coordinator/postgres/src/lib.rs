//! The coordinator's access to PostgreSQL on the workers. No other part of the coordinator depends
//! on table layouts, SQL text or tokio-postgres.
//!
//! `pool` manages the connections and `sql` builds and runs the statements. Each call targets one
//! worker and returns rows or a [`pool::ShardError`]. The caller decides whether a shard's failure
//! fails the request.

// Computing the layout of deeply nested futures can exceed the default limit.
#![recursion_limit = "256"]

pub mod pool;
pub mod sql;
