"""Unit tests for the history checker: it must report each injected anomaly, and nothing else.

Run: python3 -m unittest discover --start-directory deploy/test --pattern '*_test.py'
"""

import unittest

from history import History, Outcome

ACKNOWLEDGED, REJECTED, UNKNOWN = Outcome.ACKNOWLEDGED, Outcome.REJECTED, Outcome.UNKNOWN


def history_of(*requests):
    history = History()
    for values, outcome in requests:
        history.record(values, outcome)
    return history


class HistoryTest(unittest.TestCase):
    def anomaly_kinds(self, history, stored, counted=None):
        listed = list(stored.items()) if isinstance(stored, dict) else stored
        anomalies = history.check(listed, len(listed) if counted is None else counted)
        return sorted(anomaly.kind for anomaly in anomalies)

    def test_consistent_data_has_no_anomalies(self):
        history = history_of(
            ({"a": "1"}, ACKNOWLEDGED), ({"a": "2", "b": "3"}, ACKNOWLEDGED), ({"b": None}, ACKNOWLEDGED)
        )
        self.assertEqual(self.anomaly_kinds(history, {"a": "2"}), [])
        self.assertEqual(history.acknowledged, {"puts": 3, "deletes": 1})

    def test_missing_entry_is_lost(self):
        history = history_of(({"a": "1"}, ACKNOWLEDGED), ({"b": "2"}, ACKNOWLEDGED))
        self.assertEqual(self.anomaly_kinds(history, {"a": "1"}), ["lost"])

    def test_overwritten_value_is_stale(self):
        history = history_of(({"a": "1"}, ACKNOWLEDGED), ({"a": "2"}, ACKNOWLEDGED))
        self.assertEqual(self.anomaly_kinds(history, {"a": "1"}), ["stale"])

    def test_deleted_value_is_resurrected(self):
        history = history_of(({"a": "1"}, ACKNOWLEDGED), ({"a": None}, ACKNOWLEDGED))
        self.assertEqual(self.anomaly_kinds(history, {"a": "1"}), ["resurrected"])

    def test_put_after_delete_expects_the_new_value(self):
        history = history_of(({"a": "1"}, ACKNOWLEDGED), ({"a": None}, ACKNOWLEDGED), ({"a": "2"}, ACKNOWLEDGED))
        self.assertEqual(self.anomaly_kinds(history, {"a": "2"}), [])
        self.assertEqual(self.anomaly_kinds(history, {"a": "1"}), ["stale"])

    def test_entry_listed_twice_is_a_duplicate(self):
        history = history_of(({"a": "1"}, ACKNOWLEDGED))
        self.assertEqual(self.anomaly_kinds(history, [("a", "1"), ("a", "1")]), ["count", "duplicate"])

    def test_count_must_match_the_listing(self):
        history = history_of(({"a": "1"}, ACKNOWLEDGED))
        self.assertEqual(self.anomaly_kinds(history, {"a": "1"}, counted=2), ["count"])

    def test_unknown_id_or_value_is_never_written(self):
        history = history_of(({"a": "1"}, ACKNOWLEDGED))
        self.assertEqual(self.anomaly_kinds(history, {"a": "1", "b": "2"}), ["never-written"])
        self.assertEqual(self.anomaly_kinds(history, {"a": "9"}), ["never-written"])

    def test_rejected_put_must_have_no_effect(self):
        history = history_of(({"a": "1"}, ACKNOWLEDGED), ({"a": "2"}, REJECTED), ({"b": "3"}, REJECTED))
        self.assertEqual(self.anomaly_kinds(history, {"a": "1"}), [])
        self.assertEqual(self.anomaly_kinds(history, {"a": "2"}), ["rejected-but-stored"])
        self.assertEqual(self.anomaly_kinds(history, {"a": "1", "b": "3"}), ["rejected-but-stored"])

    def test_rejected_delete_must_have_no_effect(self):
        history = history_of(({"a": "1"}, ACKNOWLEDGED), ({"a": None}, REJECTED))
        self.assertEqual(self.anomaly_kinds(history, {}), ["lost"])

    def test_put_in_doubt_allows_the_old_or_new_value(self):
        history = history_of(({"a": "1"}, ACKNOWLEDGED), ({"a": "2"}, UNKNOWN))
        self.assertEqual(self.anomaly_kinds(history, {"a": "1"}), [])
        self.assertEqual(self.anomaly_kinds(history, {"a": "2"}), [])
        self.assertEqual(self.anomaly_kinds(history, {}), ["lost"])

    def test_delete_in_doubt_allows_presence_or_absence(self):
        history = history_of(({"a": "1"}, ACKNOWLEDGED), ({"a": None}, UNKNOWN))
        self.assertEqual(self.anomaly_kinds(history, {"a": "1"}), [])
        self.assertEqual(self.anomaly_kinds(history, {}), [])

    def test_acknowledged_retry_resolves_a_write_in_doubt(self):
        history = history_of(({"a": "1"}, ACKNOWLEDGED), ({"a": "2"}, UNKNOWN))
        self.assertTrue(history.is_in_doubt("a"))
        history.acknowledge({"a": "2"})
        self.assertFalse(history.is_in_doubt("a"))
        self.assertEqual(self.anomaly_kinds(history, {"a": "1"}), ["stale"])

    def test_partially_applied_batch_is_torn(self):
        history = history_of(({"a": "1", "b": "2"}, UNKNOWN))
        self.assertEqual(self.anomaly_kinds(history, {}), [])
        self.assertEqual(self.anomaly_kinds(history, {"a": "1", "b": "2"}), [])
        self.assertEqual(self.anomaly_kinds(history, {"a": "1"}), ["torn"])

    def test_partially_applied_delete_is_torn(self):
        history = history_of(({"a": "1", "b": "2"}, ACKNOWLEDGED), ({"a": None, "b": None, "c": None}, UNKNOWN))
        self.assertEqual(self.anomaly_kinds(history, {"a": "1", "b": "2"}), [])
        self.assertEqual(self.anomaly_kinds(history, {}), [])
        self.assertEqual(self.anomaly_kinds(history, {"a": "1"}), ["torn"])

    def test_partial_batch_is_lost_once_acknowledged(self):
        history = history_of(({"a": "1", "b": "2"}, UNKNOWN))
        history.acknowledge({"a": "1", "b": "2"})
        self.assertEqual(self.anomaly_kinds(history, {"a": "1"}), ["lost"])

    def test_id_in_doubt_cannot_be_written(self):
        history = history_of(({"a": "1"}, UNKNOWN))
        with self.assertRaises(ValueError):
            history.record({"a": "2"}, ACKNOWLEDGED)
        with self.assertRaises(ValueError):
            history.acknowledge({"a": "3"})

    def test_value_cannot_be_written_twice(self):
        history = history_of(({"a": "1"}, ACKNOWLEDGED))
        with self.assertRaises(ValueError):
            history.record({"a": "1"}, ACKNOWLEDGED)


if __name__ == "__main__":
    unittest.main()
