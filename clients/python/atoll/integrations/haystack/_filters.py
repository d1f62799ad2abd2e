"""Translates Haystack's filters, with the meaning that they have in its `InMemoryDocumentStore`.

A comparison for which that store raises an error, such as of a string with a number, is false.
"""

import operator
from datetime import datetime
from typing import Any

from haystack.errors import FilterError

from ... import Field, Filter
from .._conditions import Comparison, any_value, compare_number, has_elements, one_of, scalars
from ._times import has_time, match_times, parse_time

_UNFILTERABLE_FIELDS = ("content", "blob", "meta", "score", "embedding", "sparse_embedding")
_RANGES: dict[str, Comparison] = {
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
        return _comparison(condition["field"], symbol, condition["value"])
    parts = [_condition(part) for part in condition["conditions"]]
    if symbol == "OR":
        return Filter.any_of(parts)
    if symbol in ("AND", "NOT"):
        return Filter.all_of(parts) if symbol == "AND" else ~Filter.all_of(parts)
    raise ValueError(f"unknown logical operator {symbol!r}")


def _comparison(name: str, symbol: str, value: Any) -> Filter:
    if symbol in _RANGES:
        return _range(_meta_path(name), _RANGES[symbol], value)
    if symbol not in ("==", "!=", "in", "not in"):
        raise ValueError(f"unknown comparison operator {symbol!r}")

    values = [value] if symbol in ("==", "!=") else value
    if not isinstance(values, list):
        raise ValueError(f"{symbol!r} needs a list")

    matches = _id_in(values) if name == "id" else _meta_in(_meta_path(name), values)
    return matches if symbol in ("==", "in") else ~matches


def _meta_path(name: str) -> list[str]:
    if name.startswith("meta."):
        return name.split(".")[1:]
    if name == "id" or name in _UNFILTERABLE_FIELDS or "." in name:
        raise ValueError(f"cannot filter on {name!r}: use `meta.<name>`, or test `id` for equality")
    return [name]


def _id_in(values: list[Any]) -> Filter:
    key = Field("key")
    return any_value(key.is_in, (value for value in scalars(key, values) if isinstance(value, str)))


def _meta_in(path: list[str], values: list[Any]) -> Filter:
    values = scalars(Field.metadata(*path), values)
    times = [time for time in map(parse_time, values) if time]
    same_time = match_times(path, times, lambda field, micros: any_value(field.is_in, micros))
    return one_of(Field.metadata(*path), values) | same_time


def _range(path: list[str], comparison: Comparison, bound: Any) -> Filter:
    field = Field.metadata(*path)
    [bound] = scalars(field, [bound])
    if bound is None:
        return Filter.any_of([])
    if isinstance(bound, int | float):
        return compare_number(field, comparison, bound)

    # Haystack orders strings only if they are dates. This raises `ValueError` otherwise.
    time = datetime.fromisoformat(bound)
    as_time = match_times(path, [time], lambda tree, micros: comparison(tree, micros[0]))

    # Another client's entry has only the text. A date starts with a digit.
    as_text: Filter = comparison(field, bound) & field.between("0", ":") & ~has_elements(field)
    return as_time | (as_text & ~has_time(path))
