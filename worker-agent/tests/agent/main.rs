//! Integration tests of the worker agent. They run the real agent binary and its PostgreSQL server
//! against a fake coordinator that each test controls (see `support`).

mod command_line;
mod failover;
mod hnsw_builds;
mod moves;
mod schema;
mod server;
mod stats;
mod support;
