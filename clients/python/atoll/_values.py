"""Converts the values that loaders, ORMs and data frames produce to JSON's types.

NumPy and pandas are not dependencies, so their types are recognized without importing them.
"""

import math
import sys
from collections.abc import Iterator, Mapping, Sequence, Set
from contextlib import contextmanager
from datetime import date, time
from decimal import Decimal
from enum import Enum
from numbers import Integral
from pathlib import PurePath
from typing import Any
from uuid import UUID

from .errors import EncodingError

# Far above the server's limits. Only a value that contains itself should reach it.
MAX_DEPTH = 100


def to_json(value: object, where: str, *, allow_missing: bool = True) -> Any:
    """Returns `value` with only JSON's types, or raises `EncodingError` with the member's path.

    `where` names the value. NaN, `NaT` and `pandas.NA` become `None` if `allow_missing` is set.
    """
    return _convert(value, where, allow_missing, 0)


def to_name(value: object, where: str) -> str:
    """Returns a namespace or a key as text, or raises `EncodingError`."""
    if isinstance(value, Enum):
        value = value.value
    if isinstance(value, str | UUID | PurePath):
        return _checked_text(str(value), where)
    # NumPy registers its integers as `Integral`, and its durations too.
    if isinstance(value, Integral) and hasattr(value, "__index__") and not isinstance(value, bool):
        return str(int(value))
    raise EncodingError(f"{where} is {value!r}: pass a string, an integer, a UUID or a path")


@contextmanager
def naming_entry(description: str) -> Iterator[None]:
    """Adds the entry that is being converted to an `EncodingError`."""
    try:
        yield
    except EncodingError as error:
        raise EncodingError(f"{description}: {error}") from None


def _convert(value: Any, where: str, allow_missing: bool, depth: int) -> Any:
    if depth > MAX_DEPTH:
        raise EncodingError(f"{where[:80]}… is nested too deeply, or contains itself")

    def convert(item: object, step: str = "") -> Any:
        return _convert(item, where + step, allow_missing, depth + 1)

    if isinstance(value, Enum):
        return convert(value.value)
    if value is None or isinstance(value, int):
        return value
    if isinstance(value, str | UUID | PurePath):
        return _checked_text(str(value), where)

    if _is_missing(value):
        if allow_missing:
            return None
        raise EncodingError(f"{where} is {value!r}, which equals nothing: pass None to match null")

    if isinstance(value, float | Decimal):
        return _number(value, where)
    if isinstance(value, date | time):
        return value.isoformat()

    if isinstance(value, Mapping):
        members = {}
        for key, member in value.items():
            name = _member_name(key, where)
            if name in members:
                raise EncodingError(f"{where} has 2 members that are both named {name!r} in JSON")
            members[name] = convert(member, f".{name}")
        return members

    if isinstance(value, Set):
        # A set's order differs between processes, which would make an unchanged entry look changed.
        return sorted((convert(item, "[]") for item in value), key=str)
    if isinstance(value, Sequence) and not isinstance(value, bytes | bytearray | memoryview):
        return [convert(item, f"[{index}]") for index, item in enumerate(value)]
    if hasattr(value, "tolist") and not isinstance(value, memoryview):
        return convert(_from_array(value, where))

    raise _unsupported(value, where)


def _unsupported(value: object, where: str) -> EncodingError:
    return EncodingError(
        f"{where} has the type {type(value).__name__}, which has no JSON form: "
        "convert it to a string, a number, a list or a dictionary"
    )


def _checked_text(text: str, where: str) -> str:
    try:
        text.encode()
    except UnicodeEncodeError as error:
        message = f"{where} has an unpaired surrogate at position {error.start}: decode it again"
        raise EncodingError(message) from None
    return text


def _member_name(key: object, where: str) -> str:
    name = to_json(key, f"a name in {where}", allow_missing=False)
    if isinstance(name, bool) or not isinstance(name, str | int | float):
        raise EncodingError(f"{where} has a member named {key!r}: use a string")
    return str(name)


def _is_missing(value: Any) -> bool:
    if isinstance(value, float):
        return math.isnan(value)
    if isinstance(value, Decimal):
        return value.is_nan()

    pandas = sys.modules.get("pandas")
    return pandas is not None and (value is pandas.NA or value is pandas.NaT)


def _number(value: float | Decimal, where: str) -> float:
    number = float(value)
    if math.isinf(number):
        raise EncodingError(f"{where} is {value}, which is not a finite number: pass a string")
    if isinstance(value, float):
        return number

    if value == int(value):
        return int(value)
    if Decimal(repr(number)) != value:
        message = f"{where} is {value}, which has too many digits: round it, or pass a string"
        raise EncodingError(message)
    return number


def _from_array(array: Any, where: str) -> object:
    """Returns an array or a NumPy scalar as Python's values. `NaT` becomes NaN."""
    kind = getattr(getattr(array, "dtype", None), "kind", None)
    if kind == "c":
        raise _unsupported(array, where)
    if kind == "f":
        # `tolist` would leave a `longdouble` as it is.
        return array.astype(float).tolist()
    if kind not in ("M", "m"):
        return array.tolist()

    # `tolist` would return times and durations in nanoseconds as integers.
    if array.ndim > 0:
        return list(array)

    scalar = array[()]
    item = scalar.item()
    if item is None:
        return math.nan
    if kind == "m":
        raise _unsupported(scalar, where)
    if not isinstance(item, int):
        return item

    rounded = scalar.astype("datetime64[us]")
    is_exact = rounded == scalar and isinstance(rounded.item(), date)
    return rounded.item() if is_exact else str(scalar)
