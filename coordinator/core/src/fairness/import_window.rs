//! Limits an import's batches in flight by the latency of searches.
//!
//! An import competes with searches for the workers' CPUs and disks, and every search reads the rows of its
//! batches in flight. The limit follows TCP's congestion window, with additive increase and multiplicative
//! decrease (Chiu and Jain, 1989). A slow search takes the place of a lost packet.

use std::time::Duration;

/// A search is slow if it takes longer than this, and also more than `1 / TIMEOUT_DIVISOR` of its timeout.
const MIN_SLOW_SEARCH: Duration = Duration::from_millis(250);
/// A client that expects a slow search sets a long timeout.
const TIMEOUT_DIVISOR: u32 = 8;
/// The window grows by 1 batch after each such period without a slow search.
const GROWTH_INTERVAL: Duration = Duration::from_secs(3);

/// The number of batches that each import of a coordinator may have in flight. Times are relative to any
/// fixed instant.
#[derive(Debug, Clone)]
pub struct ImportWindow {
    max_batches: usize,
    /// The window directly after the last decrease.
    decreased_to: usize,
    decreased_at: Duration,
}

impl ImportWindow {
    /// Creates a window that is fully open.
    pub fn new(max_batches: usize) -> Self {
        let max_batches = max_batches.max(1);

        Self { max_batches, decreased_to: max_batches, decreased_at: Duration::ZERO }
    }

    /// Returns the window. It is at least 1, so an import never stops.
    pub fn batches(&self, now: Duration) -> usize {
        let growth = now.saturating_sub(self.decreased_at).div_duration_f64(GROWTH_INTERVAL) as usize;

        self.decreased_to.saturating_add(growth).min(self.max_batches)
    }

    /// Records a search that has ended at `now`, with or without a result.
    pub fn record_search(&mut self, started: Duration, timeout: Duration, now: Duration) {
        let is_slow = now.saturating_sub(started) > MIN_SLOW_SEARCH.max(timeout / TIMEOUT_DIVISOR);

        // Concurrent searches are slow for the same reason, so only the first one counts.
        if is_slow && started >= self.decreased_at {
            self.decreased_to = (self.batches(now) / 2).max(1);
            self.decreased_at = now;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(2);

    fn ms(milliseconds: u64) -> Duration {
        Duration::from_millis(milliseconds)
    }

    #[test]
    fn slow_searches_halve_the_window_down_to_1_and_time_reopens_it() {
        let mut window = ImportWindow::new(6);

        for (started, expected) in [(0, 3), (300, 1), (600, 1)] {
            window.record_search(ms(started), TIMEOUT, ms(started + 300));
            assert_eq!(window.batches(ms(started + 300)), expected);
        }

        assert_eq!([3_899, 3_900, 6_900, 1_000_000].map(|now| window.batches(ms(now))), [1, 2, 3, 6]);
    }

    #[test]
    fn concurrent_slow_searches_halve_the_window_once() {
        let mut window = ImportWindow::new(6);
        for started in [0, 10, 299] {
            window.record_search(ms(started), TIMEOUT, ms(started + 300));
        }

        assert_eq!(window.batches(ms(600)), 3);
    }

    #[test]
    fn search_is_not_slow_if_it_is_short_or_has_a_long_timeout() {
        let mut window = ImportWindow::new(6);
        window.record_search(ms(0), ms(100), ms(250));
        window.record_search(ms(0), ms(60_000), ms(7_000));

        assert_eq!(window.batches(ms(7_000)), 6);
    }
}
