"""Unit tests for mapping responses to write outcomes, which the history checker depends on."""

import unittest

from client import describe_response, split_by_namespace, write_outcomes
from history import Outcome

VALUES = {("n1", "a"): "1", ("n2", "b"): None}


def problem(code):
    return {"code": code}


class ResponseTest(unittest.TestCase):
    def test_single_status_applies_to_all_writes(self):
        for status, response, outcome in [
            (200, {}, Outcome.ACKNOWLEDGED),
            (503, problem("shard-unavailable"), Outcome.REJECTED),
            (429, problem("overloaded"), Outcome.REJECTED),
            (504, problem("deadline-exceeded"), Outcome.REJECTED),
            (504, problem("write-outcome-unknown"), Outcome.UNKNOWN),
            (502, problem("write-outcome-unknown"), Outcome.UNKNOWN),
            (500, problem("internal"), Outcome.UNKNOWN),
            (None, problem("timeout"), Outcome.UNKNOWN),
            (None, problem("connection-lost"), Outcome.UNKNOWN),
        ]:
            self.assertEqual(write_outcomes(status, response, VALUES), [(VALUES, outcome)], response)

    def test_multi_status_has_an_outcome_per_entry(self):
        results = [
            {"namespace": "n1", "key": "a", "problem": None},
            {"namespace": "n2", "key": "b", "problem": problem("write-outcome-unknown")},
        ]
        self.assertEqual(
            write_outcomes(207, {"results": results}, VALUES),
            [({("n1", "a"): "1"}, Outcome.ACKNOWLEDGED), ({("n2", "b"): None}, Outcome.UNKNOWN)],
        )
        self.assertEqual(describe_response(207, {"results": results}), "207 write-outcome-unknown")

    def test_writes_are_split_by_namespace(self):
        self.assertEqual(
            split_by_namespace({("n1", "a"): "1", ("n2", "b"): "2", ("n1", "c"): "3"}),
            [{("n1", "a"): "1", ("n1", "c"): "3"}, {("n2", "b"): "2"}],
        )

    def test_description_has_the_status_and_problem_code(self):
        self.assertEqual(describe_response(200, {}), "ok")
        self.assertEqual(describe_response(503, problem("shard-unavailable")), "503 shard-unavailable")
        self.assertEqual(describe_response(None, problem("timeout")), "timeout")


if __name__ == "__main__":
    unittest.main()
