//! A seeded schedule of network faults for 3 coordinators and 2 groups of 3 workers.
//!
//! Each case is one seed's sequence of faults, during which clients write and shards move and split.
//! The case then checks the clients' history, who was served, and what the health checks reported.

mod availability;
mod health;
mod jobs;
mod scenario;
mod schedule;

use super::runner::{self, RunOptions};
use scenario::{PartitionCase, PartitionScenario};
use schedule::Schedule;
use std::process::ExitCode;
use std::time::Duration;

/// The options of `faults partitions`.
#[derive(Debug, clap::Args)]
pub struct Options {
    /// The first case's seed. Each further case uses the next one
    #[arg(long, default_value_t = 1)]
    seed: u32,
    /// Run cases until their schedules add up to this many minutes. With 0, run one case
    #[arg(long, default_value_t = 30)]
    minutes: u64,
    /// The initial number of shards. Hundreds need a release build
    #[arg(long, default_value_t = 8)]
    shards: u16,
    /// List the cases without running them
    #[arg(long)]
    list: bool,
}

/// Runs the cases, and prints a report of each.
pub async fn run(options: &Options) -> ExitCode {
    let mut cases = Vec::new();
    let mut total = Duration::ZERO;
    while cases.is_empty() || total < Duration::from_secs(60 * options.minutes) {
        let seed = options.seed + cases.len() as u32;
        total += Schedule::generate(seed).duration();
        cases.push(PartitionCase { seed, shards: options.shards });
    }

    if options.list {
        cases.iter().for_each(|case| println!("{case}"));
        return ExitCode::SUCCESS;
    }

    let run_options = RunOptions { rounds: 1, time_limit: None, report_to_stderr: false };
    runner::run::<PartitionScenario>(&cases, &run_options).await.conclude()
}
