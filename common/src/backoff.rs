//! Exponential backoff with jitter, for loops that decide themselves whether to retry.

use backon::{BackoffBuilder, ExponentialBackoff, ExponentialBuilder};
use std::time::Duration;

/// An endless sequence of retry delays.
///
/// The delays start at `min` and double up to `max`. Each is shortened by a random amount of up to
/// half, so that clients that failed together do not retry together ("equal jitter" in Marc
/// Brooker, "Exponential Backoff and Jitter", 2015).
#[derive(Debug)]
pub struct Backoff {
    builder: ExponentialBuilder,
    delays: ExponentialBackoff,
    max: Duration,
}

impl Backoff {
    /// Creates a sequence whose delays never exceed `max`.
    pub fn new(min: Duration, max: Duration) -> Self {
        // backon's jitter adds up to 100 % to a delay, so the bounds are halved.
        let builder = ExponentialBuilder::new().with_min_delay(min.min(max) / 2).with_max_delay(max / 2);
        let builder = builder.with_jitter().without_max_times();
        Self { builder, delays: builder.build(), max }
    }

    /// Returns the delay before the next attempt.
    pub fn next_delay(&mut self) -> Duration {
        self.delays.next().map_or(self.max, |delay| delay.min(self.max))
    }

    /// Restarts the sequence at the shortest delay. Call this after a success.
    pub fn reset(&mut self) {
        self.delays = self.builder.build();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delays_double_up_to_the_maximum_and_restart_after_a_reset() {
        let mut backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(5));
        for _ in 0..2 {
            for upper_ms in [250, 500, 1_000, 2_000, 4_000, 5_000, 5_000] {
                let delay_ms = backoff.next_delay().as_millis();
                assert!((upper_ms / 2 - 1..=upper_ms).contains(&delay_ms), "{delay_ms} ms, at most {upper_ms} ms");
            }
            backoff.reset();
        }
    }
}
