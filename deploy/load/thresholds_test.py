"""Unit tests for the load thresholds.

Run: python3 -m unittest discover --start-directory deploy/load --pattern '*_test.py'
"""

import unittest

from thresholds import SCENARIOS, Results, Thresholds, evaluate

GOOD_RESULTS = Results(
    succeeded=9995,
    rejected=5,
    failed=0,
    p95_ms=12,
    rate=5000,
    pool=0.5,
    drift_p95=1.1,
    drift_connections=1.0,
    drift_memory=1.0,
)


def violations(thresholds, **overrides):
    return [
        name for name, *_, passed in evaluate(Results(**{**vars(GOOD_RESULTS), **overrides}), thresholds) if not passed
    ]


class ThresholdsTest(unittest.TestCase):
    def test_good_results_pass_every_scenario(self):
        for name, (*_, thresholds) in SCENARIOS.items():
            self.assertEqual(violations(thresholds), [], name)

    def test_each_threshold_can_fail(self):
        normal, soak = SCENARIOS["normal"][-1], SCENARIOS["soak"][-1]
        self.assertEqual(violations(normal, rejected=50), ["success rate"])
        self.assertEqual(violations(normal, failed=50), ["success rate", "failure rate"])
        self.assertEqual(violations(normal, p95_ms=16), ["p95 (ms)"])
        self.assertEqual(violations(normal, rate=900), ["requests/s"])
        self.assertEqual(violations(normal, pool=0.7), ["pool utilization"])
        self.assertEqual(violations(soak, drift_p95=1.3), ["p95 drift"])
        self.assertEqual(violations(soak, drift_connections=1.3), ["connection drift"])
        self.assertEqual(violations(soak, drift_memory=1.3), ["coordinator memory drift"])

    def test_rejections_are_not_failures(self):
        self.assertEqual(violations(SCENARIOS["stress"][-1], rejected=9000), [])
        self.assertEqual(violations(SCENARIOS["peak"][-1], rejected=400), [])
        self.assertEqual(violations(SCENARIOS["peak"][-1], rejected=600), ["success rate"])

    def test_missing_measurement_or_empty_run_fails(self):
        self.assertEqual(violations(SCENARIOS["normal"][-1], pool=None), ["pool utilization"])
        self.assertEqual(violations(Thresholds(), succeeded=0, rejected=0), ["successful requests"])


if __name__ == "__main__":
    unittest.main()
