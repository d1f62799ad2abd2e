//! Selects the idle connections to close. After a peak most of them are unneeded, and each occupies
//! a PostgreSQL backend with its prepared statements and caches.

use std::time::Duration;

/// A connection that has been idle for this long is closed, unless it is the last idle one.
const IDLE_TIMEOUT: Duration = Duration::from_mins(5);
/// A connection is replaced at this age, because its backend's memory grows with use.
const CONNECTION_TTL: Duration = Duration::from_mins(30);

/// One eviction pass over a pool's idle connections, from the least recently used.
#[derive(Debug)]
pub(crate) struct IdleEviction {
    idle_count: usize,
    /// True once this pass has closed a connection for its age. The limit of one per pass keeps
    /// connections that were opened together from all closing together.
    has_replaced: bool,
}

impl IdleEviction {
    pub(crate) fn new(idle_count: usize) -> Self {
        Self { idle_count, has_replaced: false }
    }

    /// Decides whether to close the next connection. The last one is closed only for its age, so
    /// that the next request usually does not have to connect.
    pub(super) fn should_close(&mut self, idle_time: Duration, age: Duration) -> bool {
        let is_surplus = self.idle_count > 1 && idle_time >= IDLE_TIMEOUT;
        let is_replaced = !is_surplus && age >= CONNECTION_TTL && !self.has_replaced;
        let should_close = is_surplus || is_replaced;

        if should_close {
            // The count may be too low while a connection is being opened.
            self.idle_count = self.idle_count.saturating_sub(1);
            self.has_replaced |= is_replaced;
        }
        should_close
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns which connections are closed, given the idle time and age of each in minutes.
    fn evictions(connections: &[(u64, u64)]) -> Vec<bool> {
        let mut eviction = IdleEviction::new(connections.len());
        let minutes = |count: u64| Duration::from_secs(count * 60);
        connections.iter().map(|(idle_time, age)| eviction.should_close(minutes(*idle_time), minutes(*age))).collect()
    }

    #[test]
    fn surplus_idle_connections_are_closed() {
        assert_eq!(evictions(&[(9, 9), (5, 9), (4, 9), (0, 9)]), [true, true, false, false]);
        assert_eq!(evictions(&[(9, 9), (8, 9), (7, 9)]), [true, true, false], "the last connection stays open");
        assert_eq!(evictions(&[(29, 29)]), [false]);
        assert_eq!(evictions(&[]), [false; 0]);
    }

    #[test]
    fn old_connections_are_replaced_one_per_pass() {
        assert_eq!(evictions(&[(6, 40), (1, 40), (1, 40), (0, 40)]), [true, true, false, false]);
        assert_eq!(evictions(&[(1, 29), (0, 30)]), [false, true]);
        assert_eq!(
            (evictions(&[(0, 30)]), evictions(&[(100, 100)])),
            (vec![true], vec![true]),
            "the last connection is replaced too"
        );
    }
}
