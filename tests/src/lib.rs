//! What the stories in `tests/` share: a cluster of real processes on this machine, a client, data, and an oracle.
//!
//! A failed story panics, as tests do: everything here says what it waited for and what it saw last.

#![allow(clippy::missing_panics_doc)]

pub mod balanced;
pub mod bare_postgres;
pub mod certificates;
pub mod client;
pub mod cluster;
pub mod command_line;
pub mod entries;
pub mod faults;
pub mod findings;
pub mod fourth_worker;
pub mod group_faults;
pub mod history;
pub mod keys;
pub mod layout;
pub mod logs;
pub mod moves;
pub mod operations;
pub mod oracle;
pub mod poll;
pub mod ports;
pub mod postgres_front;
pub mod processes;
pub mod redis_server;
pub mod seeded;
pub mod slow_export;
pub mod slow_import;
pub mod small_disk;
pub mod sql;
pub mod standbys;
pub mod traffic;
pub mod wordnet;

pub use client::{Answer, Client};
pub use cluster::{Cluster, ClusterOptions};
pub use command_line::CommandLine;

use std::fs::File;
use std::io::Write;
use std::panic::Location;

/// Tells why something is not tried on this machine, also in the file that `ATOLL_NOT_TRIED` names: runners show nothing of a test that passes.
/// Fails if `ATOLL_TRY_ALL` is set: where everything can be tried, nothing is to be left out unnoticed.
#[track_caller]
pub fn not_tried(why: &str) {
    let told = format!("not tried: {why} ({})\n", Location::caller().file());
    eprint!("{told}");
    if let Some(path) = std::env::var_os("ATOLL_NOT_TRIED") {
        let file = File::options().create(true).append(true).open(&path);
        let kept = file.and_then(|mut file| file.write_all(told.as_bytes()));
        kept.unwrap_or_else(|error| panic!("{}: {error}", path.display()));
    }
    assert!(std::env::var_os("ATOLL_TRY_ALL").is_none(), "ATOLL_TRY_ALL is set, and this was not tried: {why}");
}
