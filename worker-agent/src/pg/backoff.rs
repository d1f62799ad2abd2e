//! How long to wait before a server that died is started again.

use std::time::Duration;

const SHORTEST: Duration = Duration::from_millis(250);
/// A server that lived this long was well: the next death starts with the shortest wait again.
const WELL_AFTER: Duration = Duration::from_secs(30);

/// Waits that grow while servers die young.
#[derive(Debug)]
pub(super) struct Backoff {
    next: Duration,
    longest: Duration,
}

impl Backoff {
    /// Starts with the shortest wait, and doubles it up to `longest`.
    pub(super) fn up_to(longest: Duration) -> Self {
        Self { next: SHORTEST, longest }
    }

    /// How long to wait after the death of a server that lived so long.
    pub(super) fn after(&mut self, lived: Duration) -> Duration {
        if lived >= WELL_AFTER {
            self.next = SHORTEST;
        }
        let wait = self.next;
        self.next = (wait * 2).min(self.longest);
        wait
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waits_grow_until_a_server_lives() {
        let mut backoff = Backoff::up_to(Duration::from_secs(5));
        let mut waits = |lived: [u64; 6]| lived.map(|seconds| backoff.after(Duration::from_secs(seconds)).as_millis());
        assert_eq!(waits([0; 6]), [250, 500, 1_000, 2_000, 4_000, 5_000]);
        assert_eq!(waits([0, 29, 30, 0, 0, 31]), [5_000, 5_000, 250, 500, 1_000, 250]);
    }
}
