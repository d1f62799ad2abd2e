//! Counts the last minutes' requests and their latency in fixed intervals.
//!
//! Intervals are aligned to Unix time, and latencies are counted in logarithmic buckets, so the histories
//! of several coordinators can be added up.

use atoll_proto::CoordinatorId;
use atoll_proto::api::admin::traffic::{TrafficFigures, TrafficReport, TrafficSeries};
use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::time::Duration;

const INTERVAL_SECONDS: u32 = 10;
/// The number of complete intervals that are retained, in addition to the current one.
const COMPLETE_INTERVALS: i64 = 60;
/// With 8 buckets, a latency differs from its bucket's midpoint by at most 4.5 %.
const BUCKETS_PER_DOUBLING: f64 = 8.0;

/// The kind of a request for entries.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Operation {
    Search,
    Read,
    Write,
}

impl Operation {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Search => "search",
            Self::Read => "read",
            Self::Write => "write",
        }
    }
}

/// The recent requests of one or more coordinators.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequestHistory {
    /// The keys are Unix times divided by `INTERVAL_SECONDS`.
    intervals: BTreeMap<i64, BTreeMap<Operation, RequestCounts>>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
struct RequestCounts {
    errors: u64,
    client_errors: u64,
    /// The number of requests in each latency bucket.
    latencies: BTreeMap<u16, u64>,
}

impl RequestHistory {
    /// Counts a request that ended at the Unix time `now_s` with the HTTP `status`.
    pub fn record(&mut self, operation: Operation, status: u16, latency: Duration, now_s: i64) {
        let window = window(now_s);
        if !self.intervals.contains_key(window.end()) {
            self.intervals.retain(|interval, _| window.contains(interval));
        }

        let counts = self.intervals.entry(*window.end()).or_default().entry(operation).or_default();
        match status {
            429 | 500.. => counts.errors += 1,
            400..500 => counts.client_errors += 1,
            _ => {}
        }

        let micros = (latency.as_secs_f64() * 1e6).max(1.0);
        let bucket = (micros.log2() * BUCKETS_PER_DOUBLING).round() as u16;
        *counts.latencies.entry(bucket).or_default() += 1;
    }

    /// Adds another coordinator's requests.
    pub fn merge(&mut self, other: &Self) {
        for (interval, operations) in &other.intervals {
            for (operation, counts) in operations {
                self.intervals.entry(*interval).or_default().entry(*operation).or_default().merge(counts);
            }
        }
    }

    /// Summarizes the intervals up to the Unix time `now_s`.
    pub fn report(&self, now_s: i64, unresponsive_coordinators: Vec<CoordinatorId>) -> TrafficReport {
        let started_s = window(now_s).start() * i64::from(INTERVAL_SECONDS);

        TrafficReport {
            started_at: Timestamp::from_second(started_s).unwrap_or_default().to_string(),
            interval_seconds: INTERVAL_SECONDS,
            search: self.series(Operation::Search, now_s),
            read: self.series(Operation::Read, now_s),
            write: self.series(Operation::Write, now_s),
            unresponsive_coordinators,
        }
    }

    fn series(&self, operation: Operation, now_s: i64) -> TrafficSeries {
        let idle = RequestCounts::default();
        let mut total = RequestCounts::default();
        let mut intervals = Vec::new();

        for interval in window(now_s) {
            let counts = self.intervals.get(&interval).and_then(|operations| operations.get(&operation));
            let counts = counts.unwrap_or(&idle);
            total.merge(counts);
            intervals.push(counts.figures());
        }

        TrafficSeries { total: total.figures(), intervals }
    }
}

/// Returns the intervals that are retained at the Unix time `now_s`.
fn window(now_s: i64) -> RangeInclusive<i64> {
    let current = now_s.div_euclid(i64::from(INTERVAL_SECONDS));
    current - COMPLETE_INTERVALS..=current
}

impl RequestCounts {
    fn merge(&mut self, other: &Self) {
        self.errors += other.errors;
        self.client_errors += other.client_errors;
        for (bucket, count) in &other.latencies {
            *self.latencies.entry(*bucket).or_default() += count;
        }
    }

    fn figures(&self) -> TrafficFigures {
        let requests: u64 = self.latencies.values().sum();

        TrafficFigures {
            requests,
            errors: self.errors,
            client_errors: self.client_errors,
            p50_ms: self.latency_ms_at(requests.div_ceil(2)),
            p99_ms: self.latency_ms_at((requests * 99).div_ceil(100)),
        }
    }

    /// Returns the latency of the request at `rank`, where the fastest has rank 1. `None` without requests.
    fn latency_ms_at(&self, rank: u64) -> Option<f64> {
        let mut counted = 0;
        for (bucket, count) in &self.latencies {
            counted += count;
            if counted >= rank {
                let micros = (f64::from(*bucket) / BUCKETS_PER_DOUBLING).exp2();
                return Some(micros.round() / 1_000.0);
            }
        }

        None
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    const NOW_S: i64 = 1_800_000_005;

    #[test]
    fn percentiles_cover_the_requests_of_all_coordinators() {
        let mut local = RequestHistory::default();
        let mut peer = RequestHistory::default();
        for ms in 1..=1_000 {
            let history = if ms <= 900 { &mut local } else { &mut peer };
            history.record(Operation::Search, 200, Duration::from_millis(ms), NOW_S);
        }

        local.merge(&serde_json::from_str(&serde_json::to_string(&peer).unwrap()).unwrap());
        let report = local.report(NOW_S, Vec::new());

        let total = &report.search.total;
        assert_eq!(total.requests, 1_000);
        assert!((total.p50_ms.unwrap() / 500.0 - 1.0).abs() < 0.05, "{total:?}");
        assert!((total.p99_ms.unwrap() / 990.0 - 1.0).abs() < 0.05, "{total:?}");
        assert_eq!(report.search.intervals.last(), Some(total));
        assert_eq!((report.write.total.requests, report.write.total.p50_ms), (0, None));
    }

    #[test]
    fn overload_is_an_error_and_a_missing_entry_is_not() {
        let mut history = RequestHistory::default();
        for status in [200, 304, 404, 429, 503] {
            history.record(Operation::Read, status, Duration::ZERO, NOW_S);
        }

        let total = history.report(NOW_S, Vec::new()).read.total;
        assert_eq!((total.requests, total.errors, total.client_errors), (5, 2, 1));
    }

    #[test]
    fn intervals_expire_after_10_minutes() {
        let mut history = RequestHistory::default();
        history.record(Operation::Write, 200, Duration::ZERO, NOW_S);
        assert_eq!(history.report(NOW_S + 600, Vec::new()).write.intervals[0].requests, 1);
        assert_eq!(history.report(NOW_S + 610, Vec::new()).write.total.requests, 0);

        history.record(Operation::Write, 200, Duration::ZERO, NOW_S + 610);
        assert_eq!(history.intervals.len(), 1);
    }
}
