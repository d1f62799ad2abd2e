//! `atoll import --follow`: runs one `session` after another until a signal or a fatal error.

mod late_writes;
mod session;

use super::Job;
use super::error::FollowError;
use super::progress::{Counts, Progress, Stage, Status, to_json};
use crate::commands::signals::ShutdownSignals;
use crate::output::{format_bytes, print_stderr};
use atoll_common::backoff::Backoff;
use atoll_proto::error_chain;
use late_writes::LateWrites;
use session::Session;
use std::time::{Duration, Instant};

const MIN_RETRY_DELAY: Duration = Duration::from_millis(250);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(10);
const STATUS_INTERVAL: Duration = Duration::from_secs(5);
/// The interval between status lines while nothing changes.
const IDLE_STATUS_INTERVAL: Duration = Duration::from_secs(60);

/// The state that outlives a connection.
struct Follower<'a> {
    job: &'a Job<'a>,
    progress: Progress,
    late_writes: LateWrites,
    backoff: Backoff,
    /// Whether both sides have responded once, and the table has passed its checks.
    has_connected: bool,
    /// Whether `--restart` is set, and has not been saved at the source yet.
    must_restart: bool,
    /// The slot's name, once the source may have it.
    slot_name: Option<String>,
    /// The WAL that the slot retained at the last check.
    retained_bytes: u64,
    /// The longest time from a commit to its acknowledgement since the last status line.
    lag: Duration,
    last_status: Option<PrintedStatus>,
}

struct PrintedStatus {
    at: Instant,
    stage: Stage,
    counts: Counts,
}

/// Follows the table until a signal stops the command, which counts as success.
pub(super) async fn run(job: &Job<'_>) -> Result<(), FollowError> {
    let mut signals = ShutdownSignals::listen()?;
    let mut follower = Follower {
        job,
        progress: Progress::new(job.import.rejects, true)?,
        late_writes: LateWrites::new(Instant::now()),
        backoff: Backoff::new(MIN_RETRY_DELAY, MAX_RETRY_DELAY),
        has_connected: false,
        must_restart: job.import.restart,
        slot_name: None,
        retained_bytes: 0,
        lag: Duration::ZERO,
        last_status: None,
    };

    // The protocol tolerates a crash at any point, so a signal needs no cleanup.
    let result = tokio::select! {
        error = Box::pin(follower.follow()) => Err(error),
        () = signals.recv() => Ok(()),
    };

    if let Some(slot) = &follower.slot_name {
        print_stderr(format_args!(
            "stopped; the source retains WAL for the slot {slot} until you run this command again, or with \
             --unfollow in place of --follow"
        ));
    }
    result
}

impl Follower<'_> {
    /// Reconnects after transient errors. The first connection is not retried, so that a wrong URL or
    /// password fails at once.
    async fn follow(&mut self) -> FollowError {
        loop {
            let error = match Box::pin(Session::open(self)).await {
                Ok(session) => {
                    let Err(error) = Box::pin(session.run(self)).await;
                    error
                }
                Err(error) => error,
            };

            let cause = match error {
                FollowError::Transient(cause) if self.has_connected => error_chain(&cause),
                FollowError::Transient(_) | FollowError::Fatal(_) => return error,
            };

            let delay = self.backoff.next_delay();
            let retained = format_bytes(self.retained_bytes);
            print_stderr(format_args!(
                "warning: {cause}; retrying in {:.1} s; the slot retains {retained} of WAL",
                delay.as_secs_f64()
            ));
            tokio::time::sleep(delay).await;
        }
    }

    fn is_status_due(&self, stage: Stage) -> bool {
        let Some(last) = &self.last_status else { return true };
        let interval = if last.counts == self.progress.counts { IDLE_STATUS_INTERVAL } else { STATUS_INTERVAL };
        last.stage != stage || last.at.elapsed() >= interval
    }

    fn print_status(&mut self, status: &Status) -> Result<(), FollowError> {
        self.last_status = Some(PrintedStatus { at: Instant::now(), stage: status.stage, counts: status.counts });
        self.retained_bytes = status.retained_wal_bytes;
        self.lag = Duration::ZERO;

        let output = self.job.output;
        Ok(output.print_line(if output.json { to_json(status) } else { status.to_string() })?)
    }
}
