//! The logs of a finished workload, and the availability figures derived from them.
//!
//! Points in time, including `since`, are durations since the epoch passed to `Workload::start`.

use crate::history::{Operation, OperationKind, WriteOutcome};
use std::collections::BTreeMap;
use std::time::Duration;

/// The categories of clients that reports distinguish.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ClientKind {
    Writer,
    /// Abandons some requests on purpose, so its failures and gaps say nothing about availability.
    IdempotentWriter,
    Searcher,
    /// Mixes writes, reads and `session`-consistency searches to test the session guarantees.
    SessionReader,
    /// Stays with one coordinator, even if all of its requests fail.
    Pinned,
}

/// Everything that one client did and observed.
#[derive(Debug)]
pub(super) struct ClientLog {
    kind: ClientKind,
    pub(super) operations: Vec<Operation>,
    pub(super) requests: Vec<SentRequest>,
    /// Counts of failed requests, by status and error code or by transport error.
    pub(super) failures: BTreeMap<String, usize>,
    /// Correctness violations that the client detected itself: an unexpected response, or a write
    /// whose outcome was still unknown after all retries.
    pub(super) errors: Vec<String>,
    /// The number of writes with an unknown outcome that a retry confirmed.
    pub(super) confirmed_by_retry: usize,
}

/// One attempt at a request of any kind.
#[derive(Debug, Clone)]
pub(crate) struct SentRequest {
    pub(crate) coordinator_url: String,
    pub(crate) namespace: String,
    pub(crate) invoked: Duration,
    pub(crate) ended: Duration,
    /// A description of the request and its error. `None` if the request succeeded.
    pub(crate) failure: Option<String>,
}

/// The logs of all clients of a workload.
#[derive(Debug)]
pub(crate) struct Recording {
    pub(super) logs: Vec<ClientLog>,
}

impl ClientLog {
    pub(super) fn new(kind: ClientKind) -> Self {
        Self {
            kind,
            operations: Vec::new(),
            requests: Vec::new(),
            failures: BTreeMap::new(),
            errors: Vec::new(),
            confirmed_by_retry: 0,
        }
    }

    fn success_times(&self) -> impl Iterator<Item = Duration> {
        self.requests.iter().filter(|request| request.failure.is_none()).map(|request| request.ended)
    }

    fn acknowledgement_times(&self) -> impl Iterator<Item = Duration> {
        self.operations.iter().filter_map(|operation| match &operation.kind {
            OperationKind::Write(write) => {
                matches!(write.outcome, WriteOutcome::Acknowledged(_)).then_some(operation.ended)
            }
            OperationKind::Read(_) => None,
        })
    }
}

impl Recording {
    /// Returns all operations, client by client.
    pub(crate) fn into_history(self) -> Vec<Operation> {
        self.logs.into_iter().flat_map(|log| log.operations).collect()
    }

    /// Returns all requests, in the order in which they were sent.
    pub(crate) fn requests(&self) -> Vec<SentRequest> {
        let mut requests: Vec<SentRequest> = self.logs.iter().flat_map(|log| log.requests.clone()).collect();
        requests.sort_by_key(|request| request.invoked);
        requests
    }

    /// Returns the longest time in which one writer had no write acknowledged. Like the other gap
    /// functions, it ignores gaps that ended before `since`.
    pub(crate) fn write_gap(&self, since: Duration) -> Duration {
        let gaps = self.of_kind(ClientKind::Writer).map(|log| longest_gap(log.acknowledgement_times(), since));
        gaps.max().unwrap_or_default()
    }

    /// Returns the longest time in which no writer had a write acknowledged.
    pub(crate) fn write_outage(&self, since: Duration) -> Duration {
        longest_gap(self.of_kind(ClientKind::Writer).flat_map(ClientLog::acknowledgement_times), since)
    }

    /// Returns the longest time without a successful search.
    pub(crate) fn search_gap(&self, since: Duration) -> Duration {
        longest_gap(self.of_kind(ClientKind::Searcher).flat_map(ClientLog::success_times), since)
    }

    /// Counts the acknowledged writes of `ClientKind::Writer` clients only.
    pub(crate) fn acknowledged_writes(&self) -> usize {
        self.of_kind(ClientKind::Writer).flat_map(ClientLog::acknowledgement_times).count()
    }

    pub(crate) fn confirmed_by_retry(&self) -> usize {
        self.logs.iter().map(|log| log.confirmed_by_retry).sum()
    }

    pub(crate) fn failure_count(&self, kind: ClientKind) -> usize {
        self.of_kind(kind).flat_map(|log| log.failures.values()).sum()
    }

    /// Counts failed requests by reason and kind of client.
    pub(crate) fn failures(&self) -> BTreeMap<String, usize> {
        let mut failures = BTreeMap::new();
        for log in &self.logs {
            let client = match log.kind {
                ClientKind::Writer => "writer",
                ClientKind::IdempotentWriter => "idempotent writer",
                ClientKind::Searcher => "searcher",
                ClientKind::SessionReader => "session reader",
                ClientKind::Pinned => "pinned client",
            };
            for (reason, count) in &log.failures {
                *failures.entry(format!("{reason} ({client})")).or_default() += count;
            }
        }
        failures
    }

    /// Returns the first 5 errors of each client. Any error fails a fault case.
    pub(crate) fn errors(&self) -> Vec<String> {
        self.logs.iter().flat_map(|log| log.errors.iter().take(5).cloned()).collect()
    }

    fn of_kind(&self, kind: ClientKind) -> impl Iterator<Item = &ClientLog> {
        self.logs.iter().filter(move |log| log.kind == kind)
    }
}

/// Returns the longest interval between consecutive `times` that ends after `since`, or zero if
/// there is none. The time before the first and after the last of `times` does not count, so an
/// outage that never ends is not measured.
fn longest_gap(times: impl Iterator<Item = Duration>, since: Duration) -> Duration {
    let mut times: Vec<Duration> = times.collect();
    times.sort();
    let gaps = times.windows(2).filter(|pair| pair[1] > since).map(|pair| pair[1] - pair[0]);
    gaps.max().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gap_counts_if_it_ends_after_the_fault() {
        let gap = |seconds: &[u64], since| {
            longest_gap(seconds.iter().copied().map(Duration::from_secs), Duration::from_secs(since)).as_secs()
        };
        assert_eq!(gap(&[20, 1, 11, 13], 12), 7);
        assert_eq!(gap(&[1, 11, 13], 12), 2);
        assert_eq!(gap(&[1, 11, 13], 10), 10, "the gap spans the fault");
        assert_eq!(gap(&[1], 0), 0);
    }
}
