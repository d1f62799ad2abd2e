"""Conditions with the meaning of Python's operators, which the frameworks' own stores use.

Atoll's conditions differ in 2 ways: they hold for a list if they hold for one of its elements, and
they do not treat `True` and `False` as 1 and 0.
"""

from collections.abc import Callable, Iterable
from typing import Any

from .._reads import chunks
from .._values import to_json
from ..filters import Field, Filter

MAX_VALUES_PER_LIST = 10_000

# A function such as `operator.lt`.
Comparison = Callable[[Any, Any], Any]


def one_of(field: Field, values: Iterable[Any]) -> Filter:
    """Matches if `field in values`. A missing field equals `None`."""
    values = scalars(field, values)
    matches = any_value(field.is_in, with_equal_values(values)) & ~has_elements(field)
    return matches | ~field.exists() if None in values else matches


def compare_number(field: Field, comparison: Comparison, bound: float) -> Filter:
    """Matches a number or a boolean for which `comparison(field, bound)` holds."""
    matches: Filter = comparison(field, int(bound) if isinstance(bound, bool) else bound)
    booleans = [value for value in (False, True) if comparison(value, bound)]
    return (matches | any_value(field.is_in, booleans)) & ~has_elements(field)


def has_elements(field: Field) -> Filter:
    """Matches a list that is not empty."""
    return Field(f"{field.path}[]").exists()


def any_value(condition: Callable[[list[Any]], Filter], values: Iterable[Any]) -> Filter:
    """Applies `Field.is_in` or `Field.has_any` to more values than one condition may have."""
    return Filter.any_of(map(condition, chunks(values, MAX_VALUES_PER_LIST)))


def with_equal_values(values: list[Any]) -> list[Any]:
    """Adds the booleans that equal a number in `values`, and the numbers that equal a boolean."""
    others = [value for value in values if value not in (0, 1)]
    return others + [value for value in (0, False, 1, True) if value in values]


def scalars(field: Field, values: object) -> list[Any]:
    """Returns `values` with JSON's types. Raises `ValueError` unless it is a list of scalars."""
    if isinstance(values, str | bytes | dict) or not isinstance(values, Iterable):
        raise ValueError(f"expected a list of values for {field.path}, got {values!r}")

    converted = [to_json(v, f"the operand of {field.path}", allow_missing=False) for v in values]
    for value in converted:
        if isinstance(value, list | dict):
            raise ValueError(f"cannot compare {field.path} with {value!r}: use a scalar")
    return converted
