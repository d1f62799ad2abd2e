//! Aggregates per-table and per-index samples into one series per label set.
//!
//! Relations are dropped by rebuilds, moves and the removal of collections. A plain sum of their
//! counters would then decrease, which Prometheus interprets as a counter reset. Counters therefore
//! report the total increase since the agent started.

use crate::telemetry::{PgMetricKind, PgSample};
use std::collections::{BTreeMap, HashMap};

/// A sample of one table or index.
pub(super) struct ObjectSample {
    pub(super) oid: i64,
    /// Samples with the same metric and labels are aggregated.
    pub(super) sample: PgSample,
}

/// Tracks each object's last counter values and each series' total increase.
#[derive(Debug, Default)]
pub(super) struct ObjectAggregator {
    /// Counter values by OID and metric name. `None` before the first collection.
    previous: Option<HashMap<(i64, &'static str), f64>>,
    totals: HashMap<SeriesKey, f64>,
}

/// A metric name and its label values.
type SeriesKey = (&'static str, Vec<String>);

impl ObjectAggregator {
    /// Returns one sample per series: the accumulated increase for a counter, and the sum or
    /// maximum for a gauge.
    pub(super) fn aggregate(&mut self, samples: impl Iterator<Item = ObjectSample>) -> Vec<PgSample> {
        let mut current = HashMap::new();
        let mut merged: BTreeMap<SeriesKey, PgSample> = BTreeMap::new();

        for ObjectSample { oid, mut sample } in samples {
            let name = sample.metric.name;
            let series = (name, sample.labels.clone());

            if sample.metric.kind == PgMetricKind::Counter {
                let increase = self.increase(oid, name, sample.value);
                current.insert((oid, name), sample.value);
                let total = self.totals.entry(series.clone()).or_default();
                *total += increase;
                sample.value = *total;
                merged.insert(series, sample);
                continue;
            }

            match merged.get_mut(&series) {
                None => drop(merged.insert(series, sample)),
                Some(existing) if sample.metric.kind == PgMetricKind::MaxGauge => {
                    existing.value = existing.value.max(sample.value)
                }
                Some(existing) => existing.value += sample.value,
            }
        }

        self.previous = Some(current);
        merged.into_values().collect()
    }

    /// Returns the increase of one object's counter since the previous collection.
    fn increase(&self, oid: i64, name: &'static str, count: f64) -> f64 {
        // The first collection only establishes the baseline.
        let Some(previous) = &self.previous else { return 0.0 };
        match previous.get(&(oid, name)) {
            Some(previous) if *previous <= count => count - previous,
            // The object is new, or its statistics were reset.
            Some(_) | None => count,
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::telemetry::{PgMetric, postgres};

    fn aggregate(
        aggregator: &mut ObjectAggregator,
        metric: &'static PgMetric,
        samples: &[(i64, &str, f64)],
    ) -> Vec<(String, f64)> {
        let samples = samples.iter().map(|(oid, kind, value)| ObjectSample {
            oid: *oid,
            sample: PgSample { metric, labels: vec![(*kind).to_owned()], value: *value },
        });
        let aggregated = aggregator.aggregate(samples);
        aggregated.into_iter().map(|mut sample| (sample.labels.pop().unwrap(), sample.value)).collect()
    }

    fn expected(values: &[(&str, f64)]) -> Vec<(String, f64)> {
        values.iter().map(|(label, value)| ((*label).to_owned(), *value)).collect()
    }

    #[test]
    fn counters_stay_monotonic_when_objects_are_dropped() {
        let mut aggregator = ObjectAggregator::default();
        let mut collect = |samples: &[(i64, &str, f64)]| aggregate(&mut aggregator, &postgres::SCANS, samples);
        assert_eq!(collect(&[(1, "a", 100.0), (2, "a", 7.0), (3, "b", 5.0)]), expected(&[("a", 0.0), ("b", 0.0)]));
        assert_eq!(collect(&[(1, "a", 103.0), (2, "a", 8.0), (3, "b", 5.0)]), expected(&[("a", 4.0), ("b", 0.0)]));
        assert_eq!(
            collect(&[(2, "a", 9.0), (3, "b", 6.0)]),
            expected(&[("a", 5.0), ("b", 1.0)]),
            "the first object was dropped"
        );
        assert_eq!(collect(&[(2, "a", 9.0), (4, "a", 2.0)]), expected(&[("a", 7.0)]), "a new object appeared");
        assert_eq!(collect(&[(2, "a", 1.0), (4, "a", 2.0)]), expected(&[("a", 8.0)]), "statistics were reset");
        assert_eq!(collect(&[(3, "b", 1.0)]), expected(&[("b", 2.0)]), "the series resumes from its previous total");
    }

    #[test]
    fn gauges_are_summed_and_max_gauges_take_the_maximum() {
        let mut aggregator = ObjectAggregator::default();
        let samples = [(1, "a", 3.0), (2, "a", 4.0), (3, "b", 1.0)];
        assert_eq!(aggregate(&mut aggregator, &postgres::LIVE_ROWS, &samples), expected(&[("a", 7.0), ("b", 1.0)]));
        assert_eq!(aggregate(&mut aggregator, &postgres::VACUUM_AGE, &samples), expected(&[("a", 4.0), ("b", 1.0)]));
    }
}
