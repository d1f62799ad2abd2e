"""Compares the ISO 8601 times in a document's `meta` as Haystack does.

Haystack parses both times. If only one has an offset, the other is taken to have the same offset.
Atoll cannot do that with strings, so the store writes each time as microseconds too, in 3 trees
that have the structure of `meta`:

- `clock` has every time, without regard to its offset.
- `naive` has the times without an offset.
- `instant` has the other times, in UTC.
"""

import re
from collections.abc import Callable, Mapping
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from typing import Any

from ... import Field, Filter

# The metadata member for everything that the store adds to a document's `meta`.
EXTRA_FIELDS = "_haystack"
TREES = ("clock", "naive", "instant")
_ISO_DATE = re.compile(r"\d{4}-\d\d-\d\d([Tt ]|$)")
_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)


def parse_time(value: object) -> datetime | None:
    """Returns the time that a JSON value denotes, if any."""
    if isinstance(value, str) and _ISO_DATE.match(value):
        with suppress(ValueError):
            return datetime.fromisoformat(value)
    return None


def time_trees(meta: Mapping[str, Any]) -> dict[str, dict[str, Any]]:
    """Returns the trees that are not empty, by name."""
    trees: dict[str, dict[str, Any]] = {}
    for name, value in meta.items():
        branches: Mapping[str, Any] = {}
        if isinstance(value, Mapping):
            branches = time_trees(value)
        elif time := parse_time(value):
            branches = {"clock": _clock_us(time)}
            branches["naive" if time.tzinfo is None else "instant"] = _instant_us(time)

        for tree, branch in branches.items():
            trees.setdefault(tree, {})[name] = branch
    return trees


def match_times(
    path: list[str], times: list[datetime], condition: Callable[[Field, list[int]], Filter]
) -> Filter:
    """Applies `condition` to each tree, with the microseconds of the `times` that compare to it."""
    aware = [time for time in times if time.tzinfo is not None]
    operands = {
        "clock": [_clock_us(time) for time in times if time.tzinfo is None],
        "naive": [_clock_us(time) for time in aware],
        "instant": [_instant_us(time) for time in aware],
    }
    return Filter.any_of(
        condition(Field.metadata(EXTRA_FIELDS, tree, *path), values)
        for tree, values in operands.items()
        if values
    )


def has_time(path: list[str]) -> Filter:
    """Matches a time that the store wrote."""
    return Field.metadata(EXTRA_FIELDS, "clock", *path).exists()


def _clock_us(time: datetime) -> int:
    return _instant_us(time.replace(tzinfo=None))


def _instant_us(time: datetime) -> int:
    aware = time.replace(tzinfo=time.tzinfo or UTC)
    return (aware - _EPOCH) // timedelta(microseconds=1)
