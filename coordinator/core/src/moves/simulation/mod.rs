//! Deterministic simulation of the move protocol. A seed determines the whole run.
//!
//! The real `next_step` and catalog run against a model of the two servers. Faults include stale
//! leaders, crashes that lose unflushed changes, lost, duplicated and reordered messages, and
//! writers with stale routing. The final state is checked against the acknowledged writes. A
//! mutation test verifies that this check detects deliberately injected protocol bugs.

mod servers;
mod world;

use world::{MoveBug, MoveWorld, STUCK_PREFIX};

const DEFAULT_SEED_COUNT: u64 = 2_000;
/// The number of seeds to search for a run that exposes an injected bug. Most need fewer than 100.
const MAX_SEEDS_PER_BUG: u64 = 50_000;

#[test]
fn random_faults_lose_no_write_and_move_terminates() {
    let (mut completed, mut rolled_back) = (0, 0);
    for seed in 0..seed_count() {
        match MoveWorld::new(seed, None).run() {
            Ok(true) => completed += 1,
            Ok(false) => rolled_back += 1,
            Err(error) => panic!("seed {seed}: {error}"),
        }
    }
    // Guard against a vacuous pass: both outcomes must have occurred often enough.
    assert!(
        completed > seed_count() / 4 && rolled_back > seed_count() / 20,
        "{completed} moves completed, {rolled_back} were rolled back"
    );
}

/// Each bug must cause an incorrect final state. A move that merely never finishes does not count.
#[test]
fn every_injected_bug_is_detected() {
    let mut undetected = Vec::new();
    for bug in MoveBug::ALL {
        let safety_violation =
            |seed| MoveWorld::new(seed, Some(bug)).run().err().filter(|error| !error.starts_with(STUCK_PREFIX));
        let found =
            (0..MAX_SEEDS_PER_BUG.max(seed_count())).find_map(|seed| safety_violation(seed).map(|error| (seed, error)));
        match found {
            Some((seed, error)) => println!("{bug:?}: seed {seed}: {error}"),
            None => undetected.push(bug),
        }
    }
    assert!(undetected.is_empty(), "{undetected:?}");
}

fn seed_count() -> u64 {
    std::env::var("ATOLL_SEEDS").ok().and_then(|text| text.parse().ok()).unwrap_or(DEFAULT_SEED_COUNT)
}
