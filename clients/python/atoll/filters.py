"""A filter builder: `(Field("metadata.year") >= 2020) & ~(Field("tags") == "draft")`."""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterable
from datetime import date
from decimal import Decimal
from pathlib import PurePath
from typing import Any, Generic, Literal, NamedTuple, TypeVar
from uuid import UUID

from ._values import to_json, to_name

T = TypeVar("T")

Bound = str | int | float | Decimal | date | UUID | PurePath
Scalar = Bound | bool | None

MAX_DEPTH = 5
_OPPOSITE_OPERATORS = {"eq": "ne", "ne": "eq", "in": "not_in", "not_in": "in"}


class _Encoding(NamedTuple):
    """A filter or a clause in the API's format, and the number of nested filters that it spans."""

    depth: int
    body: dict[str, Any]


class _CachedProperty(Generic[T]):
    """`functools.cached_property` without the lock that it has before Python 3.12.

    All instances share that lock, and a forked child can inherit it while another thread holds it.
    """

    def __init__(self, compute: Callable[[Any], T]) -> None:
        self._compute = compute

    def __get__(self, instance: object, owner: type | None = None) -> T:
        if instance is None:
            return self  # type: ignore[return-value]

        value = self._compute(instance)
        instance.__dict__[self._compute.__name__] = value
        return value


class Filter:
    """An immutable condition on entries. Combine filters with `&`, `|` and `~`.

    Negations are pushed down to the conditions and chains are flattened, so that only an
    alternation of `&` and `|` uses up the server's nesting limit.
    """

    def __init__(
        self,
        kind: Literal["and", "or", "condition", "negated"],
        parts: Iterable[Filter] = (),
        condition: dict[str, Any] | None = None,
    ) -> None:
        self._kind = kind
        self._parts: tuple[Filter, ...] = tuple(parts)
        self._condition = condition or {}

    @staticmethod
    def all_of(filters: Iterable[Filter]) -> Filter:
        """Matches if every filter matches. Without filters, matches everything."""
        return Filter._join("and", filters)

    @staticmethod
    def any_of(filters: Iterable[Filter]) -> Filter:
        """Matches if any filter matches. Without filters, matches nothing."""
        return Filter._join("or", filters)

    @staticmethod
    def _join(kind: Literal["and", "or"], filters: Iterable[Filter]) -> Filter:
        parts: list[Filter] = []
        for item in filters:
            if not isinstance(item, Filter):
                raise TypeError(f"expected a filter, got {item!r}: put comparisons in parentheses")
            parts.extend(item._parts if item._kind == kind else [item])
        return parts[0] if len(parts) == 1 else Filter(kind, parts)

    def __and__(self, other: Filter) -> Filter:
        return Filter.all_of([self, other])

    def __or__(self, other: Filter) -> Filter:
        return Filter.any_of([self, other])

    def __invert__(self) -> Filter:
        return self._negation

    def __bool__(self) -> bool:
        raise TypeError("combine filters with &, | and ~, not with and, or, not or a < b < c")

    def __repr__(self) -> str:
        return f"Filter({self._encoding.body})"

    def to_dict(self) -> dict[str, Any]:
        """Returns the filter in the API's format. Raises `ValueError` if it nests too deeply."""
        depth, body = self._encoding
        if depth > MAX_DEPTH:
            raise ValueError(f"the filter needs {depth} levels, but the limit is {MAX_DEPTH}")
        return body

    @_CachedProperty
    def _negation(self) -> Filter:
        if self._kind in ("and", "or"):
            negation = Filter("or" if self._kind == "and" else "and", (~p for p in self._parts))
        elif self._condition.keys() & _OPPOSITE_OPERATORS:
            opposite = {_OPPOSITE_OPERATORS.get(k, k): v for k, v in self._condition.items()}
            negation = Filter("condition", condition=opposite)
        else:
            is_negated = self._kind == "negated"
            negation = Filter("condition" if is_negated else "negated", condition=self._condition)
        # The link back lets both directions share their cached encodings.
        negation.__dict__["_negation"] = self
        return negation

    @property
    def _clause(self) -> _Encoding:
        if self._kind == "condition":
            return _Encoding(0, self._condition)
        return _Encoding(self._encoding.depth, {"filter": self._encoding.body})

    @_CachedProperty
    def _encoding(self) -> _Encoding:
        if self._kind == "negated":
            return _Encoding(1, {"must_not": [self._condition]})
        if self._kind == "condition":
            return _Encoding(1, {"must": [self._condition]})
        if self._kind == "or":
            clauses = [part._clause for part in self._parts]
            depth = 1 + max((clause.depth for clause in clauses), default=0)
            return _Encoding(depth, {"should": [clause.body for clause in clauses]})
        # One disjunction fits into `should` without nesting. The deepest one gains the most.
        disjunctions = [part for part in self._parts if part._kind == "or"]
        inline = max(
            disjunctions, key=lambda p: min(p._clause.depth, (~p)._clause.depth), default=None
        )
        depth, body = 1, {}
        for part in self._parts:
            if part is inline and part._encoding.depth <= (~part)._clause.depth + 1:
                depth = max(depth, part._encoding.depth)
                body.update(part._encoding.body)
                continue
            use_negation = (~part)._clause.depth < part._clause.depth
            clause = (~part if use_negation else part)._clause
            body.setdefault("must_not" if use_negation else "must", []).append(clause.body)
            depth = max(depth, clause.depth + 1)
        return _Encoding(depth, body)


class Field:
    """A filter's field: `key`, `value`, `tags`, `created_at`, `updated_at` or `metadata.<path>`."""

    def __init__(self, path: str) -> None:
        self.path = path

    @staticmethod
    def metadata(*names: str) -> Field:
        """Returns the metadata member with these literal names, which may contain any character."""
        quoted = (
            n if re.fullmatch(r"\w+", n) else json.dumps(n, ensure_ascii=False) for n in names
        )
        return Field(".".join(["metadata", *quoted]))

    def __repr__(self) -> str:
        return f"Field({self.path!r})"

    def _where(self, operator: str, operand: object) -> Filter:
        operand = to_json(operand, f"the operand of {self.path}", allow_missing=False)
        return Filter("condition", condition={"field": self.path, operator: operand})

    def _scalar(self, value: Scalar) -> Scalar:
        """An integer key is stored as text, so it is compared as text."""
        return to_name(value, "a key") if self.path == "key" else value

    def _where_list(self, operator: str, values: Iterable[Scalar]) -> Filter:
        if isinstance(values, str):
            raise TypeError(f"expected a list of values, got the string {values!r}")
        return self._where(operator, [self._scalar(value) for value in values])

    def __eq__(self, value: Scalar) -> Filter:  # type: ignore[override]
        return self._where("eq", self._scalar(value))

    def __ne__(self, value: Scalar) -> Filter:  # type: ignore[override]
        return self._where("ne", self._scalar(value))

    def __lt__(self, bound: Bound) -> Filter:
        return self._where("range", {"lt": bound})

    def __le__(self, bound: Bound) -> Filter:
        return self._where("range", {"lte": bound})

    def __gt__(self, bound: Bound) -> Filter:
        return self._where("range", {"gt": bound})

    def __ge__(self, bound: Bound) -> Filter:
        return self._where("range", {"gte": bound})

    def between(self, low: Bound, high: Bound) -> Filter:
        """Matches a value from `low` to `high`, including both."""
        return self._where("range", {"gte": low, "lte": high})

    def is_in(self, values: Iterable[Scalar]) -> Filter:
        """Matches a value that equals one of `values`."""
        return self._where_list("in", values)

    def not_in(self, values: Iterable[Scalar]) -> Filter:
        """Matches a value that equals none of `values`, and a missing field."""
        return self._where_list("not_in", values)

    def has_any(self, values: Iterable[Scalar]) -> Filter:
        """Matches an array or tags with at least one of `values`."""
        return self._where_list("any", values)

    def has_all(self, values: Iterable[Scalar]) -> Filter:
        """Matches an array or tags with all of `values`."""
        return self._where_list("all", values)

    def exists(self) -> Filter:
        """Matches a field that has a value, including null."""
        return self._where("exists", True)

    def starts_with(self, prefix: str) -> Filter:
        """Matches a string with this prefix."""
        return self._where("prefix", prefix)

    def contains(self, substring: str) -> Filter:
        """Matches a string with this substring. The match is case-sensitive."""
        return self._where("contains", substring)
