"""Records the outcome of every write, and checks the stored data against that history.

Each write has a unique value, so a stored value identifies its write. Each ID has a single writer,
so its writes are totally ordered. A write's outcome determines which values may be stored:

- acknowledged: only this write's value.
- rejected: the write had no effect, so its value must never appear.
- unknown (connection lost or timed out): the old or the new value. The write may still be applied
  much later, so its ID is *in doubt*. The ID is not written again until a retry of the same
  request, with the same idempotency key, is acknowledged.

The writes of one request to one shard must be atomic.
"""

from collections import Counter
from dataclasses import dataclass, field
from enum import Enum


class Outcome(Enum):
    ACKNOWLEDGED = "acknowledged"
    REJECTED = "rejected"
    UNKNOWN = "unknown"


@dataclass(frozen=True)
class Anomaly:
    """A difference between the stored data and what the history allows."""

    kind: str
    id: object
    detail: str


@dataclass
class EntryHistory:
    """The writes to one ID. A value of None means that the entry does not exist."""

    possible_values: set = field(default_factory=lambda: {None})
    # The outcome of every attempted put, by value.
    attempts: dict = field(default_factory=dict)
    # The value of the write in doubt. It is wrapped in a 1-tuple, because a delete writes None.
    in_doubt: tuple = None

    @property
    def expected(self):
        """The only value that may be stored. The ID must not be in doubt."""
        (value,) = self.possible_values
        return value


class History:
    def __init__(self):
        self.entries = {}
        # Multi-entry writes with an unknown outcome, which are checked for atomicity.
        self.unknown_batches = []
        self.acknowledged = Counter()

    def entry(self, id):
        return self.entries.setdefault(id, EntryHistory())

    def record(self, values, outcome):
        """Records one atomic write. `values` maps each ID to its value, or to None for a delete.

        The caller must split a request that spans several shards into its atomic parts.
        """
        for id, value in values.items():
            entry = self.entry(id)
            if entry.in_doubt is not None:
                raise ValueError(f"{id} was written while the write of {entry.in_doubt[0]} is in doubt")
            if value is not None:
                if value in entry.attempts:
                    raise ValueError(f"{value} was written twice")
                entry.attempts[value] = outcome
            if outcome is Outcome.ACKNOWLEDGED:
                entry.possible_values = {value}
                self.acknowledged["deletes" if value is None else "puts"] += 1
            elif outcome is Outcome.UNKNOWN:
                entry.possible_values = entry.possible_values | {value}
                entry.in_doubt = (value,)
        if outcome is Outcome.UNKNOWN and len(values) > 1:
            self.unknown_batches.append(values)

    def acknowledge(self, values):
        """Records that a write in doubt succeeded when it was retried with its idempotency key."""
        for id, value in values.items():
            entry = self.entry(id)
            if entry.in_doubt != (value,):
                raise ValueError(f"the write in doubt for {id} is {entry.in_doubt}, not {value}")
            entry.in_doubt = None
            entry.possible_values = {value}
            if value is not None:
                entry.attempts[value] = Outcome.ACKNOWLEDGED
            self.acknowledged["deletes" if value is None else "puts"] += 1

    def is_in_doubt(self, id):
        return id in self.entries and self.entries[id].in_doubt is not None

    def check(self, listed, counted):
        """Returns the anomalies in the stored data.

        `listed` holds every stored (ID, value) pair. `counted` is the total from the count API.
        """
        anomalies = []
        stored = {}
        for id, value in listed:
            if id in stored:
                anomalies.append(Anomaly("duplicate", id, f"listed as {stored[id]} and as {value}"))
            stored[id] = value
        if not counted == len(listed) == len(stored):
            anomalies.append(Anomaly("count", None, f"{counted} counted, {len(listed)} listed, {len(stored)} distinct"))
        anomalies += [
            Anomaly("never-written", id, f"found {value}") for id, value in stored.items() if id not in self.entries
        ]
        for id, entry in self.entries.items():
            kind = anomaly_kind(entry, stored.get(id))
            if kind:
                anomalies.append(
                    Anomaly(
                        kind, id, f"found {stored.get(id)}, expected one of {sorted(map(str, entry.possible_values))}"
                    )
                )
        for values in self.unknown_batches:
            # Skip writes that are no longer in doubt, and deletes of entries that did not exist.
            observable = {
                id: value
                for id, value in values.items()
                if self.entry(id).in_doubt == (value,) and len(self.entry(id).possible_values) == 2
            }
            applied = {id for id, value in observable.items() if stored.get(id) == value}
            if applied and len(applied) < len(observable):
                anomalies.append(
                    Anomaly("torn", None, f"the atomic write {observable} was applied only to {sorted(applied)}")
                )
        return anomalies


def anomaly_kind(entry, value):
    """Classifies a stored value (None if absent). Returns None if the history allows the value."""
    if value in entry.possible_values:
        return None
    if value is None:
        return "lost"
    if value not in entry.attempts:
        return "never-written"
    if entry.attempts[value] is Outcome.REJECTED:
        return "rejected-but-stored"
    return "resurrected" if entry.possible_values == {None} else "stale"
