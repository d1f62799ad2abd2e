//! Deterministic simulation of one worker's [`Schedule`](super::Schedule). A seed determines the
//! whole run.
//!
//! Clients of several accounts take nested permits as the coordinator does. They time out, are
//! rejected, and disconnect just after a grant. After each event, the oracle checks that:
//!
//! - no limit is exceeded, and only a full queue rejects a request;
//! - no grant is lost: a request within its share does not wait while a permit is free;
//! - each account's requests are served in the order of their arrival;
//! - no request starves: once it is within its share, no later arrival is served before it.
//!
//! Each run must also end without a deadlock, and leave no state. Further runs measure how much a
//! flood delays another key, and verify that plain first-in, first-out queues fail that test.

#![allow(clippy::unwrap_used)]

mod oracle;
mod world;

use super::WorkClass::{AgentCall, Backup, Connection, FallbackScan, LockWait, RowWait, Statement};
use super::{Account, Claimant, ClassLimits, WorkClass, WorkerSize};
use atoll_proto::api::api_key::KeyId;
use world::{Behavior, Outcomes, Rng, World};

const DEFAULT_SEED_COUNT: u64 = 1_000;
/// A run with a flood has many more events, so it uses only 1 of this many seeds.
const SEEDS_PER_FLOOD: u64 = 50;
/// A flood may multiply the 99th percentile of another key's latency by at most this factor.
const MAX_SLOWDOWN: u64 = 3;

/// The permits that each kind of request takes, in order.
const REQUESTS: [&[WorkClass]; 8] = [
    &[Statement, Connection],
    &[Backup, Connection],
    &[FallbackScan, Statement, Connection],
    &[AgentCall],
    &[Connection],
    &[LockWait, Connection],
    &[RowWait, LockWait, Connection],
    &[RowWait, Statement, Connection],
];
/// The first 3 kinds are those with which a key can flood the pool.
const FLOOD_REQUESTS: &[&[WorkClass]] = REQUESTS.split_at(3).0;

#[test]
fn random_requests_keep_all_invariants() {
    let mut total = Outcomes::default();
    for seed in 0..seed_count() {
        let outcomes = run_random_requests(seed).unwrap_or_else(|error| panic!("seed {seed}: {error}"));
        total.latencies_ms.extend(outcomes.iter().flat_map(|client| &client.latencies_ms));
        total.rejected += outcomes.iter().map(|client| client.rejected).sum::<usize>();
        total.timed_out += outcomes.iter().map(|client| client.timed_out).sum::<usize>();
        total.dropped_after_grant += outcomes.iter().map(|client| client.dropped_after_grant).sum::<usize>();
    }

    // Guard against a vacuous pass: each outcome must have occurred often enough.
    let counts = [total.latencies_ms.len(), total.rejected, total.timed_out, total.dropped_after_grant];
    assert!(counts.iter().all(|count| *count as u64 >= seed_count()), "{counts:?}");
}

#[test]
fn flood_delays_another_key_by_a_bounded_factor() {
    for seed in 0..seed_count().div_ceil(SEEDS_PER_FLOOD) {
        for classes in FLOOD_REQUESTS {
            let alone_ms = quiet_p99_ms(seed, classes, 0, |limits| limits);
            let flooded_ms = quiet_p99_ms(seed, classes, 64, |limits| limits);

            assert!(flooded_ms <= alone_ms * MAX_SLOWDOWN, "seed {seed}, {classes:?}: {alone_ms} to {flooded_ms} ms");
        }
    }
}

#[test]
fn flood_exceeds_the_bound_without_shares() {
    let without_shares = |limits| ClassLimits { share: None, ..limits };

    for classes in FLOOD_REQUESTS {
        let alone_ms = quiet_p99_ms(0, classes, 0, without_shares);
        let flooded_ms = quiet_p99_ms(0, classes, 64, without_shares);

        assert!(flooded_ms > alone_ms * MAX_SLOWDOWN, "{classes:?}: {alone_ms} to {flooded_ms} ms");
    }
}

fn run_random_requests(seed: u64) -> Result<Vec<Outcomes>, String> {
    let mut rng = Rng::new(seed);
    let size = WorkerSize { connections: rng.size(2, 7), cpus: rng.size(1, 8), max_waiters: rng.size(1, 8) };
    let key_count = rng.between(1, 4);

    // Fewer kinds of requests make longer queues.
    let kinds: Vec<&[WorkClass]> = (0..rng.size(1, 5)).map(|_| REQUESTS[rng.size(0, REQUESTS.len() - 1)]).collect();

    let mut behaviors = Vec::new();
    for _ in 0..rng.size(4, 32) {
        let key = (!rng.one_in(8)).then(|| rng.between(1, key_count));

        behaviors.push(Behavior {
            claimant: Claimant { has_peers: rng.one_in(2), ..claimant(key) },
            classes: kinds[rng.size(0, kinds.len() - 1)],
            // A late start changes the other keys' shares while they hold permits.
            start_ms: key.unwrap_or(0) * rng.between(0, 50),
            max_pause_ms: rng.between(1, 60),
            timeout_ms: rng.one_in(2).then(|| rng.between(1, 80)),
            drops_grants: rng.one_in(2),
        });
    }

    World::new(&size.limits(), &behaviors, rng).run(300)
}

/// Returns the 99th percentile of the latency of a key that sends one request at a time, while
/// another key has `flood` requests in progress. The latency includes the work, because the wait
/// is 0 without a flood.
fn quiet_p99_ms(seed: u64, classes: &'static [WorkClass], flood: usize, policy: fn(ClassLimits) -> ClassLimits) -> u64 {
    let mut rng = Rng::new(seed);
    let cpus = rng.size(1, 4);
    let size = WorkerSize { connections: cpus * 2 + 1, cpus, max_waiters: 256 };
    let limits = size.limits().map(|(class, limits)| (class, policy(limits)));

    let behavior = |key, start_ms, max_pause_ms| Behavior {
        claimant: claimant(Some(key)),
        classes,
        start_ms,
        max_pause_ms,
        timeout_ms: None,
        drops_grants: false,
    };
    let mut behaviors = vec![behavior(1, 100, 10)];
    behaviors.resize(1 + flood, behavior(2, 0, 1));

    let outcomes = World::new(&limits, &behaviors, rng).run(5_000);
    let mut latencies_ms = outcomes.unwrap_or_else(|error| panic!("seed {seed}: {error}")).swap_remove(0).latencies_ms;
    latencies_ms.sort_unstable();
    latencies_ms[latencies_ms.len() * 99 / 100]
}

fn claimant(key: Option<u64>) -> Claimant {
    let account = Account { key: key.map(KeyId::from_u64), is_admin_route: false };
    Claimant { account, is_admin: false, has_peers: true }
}

fn seed_count() -> u64 {
    std::env::var("ATOLL_SEEDS").ok().and_then(|text| text.parse().ok()).unwrap_or(DEFAULT_SEED_COUNT)
}
