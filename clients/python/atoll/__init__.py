"""Client for Atoll, a shard coordinator for vector search on PostgreSQL."""

from ._async import AsyncClient, AsyncCollection
from ._sync import Client, Collection
from .errors import (
    AccessError,
    AtollError,
    BatchError,
    ConflictError,
    InvalidRequestError,
    NotFoundError,
    OutcomeUnknownError,
    PreconditionError,
    QuotaExceededError,
    ServerError,
    UnavailableError,
)
from .filters import Field, Filter
from .inputs import (
    UNSET,
    CollectionSettings,
    FilterLike,
    NewEntry,
    Scope,
    SearchOptions,
    TextIndex,
    Unset,
    Vector,
)
from .results import BatchResult, CollectionInfo, Entry, Explanation, Hit, SearchResult, WriteResult

__all__ = [
    "UNSET",
    "AccessError",
    "AsyncClient",
    "AsyncCollection",
    "AtollError",
    "BatchError",
    "BatchResult",
    "Client",
    "Collection",
    "CollectionInfo",
    "CollectionSettings",
    "ConflictError",
    "Entry",
    "Explanation",
    "Field",
    "Filter",
    "FilterLike",
    "Hit",
    "InvalidRequestError",
    "NewEntry",
    "NotFoundError",
    "OutcomeUnknownError",
    "PreconditionError",
    "QuotaExceededError",
    "Scope",
    "SearchOptions",
    "SearchResult",
    "ServerError",
    "TextIndex",
    "UnavailableError",
    "Unset",
    "Vector",
    "WriteResult",
]
