"""The document store."""

import asyncio
import json
from collections.abc import Callable, Coroutine, Iterator, Mapping
from dataclasses import replace
from functools import wraps
from typing import Any, Concatenate, ParamSpec, Self, TypeVar

from haystack import Document, default_from_dict, default_to_dict
from haystack.document_stores.errors import DocumentStoreError, DuplicateDocumentError
from haystack.document_stores.types import DuplicatePolicy
from haystack.errors import FilterError
from haystack.utils import Secret

from ... import BatchError, Client, Entry, Filter, Hit, NewEntry, PreconditionError
from ..._values import naming_entry, to_json
from ...inputs import Include
from ._filters import translate
from ._times import EXTRA_FIELDS, TREES, time_trees

P = ParamSpec("P")
T = TypeVar("T")
Filters = dict[str, Any]

_DEFAULT_KEY = Secret.from_env_var("ATOLL_KEY", strict=False)
_TYPE_NAMES = {bool: "boolean", int: "int", float: "float"}


def _in_thread(
    method: Callable[Concatenate[Any, P], T],
) -> Callable[Concatenate[Any, P], Coroutine[Any, Any, T]]:
    @wraps(method)
    async def run(self: Any, /, *args: P.args, **kwargs: P.kwargs) -> T:
        bound: Callable[P, T] = getattr(self, method.__name__)
        return await asyncio.to_thread(bound, *args, **kwargs)

    return run


class AtollDocumentStore:
    """Stores each document as one entry in `namespace`.

    The store creates its own client, so that a pipeline can be serialized. `url` and `ca_file` are
    the arguments of `atoll.Client`.
    """

    def __init__(
        self,
        collection: str,
        *,
        namespace: str = "default",
        url: str | list[str] | None = None,
        api_key: Secret = _DEFAULT_KEY,
        ca_file: str | None = None,
    ) -> None:
        self.namespace = namespace
        self._connection = {"url": url, "api_key": api_key, "ca_file": ca_file}

        # The client's own default also covers `ATOLL_KEY_FILE`.
        key = None if api_key == _DEFAULT_KEY else api_key.resolve_value() or ""
        self._client = Client(url, api_key=key, ca_file=ca_file)
        self.collection = self._client.collection(collection)
        self._metric: str | None = None

    def to_dict(self) -> dict[str, Any]:
        return default_to_dict(
            self, collection=self.collection.name, namespace=self.namespace, **self._connection
        )

    @classmethod
    def from_dict(cls, data: dict[str, Any]) -> Self:
        return default_from_dict(cls, data)

    def close(self) -> None:
        """Closes the connections."""
        self._client.close()

    def count_documents(self) -> int:
        return self.collection.count(namespace=self.namespace)

    def count_documents_by_filter(self, filters: Filters) -> int:
        return self.collection.count(namespace=self.namespace, filter=translate(filters))

    def filter_documents(self, filters: Filters | None = None) -> list[Document]:
        """Returns the matching documents with their embeddings, ordered by ID."""
        entries = self._list(filters, ["value", "metadata", "vector"])
        return [to_document(entry) for entry in entries]

    def write_documents(
        self, documents: list[Document], policy: DuplicatePolicy = DuplicatePolicy.NONE
    ) -> int:
        """Writes documents and returns their number.

        The default policy is `FAIL`. It writes the new documents before it raises the error.
        """
        if not isinstance(documents, list) or not all(isinstance(d, Document) for d in documents):
            raise ValueError("expected a list of documents")
        policy = DuplicatePolicy(policy)
        overwrite = policy == DuplicatePolicy.OVERWRITE
        unique: dict[str, Document] = {}
        duplicates = []
        for document in documents:
            if overwrite or document.id not in unique:
                unique[document.id] = document
            else:
                duplicates.append(document.id)
        try:
            self.collection.upsert(
                [self._entry(document) for document in unique.values()],
                namespace=self.namespace,
                mode="upsert" if overwrite else "insert_only",
            )
        except BatchError as error:
            if any(item.error and item.error.code != "already-exists" for item in error.failed):
                raise DocumentStoreError(str(error)) from error
            duplicates += [item.key for item in error.failed]
        if duplicates and policy != DuplicatePolicy.SKIP:
            raise DuplicateDocumentError(f"{len(duplicates)} IDs exist, such as {duplicates[0]!r}")
        return len(documents) - len(duplicates)

    def update_by_filter(self, filters: Filters, meta: dict[str, Any]) -> int:
        """Sets the fields of `meta` in the matching documents, and returns how many matched.

        The update is atomic, unless a value is `None` or a dictionary.
        """
        matches = _translate_required(filters)
        meta = to_json(meta, "meta")

        # Atoll's updates are merge patches (RFC 7396), which cannot store these values as given.
        if any(value is None or isinstance(value, Mapping) for value in meta.values()):
            return self._rewrite_each(matches, meta)

        # `None` removes the microseconds of a time that is replaced.
        trees = time_trees(meta)
        times = {tree: dict.fromkeys(meta) | trees.get(tree, {}) for tree in TREES}

        # The update counts only the documents that change.
        matched = self.collection.count(namespace=self.namespace, filter=matches)
        patch = {**meta, EXTRA_FIELDS: times}
        return max(matched, self.collection.update_where(self.namespace, matches, metadata=patch))

    def delete_documents(self, document_ids: list[str]) -> None:
        self.collection.delete_many(self.namespace, document_ids)

    def delete_by_filter(self, filters: Filters) -> int:
        return self.collection.delete_where(self.namespace, _translate_required(filters))

    def delete_all_documents(self) -> None:
        """Deletes the namespace. The collection and its other namespaces remain."""
        self.collection.delete_namespace(self.namespace)

    def get_metadata_fields_info(self) -> dict[str, dict[str, str]]:
        """Returns each field's type. Reads the metadata of all documents."""
        return {
            name: {"type": _TYPE_NAMES.get(type(value), "keyword")}
            for entry in self._list(None, ["metadata"])
            for name, value in (entry.metadata or {}).items()
            if value is not None and name != EXTRA_FIELDS
        }

    def get_metadata_field_min_max(self, metadata_field: str) -> dict[str, Any]:
        """Returns the range of a field that has either numbers or strings. Reads all metadata."""
        values = self._distinct_values(metadata_field, None)
        numbers: list[Any] = [value for value in values if isinstance(value, int | float)]
        strings: list[Any] = [value for value in values if isinstance(value, str)]
        ordered = [] if numbers and strings else numbers + strings
        return {"min": min(ordered, default=None), "max": max(ordered, default=None)}

    def get_metadata_field_unique_values(
        self,
        metadata_field: str,
        search_term: str | None = None,
        from_: int = 0,
        size: int = 10,
        filters: Filters | None = None,
    ) -> tuple[list[Any], int]:
        """Returns a page of a field's values, and their total. Reads all matching metadata."""
        term = (search_term or "").lower()
        values = self._distinct_values(metadata_field, filters)
        values = sorted((value for value in values if term in str(value).lower()), key=str)
        return values[from_ : from_ + size], len(values)

    def count_unique_metadata_by_filter(
        self, filters: Filters, metadata_fields: list[str]
    ) -> dict[str, int]:
        """Counts each field's values. Reads all matching metadata once per field."""
        names = (name.removeprefix("meta.") for name in metadata_fields)
        return {name: len(self._distinct_values(f"meta.{name}", filters)) for name in names}

    count_documents_async = _in_thread(count_documents)
    count_documents_by_filter_async = _in_thread(count_documents_by_filter)
    filter_documents_async = _in_thread(filter_documents)
    write_documents_async = _in_thread(write_documents)
    update_by_filter_async = _in_thread(update_by_filter)
    delete_documents_async = _in_thread(delete_documents)
    delete_by_filter_async = _in_thread(delete_by_filter)
    delete_all_documents_async = _in_thread(delete_all_documents)
    get_metadata_fields_info_async = _in_thread(get_metadata_fields_info)
    get_metadata_field_min_max_async = _in_thread(get_metadata_field_min_max)
    get_metadata_field_unique_values_async = _in_thread(get_metadata_field_unique_values)
    count_unique_metadata_by_filter_async = _in_thread(count_unique_metadata_by_filter)

    def _list(self, filters: Filters | None, include: Include) -> Iterator[Entry]:
        return self.collection.list_entries(
            namespace=self.namespace, filter=translate(filters), include=include
        )

    def _distinct_values(self, field: str, filters: Filters | None) -> list[Any]:
        name = field.removeprefix("meta.")
        values = ((entry.metadata or {}).get(name) for entry in self._list(filters, ["metadata"]))
        return list({json.dumps(v, sort_keys=True): v for v in values if v is not None}.values())

    def _rewrite_each(self, matches: Filter, meta: dict[str, Any]) -> int:
        entries = self.collection.list_entries(
            namespace=self.namespace,
            filter=matches,
            include=["value", "metadata", "tags", "vector"],
        )
        count = 0
        for entry in entries:
            document = to_document(entry)
            updated = self._entry(replace(document, meta={**document.meta, **meta}))
            try:
                self.collection.put(
                    self.namespace,
                    entry.key,
                    entry.value,
                    vector=entry.vector,
                    metadata=updated["metadata"],
                    tags=entry.tags,
                    ttl_seconds=entry.ttl_seconds,
                    if_match=entry.etag,
                )
            except PreconditionError as error:
                message = f"the document {entry.key!r} changed during the update: repeat the call"
                raise DocumentStoreError(message) from error
            count += 1
        return count

    def _is_cosine(self) -> bool:
        # `functools.cached_property` would hold a lock, which a forked child can inherit.
        if self._metric is None:
            self._metric = self.collection.info().metric
        return self._metric == "cosine"

    def _entry(self, document: Document) -> NewEntry:
        with naming_entry(f"the document {document.id!r}"):
            meta = to_json(document.meta, "meta")

        extra: dict[str, Any] = time_trees(meta)
        if document.blob is not None:
            extra["blob"] = document.blob.to_dict()
        if document.sparse_embedding is not None:
            extra["sparse_embedding"] = document.sparse_embedding.to_dict()
        vector = document.embedding
        # A zero vector has no cosine distance, so Atoll rejects it.
        if vector is not None and not any(vector) and self._is_cosine():
            extra["zero_dimensions"], vector = len(vector), None
        meta = {**meta, EXTRA_FIELDS: extra} if extra else meta
        return {"key": document.id, "value": document.content, "vector": vector, "metadata": meta}


def _translate_required(filters: Filters) -> Filter:
    if not filters:
        raise FilterError("a delete or an update by filter needs a condition")
    return translate(filters)


def to_document(entry: Entry | Hit) -> Document:
    meta = dict(entry.metadata or {})
    fields = {"id": entry.key, "content": entry.value, "embedding": entry.vector}
    extra = {name: value for name, value in meta.pop(EXTRA_FIELDS, {}).items() if name not in TREES}
    if "zero_dimensions" in extra:
        extra["embedding"] = [0.0] * extra.pop("zero_dimensions")
    score = entry.score if isinstance(entry, Hit) else None
    return Document.from_dict({**fields, **extra, "meta": meta, "score": score})
