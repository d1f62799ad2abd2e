//! Hedged requests (Dean and Barroso, "The Tail at Scale"): if an attempt is slow or fails, start
//! the next one and use the first success.

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use std::time::Duration;
use tokio::time::timeout;

/// The delays after which another attempt may start.
#[derive(Debug, Clone, Copy)]
pub(crate) struct HedgeDelays {
    /// The delay before the early hedge, which happens at most once. `None`, or a delay of at least
    /// `stall_timeout`, disables the early hedge.
    pub(super) hedge_delay: Option<Duration>,
    /// The delay before each further hedge. After this long, the running attempts are considered
    /// stalled.
    pub(super) stall_timeout: Duration,
}

/// Runs `attempts` in order and returns the first success, dropping those that are still in flight.
///
/// The next attempt starts when one fails, or when a delay elapses and `may_hedge` returns true.
/// Its argument is true for `hedge_delay` and false for `stall_timeout`.
///
/// # Errors
///
/// Returns all failures, in the order in which they occurred, if no attempt succeeds.
pub(super) async fn hedged_request<T, E, F: Future<Output = Result<T, E>>>(
    attempts: impl IntoIterator<Item = F>,
    delays: HedgeDelays,
    mut may_hedge: impl FnMut(bool) -> bool,
) -> Result<T, Vec<E>> {
    let mut attempts = attempts.into_iter().peekable();
    let mut failures = Vec::new();
    let mut in_flight: FuturesUnordered<F> = attempts.next().into_iter().collect();
    let mut hedge_delay = delays.hedge_delay.filter(|hedge_delay| *hedge_delay < delays.stall_timeout);

    loop {
        let delay = hedge_delay.unwrap_or(delays.stall_timeout);
        let finished = match attempts.peek() {
            Some(_) => timeout(delay, in_flight.next()).await,
            None => Ok(in_flight.next().await),
        };

        let start_next = match finished {
            Ok(Some(Ok(response))) => return Ok(response),
            Ok(Some(Err(failure))) => {
                failures.push(failure);
                true
            }
            Ok(None) => return Err(failures),
            Err(_) => may_hedge(hedge_delay.take().is_some()),
        };
        if start_next {
            in_flight.extend(attempts.next());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::atomic::{AtomicUsize, Ordering};
    use tokio::time::{Instant, sleep};

    const HEDGE_DELAY: Duration = Duration::from_millis(10);
    const STALL_TIMEOUT: Duration = Duration::from_millis(500);
    const NEVER: Duration = Duration::from_hours(1);

    /// An attempt's duration in milliseconds, and its result.
    type ScriptedAttempt = (u64, Result<&'static str, &'static str>);

    /// Returns the result, the elapsed milliseconds and the number of attempts that were created.
    /// `may_hedge` applies only to the early hedge.
    async fn run(
        script: &[ScriptedAttempt],
        may_hedge: bool,
    ) -> (Result<&'static str, Vec<&'static str>>, u128, usize) {
        let started = Instant::now();
        let created = AtomicUsize::new(0);
        let attempts = script.iter().map(|(ms, outcome)| {
            created.fetch_add(1, Ordering::Relaxed);
            async move {
                sleep(Duration::from_millis(*ms)).await;
                *outcome
            }
        });
        let result = hedged_request(
            attempts,
            HedgeDelays { hedge_delay: Some(HEDGE_DELAY), stall_timeout: STALL_TIMEOUT },
            |is_early_hedge| may_hedge || !is_early_hedge,
        )
        .await;
        (result, started.elapsed().as_millis(), created.load(Ordering::Relaxed))
    }

    #[tokio::test(start_paused = true)]
    async fn timely_response_is_not_hedged() {
        // Peeking creates one more attempt than is started.
        assert_eq!(run(&[(9, Ok("a")), (0, Ok("b")), (0, Ok("c"))], true).await, (Ok("a"), 9, 2));
    }

    #[tokio::test(start_paused = true)]
    async fn slow_attempt_is_hedged_and_first_response_wins() {
        assert_eq!(run(&[(100, Ok("a")), (3, Ok("b")), (0, Ok("c"))], true).await.0, Ok("b"));
        assert_eq!(run(&[(12, Ok("a")), (30, Ok("b"))], true).await, (Ok("a"), 12, 2));
        let (result, ms, _) = run(&[(100, Ok("a")), (3, Ok("b"))], false).await;
        assert_eq!((result, ms), (Ok("a"), 100), "hedging was not permitted");
    }

    #[tokio::test(start_paused = true)]
    async fn stalled_attempt_is_hedged_even_without_budget() {
        let never = NEVER.as_millis() as u64;
        let (result, ms, _) = run(&[(never, Ok("a")), (never, Ok("b")), (3, Ok("c"))], true).await;
        assert_eq!((result, ms), (Ok("c"), 10 + 500 + 3));
        let (result, ms, _) = run(&[(never, Ok("a")), (3, Ok("b"))], false).await;
        assert_eq!((result, ms), (Ok("b"), 10 + 500 + 3));
    }

    #[tokio::test(start_paused = true)]
    async fn failure_starts_next_attempt_immediately() {
        assert_eq!(run(&[(1, Err("a")), (1, Err("b")), (1, Ok("c"))], false).await.0, Ok("c"));
        assert_eq!(run(&[(1, Err("a")), (1, Err("b"))], false).await, (Err(vec!["a", "b"]), 2, 2));
        let (result, ms, _) = run(&[(30, Err("a")), (100, Ok("b"))], true).await;
        assert_eq!((result, ms), (Ok("b"), 110), "an attempt in flight must continue after another fails");
    }

    #[tokio::test(start_paused = true)]
    async fn no_attempts_yields_empty_failure_list() {
        assert_eq!(run(&[], true).await.0, Err(vec![]));
    }
}
