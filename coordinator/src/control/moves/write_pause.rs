//! Measures how long cutovers blocked writes, as observed by the leader: from the earliest lock
//! until the switch or the rollback.

use std::time::Duration;
use tokio::time::Instant;

/// Tracks the longest write pause among the cutover attempts of one move.
#[derive(Debug, Default)]
pub(super) struct WritePauseTracker {
    /// The start and the maximum duration of the pause in progress.
    current: Option<(Instant, Duration)>,
    /// The longest finished pause.
    longest: Option<Duration>,
}

impl WritePauseTracker {
    /// Starts a pause. The first source locked its shard at `since`, and all locks expire
    /// after `max_duration`.
    pub(super) fn begin(&mut self, since: Instant, max_duration: Duration) {
        self.current = Some((since, max_duration));
    }

    /// Removes the current pause's maximum duration. Once the source may have retired (renamed) the
    /// schema, only the leader can end the pause.
    pub(super) fn remove_limit(&mut self) {
        self.current = self.current.map(|(since, _)| (since, Duration::MAX));
    }

    /// Ends the current pause, because writes have resumed on the target or the source.
    pub(super) fn end(&mut self, now: Instant) {
        self.longest = self.longest(now);
        self.current = None;
    }

    /// Returns the longest pause so far, including the current one, or `None` if there has been
    /// none.
    pub(super) fn longest_ms(&self, now: Instant) -> Option<u32> {
        self.longest(now).map(|pause| u32::try_from(pause.as_millis()).unwrap_or(u32::MAX))
    }

    fn longest(&self, now: Instant) -> Option<Duration> {
        let current = self.current.map(|(since, max_duration)| now.duration_since(since).min(max_duration));
        self.longest.max(current)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn longest_pause_is_reported_and_capped_until_retirement() {
        let start = Instant::now();
        let max_duration = Duration::from_millis(500);
        let at = |ms| start + Duration::from_millis(ms);
        let mut pause = WritePauseTracker::default();
        pause.end(at(0));
        assert_eq!(pause.longest_ms(at(0)), None, "the lock was never acquired");
        pause.begin(at(0), max_duration);
        pause.end(at(3_000));
        assert_eq!(pause.longest_ms(at(4_000)), Some(500));
        pause.begin(at(4_000), max_duration);
        pause.remove_limit();
        pause.end(at(4_700));
        pause.begin(at(6_000), max_duration);
        assert_eq!(pause.longest_ms(at(6_040)), Some(700));
    }
}
