//! Runs the fault suites against real processes. See [`cluster_tests::faults`].

use clap::Parser;
use cluster_tests::faults::{failover, moves};
use std::process::ExitCode;

/// Injects faults into a local cluster under load, and checks the clients' history
#[derive(Debug, Parser)]
enum Command {
    /// Kill or stop each process that a move or a resharding job needs, and cancel the job, at every step
    Moves(moves::Options),
    /// Kill, stop, partition and restart the members of a replicated group
    Failover(failover::Options),
}

#[tokio::main(flavor = "multi_thread", worker_threads = 2)]
async fn main() -> ExitCode {
    match Command::parse() {
        Command::Moves(options) => moves::run(&options).await,
        Command::Failover(options) => failover::run(&options).await,
    }
}
