"""Writes to one collection, shared by both clients. Each request has an idempotency key."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any, Literal
from urllib.parse import urlencode

from . import _wire as wire
from ._batches import Progress, encode_entries, progress_reporter, split
from ._catalog import unless_missing
from ._reads import ReadOperations, id_chunks
from ._session import DELETE_INCOMPLETE, Operation, key_or_new
from ._values import naming_entry, to_name
from .errors import AtollError, BatchError, EncodingError
from .inputs import UNSET, FilterLike, Name, NewEntry, Unset, Vector
from .results import BatchResult, WriteResult


class CollectionOperations(ReadOperations):
    def put(
        self,
        namespace: Name,
        key: Name,
        value: str | None = None,
        *,
        vector: Vector | Unset | None = UNSET,
        metadata: Mapping[str, Any] | None = None,
        tags: Sequence[str] | None = None,
        ttl_seconds: int | None = None,
        if_match: str | None = None,
        if_absent: bool = False,
        idempotency_key: str | None = None,
    ) -> Operation[WriteResult]:
        """Creates or replaces an entry.

        An omitted `vector` keeps the stored one, or is computed by the collection's embedder.
        `vector=None` stores the entry without one. `if_match` is an ETag, or `"*"` for any.
        """
        fields = {"value": value, "metadata": metadata, "tags": tags, "ttl_seconds": ttl_seconds}
        with naming_entry(f"the entry {key!r}"):
            request = wire.encode_options(fields) | wire.encode_fields({"vector": vector})

        headers = _if_match(if_match) | ({"If-None-Match": "*"} if if_absent else {})
        body = yield from self._write_entry(
            "PUT", namespace, key, request, headers, idempotency_key
        )
        return wire.decode(WriteResult, body["results"][0])

    def patch(
        self,
        namespace: Name,
        key: Name,
        *,
        value: str | Unset | None = UNSET,
        vector: Vector | Unset | None = UNSET,
        metadata: Mapping[str, Any] | Unset = UNSET,
        tags: Sequence[str] | Unset = UNSET,
        ttl_seconds: int | Unset | None = UNSET,
        if_match: str | None = None,
        idempotency_key: str | None = None,
    ) -> Operation[WriteResult]:
        """Changes the given fields of an entry. `None` removes a field. `metadata` is merged."""
        fields = {"value": value, "metadata": metadata, "tags": tags, "ttl_seconds": ttl_seconds}
        with naming_entry(f"the entry {key!r}"):
            request = wire.encode_fields({**fields, "vector": vector})

        headers = _if_match(if_match)
        body = yield from self._write_entry(
            "PATCH", namespace, key, request, headers, idempotency_key
        )
        return wire.decode(WriteResult, body["results"][0])

    def delete(
        self,
        namespace: Name,
        key: Name,
        *,
        if_match: str | None = None,
        idempotency_key: str | None = None,
    ) -> Operation[bool]:
        """Deletes an entry, and returns whether it existed."""
        write = self._write_entry(
            "DELETE", namespace, key, None, _if_match(if_match), idempotency_key
        )
        return (yield from unless_missing(write, "entry-not-found")) is not None

    def _write_entry(
        self,
        method: str,
        namespace: Name,
        key: Name,
        body: object,
        headers: Mapping[str, str],
        idempotency_key: str | None,
    ) -> Operation[Any]:
        target = self._entry_path(namespace, key)
        write_key = key_or_new(idempotency_key)
        return self._session.request(method, target, body, headers=headers, write_key=write_key)

    def upsert(
        self,
        entries: Iterable[NewEntry | Mapping[str, Any]],
        *,
        namespace: Name | None = None,
        vectors: Iterable[Vector | None] | None = None,
        mode: Literal["upsert", "insert_only", "update_only"] = "upsert",
        batch_size: int = 256,
        batch_bytes: int = 4 << 20,
        progress: Progress = None,
        idempotency_key: str | None = None,
    ) -> Operation[BatchResult]:
        """Creates or replaces any number of entries. Raises `BatchError` if some fail.

        With `namespace`, an entry that names another one raises `ValueError`. `vectors` has one row
        per entry, such as a NumPy matrix. `progress` turns the bar on or off, or is a function that
        receives the number of entries in each finished request.
        """
        write_key = key_or_new(idempotency_key)
        results: list[WriteResult] = []
        stop_error = None
        batches = split(encode_entries(entries, namespace, vectors), batch_size, batch_bytes)
        with progress_reporter(progress, entries) as report, _counting_written(results):
            for part, batch in enumerate(batches):
                items = b",".join(entry.json for entry in batch)
                request = b'{"mode":%b,"entries":[%b]}' % (wire.encode_json(mode), items)
                try:
                    body = yield from self._session.request(
                        "POST", self._path("entries"), request, write_key=write_key, part=part
                    )
                    results.extend(wire.decode(WriteResult, item) for item in body["results"])
                except AtollError as error:
                    # The server responds with one problem if `mode` rejects every entry.
                    is_per_entry = error.code in ("already-exists", "entry-not-found")
                    if not is_per_entry and not results:
                        raise
                    results.extend(
                        WriteResult(e.namespace, e.key, "failed", error=error) for e in batch
                    )
                    if not is_per_entry:
                        stop_error = error
                        break
                report(len(batch))
        failed = [item for item in results if item.error]
        result = BatchResult(len(results) - len(failed), results)
        if not failed:
            return result
        first = failed[0]
        message = f"{len(failed)} of {len(results)} entries failed"
        if stop_error:
            message += ", and any later entries were not sent"
        failure = BatchError(
            f"{message}. First: {first.key!r} in {first.namespace!r}: {first.error}"
        )
        failure.result = result
        raise failure from stop_error

    def append(
        self,
        namespace: Name,
        entries: Iterable[NewEntry | Mapping[str, Any]],
        *,
        idempotency_key: str | None = None,
    ) -> Operation[list[str]]:
        """Creates up to 1,000 entries with generated, time-ordered keys, and returns those keys.

        The entries have no `key` or `namespace`. Raises `BatchError` if only some fail.
        """
        encoded = []
        for position, entry in enumerate(entries):
            with naming_entry(f"entry {position}"):
                encoded.append(wire.encode_fields(entry))

        request = {"namespace": to_name(namespace, "namespace"), "entries": encoded}
        body = yield from self._session.request(
            "POST", self._path("entries", "append"), request, write_key=key_or_new(idempotency_key)
        )
        results = [wire.decode(WriteResult, item) for item in body["results"]]
        failed = [item for item in results if item.error]
        if not failed:
            return [item.key for item in results]
        failure = BatchError(
            f"{len(failed)} of {len(results)} entries failed. First: {failed[0].error}"
        )
        failure.result = BatchResult(len(results) - len(failed), results)
        raise failure

    def update_where(
        self,
        namespace: Name,
        filter: FilterLike,
        *,
        metadata: Mapping[str, Any] | None = None,
        tags: Sequence[str] | None = None,
        idempotency_key: str | None = None,
    ) -> Operation[int]:
        """Merges `metadata` and replaces `tags` in matching entries. Returns how many changed."""
        patch = wire.encode_options({"metadata": metadata, "tags": tags})
        request = wire.encode_fields({"namespace": namespace, "filter": filter, "patch": patch})
        body = yield from self._session.request(
            "POST", self._path("entries", "update"), request, write_key=key_or_new(idempotency_key)
        )
        return int(body["updated"])

    def delete_many(
        self, namespace: Name, keys: Iterable[Name], *, idempotency_key: str | None = None
    ) -> Operation[int]:
        """Deletes entries by key, and returns how many existed."""
        write_key, deleted = key_or_new(idempotency_key), 0
        target = self._path("entries", "delete")
        for part, ids in enumerate(id_chunks(namespace, keys)):
            body = yield from self._session.request(
                "POST", target, {"ids": ids}, write_key=write_key, part=part
            )
            deleted += int(body["deleted"])
        return deleted

    def delete_where(
        self,
        namespace: Name,
        filter: FilterLike,
        *,
        progress: Progress = None,
        idempotency_key: str | None = None,
    ) -> Operation[int]:
        """Deletes all matching entries, and returns their number. See `delete_namespace`."""
        target = self._path("entries", "delete")
        request = wire.encode_fields({"namespace": namespace, "filter": filter})
        return (yield from self._delete_all("POST", target, request, progress, idempotency_key))

    def delete_namespace(
        self, namespace: Name, *, progress: Progress = None, idempotency_key: str | None = None
    ) -> Operation[int]:
        """Deletes all entries of a namespace, and returns their number.

        A large delete takes several requests, and `progress` is as in `upsert`. After an error,
        some entries may have been deleted, and another call deletes the rest.
        """
        target = self._path("namespaces", to_name(namespace, "namespace"))
        return (yield from self._delete_all("DELETE", target, None, progress, idempotency_key))

    def _delete_all(
        self, method: str, target: str, request: object, progress: Progress, key: str | None
    ) -> Operation[int]:
        """Repeats a delete until it is complete."""
        write_key, deleted, is_complete = key_or_new(key), 0, False
        query = ""
        with progress_reporter(progress, None) as report:
            while not is_complete:
                try:
                    body = yield from self._session.request(
                        method, target + query, request, write_key=write_key
                    )
                    is_complete = True
                except AtollError as error:
                    if error.code != DELETE_INCOMPLETE:
                        raise
                    body = error.problem
                    if "resume_after" in body:
                        query = "?" + urlencode({"resume_after": body["resume_after"]})
                deleted += int(body["deleted"])
                report(int(body["deleted"]))
        return deleted


@contextmanager
def _counting_written(results: list[WriteResult]) -> Iterator[None]:
    """Adds the number of entries that earlier requests wrote to an `EncodingError`."""
    try:
        yield
    except EncodingError as error:
        written = sum(item.error is None for item in results)
        raise EncodingError(f"{error}. Entries written before this error: {written}") from None


def _if_match(etag: str | None) -> dict[str, str]:
    if etag is None:
        return {}
    return {"If-Match": etag if etag == "*" or etag.startswith('"') else f'"{etag}"'}
