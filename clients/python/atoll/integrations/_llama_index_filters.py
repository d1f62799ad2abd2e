"""Translates LlamaIndex's filters, with the meaning that they have in its `SimpleVectorStore`.

A comparison for which that store raises `TypeError`, such as of a string with a number, is false.
"""

import operator
import re
from collections.abc import Callable
from typing import Any

from llama_index.core.vector_stores.types import (
    FilterCondition,
    FilterOperator,
    MetadataFilter,
    MetadataFilters,
)

from .. import Field, Filter
from ._conditions import (
    Comparison,
    any_value,
    compare_number,
    has_elements,
    one_of,
    scalars,
    with_equal_values,
)

# Lists the metadata members that are empty lists, which Atoll's filters cannot detect.
EMPTY_LISTS = "_empty_lists"
# Each string that `any` or `all` looks for outside lists takes 2 of a filter's 64 conditions.
MAX_SUBSTRINGS = 8
_TIME_PREFIX = re.compile(r"\d{4}-\d\d-\d\d[Tt ]")
_RANGES: dict[FilterOperator, Comparison] = {
    FilterOperator.LT: operator.lt,
    FilterOperator.LTE: operator.le,
    FilterOperator.GT: operator.gt,
    FilterOperator.GTE: operator.ge,
}

# Returns whether a stored node matches a filter.
Probe = Callable[[Filter], bool]


def translate(condition: MetadataFilters | MetadataFilter, probe: Probe) -> Filter:
    """Returns the equivalent filter, or raises `ValueError`."""
    if isinstance(condition, MetadataFilter):
        return _comparison(condition, probe)

    parts = [translate(part, probe) for part in condition.filters]
    if parts and condition.condition == FilterCondition.OR:
        return Filter.any_of(parts)
    if condition.condition == FilterCondition.NOT:
        return ~Filter.any_of(parts)
    return Filter.all_of(parts)


def _comparison(condition: MetadataFilter, probe: Probe) -> Filter:
    key = condition.key
    field = Field.metadata(key)
    value: Any = condition.value
    if condition.operator == FilterOperator.IS_EMPTY:
        return _is_empty(key)
    if value is None:
        raise ValueError(f"cannot compare {key!r} with None: use the operator `is_empty`")

    match condition.operator:
        case FilterOperator.EQ:
            return one_of(field, [value])
        case FilterOperator.NE:
            return ~one_of(field, [value])
        case FilterOperator.IN:
            return one_of(field, value)
        case FilterOperator.NIN:
            return ~one_of(field, value)
        case FilterOperator.CONTAINS:
            return _contains_any(key, scalars(field, [value]), probe)
        case FilterOperator.ANY:
            return _contains_any(key, scalars(field, value), probe)
        case FilterOperator.ALL:
            return _contains_all(key, scalars(field, value), probe)
        case FilterOperator.TEXT_MATCH if isinstance(value, str):
            return field.contains(value) & ~has_elements(field)
        case symbol if symbol in _RANGES and isinstance(value, str):
            return _compare_text(field, _RANGES[symbol], value) & ~has_elements(field)
        case symbol if symbol in _RANGES and isinstance(value, int | float):
            return compare_number(field, _RANGES[symbol], value)
        case symbol:
            raise ValueError(f"the filter operator {symbol.value!r} does not support {value!r}")


def _is_empty(key: str) -> Filter:
    return one_of(Field.metadata(key), [None, ""]) | Field.metadata(EMPTY_LISTS).has_any([key])


def _contains_any(key: str, values: list[Any], probe: Probe) -> Filter:
    in_list = any_value(Field.metadata(key).has_any, with_equal_values(values))
    return in_list | _contains_outside_list(key, values, Filter.any_of, probe)


def _contains_all(key: str, values: list[Any], probe: Probe) -> Filter:
    field = Field.metadata(key)
    if not values:
        return ~one_of(field, [None])

    in_list = field.has_all(value for value in values if value not in (0, 1))
    for number in (0, 1):
        if number in values:
            in_list &= field.has_any(with_equal_values([number]))
    return in_list | _contains_outside_list(key, values, Filter.all_of, probe)


def _contains_outside_list(
    key: str, values: list[Any], join: Callable[[list[Filter]], Filter], probe: Probe
) -> Filter:
    """Python's `in` also finds a substring of a string, and a key of a dictionary."""
    field = Field.metadata(key)
    if not values or not all(isinstance(value, str) for value in values):
        return Filter.any_of([])

    if len(values) > MAX_SUBSTRINGS:
        if probe(~has_elements(field) & ~_is_empty(key)):
            raise ValueError(
                f"`any` and `all` with more than {MAX_SUBSTRINGS} strings need {key!r} to be a "
                "list in every node that has it: store it as a list, or use the operator `in`"
            )
        return Filter.any_of([])

    in_string = join([field.contains(value) for value in values]) & ~has_elements(field)
    in_dictionary = join([Field.metadata(key, value).exists() for value in values])
    return in_string | in_dictionary


def _compare_text(field: Field, comparison: Comparison, bound: str) -> Filter:
    """Compares by code point, even if the bound is a time, which Atoll compares as an instant."""
    if not _TIME_PREFIX.match(bound):
        matches: Filter = comparison(field, bound)
        return matches

    # No stored string lies between the bound and this successor, which is not a time.
    successor = bound + "\x01"
    matches = field >= successor if comparison(1, 0) else (field < successor) & (field != bound)
    return matches | (field == bound) if comparison(0, 0) else matches
