//! Fault cases for a replicated group: its members and the leading coordinator are killed, stopped,
//! partitioned and restarted.

mod case;
mod group;
mod rolling_restart;
mod scenario;

pub(super) use scenario::EXPECTED_LOG_LINES;

use super::runner::{self, RunOptions};
use super::summary::CaseSummary;
use case::FailoverCase;
use scenario::FailoverScenario;
use serde_json::Value;
use std::process::ExitCode;
use std::time::Duration;

/// The options of `faults failover`.
#[derive(Debug, clap::Args)]
pub struct Options {
    /// Run each case this many times
    #[arg(long, default_value_t = 5)]
    rounds: u32,
    /// Run only the cases with these names, separated by commas (see --list)
    #[arg(long, value_delimiter = ',')]
    only: Vec<String>,
    /// Fail the cases that have not started after this many minutes
    #[arg(long, default_value_t = 25)]
    minutes: u64,
    /// List the cases without running them
    #[arg(long)]
    list: bool,
    /// Print the summary as JSON, and the individual reports to standard error
    #[arg(long)]
    json: bool,
}

/// Runs the selected cases, and prints a summary of each.
pub async fn run(options: &Options) -> ExitCode {
    let mut cases = FailoverCase::all();
    if let Some(name) = options.only.iter().find(|name| !cases.iter().any(|case| case.to_string() == **name)) {
        eprintln!("unknown case {name}: see --list");
        return ExitCode::from(2);
    }
    cases.retain(|case| options.only.is_empty() || options.only.contains(&case.to_string()));
    if options.list {
        cases.iter().for_each(|case| println!("{case}"));
        return ExitCode::SUCCESS;
    }
    let time_limit = Some(Duration::from_secs(60 * options.minutes));
    let run_options = RunOptions { rounds: options.rounds, time_limit, report_to_stderr: options.json };
    let result = runner::run::<FailoverScenario>(&cases, &run_options).await;

    let summarize = |case: &FailoverCase| CaseSummary::new(case.to_string(), case.gap_target(), &result.reports);
    let summaries: Vec<CaseSummary<'_>> = cases.iter().map(summarize).collect();
    if options.json {
        println!("{}", summaries.iter().map(CaseSummary::to_json).collect::<Value>());
    } else {
        summaries.iter().for_each(|summary| println!("{summary}"));
    }
    let missed = summaries.iter().filter(|summary| summary.misses_target()).count();
    eprintln!("{missed} cases missed their write gap target");
    result.conclude()
}
