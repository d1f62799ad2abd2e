"""Types of arguments. The HTTP API reference describes each field."""

import enum
from collections.abc import Mapping, Sequence
from typing import Any, Final, Literal, Protocol, TypedDict

from .filters import Filter


class Unset(enum.Enum):
    """The type of `UNSET`, which marks an omitted argument where `None` means null."""

    UNSET = enum.auto()


UNSET: Final = Unset.UNSET


class Array(Protocol):
    """A NumPy array, or an object that converts to one."""

    def __array__(self) -> Any: ...


Vector = Sequence[float] | Array
FilterLike = Filter | Mapping[str, Any]
Include = Sequence[Literal["value", "metadata", "tags", "vector"]]


class TextIndex(TypedDict, total=False):
    """A text index's settings. `fields` has `"value"` and paths such as `"metadata.title"`."""

    language: str
    fields: Sequence[str]
    fold_accents: bool


class CollectionSettings(TypedDict, total=False):
    """A collection's settings. `text_index="english"` is short for `{"language": "english"}`."""

    dimensions: int | None
    metric: Literal["cosine", "l2", "dot"]
    vector_type: Literal["float32", "float16"]
    distribution: Literal["hash", "reference"]
    durability: Literal["quorum", "local", "ephemeral"]
    index: Mapping[str, str | None]
    text_index: str | TextIndex | None
    embedder: str | None
    ttl_seconds: int | None
    namespace_quota: Mapping[str, int | None] | None


class NewEntry(TypedDict, total=False):
    """An entry to write. `key` is required. An omitted `vector` differs from `None`."""

    namespace: str
    key: str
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

    namespace: str | None
    namespaces: Sequence[str] | None
    prefix: str | None
    all_namespaces: bool
    filter: FilterLike | None


class SearchOptions(Scope, total=False):
    """A search. `like` is a stored entry's namespace and key. `None` selects the default."""

    text: str | None
    vector: Vector | None
    like: tuple[str, str] | None
    mode: Literal["vector", "keyword", "hybrid"] | None
    match: Literal["any", "all"] | None
    fusion: Mapping[str, Any] | None
    exclude: Sequence[str] | None
    k: int | None
    offset: int | None
    min_score: float | None
    group_by: str | None
    group_size: int | None
    include: Include | None
    profile: Literal["auto", "accuracy", "balanced", "speed"] | None
    target_recall: float | None
    ef: int | None
    exact: bool | None
    overfetch: float | None
    partial: Mapping[str, Any] | None
    cache: Literal["use", "bypass"] | None
    explain: bool | None
