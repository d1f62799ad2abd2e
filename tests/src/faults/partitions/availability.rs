//! Checks that faults failed only the requests that they touched, and that the health checks showed them.

use super::health::Sample;
use super::jobs::Ownership;
use crate::workload::recorded::SentRequest;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

/// A fault may still fail requests this long after its end, while its members reconnect.
const RECOVERY_WINDOW: Duration = Duration::from_secs(10);
/// Doctor must report a fault that fails requests for this long, and readiness must route around it.
const DETECTION_WINDOW: Duration = Duration::from_secs(15);
/// Failed requests belong to one outage if less time than this lies between them.
const MAX_FAILURE_GAP: Duration = Duration::from_secs(2);

/// A step of the schedule, as it ran.
#[derive(Debug)]
pub(super) struct InjectedStep {
    pub(super) period: Range<Duration>,
    /// The base URLs of the coordinators and the names of the groups that the step's faults touch.
    pub(super) touched: BTreeSet<String>,
    pub(super) keeps_majority: bool,
    /// True if some coordinator must be able to serve every group.
    pub(super) is_survivable: bool,
}

/// The records of one case.
#[derive(Debug, Default)]
pub(super) struct Observations {
    pub(super) steps: Vec<InjectedStep>,
    /// Sorted by the time at which they were sent.
    pub(super) requests: Vec<SentRequest>,
    pub(super) ownerships: Vec<Ownership>,
    pub(super) ready: Vec<Sample>,
    pub(super) reporting_errors: Vec<Sample>,
}

impl Observations {
    /// Returns a description of each rule that was broken.
    pub(super) fn problems(&self) -> Vec<String> {
        let avoidable = self.requests.iter().filter(|request| self.was_sent_to_ready_coordinator(request));
        let without_ready =
            self.ready.iter().find(|sample| sample.coordinator_urls.is_empty() && self.has_majority(sample.at));

        let mut problems = Vec::new();
        problems.extend(describe_failures("that no fault touched", self.untouched_requests()));
        problems.extend(describe_failures("to a ready coordinator, after the detection window", avoidable));
        problems.extend(without_ready.map(|sample| format!("no coordinator was ready at {:.1?}", sample.at)));

        for (url, outage) in self.long_outages() {
            let window = outage.start..outage.start + DETECTION_WINDOW;
            if !self.reporting_errors.iter().any(|sample| window.contains(&sample.at) && sample.includes(url)) {
                problems.push(format!("doctor on {url} reported no error in time for the failures at {outage:.1?}"));
            }
        }

        problems
    }

    /// Returns the requests whose coordinator and group no fault touched, while the coordinators had a majority.
    pub(super) fn untouched_requests(&self) -> impl Iterator<Item = &SentRequest> {
        self.requests.iter().filter(|request| !self.steps.iter().any(|step| self.touches(step, request)))
    }

    /// Returns each coordinator's periods of failing requests that last for the detection window.
    pub(super) fn long_outages(&self) -> Vec<(&str, Range<Duration>)> {
        let mut outages = BTreeMap::<&str, Vec<Range<Duration>>>::new();
        for request in self.requests.iter().filter(|request| request.failure.is_some()) {
            let periods = outages.entry(&request.coordinator_url).or_default();
            match periods.last_mut().filter(|last| request.invoked < last.end + MAX_FAILURE_GAP) {
                Some(last) => last.end = last.end.max(request.ended),
                None => periods.push(request.invoked..request.ended),
            }
        }

        let all = outages.into_iter().flat_map(|(url, periods)| periods.into_iter().map(move |period| (url, period)));
        all.filter(|(_, period)| period.start + DETECTION_WINDOW <= period.end).collect()
    }

    fn touches(&self, step: &InjectedStep, request: &SentRequest) -> bool {
        let overlaps = |from: Duration, until: Duration| from <= request.ended && request.invoked <= until;
        if !overlaps(step.period.start, step.period.end + RECOVERY_WINDOW) {
            return false;
        }

        let touches_group = self.ownerships.iter().any(|owned| {
            overlaps(owned.from, owned.until)
                && owned.namespace == request.namespace
                && step.touched.contains(&owned.group)
        });
        touches_group || step.touched.contains(&request.coordinator_url) || !step.keeps_majority
    }

    /// Returns true if a load balancer would have sent the request, late in a fault that the cluster must survive.
    fn was_sent_to_ready_coordinator(&self, request: &SentRequest) -> bool {
        let is_late = self.steps.iter().any(|step| {
            step.is_survivable
                && step.period.start + DETECTION_WINDOW <= request.invoked
                && request.ended < step.period.end
        });

        let readiness = self.ready.iter().rfind(|sample| sample.at <= request.invoked);
        is_late && readiness.is_some_and(|sample| sample.includes(&request.coordinator_url))
    }

    fn has_majority(&self, at: Duration) -> bool {
        self.steps
            .iter()
            .all(|step| step.keeps_majority || at < step.period.start || at > step.period.end + RECOVERY_WINDOW)
    }
}

fn describe_failures<'a>(kind: &str, requests: impl Iterator<Item = &'a SentRequest>) -> Option<String> {
    let failed: Vec<&SentRequest> = requests.filter(|request| request.failure.is_some()).collect();
    let first = failed.first()?;
    let last = failed.last()?;

    Some(format!("{} requests {kind} failed until {:.1?}, the first: {first:.1?}", failed.len(), last.ended))
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn seconds(count: u64) -> Duration {
        Duration::from_secs(count)
    }

    /// A fault touches the coordinator `a` and the group `g1` from 10 to 50 s. The namespace moves to `g2` at 20 s.
    fn with_failures(url: &str, times: Range<u64>) -> Observations {
        let touched = ["a".to_owned(), "g1".to_owned()].into();
        let owned = |group: &str, from, until| Ownership {
            namespace: "n".to_owned(),
            shard: 0,
            group: group.to_owned(),
            from: seconds(from),
            until: seconds(until),
        };
        let failure = |at| SentRequest {
            coordinator_url: url.to_owned(),
            namespace: "n".to_owned(),
            invoked: seconds(at),
            ended: seconds(at + 1),
            failure: Some(String::new()),
        };

        Observations {
            steps: vec![InjectedStep {
                period: seconds(10)..seconds(50),
                touched,
                keeps_majority: true,
                is_survivable: true,
            }],
            requests: times.map(failure).collect(),
            ownerships: vec![owned("g1", 0, 20), owned("g2", 20, 99)],
            ..Observations::default()
        }
    }

    fn sample(at: u64, urls: &[&str]) -> Vec<Sample> {
        vec![Sample { at: seconds(at), coordinator_urls: urls.iter().map(ToString::to_string).collect() }]
    }

    #[test]
    fn failure_is_a_problem_unless_a_fault_touches_its_coordinator_or_group() {
        for (url, at, problems) in [("a", 30, 0), ("b", 15, 0), ("b", 30, 1), ("a", 5, 1), ("a", 61, 1)] {
            assert_eq!(with_failures(url, at..at + 1).problems().len(), problems, "{url} at {at} s");
        }
    }

    #[test]
    fn long_outage_needs_a_timely_finding_on_its_coordinator() {
        let problems =
            |reporting_errors| Observations { reporting_errors, ..with_failures("a", 10..25) }.problems().len();

        assert_eq!([sample(20, &["a"]), sample(20, &["b"]), sample(26, &["a"])].map(problems), [0, 1, 1]);
    }

    #[test]
    fn readiness_must_exclude_a_failing_coordinator_but_not_all() {
        let problems = |ready| Observations { ready, ..with_failures("a", 30..31) }.problems().len();

        assert_eq!([sample(29, &["b"]), sample(29, &["a", "b"]), sample(29, &[])].map(problems), [0, 1, 1]);
    }
}
