"""The document store."""

import asyncio
import json
from collections.abc import Callable, Coroutine, Iterator
from functools import cached_property, wraps
from typing import Any, Concatenate, ParamSpec, Self, TypeVar

from haystack import Document, default_from_dict, default_to_dict
from haystack.document_stores.errors import DocumentStoreError, DuplicateDocumentError
from haystack.document_stores.types import DuplicatePolicy
from haystack.utils import Secret

from ... import BatchError, Client, Entry, Hit, NewEntry
from ...inputs import Include
from ._filters import translate

P = ParamSpec("P")
T = TypeVar("T")
Filters = dict[str, Any]

# The metadata member for the fields of a document that an entry lacks.
_EXTRA_FIELDS = "_haystack"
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
        self._client = Client(url, api_key=api_key.resolve_value() or "", ca_file=ca_file)
        self.collection = self._client.collection(collection)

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
        """Merges `meta` into the matching documents atomically, and returns how many changed.

        Nested dictionaries are merged too, and `None` removes a field (RFC 7396).
        """
        return self.collection.update_where(self.namespace, translate(filters), metadata=meta)

    def delete_documents(self, document_ids: list[str]) -> None:
        self.collection.delete_many(self.namespace, document_ids)

    def delete_by_filter(self, filters: Filters) -> int:
        return self.collection.delete_where(self.namespace, translate(filters))

    def delete_all_documents(self) -> None:
        """Deletes the namespace. The collection and its other namespaces remain."""
        self.collection.delete_namespace(self.namespace)

    def get_metadata_fields_info(self) -> dict[str, dict[str, str]]:
        """Returns each field's type. Reads the metadata of all documents."""
        return {
            name: {"type": _TYPE_NAMES.get(type(value), "keyword")}
            for entry in self._list(None, ["metadata"])
            for name, value in (entry.metadata or {}).items()
            if value is not None and name != _EXTRA_FIELDS
        }

    def get_metadata_field_min_max(self, metadata_field: str) -> dict[str, Any]:
        """Returns the range of a field's numbers, or else of its strings. Reads all metadata."""
        values = self._distinct_values(metadata_field, None)
        numbers: list[Any] = [value for value in values if isinstance(value, int | float)]
        ordered: list[Any] = numbers or [value for value in values if isinstance(value, str)]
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

    @cached_property
    def _is_cosine(self) -> bool:
        return self.collection.info().metric == "cosine"

    def _entry(self, document: Document) -> NewEntry:
        extra: dict[str, Any] = {}
        if document.blob is not None:
            extra["blob"] = document.blob.to_dict()
        if document.sparse_embedding is not None:
            extra["sparse_embedding"] = document.sparse_embedding.to_dict()
        vector = document.embedding
        # A zero vector has no cosine distance, so Atoll rejects it.
        if vector is not None and not any(vector) and self._is_cosine:
            extra["zero_dimensions"], vector = len(vector), None
        meta = {**document.meta, _EXTRA_FIELDS: extra} if extra else document.meta
        return {"key": document.id, "value": document.content, "vector": vector, "metadata": meta}


def to_document(entry: Entry | Hit) -> Document:
    meta = dict(entry.metadata or {})
    fields = {"id": entry.key, "content": entry.value, "embedding": entry.vector}
    extra = dict(meta.pop(_EXTRA_FIELDS, {}))
    if "zero_dimensions" in extra:
        extra["embedding"] = [0.0] * extra.pop("zero_dimensions")
    score = entry.score if isinstance(entry, Hit) else None
    return Document.from_dict({**fields, **extra, "meta": meta, "score": score})
