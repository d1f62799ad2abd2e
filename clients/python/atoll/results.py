"""Types of results. Fields that a newer server adds are ignored."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any, Literal, NamedTuple

from .errors import AtollError


@dataclass(frozen=True)
class CollectionInfo:
    """A collection's settings and size. The size is `None` for a key limited to namespaces."""

    name: str
    state: Literal["active", "creating", "dropping"]
    dimensions: int | None
    metric: Literal["cosine", "l2", "dot"]
    vector_type: Literal["float32", "float16"]
    distribution: Literal["hash", "reference"]
    durability: Literal["quorum", "local", "ephemeral"]
    index: dict[str, str]
    text_index: dict[str, Any] | None
    embedder: str | None
    model: str | None
    ttl_seconds: int | None
    namespace_quota: dict[str, int] | None
    entries: int | None
    bytes: int | None
    index_status: dict[str, Any] | None
    text_index_status: dict[str, Any] | None
    reembed: dict[str, Any] | None


@dataclass(frozen=True)
class Entry:
    """A stored entry. A field that `include` did not select is `None`."""

    namespace: str
    key: str
    value: str | None
    metadata: dict[str, Any] | None
    tags: list[str] | None
    vector: list[float] | None = field(repr=False)
    version: int
    etag: str
    created_at: datetime
    updated_at: datetime
    expires_at: datetime | None
    ttl_seconds: int | None


@dataclass(frozen=True)
class Highlight:
    """An excerpt of a hit's `field`. `matches` has each matching word's slice of `text`."""

    field: str
    text: str
    matches: list[tuple[int, int]]
    truncated_start: bool
    truncated_end: bool


@dataclass(frozen=True)
class ScoreParts:
    """The terms that add up to a hit's score. A term that did not contribute is `None`."""

    vector: float | None
    keyword: float | None
    recency: float | None


@dataclass(frozen=True)
class Hit:
    """A search hit. A higher `score` is better. Keyword-only hits have no `distance`.

    `score_parts` is set in a hybrid search and with `recency`, and `highlight` if it is included.
    """

    namespace: str
    key: str
    score: float
    distance: float | None
    value: str | None
    metadata: dict[str, Any] | None
    tags: list[str] | None
    vector: list[float] | None = field(repr=False)
    version: int
    created_at: datetime
    updated_at: datetime
    score_parts: ScoreParts | None
    highlight: Highlight | None


@dataclass(frozen=True)
class SearchResult:
    """A search's hits, best first. Iterate over it or index it like a list.

    `embedder_error` is set if a hybrid search with `partial` has fallen back to keywords.
    """

    hits: list[Hit]
    mode: Literal["vector", "keyword", "hybrid"]
    complete: bool
    embedder_error: str | None
    short_reason: Literal["fewer_matches", "min_score", "deadline"] | None
    cache: Literal["hit", "miss", "bypass"]
    coverage: dict[str, Any] = field(repr=False)
    plan: dict[str, Any] = field(repr=False)
    timings: dict[str, float] = field(repr=False)
    explain: dict[str, Any] | None = field(repr=False)

    def __iter__(self) -> Iterator[Hit]:
        return iter(self.hits)

    def __len__(self) -> int:
        return len(self.hits)

    def __getitem__(self, index: int) -> Hit:
        return self.hits[index]


class GroupCount(NamedTuple):
    """A field's value, and the number of entries that have it."""

    value: str | float | bool
    entries: int


@dataclass(frozen=True)
class Explanation:
    """A search's plan for each shard. `answer` is the search's result if it was executed."""

    plan: dict[str, Any]
    shards: list[dict[str, Any]]
    phases: list[dict[str, Any]]
    warnings: list[dict[str, Any]]
    keyword: dict[str, Any] | None
    answer: SearchResult | None


@dataclass(frozen=True)
class WriteResult:
    """The outcome for one entry. A failed entry has an `error`, and no `version` or `etag`."""

    namespace: str
    key: str
    status: Literal["created", "updated", "unchanged", "failed"]
    version: int | None = None
    etag: str | None = None
    error: AtollError | None = None


@dataclass(frozen=True)
class BatchResult:
    """The outcome of `upsert`. `results` is in input order."""

    written: int
    results: list[WriteResult] = field(repr=False)
