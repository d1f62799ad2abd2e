//! The Atoll coordinator: the front end of a sharded vector search cluster on PostgreSQL.
//!
//! A coordinator serves the HTTP API, routes each write to the shard that owns it, and fans
//! searches out to the shards and merges their results. Entries are stored only on the workers,
//! each of which is a PostgreSQL server with an agent. The coordinators replicate the catalog
//! (collections, workers and shard placements) with Raft. Any coordinator can serve any data
//! request, and the Raft leader also drives schema changes, shard moves and failovers.
//!
//! This crate does the I/O. The decision logic is in `atoll-core`, the catalog's replication is in
//! `atoll-raft`, the connection pools and SQL are in `atoll-postgres`, each API key's limits are in
//! `atoll-fairness`, and the `atoll` binary is in `coordinator/cli`. See
//! `docs/explanation/architecture.md` for the design.
//!
//! # Layers
//!
//! A module may import only the layers below its own. `tests/tests/tidy/layers.rs` enforces this.
//!
//! 1. [`server`]: startup, wiring and shutdown.
//! 2. [`http`]: routes, extractors and middleware.
//! 3. [`control`]: the leader's background tasks, and diagnostics.
//! 4. [`recall`]: on-demand recall measurement, and estimates from sampled live searches.
//! 5. [`search`], [`write`](mod@write), [`read`]: the request paths.
//! 6. [`cache`], [`embedding`]: the search result cache; the client that turns text into vectors.
//! 7. [`routing`]: validates requests, maps them to shards, and retries across moves and failovers.
//! 8. [`agents`]: the agent client and status cache.
//! 9. [`consistency`], [`auth`], `traces`: tracks writes and LSNs to detect stale cached results;
//!    API keys; distributed tracing.
//! 10. [`config`], [`telemetry`]: settings and credentials; metrics.
//!
//! # Example
//!
//! Run a coordinator until it receives SIGTERM or SIGINT:
//!
//! ```no_run
//! use atoll_coordinator::server::{self, ServeError, ServeOptions};
//! use std::path::Path;
//!
//! # async fn example() -> Result<(), ServeError> {
//! server::run(Path::new("coordinator.toml"), ServeOptions::default()).await?;
//! # Ok(())
//! # }
//! ```

// Proving that the nested futures of a search are `Send` exceeds the default limit.
#![recursion_limit = "256"]

pub mod agents;
pub mod auth;
pub mod cache;
pub mod config;
pub mod consistency;
pub mod control;
pub mod embedding;
pub mod http;
pub mod read;
pub mod recall;
pub mod routing;
pub mod search;
pub mod server;
pub mod telemetry;
mod traces;
pub mod write;
