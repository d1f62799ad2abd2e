"""A LlamaIndex vector store."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from llama_index.core.bridge.pydantic import PrivateAttr
from llama_index.core.indices.query.embedding_utils import get_top_k_mmr_embeddings
from llama_index.core.schema import BaseNode, TextNode
from llama_index.core.vector_stores.types import (
    BasePydanticVectorStore,
    MetadataFilters,
    VectorStoreQuery,
    VectorStoreQueryMode,
    VectorStoreQueryResult,
)
from llama_index.core.vector_stores.utils import metadata_dict_to_node, node_to_metadata_dict

from .. import Collection, Entry, Field, Filter, Hit, NewEntry, SearchOptions
from ._arguments import reject_arguments
from ._conditions import any_value, scalars
from ._llama_index_filters import EMPTY_LISTS, translate

# The number of candidates per requested node in the mode `mmr`.
MMR_OVERFETCH = 4
MAX_HITS = 1000
_REF_DOC_ID = Field("metadata.ref_doc_id")
# The optional fields of a query, each with the modes that honour it.
_MODES_BY_FIELD: dict[str, list[VectorStoreQueryMode]] = {
    "alpha": [VectorStoreQueryMode.HYBRID],
    "hybrid_top_k": [VectorStoreQueryMode.HYBRID],
    "sparse_top_k": [VectorStoreQueryMode.TEXT_SEARCH, VectorStoreQueryMode.SPARSE],
    "mmr_threshold": [VectorStoreQueryMode.MMR],
    "output_fields": [],
    "embedding_field": [],
}


class AtollVectorStore(BasePydanticVectorStore):
    """Stores each node, with its text, as one entry in `namespace`, unless a call names another."""

    stores_text: bool = True
    namespace: str = "default"
    _collection: Collection = PrivateAttr()

    def __init__(self, collection: Collection, *, namespace: str = "default") -> None:
        super().__init__(stores_text=True)
        self.namespace = namespace
        self._collection = collection

    @classmethod
    def class_name(cls) -> str:
        return "AtollVectorStore"

    @property
    def client(self) -> Collection:
        return self._collection

    def add(
        self, nodes: Sequence[BaseNode], *, namespace: str | None = None, **kwargs: Any
    ) -> list[str]:
        """Creates or replaces nodes, and returns their IDs. Of equal IDs, the last wins."""
        reject_arguments("add", kwargs)

        unique = {node.node_id: node for node in nodes}
        self._collection.upsert(map(_entry, unique.values()), namespace=self._namespace(namespace))
        return [node.node_id for node in nodes]

    def get_nodes(
        self, node_ids: list[str] | None = None, filters: MetadataFilters | None = None
    ) -> list[BaseNode]:
        """Returns the nodes that match both arguments, with their embeddings."""
        entries = self._collection.list_entries(
            namespace=self.namespace,
            filter=self._select(self.namespace, node_ids, filters),
            include=["value", "metadata", "vector"],
        )
        return [_node(entry) for entry in entries]

    def delete(
        self, ref_doc_id: str, *, namespace: str | None = None, **delete_kwargs: Any
    ) -> None:
        """Deletes the nodes of a source document."""
        reject_arguments("delete", delete_kwargs)
        self._collection.delete_where(self._namespace(namespace), _REF_DOC_ID == ref_doc_id)

    def delete_nodes(
        self,
        node_ids: list[str] | None = None,
        filters: MetadataFilters | None = None,
        *,
        namespace: str | None = None,
        **delete_kwargs: Any,
    ) -> None:
        """Deletes the nodes that match both arguments, of which at least one is required."""
        reject_arguments("delete_nodes", delete_kwargs)

        namespace = self._namespace(namespace)
        if filters is not None and filters.filters:
            self._collection.delete_where(namespace, self._select(namespace, node_ids, filters))
        elif node_ids is not None:
            self._collection.delete_many(namespace, node_ids)
        else:
            raise ValueError("pass `node_ids` or `filters`, or call `clear` to delete all nodes")

    def clear(self) -> None:
        self._collection.delete_namespace(self.namespace)

    def query(
        self,
        query: VectorStoreQuery,
        *,
        namespace: str | None = None,
        mmr_threshold: float | None = None,
        **kwargs: Any,
    ) -> VectorStoreQueryResult:
        """Searches in the mode `default`, `mmr`, `hybrid`, `text_search` or `sparse`.

        The last 2 are keyword searches. `alpha` is the vector ranking's weight in a hybrid search.
        """
        reject_arguments("query", kwargs)
        if mmr_threshold is not None:
            query = replace(query, mmr_threshold=mmr_threshold)
        options = _search_options(query)

        namespace = self._namespace(namespace)
        # An index passes an empty `node_ids` if the nodes are stored here.
        matches = self._select(namespace, query.node_ids or None, query.filters)
        if query.doc_ids is not None:
            matches &= _is_in(_REF_DOC_ID, query.doc_ids)

        options["namespace"] = namespace
        options["filter"] = matches
        hits = self._collection.search(**options).hits
        scores = [hit.score for hit in hits]

        if query.mode == VectorStoreQueryMode.MMR and hits:
            scores, positions = get_top_k_mmr_embeddings(
                query.query_embedding or [],
                [hit.vector or [] for hit in hits],
                similarity_top_k=query.similarity_top_k,
                mmr_threshold=query.mmr_threshold,
            )
            hits = [hits[position] for position in positions]
        return VectorStoreQueryResult([_node(h) for h in hits], scores, [h.key for h in hits])

    def _namespace(self, namespace: str | None) -> str:
        return self.namespace if namespace is None else namespace

    def _select(
        self, namespace: str, node_ids: list[str] | None, filters: MetadataFilters | None
    ) -> Filter:
        def probe(condition: Filter) -> bool:
            return self._collection.count(namespace=namespace, filter=condition) > 0

        matches = Filter.all_of([]) if filters is None else translate(filters, probe)
        return matches if node_ids is None else matches & _is_in(Field("key"), node_ids)

    # The inherited async methods would block the event loop.

    async def async_add(self, nodes: Sequence[BaseNode], **kwargs: Any) -> list[str]:
        return await asyncio.to_thread(self.add, nodes, **kwargs)

    async def aget_nodes(
        self, node_ids: list[str] | None = None, filters: MetadataFilters | None = None
    ) -> list[BaseNode]:
        return await asyncio.to_thread(self.get_nodes, node_ids, filters)

    async def adelete(self, ref_doc_id: str, **delete_kwargs: Any) -> None:
        await asyncio.to_thread(self.delete, ref_doc_id, **delete_kwargs)

    async def adelete_nodes(
        self,
        node_ids: list[str] | None = None,
        filters: MetadataFilters | None = None,
        **delete_kwargs: Any,
    ) -> None:
        await asyncio.to_thread(self.delete_nodes, node_ids, filters, **delete_kwargs)

    async def aclear(self) -> None:
        await asyncio.to_thread(self.clear)

    async def aquery(self, query: VectorStoreQuery, **kwargs: Any) -> VectorStoreQueryResult:
        return await asyncio.to_thread(self.query, query, **kwargs)


def _search_options(query: VectorStoreQuery) -> SearchOptions:
    for name, modes in _MODES_BY_FIELD.items():
        if getattr(query, name) is not None and query.mode not in modes:
            mode = VectorStoreQueryMode(query.mode).value
            raise ValueError(f"the query mode {mode!r} does not support `{name}`: omit it")

    k = query.similarity_top_k
    match query.mode:
        case VectorStoreQueryMode.DEFAULT:
            return {"vector": query.query_embedding, "k": k}
        case VectorStoreQueryMode.MMR:
            return {
                "vector": query.query_embedding,
                "k": max(k, min(k * MMR_OVERFETCH, MAX_HITS)),
                "include": ["value", "metadata", "vector"],
            }
        case VectorStoreQueryMode.TEXT_SEARCH | VectorStoreQueryMode.SPARSE:
            return {"mode": "keyword", "text": query.query_str, "k": query.sparse_top_k or k}
        case VectorStoreQueryMode.HYBRID:
            fusion = {"method": "rrf", "vector_weight": query.alpha}
            return {
                "mode": "hybrid",
                "text": query.query_str,
                "vector": query.query_embedding,
                "k": query.hybrid_top_k or k,
                "fusion": None if query.alpha is None else fusion,
            }
        case _:
            raise ValueError(f"unsupported query mode {query.mode!r}")


def _entry(node: BaseNode) -> NewEntry:
    metadata = node_to_metadata_dict(node, remove_text=True)
    if empty := [name for name, value in metadata.items() if value == []]:
        metadata[EMPTY_LISTS] = empty
    text = node.get_content()
    return {"key": node.node_id, "value": text, "vector": node.embedding, "metadata": metadata}


def _node(entry: Entry | Hit) -> BaseNode:
    metadata = entry.metadata or {}
    if "_node_content" in metadata:
        node = metadata_dict_to_node(metadata, entry.value)
    else:
        # Another client wrote the entry.
        node = TextNode(id_=entry.key, text=entry.value or "", metadata=metadata)
    node.embedding = entry.vector
    return node


def _is_in(field: Field, ids: list[str]) -> Filter:
    return any_value(field.is_in, scalars(field, ids))
