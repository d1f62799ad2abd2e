//! Decides how long a request waits for a permit, and the result of a wait that takes too long.
//!
//! A slow queue means overload only if the worker responds. Otherwise the worker is hung, and the
//! caller must be able to detect that.

use super::admission::AdmissionController;
use super::limits::WorkClass;
use std::time::Duration;

/// A request that waits for its key's share keeps `1 / WORK_RESERVE_DIVISOR` of its time for the
/// wait for a connection, and for the work.
const WORK_RESERVE_DIVISOR: u32 = 4;
/// Any later wait keeps `1 / RESPONSE_RESERVE_DIVISOR` of the time for the server's response.
const RESPONSE_RESERVE_DIVISOR: u32 = 10;
/// The upper bound on the reserve for the response, for requests with long deadlines.
const MAX_RESPONSE_RESERVE: Duration = Duration::from_millis(200);

/// Returns the part of the `remaining` time in which a statement should no longer be sent.
pub fn response_reserve(remaining: Duration) -> Duration {
    (remaining / RESPONSE_RESERVE_DIVISOR).min(MAX_RESPONSE_RESERVE)
}

/// The time limits of one queued request.
#[derive(Debug, Clone, Copy)]
pub struct Wait {
    class: WorkClass,
    started_at: Duration,
    deadline: Duration,
    /// The number of the worker's responses at `started_at`.
    responses_before: u64,
}

/// The result of a wait that ends without a permit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TimeoutOutcome {
    Overloaded,
    /// No connection became free, and no request got a response during the wait.
    Unresponsive,
    /// The worker is hung, so the request runs beyond its key's share and detects that itself.
    RunWithoutPermit,
}

impl Wait {
    pub fn new(class: WorkClass, deadline: Duration, admission: &AdmissionController, now: Duration) -> Self {
        Self { class, started_at: now, deadline, responses_before: admission.response_count() }
    }

    /// Returns the time at which the request leaves its queue.
    pub fn timeout_at(&self) -> Duration {
        if !self.class.is_key_share() {
            return self.deadline;
        }

        self.deadline - self.available() / WORK_RESERVE_DIVISOR
    }

    /// Returns true if the request must return the permit that it got at `now`, and fail as overloaded.
    ///
    /// A statement that is sent just before its deadline would be cancelled. That leaves a write's
    /// outcome unknown, and closes a connection that the queued requests need.
    pub fn is_grant_too_late(&self, admission: &AdmissionController, now: Duration) -> bool {
        let is_late = now + response_reserve(self.available()) > self.deadline;
        self.class == WorkClass::Connection && is_late && self.has_seen_response(admission)
    }

    /// Returns the result for a request that has no permit at [`Self::timeout_at`].
    pub fn timeout_outcome(&self, admission: &AdmissionController, now: Duration) -> TimeoutOutcome {
        if self.class.is_key_share() && admission.is_unresponsive(now) {
            return TimeoutOutcome::RunWithoutPermit;
        }
        if self.class == WorkClass::Connection && !self.has_seen_response(admission) {
            return TimeoutOutcome::Unresponsive;
        }

        TimeoutOutcome::Overloaded
    }

    fn available(&self) -> Duration {
        self.deadline.saturating_sub(self.started_at)
    }

    fn has_seen_response(&self, admission: &AdmissionController) -> bool {
        admission.response_count() != self.responses_before
    }
}
