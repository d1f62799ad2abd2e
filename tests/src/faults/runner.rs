//! Runs fault cases in sequence, and replaces the cluster after a failure.

use super::harness::Harness;
use super::report::CaseReport;
use futures::FutureExt;
use std::fmt::Display;
use std::panic::AssertUnwindSafe;
use std::process::ExitCode;
use std::time::{Duration, Instant};

/// The exit status if no case failed, but this machine could not run some.
const EXIT_NOT_RUN: u8 = 77;

/// A family of fault cases, with a running cluster that is prepared for them.
///
/// `run` and `finish` may panic. The runner counts that as a failure and continues.
pub(super) trait Scenario: Sized {
    type Case: Copy + Display;

    /// Starts a cluster that can run `first_case`.
    async fn start(first_case: Self::Case) -> Self;

    /// Returns false if a case needs a new cluster.
    fn can_run(&self, _case: Self::Case) -> bool {
        true
    }

    fn harness(&mut self) -> &mut Harness;

    /// Returns the reason why this machine cannot run a case, if there is one.
    fn skip_reason(&self, _case: Self::Case) -> Option<String> {
        None
    }

    async fn run(&mut self, case: Self::Case) -> CaseReport;

    /// Runs the checks that span all cases so far, and returns their failures.
    async fn final_check(&self) -> Vec<String> {
        Vec::new()
    }

    /// Stops the cluster and checks its logs.
    async fn finish(self);
}

pub(super) struct RunOptions {
    /// The number of times that each case runs.
    pub(super) rounds: u32,
    /// Cases that have not started by this time fail.
    pub(super) time_limit: Option<Duration>,
    /// Prints the case reports to standard error, which keeps standard output free for JSON.
    pub(super) report_to_stderr: bool,
}

#[derive(Default)]
pub(super) struct RunResult {
    pub(super) reports: Vec<CaseReport>,
    failures: Vec<String>,
    skipped: Vec<String>,
    elapsed: Duration,
}

/// Runs all rounds, and prints one report for each case.
pub(super) async fn run<S: Scenario>(cases: &[S::Case], options: &RunOptions) -> RunResult {
    let started = Instant::now();
    let mut result = RunResult::default();
    let mut reusable: Option<S> = None;
    for round in 1..=options.rounds {
        for &case in cases {
            if options.time_limit.is_some_and(|limit| started.elapsed() >= limit) {
                result.failures.push(format!("{case}: no time was left for round {round}"));
                continue;
            }
            if let Some(scenario) = reusable.take_if(|scenario| !scenario.can_run(case)) {
                result.failures.extend(Box::pin(shut_down(scenario)).await);
            }
            let mut scenario = match reusable.take() {
                Some(scenario) => scenario,
                None => Box::pin(S::start(case)).await,
            };
            if let Some(reason) = scenario.skip_reason(case) {
                result.skipped.extend((round == 1).then(|| format!("{case}: {reason}")));
                reusable = Some(scenario);
                continue;
            }
            // After a panic, dropping the scenario kills its cluster and prints the logs' tails.
            let Ok(report) = AssertUnwindSafe(Box::pin(scenario.run(case))).catch_unwind().await else {
                options.print(&format!("{round} {case} FAILED, see the panic above"));
                result.failures.push(format!("{case}: panicked in round {round}"));
                continue;
            };
            options.print(&format!("{round} {report}"));
            if report.passed() {
                reusable = Some(scenario);
            } else {
                result.failures.push(format!("{case}: see round {round}"));
                scenario.harness().cluster.keep_directory();
                result.failures.extend(Box::pin(shut_down(scenario)).await);
            }
            result.reports.push(report);
        }
    }
    if let Some(scenario) = reusable {
        result.failures.extend(Box::pin(shut_down(scenario)).await);
    }
    result.elapsed = started.elapsed();
    result
}

/// Returns the failures of the final check and of the shutdown.
async fn shut_down(scenario: impl Scenario) -> Vec<String> {
    let failures = scenario.final_check().await.into_iter();
    let mut failures: Vec<String> = failures.map(|failure| format!("final check: {failure}")).collect();
    if AssertUnwindSafe(scenario.finish()).catch_unwind().await.is_err() {
        failures.push("the shutdown or the log check failed, see the panic above".to_owned());
    }
    failures
}

impl RunOptions {
    fn print(&self, line: &str) {
        if self.report_to_stderr { eprintln!("{line}") } else { println!("{line}") }
    }
}

impl RunResult {
    /// Prints the failures, the totals and the skipped cases, and returns the exit code.
    pub(super) fn conclude(&self) -> ExitCode {
        self.failures.iter().for_each(|failure| eprintln!("failed: {failure}"));
        let (completed, failures) = (self.reports.len(), self.failures.len());
        eprintln!("{completed} cases completed in {:.0} s, {failures} failures", self.elapsed.as_secs_f32());
        self.skipped.iter().for_each(|skipped| eprintln!("not run: {skipped}"));

        if !self.failures.is_empty() {
            return ExitCode::FAILURE;
        }
        if self.skipped.is_empty() { ExitCode::SUCCESS } else { ExitCode::from(EXIT_NOT_RUN) }
    }
}
