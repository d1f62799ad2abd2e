//! A soak test of one cluster with all features in use: 3 coordinators, 2 groups of 3 workers, TLS, API
//! keys and archiving.
//!
//! Each round of a seeded `schedule` overlaps a job with a fault. The tenants' `clients` run throughout, and
//! compare every search with a `model`. The run ends with a restore, and draws a `chart`.

mod chart;
mod clients;
mod injection;
mod model;
mod resources;
mod scenario;
mod schedule;

use scenario::Soak;
use std::path::PathBuf;
use std::process::ExitCode;

const MAX_PRINTED_PROBLEMS: usize = 20;

/// The options of `faults soak`.
#[derive(Debug, clap::Args)]
pub struct Options {
    /// The seed of the schedule and of the clients
    #[arg(long, default_value_t = 1)]
    seed: u32,
    /// Start rounds for this many minutes. With 0, run one round
    #[arg(long, default_value_t = 60)]
    minutes: u64,
    /// The number of entries with 768 dimensions. The default needs an optimized build
    #[arg(long, default_value_t = 200_000)]
    rows: usize,
    /// The SVG file for the chart of latency, errors, memory and faults
    #[arg(long, default_value = "soak.svg")]
    chart: PathBuf,
    /// Plant this defect instead of injecting faults, and succeed only if it is detected
    #[arg(long)]
    plant: Option<Defect>,
}

/// A defect with which the test proves that its checks work.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum Defect {
    /// Acknowledged entries vanish
    LostWrite,
    /// The indexes no longer receive updates
    StaleIndex,
}

/// Runs the test, and prints a line for each round.
pub async fn run(options: &Options) -> ExitCode {
    let soak = Box::pin(Soak::start(options)).await;
    let problems = Box::pin(soak.run(options)).await;

    for problem in problems.iter().take(MAX_PRINTED_PROBLEMS) {
        println!("PROBLEM {problem}");
    }

    let has_passed = match options.plant {
        None => problems.is_empty(),
        Some(Defect::LostWrite) => problems.iter().any(|problem| problem.starts_with(model::LOST_ENTRY)),
        Some(Defect::StaleIndex) => problems.iter().any(|problem| problem.starts_with(model::MISSED_ENTRY)),
    };
    println!("{} with {} problems", if has_passed { "passed" } else { "FAILED" }, problems.len());

    if has_passed { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}
