//! Deterministic simulation of moves and resharding jobs. A seed determines the whole run.
//!
//! The real `next_step`, catalog and routing table run against a model of 3 groups. Faults include
//! stale leaders, outages, failovers, crashes that lose unflushed changes, cancels, and lost,
//! delayed, duplicated and reordered messages. Clients read and write with stale routing tables.
//! In some runs, the coordinators lose their data or are restored from a backup.
//!
//! A run checks that:
//!
//! - every read returns exactly the acknowledged rows, each once, or fails;
//! - no row has 2 writable tables;
//! - the job ends, and leaves only the placed shards on the servers.
//!
//! A mutation test verifies that these checks detect deliberately injected protocol bugs.

#![allow(clippy::unwrap_used, clippy::wildcard_enum_match_arm)]

mod bugs;
mod catalog_loss;
mod clients;
mod scenario;
mod servers;
mod target;
mod world;

use bugs::MoveBug;
use scenario::Scenario;
use world::{MoveWorld, STUCK_PREFIX};

const DEFAULT_SEED_COUNT: u64 = 1_000;
/// The number of seeds to search for a run that exposes an injected bug.
const MAX_SEEDS_PER_BUG: u64 = 50_000;

#[test]
fn random_faults_lose_no_write_and_job_terminates() {
    let runs = seed_count().div_ceil(Scenario::ALL.len() as u64);

    for (offset, scenario) in (0..).zip(Scenario::ALL) {
        let mut completed = 0;
        for seed in (0..runs).map(|run| run * Scenario::ALL.len() as u64 + offset) {
            match run(seed, None) {
                Ok(has_switched) => completed += u64::from(has_switched),
                Err(error) => panic!("seed {seed} ({scenario:?}): {error}"),
            }
        }

        // Guard against a vacuous pass: both outcomes must have occurred often enough.
        assert!(completed > runs / 4 && runs - completed > runs / 50, "{scenario:?}: {completed} of {runs} completed");
    }
}

/// Each bug must violate a safety check. A job that merely never finishes does not count.
#[test]
fn every_injected_bug_is_detected() {
    let mut undetected = Vec::new();
    for bug in MoveBug::ALL {
        let safety_violation = |seed| run(seed, Some(bug)).err().filter(|error| !error.starts_with(STUCK_PREFIX));
        let found =
            (0..MAX_SEEDS_PER_BUG.max(seed_count())).find_map(|seed| safety_violation(seed).map(|error| (seed, error)));
        match found {
            Some((seed, error)) => println!("{bug:?}: seed {seed}: {error}"),
            None => undetected.push(bug),
        }
    }

    assert!(undetected.is_empty(), "{undetected:?}");
}

/// Runs the seed's scenario, and returns true if its job switched.
fn run(seed: u64, bug: Option<MoveBug>) -> Result<bool, String> {
    MoveWorld::new(seed, bug).run(Scenario::ALL[(seed % Scenario::ALL.len() as u64) as usize])
}

fn seed_count() -> u64 {
    std::env::var("ATOLL_SEEDS").ok().and_then(|text| text.parse().ok()).unwrap_or(DEFAULT_SEED_COUNT)
}
