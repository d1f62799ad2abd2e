//! Aggregates the reports of all rounds of one fault case.

use super::report::{CaseReport, format_counts, format_seconds};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

/// The median and maximum of a duration over all rounds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Spread {
    pub(super) median: Duration,
    pub(super) worst: Duration,
}

pub(super) struct CaseSummary<'a> {
    case: String,
    /// The target for the write gap, the longest time in which one writer had no write
    /// acknowledged. Gaps depend on the machine, so missing the target is not a failure.
    target: Option<Spread>,
    reports: Vec<&'a CaseReport>,
}

impl<'a> CaseSummary<'a> {
    /// Summarizes those `reports` that belong to `case`.
    pub(super) fn new(case: String, target: Option<Spread>, reports: &'a [CaseReport]) -> Self {
        let reports = reports.iter().filter(|report| report.case == case).collect();
        Self { case, target, reports }
    }

    pub(super) fn misses_target(&self) -> bool {
        let gap = self.spread(|report| Some(report.write_gap));
        self.target.is_some_and(|target| gap.median > target.median || gap.worst > target.worst)
    }

    pub(super) fn to_json(&self) -> Value {
        json!({
            "case": self.case,
            "rounds": self.reports.len(),
            "write_gap": self.spread(|report| Some(report.write_gap)).to_json(),
            "write_outage": self.spread(|report| Some(report.write_outage)).to_json(),
            "target": self.target.map(Spread::to_json),
            "misses_target": self.misses_target(),
            "failovers": self.sum(|report| report.failed_over.into()),
            "recoveries": self.sum(|report| report.recovery_time.is_some().into()),
            "recovery_time": self.spread(|report| report.recovery_time).to_json(),
            "failed_requests": self.failed_requests(),
            "acknowledged_writes": self.sum(|report| report.acknowledged_writes),
            "violations": self.sum(|report| report.violations.len()),
            "problems": self.sum(|report| report.problems.len()),
        })
    }

    /// Returns the median and maximum of `value`, or zeros if no report has one. With an even
    /// number of values, the median is the larger of the middle two.
    fn spread(&self, value: fn(&CaseReport) -> Option<Duration>) -> Spread {
        let mut values: Vec<Duration> = self.reports.iter().copied().filter_map(value).collect();
        values.sort();
        Spread {
            median: values.get(values.len() / 2).copied().unwrap_or_default(),
            worst: values.last().copied().unwrap_or_default(),
        }
    }

    fn sum(&self, value: fn(&CaseReport) -> usize) -> usize {
        self.reports.iter().copied().map(value).sum()
    }

    fn failed_requests(&self) -> BTreeMap<String, usize> {
        let mut totals = BTreeMap::new();
        for (reason, count) in self.reports.iter().flat_map(|report| &report.failed_requests) {
            *totals.entry(reason.clone()).or_default() += count;
        }
        totals
    }
}

impl fmt::Display for CaseSummary<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let target = match self.target {
            Some(target) => format!("target {target} {}", if self.misses_target() { "MISSED" } else { "met" }),
            None => "no target".to_owned(),
        };
        write!(
            f,
            "{:<30} {} rounds, write gap {} ({target}), write outage {}, {} failovers, {} recoveries in {}, \
             {} violations, {} problems; failed requests: {}",
            self.case,
            self.reports.len(),
            self.spread(|report| Some(report.write_gap)),
            self.spread(|report| Some(report.write_outage)),
            self.sum(|report| report.failed_over.into()),
            self.sum(|report| report.recovery_time.is_some().into()),
            self.spread(|report| report.recovery_time),
            self.sum(|report| report.violations.len()),
            self.sum(|report| report.problems.len()),
            format_counts(&self.failed_requests()),
        )
    }
}

impl Spread {
    fn to_json(self) -> Value {
        let ms = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        json!({"median_ms": ms(self.median), "worst_ms": ms(self.worst)})
    }
}

impl fmt::Display for Spread {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} / {}", format_seconds(self.median), format_seconds(self.worst))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn summarize(case: &str, gaps_ms: &[u64]) -> Value {
        let report = |gap_ms: &u64| CaseReport {
            case: "kill".to_owned(),
            write_gap: Duration::from_millis(*gap_ms),
            failed_requests: BTreeMap::from([("504".to_owned(), 2)]),
            ..CaseReport::default()
        };
        let reports: Vec<CaseReport> = gaps_ms.iter().map(report).collect();
        let target = Spread { median: Duration::from_secs(1), worst: Duration::from_secs(2) };
        CaseSummary::new(case.to_owned(), Some(target), &reports).to_json()
    }

    #[test]
    fn target_is_missed_by_the_median_or_the_maximum() {
        assert_eq!(summarize("kill", &[900, 2_000, 100])["misses_target"], false);
        assert_eq!(summarize("kill", &[900, 2_001, 100])["misses_target"], true);
        assert_eq!(summarize("kill", &[1_001, 1_002, 100])["misses_target"], true);
    }

    #[test]
    fn only_the_reports_of_the_case_are_aggregated() {
        let summary = summarize("kill", &[900, 100]);
        assert_eq!(summary["write_gap"]["median_ms"], 900);
        assert_eq!(summary["failed_requests"]["504"], 4);
        assert_eq!(summarize("stop", &[1])["rounds"], 0);
    }
}
