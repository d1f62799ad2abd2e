//! The `atoll` binary. It runs a coordinator (`atoll serve`) or a local development cluster
//! (`atoll dev`), and is the command-line client of a cluster's HTTP API.
//!
//! Each module imports only the modules below it:
//!
//! - `cli`: the top-level command line and its dispatch.
//! - `dev`: `atoll dev` and the sample data.
//! - `commands`: all other subcommands, and the shared options.
//! - `output`: tables, progress estimates and error reports.

mod cli;
mod commands;
mod dev;
mod output;
#[cfg(test)]
mod reference_tests;

use clap::Parser;
use cli::{Cli, Command};
use output::CliOutput;
use std::process::ExitCode;

/// Searches are 3 to 5 % faster with mimalloc than with the system allocator, because they make
/// small allocations of many sizes that other threads free.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    let Cli { connection, command } = Cli::parse();
    let output = CliOutput::detect(connection.json);

    let runtime = match build_runtime(matches!(command, Command::Serve(_))) {
        Ok(runtime) => runtime,
        Err(error) => {
            eprintln!("error: failed to start the async runtime: {error}");
            return ExitCode::FAILURE;
        }
    };

    let result = runtime.block_on(command.run(&connection, &output));
    // Do not wait for blocking tasks. A thread that is still reading a terminal or a pipe would
    // delay the exit indefinitely.
    runtime.shutdown_background();

    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            error.report(&output);
            error.exit_code()
        }
    }
}

/// Builds the Tokio runtime. A coordinator gets one thread per CPU, unless `TOKIO_WORKER_THREADS`
/// is set. Other commands run on a single thread.
fn build_runtime(is_server: bool) -> std::io::Result<tokio::runtime::Runtime> {
    let mut builder = if is_server {
        tokio::runtime::Builder::new_multi_thread()
    } else {
        tokio::runtime::Builder::new_current_thread()
    };
    builder.enable_all().build()
}
