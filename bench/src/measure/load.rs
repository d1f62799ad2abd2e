//! Load generation: closed-loop clients and fixed-rate background writers, all on one thread.

use crate::systems::LoadClient;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use hdrhistogram::Histogram;
use rustix::time::{ClockId, clock_gettime};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::{Instant, sleep, sleep_until};

/// Pause after a failed operation, so that a client does not spin when requests fail immediately.
const ERROR_RETRY_DELAY: Duration = Duration::from_millis(10);

/// Numbers the operations of a workload. It outlives a round, so rounds run different operations.
#[derive(Debug, Default)]
pub(super) struct Sequence(Cell<usize>);

impl Sequence {
    /// Returns the next unused number.
    pub(super) fn next(&self) -> usize {
        self.0.replace(self.0.get() + 1)
    }
}

/// The outcome of one period of load.
pub(super) struct Sample {
    /// Latencies of successful operations.
    pub(super) latencies_us: Histogram<u64>,
    /// Failed operations by error code.
    pub(super) errors: BTreeMap<String, u64>,
    pub(super) elapsed: Duration,
    /// CPU time of the benchmark process.
    pub(super) client_cpu: Duration,
}

impl Sample {
    /// Returns the successful operations per second.
    pub(super) fn throughput(&self) -> f64 {
        self.latencies_us.len() as f64 / self.elapsed.as_secs_f64().max(f64::MIN_POSITIVE)
    }
}

/// Returns an empty latency histogram with three significant digits.
pub(super) fn histogram() -> Histogram<u64> {
    Histogram::new(3).expect("3 is a valid precision")
}

/// Starts operations for `duration`, then waits for those in flight.
///
/// Without `rate_per_second` each client sends continuously. With it the clients share a fixed
/// schedule, and catch up after a delay.
pub(super) async fn run(
    clients: &mut [Box<dyn LoadClient + '_>],
    sequence: &Sequence,
    duration: Duration,
    rate_per_second: Option<u32>,
) -> Sample {
    let started = Instant::now();
    let cpu_before = cpu_time();
    let deadline = started + duration;

    let latencies_us = RefCell::new(histogram());
    let errors = RefCell::new(BTreeMap::new());
    let slots = Sequence::default();
    let run_client = async |client: &mut dyn LoadClient| {
        while Instant::now() < deadline {
            if let Some(rate) = rate_per_second {
                let due = started + Duration::from_secs_f64(slots.next() as f64 / f64::from(rate));
                sleep_until(due.min(deadline)).await;
                if due >= deadline {
                    return;
                }
            }

            let sent = Instant::now();
            match client.execute(sequence.next()).await {
                Ok(_) => *latencies_us.borrow_mut() += sent.elapsed().as_micros() as u64,
                Err(code) => {
                    *errors.borrow_mut().entry(code).or_default() += 1;
                    sleep(ERROR_RETRY_DELAY).await;
                }
            }
        }
    };
    clients.iter_mut().map(|client| run_client(client.as_mut())).collect::<FuturesUnordered<_>>().count().await;

    Sample {
        latencies_us: latencies_us.into_inner(),
        errors: errors.into_inner(),
        elapsed: started.elapsed(),
        client_cpu: cpu_time().saturating_sub(cpu_before),
    }
}

fn cpu_time() -> Duration {
    clock_gettime(ClockId::ProcessCPUTime).try_into().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Takes 10 ms per operation and fails the first.
    struct SlowClient;

    #[async_trait::async_trait(?Send)]
    impl LoadClient for SlowClient {
        async fn execute(&mut self, sequence: usize) -> Result<Vec<String>, String> {
            sleep(Duration::from_millis(10)).await;
            if sequence == 0 { Err("overloaded".to_owned()) } else { Ok(Vec::new()) }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn closed_loop_counts_only_successes() {
        let sample =
            run(&mut [Box::new(SlowClient), Box::new(SlowClient)], &Sequence::default(), Duration::from_secs(1), None)
                .await;
        // Of 2 × 100 slots of 10 ms, the failure takes one and its retry delay another.
        assert_eq!((sample.latencies_us.len(), sample.errors["overloaded"]), (198, 1));
        assert_eq!(sample.throughput(), 198.0);
    }

    #[tokio::test(start_paused = true)]
    async fn fixed_rate_is_shared_by_all_clients() {
        let sample = run(
            &mut [Box::new(SlowClient), Box::new(SlowClient)],
            &Sequence::default(),
            Duration::from_secs(1),
            Some(50),
        )
        .await;
        assert_eq!(sample.latencies_us.len() + sample.errors["overloaded"], 50);
    }
}
