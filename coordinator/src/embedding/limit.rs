//! The time that embedding may take: until a request's deadline, or for as long as a bulk job can
//! expect the embedder to recover.

use super::error::EmbedError;
use atoll_common::backoff::Backoff;
use parking_lot::Mutex;
use std::time::Duration;
use tokio::time::{Instant, sleep_until};

/// A bulk job fails if one call stays rate-limited for this long. Its quota is then probably used up.
const RATE_LIMIT_TIMEOUT: Duration = Duration::from_mins(15);
/// A bulk job fails if one call meets other temporary failures for this long.
const OUTAGE_TIMEOUT: Duration = Duration::from_secs(30);
const MIN_RETRY_DELAY: Duration = Duration::from_secs(2);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(20);

/// The limit on the time for embedding some texts.
#[derive(Debug, Clone, Copy)]
pub(crate) enum EmbedLimit<'a> {
    /// A client waits for the result until this time.
    Deadline(Instant),
    /// A job without a deadline, which waits for rate limits and short outages to end.
    Bulk(&'a EmbedderWait),
}

/// Shows a bulk job's progress reports that the job is waiting for its embedder.
#[derive(Debug, Default)]
pub struct EmbedderWait {
    retry_at: Mutex<Option<Instant>>,
}

/// The consecutive temporary failures of one call.
pub(super) struct Outage {
    started: Instant,
    backoff: Backoff,
}

impl EmbedLimit<'_> {
    pub(crate) fn deadline(self) -> Option<Instant> {
        match self {
            Self::Deadline(deadline) => Some(deadline),
            Self::Bulk(_) => None,
        }
    }
}

impl EmbedderWait {
    /// Returns the time until the last waiting call is retried, or `None` if no call is waiting.
    pub fn remaining(&self) -> Option<Duration> {
        let retry_at = *self.retry_at.lock();
        retry_at?.checked_duration_since(Instant::now())
    }

    fn extend_to(&self, time: Instant) {
        let mut retry_at = self.retry_at.lock();
        *retry_at = retry_at.max(Some(time));
    }
}

impl Outage {
    pub(super) fn starting_now() -> Self {
        Self { started: Instant::now(), backoff: Backoff::new(MIN_RETRY_DELAY, MAX_RETRY_DELAY) }
    }

    /// Waits until a call that failed with `error` should be retried. Returns `error` if it should not.
    pub(super) async fn wait(&mut self, error: EmbedError, limit: EmbedLimit<'_>) -> Result<(), EmbedError> {
        let EmbedLimit::Bulk(wait) = limit else { return Err(error) };

        let timeout = if error.is_rate_limit() { RATE_LIMIT_TIMEOUT } else { OUTAGE_TIMEOUT };
        let delay = error.min_retry_delay().unwrap_or_default().max(self.backoff.next_delay());
        if !error.is_temporary() || self.started.elapsed().saturating_add(delay) > timeout {
            return Err(error);
        }

        let retry_at = Instant::now() + delay;
        wait.extend_to(retry_at);
        sleep_until(retry_at).await;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use http::StatusCode;

    fn unavailable(status: StatusCode, retry_after_s: u64) -> EmbedError {
        EmbedError::Unavailable { status, retry_after: Duration::from_secs(retry_after_s), message: String::new() }
    }

    /// Returns the number of retries of a call that always fails in the same way.
    async fn count_retries(error: impl Fn() -> EmbedError, limit: EmbedLimit<'_>) -> u32 {
        let mut outage = Outage::starting_now();
        let mut retries = 0;
        while outage.wait(error(), limit).await.is_ok() {
            retries += 1;
        }
        retries
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_bulk_job_waits_and_only_for_a_limited_time() {
        let wait = EmbedderWait::default();
        let bulk = EmbedLimit::Bulk(&wait);
        let rate_limit = |seconds| move || unavailable(StatusCode::TOO_MANY_REQUESTS, seconds);

        assert_eq!(count_retries(rate_limit(70), bulk).await, 12);
        assert_eq!(count_retries(rate_limit(u64::MAX), bulk).await, 0);
        assert_eq!(count_retries(rate_limit(1), EmbedLimit::Deadline(Instant::now())).await, 0);
        assert_eq!(count_retries(|| unavailable(StatusCode::SERVICE_UNAVAILABLE, 25), bulk).await, 1);
        assert_eq!(count_retries(|| EmbedError::InvalidResponse(String::new()), bulk).await, 0);
    }
}
