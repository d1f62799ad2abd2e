//! Estimates each replica's latency as a time-decayed moving average of its recent responses.

/// The time constant of the decay: an observation loses about 63 % of its weight in this time.
const DECAY_TIME_US: f64 = 2_000_000.0;
/// The latency recorded for a failure. If other replicas respond in milliseconds, the failed one is
/// avoided for about 10 seconds.
const FAILURE_PENALTY_US: f64 = 1_000_000.0;
/// The floor of the estimate, below which differences are noise. It also applies to a new replica.
const MIN_LATENCY_US: f64 = 100.0;
/// The number of recent latencies retained for the hedge delay.
const MAX_SAMPLES: usize = 64;
/// With fewer samples than this, there is no hedge delay.
const MIN_SAMPLES: usize = 20;

/// The latency statistics of one replica. All times are in microseconds.
#[derive(Debug, Clone, Default)]
pub struct LatencyEstimator {
    /// The peak EWMA: it jumps to any higher observation, and otherwise decays.
    ewma_us: f64,
    updated_at_us: u64,
    /// A ring buffer of the most recent latencies.
    samples_us: Vec<u64>,
    next_slot: usize,
}

impl LatencyEstimator {
    /// Records the latency of a response.
    pub fn record_response(&mut self, elapsed_us: u64, now_us: u64) {
        self.update_ewma(elapsed_us as f64, now_us);
        self.push_sample(elapsed_us);
    }

    /// Records a failed request as a very slow response.
    pub fn record_failure(&mut self, now_us: u64) {
        self.update_ewma(FAILURE_PENALTY_US, now_us);
    }

    /// Records a request that was abandoned after `waited_us` without a response.
    ///
    /// A wait beyond the hedge delay also counts as a sample. Otherwise a replica that has become
    /// slower would always be hedged, and would keep losing connections as they warm up.
    pub fn record_abandoned(&mut self, waited_us: u64, now_us: u64) {
        if self.hedge_delay_us().is_some_and(|delay_us| waited_us >= delay_us) {
            self.push_sample(waited_us);
        }
        if waited_us as f64 > self.estimate_us(now_us) {
            self.update_ewma(waited_us as f64, now_us);
        }
    }

    /// Returns the relative cost of another request: the latency estimate, scaled by the number of
    /// requests in flight plus one.
    pub fn cost(&self, in_flight: usize, now_us: u64) -> u64 {
        let latency = self.estimate_us(now_us).max(MIN_LATENCY_US);
        (latency * (in_flight as f64 + 1.0)) as u64
    }

    /// Returns the delay after which to hedge a read (send it to a second replica too): the 95th
    /// percentile of recent latencies. Returns `None` if there are too few samples.
    pub fn hedge_delay_us(&self) -> Option<u64> {
        if self.samples_us.len() < MIN_SAMPLES {
            return None;
        }

        let mut sorted = self.samples_us.clone();
        sorted.sort_unstable();
        sorted.get(sorted.len() * 19 / 20).copied()
    }

    fn push_sample(&mut self, elapsed_us: u64) {
        match self.samples_us.get_mut(self.next_slot) {
            Some(oldest) => *oldest = elapsed_us,
            None => self.samples_us.push(elapsed_us),
        }
        self.next_slot = (self.next_slot + 1) % MAX_SAMPLES;
    }

    fn update_ewma(&mut self, elapsed_us: f64, now_us: u64) {
        let decay = self.decay(now_us);
        self.ewma_us = elapsed_us.max(self.ewma_us * decay + elapsed_us * (1.0 - decay));
        self.updated_at_us = self.updated_at_us.max(now_us);
    }

    /// Returns the current estimate. It decays without observations, so that a slow replica is
    /// eventually retried.
    fn estimate_us(&self, now_us: u64) -> f64 {
        self.ewma_us * self.decay(now_us)
    }

    /// Returns the weight, from 1 down to 0, that the stored average still has at `now_us`.
    fn decay(&self, now_us: u64) -> f64 {
        (-(now_us.saturating_sub(self.updated_at_us) as f64) / DECAY_TIME_US).exp()
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use proptest::prelude::*;

    const SECOND_US: u64 = 1_000_000;

    #[test]
    fn peak_applies_immediately_and_decays_slowly() {
        let mut estimator = LatencyEstimator::default();
        (1..=100).for_each(|i| estimator.record_response(2_000, i * 1_000));
        assert_eq!(estimator.cost(0, 100_000), 2_000);
        estimator.record_response(50_000, 101_000);
        assert_eq!(estimator.cost(0, 101_000), 50_000);
        estimator.record_response(2_000, 102_000);
        assert!(estimator.cost(0, 102_000) > 49_000, "one fast response does not erase the peak");
        let later = estimator.cost(0, 4 * SECOND_US);
        assert!((5_000..10_000).contains(&later), "{later}");
    }

    #[test]
    fn failure_raises_cost_for_several_seconds() {
        let mut estimator = LatencyEstimator::default();
        estimator.record_failure(0);
        assert!(estimator.cost(0, 5 * SECOND_US) > 50_000);
        assert!(estimator.cost(0, 15 * SECOND_US) < 2_000, "the replica is eventually retried");
    }

    #[test]
    fn abandoned_request_counts_only_if_slower_than_estimate() {
        let mut estimator = LatencyEstimator::default();
        estimator.record_response(10_000, 0);
        estimator.record_abandoned(3_000, 0);
        assert_eq!(estimator.cost(0, 0), 10_000);
        estimator.record_abandoned(400_000, 0);
        assert_eq!(estimator.cost(0, 0), 400_000);
    }

    #[test]
    fn hedge_delay_adapts_to_a_slower_replica() {
        let mut estimator = LatencyEstimator::default();
        (0..64).for_each(|_| estimator.record_response(1_000, 0));
        estimator.record_abandoned(900, 0);
        (0..3).for_each(|_| estimator.record_abandoned(5_000, 0));
        assert_eq!(estimator.hedge_delay_us(), Some(1_000));
        estimator.record_abandoned(5_000, 0);
        assert_eq!(estimator.hedge_delay_us(), Some(5_000));
    }

    #[test]
    fn cost_grows_with_requests_in_flight() {
        let mut estimator = LatencyEstimator::default();
        estimator.record_response(2_000, 0);
        assert_eq!((estimator.cost(0, 0), estimator.cost(3, 0)), (2_000, 8_000));
        assert!(
            LatencyEstimator::default().cost(0, 0) < LatencyEstimator::default().cost(1, 0),
            "also without any samples"
        );
    }

    #[test]
    fn hedge_delay_is_the_95th_percentile() {
        let mut estimator = LatencyEstimator::default();
        (0..19).for_each(|_| estimator.record_response(1_000, 0));
        assert_eq!(estimator.hedge_delay_us(), None);
        estimator.record_response(9_000, 0);
        assert_eq!(estimator.hedge_delay_us(), Some(9_000));
        (0..64).for_each(|i| estimator.record_response(if i % 16 == 0 { 7_000 } else { 1_000 }, 0));
        assert_eq!(estimator.hedge_delay_us(), Some(7_000), "4 of the last 64 samples are slow");
        (0..64).for_each(|_| estimator.record_response(1_000, 0));
        assert_eq!(estimator.hedge_delay_us(), Some(1_000), "older samples are dropped");
    }

    proptest! {
        #[test]
        fn cost_is_never_below_the_latest_latency(
            responses in proptest::collection::vec((0_u64..5_000_000, 0_u64..10_000_000), 1..200),
        ) {
            let mut estimator = LatencyEstimator::default();
            let mut now = 0;
            for (elapsed_us, pause) in responses {
                now += pause;
                estimator.record_response(elapsed_us, now);
                prop_assert!(estimator.cost(0, now) >= elapsed_us.max(MIN_LATENCY_US as u64));
                prop_assert!(estimator.cost(0, now + pause) <= estimator.cost(0, now), "the cost decays over time");
            }
        }
    }
}
