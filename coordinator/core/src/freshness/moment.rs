//! How old an answer is that another coordinator made.
//!
//! Whoever is about to make an answer has just looked for it in the shared cache, and was told the time by that cache's clock. This
//! [`Moment`], which lies before the fan-out, stays with the answer. Who finds the answer is told the time by the same clock. So its age is
//! the difference of two readings of one clock, however late the answer arrived there, and however the coordinators' clocks are set.
//!
//! That clock may be put back, or be another server's after a failover. So the coordinators' own clocks have a say too, and the greater age
//! counts: an answer is taken for younger than it is only where both are wrong, and the same way.

use serde::{Deserialize, Serialize};
use std::time::Duration;

/// A clock that is being corrected runs slow by a two-thousandth at most (`adjtimex(2)`); twice that is allowed for.
const SLOW_BY_ONE_IN: u64 = 1_000;

/// A moment by two clocks, each in microseconds since 1970.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Moment {
    /// By the shared cache's.
    pub cache_us: u64,
    /// By the coordinator's own.
    pub own_us: u64,
}

impl Moment {
    /// How long ago it was at most; none if the cache's clock has been put back since.
    pub fn age_at(self, now: Self) -> Option<Duration> {
        let by_cache = now.cache_us.checked_sub(self.cache_us)?;
        let age = by_cache.max(now.own_us.saturating_sub(self.own_us));
        Some(Duration::from_micros(age.saturating_add(age / SLOW_BY_ONE_IN)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_clock_that_makes_it_older_counts() {
        let at = |cache: u64, own: u64| Moment { cache_us: cache * 1_000_000, own_us: own * 1_000_000 };
        let age_ms = |cache, own| at(100, 500).age_at(at(cache, own)).map(|age| age.as_millis());
        assert_eq!(age_ms(103, 503), Some(3_003));
        assert_eq!(age_ms(103, 400), Some(3_003), "this coordinator's clock is behind the other's");
        assert_eq!(age_ms(101, 503), Some(3_003), "the cache's was put back a little");
        assert_eq!(age_ms(99, 503), None);
    }
}
