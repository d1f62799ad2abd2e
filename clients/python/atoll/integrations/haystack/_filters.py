"""Translates Haystack's filters."""

import operator
from collections.abc import Callable
from datetime import datetime
from typing import Any

from haystack.errors import FilterError

from ... import Field, Filter
from .._conditions import equals, one_of

_UNFILTERABLE_FIELDS = ("content", "blob", "score", "embedding", "sparse_embedding")
_RANGES: dict[str, Callable[[Field, Any], Filter]] = {
    "<": operator.lt,
    "<=": operator.le,
    ">": operator.gt,
    ">=": operator.ge,
}


def translate(filters: dict[str, Any] | None) -> Filter:
    """Returns the equivalent filter, or raises `FilterError`. No filters match everything."""
    try:
        return _condition(filters) if filters else Filter.all_of([])
    except KeyError as error:
        raise FilterError(f"a condition lacks the key {error} in {filters}") from None
    except ValueError as error:
        raise FilterError(f"invalid filter {filters}: {error}") from None


def _condition(condition: dict[str, Any]) -> Filter:
    symbol = condition["operator"]
    if "field" in condition:
        return _comparison(_field(condition["field"]), symbol, condition["value"])
    parts = [_condition(part) for part in condition["conditions"]]
    if symbol == "OR":
        return Filter.any_of(parts)
    if symbol in ("AND", "NOT"):
        return Filter.all_of(parts) if symbol == "AND" else ~Filter.all_of(parts)
    raise ValueError(f"unknown logical operator {symbol!r}")


def _field(name: str) -> Field:
    if name.partition(".")[0] in _UNFILTERABLE_FIELDS:
        raise ValueError(f"cannot filter on {name!r}: use `id` or a field of `meta`")
    return Field("key") if name == "id" else Field.metadata(*name.removeprefix("meta.").split("."))


def _comparison(field: Field, symbol: str, value: Any) -> Filter:
    if isinstance(value, datetime):
        value = value.isoformat()
    if symbol in ("==", "!="):
        return equals(field, value) if symbol == "==" else ~equals(field, value)
    if symbol in ("in", "not in"):
        if not isinstance(value, list):
            raise ValueError(f"{symbol!r} needs a list")
        return one_of(field, value) if symbol == "in" else ~one_of(field, value)
    if symbol not in _RANGES:
        raise ValueError(f"unknown comparison operator {symbol!r}")
    if value is None:
        return Filter.any_of([])
    if isinstance(value, str):
        # Haystack orders strings only if they are dates. This raises `ValueError` otherwise.
        datetime.fromisoformat(value)
    elif not isinstance(value, int | float):
        raise ValueError(f"{symbol!r} needs a number or an ISO 8601 date")
    return _RANGES[symbol](field, value)
