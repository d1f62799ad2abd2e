"""Translates the dictionary filters of LangChain stores.

LangChain does not define their meaning, and its in-memory store has none. The operators are those
of langchain-postgres, and they have MongoDB's meaning: a condition holds if it holds for one of the
values under a name, and `$ne`, `$nin` and `$not` hold otherwise.
"""

import operator
from collections.abc import Callable, Iterator, Mapping
from typing import Any

from .. import Field, Filter
from ._conditions import any_value, scalars

# Each further segment doubles the conditions, of which a filter may have 64.
MAX_NAME_SEGMENTS = 6
_RANGES: dict[str, Callable[..., Filter]] = {
    "$lt": operator.lt,
    "$lte": operator.le,
    "$gt": operator.gt,
    "$gte": operator.ge,
    "$between": Field.between,
}
_OPERATORS = ["$eq", "$ne", "$in", "$nin", "$exists", *_RANGES]


def translate(condition: Filter | Mapping[str, Any]) -> Filter:
    """Returns the equivalent filter, or raises `ValueError`."""
    if isinstance(condition, Filter):
        return condition
    if not isinstance(condition, Mapping):
        raise ValueError(f"unsupported filter {condition!r}: use a dictionary or an atoll.Filter")
    return Filter.all_of(_clauses(condition))


def _clauses(condition: Mapping[str, Any]) -> Iterator[Filter]:
    for name, operand in condition.items():
        if name.startswith("$"):
            yield _combine(name, operand)
            continue

        comparisons = operand if isinstance(operand, Mapping) else {"$eq": operand}
        if not comparisons or comparisons.keys() - _OPERATORS:
            raise ValueError(f"unsupported condition {operand!r}: use {', '.join(_OPERATORS)}")
        for symbol, value in comparisons.items():
            yield _compare(_fields(name), symbol, value)


def _combine(symbol: str, operand: Any) -> Filter:
    if symbol not in ("$and", "$or", "$not"):
        raise ValueError(f"unsupported operator {symbol!r}: use $and, $or or $not")
    if symbol == "$not" and isinstance(operand, Mapping | Filter):
        operand = [operand]
    if not isinstance(operand, list | tuple) or not operand:
        raise ValueError(f"{symbol} needs a list of at least 1 filter, got {operand!r}")

    parts = map(translate, operand)
    if symbol == "$and":
        return Filter.all_of(parts)
    return Filter.any_of(parts) if symbol == "$or" else ~Filter.any_of(parts)


def _fields(name: str) -> list[Field]:
    """Returns the fields that a name denotes.

    `a.b` is the member `a.b`, and the member `b` of the object `a` or of an object in the list `a`.
    """
    first, *rest = name.split(".")
    if len(rest) >= MAX_NAME_SEGMENTS or any(segment.isdecimal() for segment in rest):
        raise ValueError(
            f"cannot filter on {name!r}, which has a list index or more than {MAX_NAME_SEGMENTS} "
            "segments: name the member with atoll.Field"
        )

    paths = [Field.metadata(first).path]
    for segment in rest:
        member = Field.metadata(segment).path.removeprefix("metadata")
        paths = [path + step + member for path in paths for step in ("", "[]")]

    nested = [Field(path) for path in paths]
    return [Field.metadata(name), *nested] if rest else nested


def _compare(fields: list[Field], symbol: str, operand: Any) -> Filter:
    exists = Filter.any_of(field.exists() for field in fields)
    if symbol == "$exists":
        if not isinstance(operand, bool):
            raise ValueError(f"$exists needs True or False, got {operand!r}")
        return exists if operand else ~exists

    values = scalars(fields[0], operand if symbol in ("$in", "$nin", "$between") else [operand])
    if symbol in _RANGES:
        _check_bounds(symbol, values)
        return Filter.any_of(_RANGES[symbol](field, *values) for field in fields)

    matches = Filter.any_of(any_value(field.is_in, values) for field in fields)
    if None in values:
        matches |= ~exists
    return matches if symbol in ("$eq", "$in") else ~matches


def _check_bounds(symbol: str, bounds: list[Any]) -> None:
    if symbol == "$between" and len(bounds) != 2:
        raise ValueError(f"$between needs 2 bounds, got {bounds!r}")
    for bound in bounds:
        if isinstance(bound, bool) or not isinstance(bound, str | int | float):
            raise ValueError(f"{symbol} needs a number, a string or a time, got {bound!r}")
