//! Computes the age of a result that another coordinator put in the shared cache.
//!
//! Every lookup in the shared cache also returns the cache server's time. A result is stored with
//! the [`ClockReading`] of the miss that preceded its fan-out. Its age is then the difference of
//! two readings of one clock, independent of delivery delay and of skew between coordinators.
//!
//! The cache's clock can step back, or change in a failover. The age is therefore also computed
//! from the coordinators' clocks, and the greater value is used. It is underestimated only if both
//! are wrong in the same direction.

use serde::{Deserialize, Serialize};
use std::time::Duration;

/// Ages are padded by 1 part in 1,000, twice the maximum clock slew of 500 ppm (`adjtimex(2)`).
const SLEW_MARGIN_DIVISOR: u64 = 1_000;

/// One instant on two clocks, each in microseconds since the Unix epoch.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClockReading {
    /// The shared cache server's clock.
    pub cache_us: u64,
    /// The coordinator's clock.
    pub local_us: u64,
}

impl ClockReading {
    /// Returns an upper bound of this reading's age at `now`, or `None` if the cache's clock is now
    /// earlier than the reading.
    pub fn age_at(self, now: Self) -> Option<Duration> {
        let cache_age_us = now.cache_us.checked_sub(self.cache_us)?;
        let age_us = cache_age_us.max(now.local_us.saturating_sub(self.local_us));
        Some(Duration::from_micros(age_us.saturating_add(age_us / SLEW_MARGIN_DIVISOR)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn age_uses_the_greater_of_both_clocks() {
        let at = |cache: u64, local: u64| ClockReading { cache_us: cache * 1_000_000, local_us: local * 1_000_000 };
        let age_ms = |cache, local| at(100, 500).age_at(at(cache, local)).map(|age| age.as_millis());
        assert_eq!(age_ms(103, 503), Some(3_003));
        assert_eq!(age_ms(103, 400), Some(3_003), "this coordinator's clock is behind the other's");
        assert_eq!(age_ms(101, 503), Some(3_003), "the cache's clock stepped back slightly");
        assert_eq!(age_ms(99, 503), None);
    }
}
