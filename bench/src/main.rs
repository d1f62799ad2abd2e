//! `atoll-bench` compares Atoll's throughput, latency and recall with those of pgvector, Citus and Qdrant.
//! See `docs/how-to/benchmark.md`.
//!
//! Each module imports only the modules below it:
//!
//! - `run`: the steps of a run.
//! - `args`: the command line.
//! - `measure`: exact results, the tuning of settings, and interleaved rounds of load.
//! - `report`: raw results, tables and plots.
//! - `systems`, `servers`: the clients of the systems under test, and the servers that a run starts.
//! - `workload`: the searches and upserts.
//! - `corpus`: the rows and queries.

mod args;
mod corpus;
mod measure;
mod report;
mod run;
mod servers;
mod systems;
mod workload;

use clap::Parser;
use std::process::ExitCode;

#[tokio::main(flavor = "current_thread")]
async fn main() -> ExitCode {
    match Box::pin(run::run(args::Args::parse())).await {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::FAILURE
        }
    }
}
