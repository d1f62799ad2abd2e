//! Shared helpers for Atoll's integration tests, which run the real binaries and real PostgreSQL
//! servers on the local machine.
//!
//! - `cluster` starts and controls a test cluster, and checks its logs.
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
pub use cluster::{Cluster, ClusterOptions};

use std::fs::File;
use std::io::Write;
use std::panic::Location;

/// Reports that a test, or part of one, is skipped on this machine.
///
/// Test runners hide the output of passing tests, so the reason is also appended to the file that
/// `ATOLL_SKIPPED_TESTS_FILE` names.
///
/// # Panics
///
/// Panics if `ATOLL_REQUIRE_ALL_TESTS` is set, so that a fully equipped machine cannot skip tests
/// unnoticed.
#[track_caller]
pub fn report_skipped(reason: &str) {
    let message = format!("skipped: {reason} ({})\n", Location::caller().file());
    eprint!("{message}");
    if let Some(path) = std::env::var_os("ATOLL_SKIPPED_TESTS_FILE") {
        let file = File::options().create(true).append(true).open(&path);
        let result = file.and_then(|mut file| file.write_all(message.as_bytes()));
        result.unwrap_or_else(|error| panic!("{}: {error}", path.display()));
    }
    assert!(
        std::env::var_os("ATOLL_REQUIRE_ALL_TESTS").is_none(),
        "ATOLL_REQUIRE_ALL_TESTS is set, but a test was skipped: {reason}"
    );
}
