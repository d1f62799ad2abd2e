//! Deterministic simulation of the failover protocol. A seed determines the whole run.
//!
//! The real decision functions of the leader, the catalog and the members run against a model of
//! PostgreSQL. Faults include stale leaders, crashes that lose unflushed WAL, wiped and restored
//! data directories, stalled disks, paused processes, coordinator outages, one-way and two-way
//! partitions, lost, duplicated and reordered messages, and clients with stale routing. An oracle
//! checks safety throughout. A mutation test verifies that the oracle detects deliberately injected
//! protocol bugs.
//!
//! In some runs, the catalog goes back in time, or an emptied worker founds the group again. In others, an
//! operator keeps changing the group's size.
//!
//! The model omits `AcceptLoss`, agent shutdown, unpromotable standbys and refused connections.

mod catalog_loss;
mod drivers;
mod faults;
mod oracle;
mod resizing;
mod servers;
mod streaming;
mod world;

use world::{FailoverBug, FailoverStats, FailoverWorld, STUCK_PREFIX};

/// The number of runs, unless `ATOLL_SEEDS` is set.
const DEFAULT_SEED_COUNT: u64 = 1_500;
/// The number of seeds to search for a run that exposes an injected bug.
const MAX_SEEDS_PER_BUG: u64 = 10_000;
/// Seeds that have exposed rarely triggered bugs. Trying them first saves about a minute. If they
/// stop working, the normal search follows.
const KNOWN_FAILING_SEEDS: [u64; 8] = [335, 477, 1_154, 1_259, 2_343, 3_308, 5_550, 8_997];

#[test]
fn random_faults_lose_no_acknowledged_write_and_group_recovers() {
    let mut stats = FailoverStats::default();
    for seed in 0..seed_count() {
        match FailoverWorld::new(seed, None).run() {
            Ok(run_stats) => stats.add(run_stats),
            Err(error) => panic!("seed {seed}: {error}"),
        }
    }
    println!("{} seeds: {stats:?}", seed_count());

    // Guard against a vacuous pass: each kind of event must have occurred often enough.
    let FailoverStats {
        acknowledged,
        in_doubt,
        failovers,
        hand_overs,
        isolations,
        standby_renewals,
        joins,
        leaves,
        wipes,
        nonce_records,
        restores,
        rewinds,
        catalog_restores,
        catalog_recoveries,
        unverified_fences,
        raised_quorums: _,
        lowered_quorums: _,
        removed_workers: _,
        max_recovery_ms: _,
        needs_operator,
    } = stats;

    let minimums = [(acknowledged, 50), (in_doubt, 5), (failovers, 1), (joins, 1), (standby_renewals, 1)];
    assert!(needs_operator <= seed_count() / 1_000, "{needs_operator}");
    assert!(nonce_records > seed_count() && restores > seed_count() / 20, "{nonce_records} {restores}");
    assert!(catalog_recoveries > seed_count() / 20, "{catalog_recoveries} of {catalog_restores}");
    assert!(unverified_fences > seed_count() / 200, "{unverified_fences}");
    assert!(leaves > seed_count() / 4 && isolations > seed_count() / 30, "{leaves} {isolations}");
    assert!(minimums.iter().all(|(count, per_seed)| *count > per_seed * seed_count()), "{minimums:?}");
    assert!(
        hand_overs > seed_count() / 10 && wipes > seed_count() / 10 && rewinds > seed_count() / 10,
        "{hand_overs} {wipes} {rewinds}"
    );
}

#[test]
fn resizing_under_random_faults_loses_no_acknowledged_write_and_completes() {
    let mut stats = FailoverStats::default();
    for seed in 0..seed_count() {
        match FailoverWorld::resizing(seed, None).run() {
            Ok(run_stats) => stats.add(run_stats),
            Err(error) => panic!("seed {seed}: {error}"),
        }
    }
    println!("{} seeds: {stats:?}", seed_count());

    // Guard against a vacuous pass.
    let counts = [stats.raised_quorums, stats.lowered_quorums, stats.removed_workers, stats.failovers];
    assert!(counts.iter().all(|count| *count > seed_count() / 10), "{counts:?}");
    assert!(stats.needs_operator <= seed_count() / 100, "{}", stats.needs_operator);
}

#[test]
fn every_injected_bug_is_detected() {
    let undetected = FailoverBug::ALL.into_iter().filter(|bug| !is_detected(*bug, FailoverWorld::new));
    assert_eq!(undetected.collect::<Vec<_>>(), []);
}

#[test]
fn every_injected_resizing_bug_is_detected() {
    let undetected = FailoverBug::RESIZING.into_iter().filter(|bug| !is_detected(*bug, FailoverWorld::resizing));
    assert_eq!(undetected.collect::<Vec<_>>(), []);
}

/// Returns true if some seed turns `bug` into a safety violation, such as a lost write or a second
/// primary. A failure to recover does not count.
fn is_detected(bug: FailoverBug, create_world: fn(u64, Option<FailoverBug>) -> FailoverWorld) -> bool {
    let safety_violation =
        |seed| create_world(seed, Some(bug)).run().err().filter(|error| !error.starts_with(STUCK_PREFIX));
    let mut candidate_seeds = KNOWN_FAILING_SEEDS.into_iter().chain(0..MAX_SEEDS_PER_BUG.max(seed_count()));
    let found = candidate_seeds.find_map(|seed| safety_violation(seed).map(|error| (seed, error)));
    if let Some((seed, error)) = &found {
        println!("{bug:?}: seed {seed}: {error}");
    }

    found.is_some()
}

fn seed_count() -> u64 {
    std::env::var("ATOLL_SEEDS").ok().and_then(|text| text.parse().ok()).unwrap_or(DEFAULT_SEED_COUNT)
}
