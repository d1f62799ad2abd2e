"""Unit tests for the evaluation of faults, using synthetic request logs."""

import unittest

from client import RequestRecord
from faults import WORKER_DOWN_ERRORS, Fault
from history import Anomaly
from verdict import evaluate, longest_gap, recovery_time

G1, G2 = frozenset({"g1"}), frozenset({"g2"})


def requests_at(groups, *times, result="ok", latency=0.1):
    return [RequestRecord(time, time + latency, "search", groups, result) for time in times]


def steady_traffic(groups, start, end):
    return requests_at(groups, *(start + 0.1 * step for step in range(int((end - start) * 10))))


WORKER_KILLED = Fault(
    "worker killed",
    None,
    None,
    5,
    affected_groups=G1,
    allowed_errors=WORKER_DOWN_ERRORS,
    expects_failures=True,
    recovering_workers=("worker-1",),
    max_recovery_seconds=5,
)
# The worker of g1 is down from second 10 to second 20.
EXPECTED_LOG = [
    *steady_traffic(G1, 7, 10),
    *requests_at(G1, 11, 15, 19, 20.5, result="503 shard-unavailable"),
    *steady_traffic(G1, 21, 25),
    *steady_traffic(G2, 7, 25),
]


class VerdictTest(unittest.TestCase):
    def problems(self, requests, fault=WORKER_KILLED, anomalies=(), wrong_responses=()):
        return evaluate(fault, G1 | G2, requests, 10, 20, list(anomalies), list(wrong_responses)).problems

    def test_expected_failures_pass(self):
        self.assertEqual(self.problems(EXPECTED_LOG), [])

    def test_failure_in_an_unaffected_group_is_reported(self):
        problems = self.problems([*EXPECTED_LOG, *requests_at(G2, 12, result="503 shard-unavailable")])
        self.assertEqual(problems, ["unexpected failures: 1 x search returned 503 shard-unavailable"])

    def test_unexpected_error_is_reported(self):
        problems = self.problems([*EXPECTED_LOG, *requests_at(G1, 12, result="500 internal")])
        self.assertEqual(problems, ["unexpected failures: 1 x search returned 500 internal"])

    def test_slow_recovery_is_reported(self):
        late = requests_at(G1, 26, result="503 shard-unavailable") + steady_traffic(G1, 27, 28)
        self.assertIn(
            "recovery took 7.1 s, more than 5 s", self.problems([*EXPECTED_LOG, *late, *steady_traffic(G2, 25, 28)])
        )

    def test_missing_recovery_is_reported(self):
        self.assertIn(
            "some requests are still failing",
            self.problems([*EXPECTED_LOG, *requests_at(G1, 26, result="503 shard-unavailable")]),
        )

    def test_fault_without_failures_is_reported(self):
        self.assertIn(
            "no request failed: the fault had no effect",
            self.problems([*steady_traffic(G1, 10, 20), *steady_traffic(G2, 10, 20)]),
        )

    def test_delay_without_slow_responses_is_reported(self):
        fault = Fault("packet delay", None, None, 8, affected_groups=G1, expected_latency_seconds=0.2)
        fast, slow = steady_traffic(G1, 10, 20), requests_at(G1, *range(10, 40), latency=0.3)
        self.assertEqual(
            self.problems([*fast, *steady_traffic(G2, 10, 20)], fault),
            ["only 0 responses took 0.2 s: the fault had no effect"],
        )
        self.assertEqual(self.problems([*slow, *steady_traffic(G2, 10, 40)], fault), [])

    def test_insufficient_traffic_is_reported(self):
        requests = [
            *requests_at(G1, 11, result="503 shard-unavailable"),
            *requests_at(G1, 21),
            *steady_traffic(G2, 10, 20),
        ]
        self.assertIn("too few successful requests to g1 for a verdict: 1", self.problems(requests))

    def test_more_failures_than_in_flight_requests_are_reported(self):
        fault = Fault(
            "coordinator killed",
            None,
            None,
            5,
            affected_groups=None,
            allowed_errors=frozenset({"connection-lost"}),
            max_failures=1,
        )
        requests = [
            *steady_traffic(G1, 10, 20),
            *steady_traffic(G2, 10, 20),
            *requests_at(G1, 11, 12, result="connection-lost"),
        ]
        self.assertEqual(self.problems(requests, fault), ["2 requests failed, but at most 1 can have been in flight"])

    def test_gap_in_an_unaffected_group_is_reported(self):
        requests = (
            [request for request in EXPECTED_LOG if request.groups != G2]
            + steady_traffic(G2, 7, 11)
            + steady_traffic(G2, 17, 25)
        )
        self.assertEqual(self.problems(requests), ["an unaffected group did not respond for 6.1 s"])

    def test_anomalies_and_wrong_responses_are_reported(self):
        problems = self.problems(
            EXPECTED_LOG, anomalies=[Anomaly("lost", "a", "gone")], wrong_responses=["an old value"]
        )
        self.assertEqual(problems, ["lost: a: gone", "wrong response: an old value"])

    def test_recovery_time_and_longest_gap(self):
        self.assertEqual(recovery_time(steady_traffic(G1, 10, 12), G1, 10), 0)
        self.assertAlmostEqual(longest_gap(requests_at(G1, 11, 14), "g1", 10), 3)
        self.assertAlmostEqual(longest_gap([*requests_at(G1, 11), *requests_at(G2, 19)], "g1", 10), 8)
        self.assertEqual(longest_gap([], "g1", 10), float("inf"))


if __name__ == "__main__":
    unittest.main()
