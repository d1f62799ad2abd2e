"""Types of arguments. The HTTP API reference describes each field."""

import enum
from collections.abc import Mapping, Sequence
from pathlib import PurePath
from typing import Any, Final, Literal, Protocol, TypedDict
from uuid import UUID

from .filters import Filter


class Unset(enum.Enum):
    """The type of `UNSET`, which marks an omitted argument where `None` means null."""

    UNSET = enum.auto()


UNSET: Final = Unset.UNSET


class Array(Protocol):
    """A NumPy array, or an object that converts to one."""

    def __array__(self) -> Any: ...


# A namespace or a key. It is stored and returned as a string.
Name = str | int | UUID | PurePath
Vector = Sequence[float] | Array
FilterLike = Filter | Mapping[str, Any]
Include = Sequence[Literal["value", "metadata", "tags", "vector"]]
HitInclude = Sequence[Literal["value", "metadata", "tags", "vector", "highlight"]]


class TextIndex(TypedDict, total=False):
    """A text index's settings. `fields` has `"value"` and paths such as `"metadata.title"`."""

    language: str
    fields: Sequence[str]
    fold_accents: bool


class CollectionSettings(TypedDict, total=False):
    """A collection's settings. `text_index` is `True` for English, a language or a `TextIndex`."""

    dimensions: int | None
    metric: Literal["cosine", "l2", "dot"]
    vector_type: Literal["float32", "float16"]
    distribution: Literal["hash", "reference"]
    durability: Literal["quorum", "local", "ephemeral"]
    index: Mapping[str, str | None]
    text_index: bool | str | TextIndex | None
    embedder: str | None
    model: str | None
    ttl_seconds: int | None
    namespace_quota: Mapping[str, int | None] | None


class NewEntry(TypedDict, total=False):
    """An entry to write. `key` is required. An omitted `vector` differs from `None`."""

    namespace: Name
    key: Name
    value: str | None
    vector: Vector | None
    metadata: Mapping[str, Any] | None
    tags: Sequence[str] | None
    ttl_seconds: int | None


class ReadOptions(TypedDict, total=False):
    """The replicas that may serve a read. The default is the primary."""

    consistency: Literal["primary", "session", "eventual"] | None
    max_staleness_ms: int | None


class Scope(ReadOptions, total=False):
    """The entries to read: one of the first 4 fields, and optionally a filter."""

    namespace: Name | None
    namespaces: Sequence[Name] | None
    prefix: str | None
    all_namespaces: bool
    filter: FilterLike | None


class Recency(TypedDict, total=False):
    """A preference for recent entries. `field` is `updated_at`, `created_at` or a metadata path."""

    field: str
    half_life_seconds: float
    weight: float


class SearchOptions(Scope, total=False):
    """A search. `like` is a stored entry's namespace and key. `None` selects the default."""

    text: str | None
    vector: Vector | None
    like: tuple[Name, Name] | None
    mode: Literal["vector", "keyword", "hybrid"] | None
    match: Literal["any", "all"] | None
    fusion: Mapping[str, Any] | None
    recency: Recency | None
    exclude: Sequence[Name] | None
    k: int | None
    offset: int | None
    min_score: float | None
    group_by: str | None
    group_size: int | None
    include: HitInclude | None
    profile: Literal["auto", "accuracy", "balanced", "speed"] | None
    target_recall: float | None
    ef: int | None
    exact: bool | None
    overfetch: float | None
    partial: Mapping[str, Any] | None
    cache: Literal["use", "bypass"] | None
    explain: bool | None
