"""Conditions that the frameworks define alike: a missing field equals `None`."""

from collections.abc import Iterable
from typing import Any

from .._reads import chunks
from ..filters import Field, Filter

MAX_VALUES_PER_LIST = 1000


def equals(field: Field, value: Any) -> Filter:
    """Matches the scalar `value`. Raises `ValueError` for a list or a dictionary."""
    if isinstance(value, list | tuple | dict):
        raise ValueError(f"cannot compare {field.path} with {value!r}: the value must be a scalar")
    return (field == value) | ~field.exists() if value is None else field == value


def one_of(field: Field, values: Iterable[Any]) -> Filter:
    """Matches any of the scalars in `values`."""
    if isinstance(values, str) or not isinstance(values, Iterable):
        raise ValueError(f"expected a list of values for {field.path}, got {values!r}")
    values = list(values)
    lists = chunks((value for value in values if value is not None), MAX_VALUES_PER_LIST)
    matches = Filter.any_of(field.is_in(part) for part in lists)
    return matches | equals(field, None) if None in values else matches
