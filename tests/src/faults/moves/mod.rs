//! Fault cases for shard moves and resharding jobs: at each moment of a job, one process that it
//! needs is killed or stopped, or the job is cancelled. One more case corrupts the copy.

mod case;
mod expected;
mod placement;
mod scenario;
mod verify;

pub(super) use scenario::EXPECTED_LOG_LINES;

use super::injectors::processes::ProcessFault;
use super::runner::{self, RunOptions};
use case::{Action, JobKind, Moment, MoveCase, Victim};
use scenario::MoveScenario;
use std::process::ExitCode;

/// The options of `faults moves`. Each list is separated by commas.
#[derive(Debug, clap::Args)]
pub struct Options {
    /// Run the cases of these kinds of jobs
    #[arg(long, value_enum, value_delimiter = ',', default_value = "move")]
    kind: Vec<JobKind>,
    /// Run only one moment of each phase, which omits 4 of the 5 moments in the cutover
    #[arg(long, conflicts_with = "moment")]
    one_per_phase: bool,
    /// Run only the cases at these moments of the job
    #[arg(long, value_enum, value_delimiter = ',')]
    moment: Vec<Moment>,
    /// Run only the cases that hit these processes
    #[arg(long, value_enum, value_delimiter = ',')]
    victim: Vec<Victim>,
    /// Run only the cases with these faults
    #[arg(long, value_enum, value_delimiter = ',')]
    fault: Vec<ProcessFault>,
    /// Run only the cases that hit no process: cancelled moves and a corrupted copy
    #[arg(long, conflicts_with_all = ["victim", "fault"])]
    no_victim: bool,
    /// List the cases without running them
    #[arg(long)]
    list: bool,
}

/// Runs each selected case once.
pub async fn run(options: &Options) -> ExitCode {
    let all = options.kind.iter().copied().flat_map(MoveCase::all);
    let cases: Vec<MoveCase> = all.filter(|case| options.selects(*case)).collect();
    if options.list {
        cases.iter().for_each(|case| println!("{case}"));
        return ExitCode::SUCCESS;
    }
    if cases.is_empty() {
        eprintln!("no case matches these options: see --list");
        return ExitCode::FAILURE;
    }
    let run_options = RunOptions { rounds: 1, time_limit: None, report_to_stderr: false };
    runner::run::<MoveScenario>(&cases, &run_options).await.conclude()
}

impl Options {
    fn selects(&self, case: MoveCase) -> bool {
        let selects_action = match case.action {
            Action::Inject(victim, fault) => {
                !self.no_victim
                    && (self.victim.is_empty() || self.victim.contains(&victim))
                    && (self.fault.is_empty() || self.fault.contains(&fault))
            }
            Action::Cancel | Action::CorruptCopy => self.victim.is_empty() && self.fault.is_empty(),
        };
        let is_omitted = self.one_per_phase && case.moment.is_in_cutover() && case.moment != Moment::Retired;
        selects_action && !is_omitted && (self.moment.is_empty() || self.moment.contains(&case.moment))
    }
}
