//! Shared helpers for Atoll's integration tests, which run the real binaries and real PostgreSQL
//! servers on the local machine.
//!
//! - `cluster` starts and controls a test cluster, and checks its logs. Tests that inject no fault
//!   can use the [`SharedCluster`] instead.
//! - `api` has clients for the HTTP API and the CLI.
//! - `data` and `fixtures` provide test data, a brute-force search oracle and shared setups.
//! - `workload` generates client traffic, and `history` checks recorded operations for consistency.
//! - `faults` injects faults into moves and failovers.
//! - `support` has low-level helpers for polling, ports, processes and certificates.
//!
//! Most helpers panic on failure. A wait that times out reports its condition and the last observed
//! state.
//!
//! ```no_run
//! use cluster_tests::{Cluster, ClusterOptions};
//!
//! # async fn example() {
//! let cluster = Cluster::start(ClusterOptions::new("example")).await;
//! cluster.client().get("/healthz").await.expect(200);
//! cluster.finish(&[]).await;
//! # }
//! ```

#![allow(clippy::missing_panics_doc)]

pub mod api;
pub mod cluster;
pub mod data;
pub mod faults;
pub mod fixtures;
pub mod history;
pub mod support;
pub mod workload;

pub use api::client::{TestClient, TestResponse};
pub use api::command_line::CommandLine;
pub use cluster::{Cluster, ClusterOptions, SharedCluster};
