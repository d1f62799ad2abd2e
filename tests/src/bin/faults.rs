//! Runs the fault suites against real processes. See [`cluster_tests::faults`].

use clap::Parser;
use cluster_tests::faults::injectors::network::{block_on, run_isolated};
use cluster_tests::faults::{failover, moves, partitions, soak};
use std::process::ExitCode;

/// Injects faults into a local cluster under load, and checks the clients' history
#[derive(Debug, Parser)]
enum Command {
    /// Kill or stop each process that a move or a resharding job needs, and cancel the job, at every step
    Moves(moves::Options),
    /// Kill, stop, partition and restart the members of a replicated group
    Failover(failover::Options),
    /// Drop packets on a seeded schedule, in a cluster of 2 groups that moves and splits shards (needs root)
    Partitions(partitions::Options),
    /// Overlap jobs and faults in a large cluster with all features, and then restore it (needs root and pgBackRest)
    Soak(soak::Options),
}

fn main() -> ExitCode {
    match Command::parse() {
        Command::Moves(options) => block_on(moves::run(&options)),
        Command::Failover(options) => run_isolated(async || failover::run(&options).await).unwrap_or_else(|reason| {
            eprintln!("the partition cases cannot run: {reason}");
            block_on(failover::run(&options))
        }),
        Command::Partitions(options) => require_isolation(async || partitions::run(&options).await),
        Command::Soak(options) => require_isolation(async || soak::run(&options).await),
    }
}

fn require_isolation(suite: impl AsyncFnOnce() -> ExitCode + Send) -> ExitCode {
    run_isolated(suite).unwrap_or_else(|reason| {
        eprintln!("the suite cannot run: {reason}");
        ExitCode::FAILURE
    })
}
