"""Reads and searches of one collection, shared by both clients."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from itertools import islice
from typing import TYPE_CHECKING, Any, TypeVar, cast
from urllib.parse import quote, urlencode

from . import _wire as wire
from ._catalog import unless_missing
from ._options import check_names, reject_unset_scope, require_scope
from ._session import Operation, Page, PagedOperation, Session
from ._values import to_name
from .errors import error_from_problem
from .inputs import Include, Name, NewEntry, ReadOptions, Scope, SearchOptions, Vector
from .results import CollectionInfo, Entry, Explanation, GroupCount, SearchResult

if TYPE_CHECKING:
    from typing_extensions import Unpack

T = TypeVar("T")

MAX_IDS_PER_REQUEST = 1000
MAX_SEARCHES_PER_REQUEST = 32


class ReadOperations:
    def __init__(self, session: Session, name: str) -> None:
        self._session = session
        self._name = name

    def _path(self, *segments: str) -> str:
        return wire.path("collections", self._name, *segments)

    def _entry_path(self, namespace: Name, key: Name) -> str:
        segments = (to_name(namespace, "namespace"), "entries", to_name(key, "key"))
        return self._path("namespaces", *segments)

    def info(self) -> Operation[CollectionInfo]:
        """Returns the collection's settings and size."""
        return wire.decode_collection((yield from self._session.request("GET", self._path())))

    def get(
        self, namespace: Name, key: Name, **options: Unpack[ReadOptions]
    ) -> Operation[Entry | None]:
        """Returns an entry with all its fields, or `None` if it does not exist."""
        check_names("get", options, ReadOptions)

        target = self._entry_path(namespace, key)
        if query := wire.encode_options(options):
            target += "?" + urlencode(query)
        request = self._session.request("GET", target)
        body = yield from unless_missing(request, "entry-not-found")
        return None if body is None else wire.decode_entry(body)

    def get_many(
        self,
        namespace: Name,
        keys: Iterable[Name],
        *,
        include: Include | None = None,
        **options: Unpack[ReadOptions],
    ) -> Operation[list[Entry]]:
        """Returns the entries that exist, in the order of `keys` and once each."""
        check_names("get_many", options, ReadOptions)

        entries: list[Entry] = []
        for ids in id_chunks(namespace, keys):
            request = wire.encode_options({**options, "ids": ids, "include": include})
            body = yield from self._session.request("POST", self._path("entries", "get"), request)
            entries.extend(map(wire.decode_entry, body["entries"]))
        return entries

    def count(self, **scope: Unpack[Scope]) -> Operation[int]:
        """Counts the matching entries. Without namespaces, counts in the entire collection."""
        if "group_by" in scope:
            raise TypeError("count() returns one number: use count_by(field) for groups")
        check_names("count", scope, Scope)
        reject_unset_scope("count", scope)

        request = wire.encode_options(scope)
        body = yield from self._session.request("POST", self._path("entries", "count"), request)
        return int(body["count"])

    def count_by(
        self, field: str, *, limit: int | None = None, **scope: Unpack[Scope]
    ) -> Operation[list[GroupCount]]:
        """Returns a field's `limit` most common values, by default 20, with their counts.

        `field` is `namespace`, `tags` or a metadata path. Each element of an array is a value.
        """
        check_names("count_by", scope, Scope)
        reject_unset_scope("count_by", scope)

        request = wire.encode_options({**scope, "group_by": field, "limit": limit})
        body = yield from self._session.request("POST", self._path("entries", "count"), request)
        return [GroupCount(group["value"], group["count"]) for group in body["groups"]]

    def list_entries(
        self,
        *,
        order: str = "key:asc",
        include: Include | None = None,
        limit: int | None = None,
        page_size: int = 256,
        **scope: Unpack[Scope],
    ) -> PagedOperation[Entry]:
        """Iterates over up to `limit` matching entries, and fetches pages as needed."""
        check_names("list_entries", scope, Scope)
        require_scope("list_entries", scope)

        request = wire.encode_options({**scope, "order": order, "include": include})
        return self._list(request, limit, page_size, wire.decode_entry)

    def export(self, *, page_size: int = 256, **scope: Unpack[Scope]) -> PagedOperation[NewEntry]:
        """Iterates over entries with their vectors, in the format that `upsert` takes.

        Without namespaces, exports the entire collection. The pages are not one snapshot.
        """
        check_names("export", scope, Scope)
        reject_unset_scope("export", scope)

        include = ["value", "metadata", "tags", "vector"]
        request = wire.encode_options({**scope, "order": "key:asc", "include": include})
        if not scope.keys() - {"filter", *ReadOptions.__annotations__}:
            request["all"] = True

        def decode(body: dict[str, Any]) -> NewEntry:
            return cast(NewEntry, {k: v for k, v in body.items() if k in NewEntry.__annotations__})

        return self._list(request, None, page_size, decode)

    def _list(
        self, request: dict[str, Any], limit: int | None, page_size: int, decode: Callable[[Any], T]
    ) -> PagedOperation[T]:
        while limit is None or limit > 0:
            request["limit"] = page_size if limit is None else min(limit, page_size)
            body = yield from self._session.request("POST", self._path("entries", "list"), request)
            yield Page([decode(entry) for entry in body["entries"]])
            if body["next_cursor"] is None:
                return
            request["cursor"] = body["next_cursor"]
            if limit is not None:
                limit -= len(body["entries"])

    def list_namespaces(self, *, prefix: str = "", page_size: int = 1000) -> PagedOperation[str]:
        """Iterates over the namespaces that have entries."""
        return self._namespace_pages(prefix, {"limit": page_size}, lambda body: body["namespaces"])

    def namespace_counts(
        self, *, prefix: str = "", page_size: int = 100
    ) -> PagedOperation[tuple[str, int]]:
        """Iterates over the namespaces that have entries, as pairs of name and entry count."""
        query: dict[str, object] = {"limit": page_size, "counts": "true"}
        return self._namespace_pages(prefix, query, lambda body: list(body["counts"].items()))

    def _namespace_pages(
        self, prefix: str, query: dict[str, object], decode: Callable[[Any], list[T]]
    ) -> PagedOperation[T]:
        if prefix:
            query["prefix"] = prefix
        while True:
            target = f"{self._path('namespaces')}?{urlencode(query, quote_via=quote)}"
            body = yield from self._session.request("GET", target)
            yield Page(decode(body))
            if body["next_cursor"] is None:
                return
            query["cursor"] = body["next_cursor"]

    def search(
        self, query: str | Vector | None = None, **options: Unpack[SearchOptions]
    ) -> Operation[SearchResult]:
        """Searches by a text or a vector.

        Name the scope with `namespace`, `namespaces`, `prefix` or `all_namespaces=True`. Without
        `mode`, the server uses every ranking that the query and the collection allow.
        """
        request = wire.encode_search("search", query, options)
        body = yield from self._session.request("POST", self._path("search"), request)
        return wire.decode_search(body)

    def search_batch(
        self, searches: Iterable[SearchOptions], **shared: Unpack[SearchOptions]
    ) -> Operation[list[SearchResult]]:
        """Runs several searches, with `shared` as their defaults. Raises the first failure."""
        results = []
        requests = (
            wire.encode_search("search_batch", None, {**shared, **search}) for search in searches
        )
        for chunk in chunks(requests, MAX_SEARCHES_PER_REQUEST):
            target = self._path("search", "batch")
            body = yield from self._session.request("POST", target, {"searches": chunk})
            for request, item in zip(chunk, body["answers"], strict=True):
                answer = item["answer"]
                if answer is None:
                    if not item["problem"]["retryable"]:
                        raise error_from_problem(item["problem"])
                    answer = yield from self._session.request("POST", self._path("search"), request)
                results.append(wire.decode_search(answer))
        return results

    def explain(
        self,
        query: str | Vector | None = None,
        *,
        analyze: bool = False,
        pg_plan: bool = False,
        **options: Unpack[SearchOptions],
    ) -> Operation[Explanation]:
        """Plans a search. `analyze` also executes it, and `pg_plan` adds PostgreSQL's plans."""
        request = {
            **wire.encode_search("explain", query, options),
            "analyze": analyze,
            "pg_plan": pg_plan,
        }
        body = yield from self._session.request("POST", self._path("search", "explain"), request)
        answer = body["answer"] and wire.decode_search(body["answer"])
        return wire.decode(Explanation, body, answer=answer)


def chunks(items: Iterable[T], size: int) -> Iterator[list[T]]:
    iterator = iter(items)
    while chunk := list(islice(iterator, size)):
        yield chunk


def id_chunks(namespace: Name, keys: Iterable[Name]) -> Iterator[list[dict[str, str]]]:
    owner = to_name(namespace, "namespace")
    unique = dict.fromkeys(wire.encode_names(keys, "keys"))
    ids = ({"namespace": owner, "key": key} for key in unique)
    return chunks(ids, MAX_IDS_PER_REQUEST)
