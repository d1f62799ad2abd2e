"""A LlamaIndex vector store."""

from __future__ import annotations

import asyncio
import operator
from collections.abc import Callable, Sequence
from typing import Any

from llama_index.core.bridge.pydantic import PrivateAttr
from llama_index.core.indices.query.embedding_utils import get_top_k_mmr_embeddings
from llama_index.core.schema import BaseNode, TextNode
from llama_index.core.vector_stores.types import (
    BasePydanticVectorStore,
    FilterCondition,
    FilterOperator,
    MetadataFilter,
    MetadataFilters,
    VectorStoreQuery,
    VectorStoreQueryMode,
    VectorStoreQueryResult,
)
from llama_index.core.vector_stores.utils import metadata_dict_to_node, node_to_metadata_dict

from .. import Collection, Entry, Field, Filter, Hit, NewEntry, SearchOptions
from ._conditions import equals, one_of

# The number of candidates per requested node in the mode `mmr`.
MMR_OVERFETCH = 4
MAX_HITS = 1000
# Lists the metadata members that are empty lists, which Atoll's filters cannot detect.
_EMPTY_LISTS = "_empty_lists"
_OPERATORS: dict[FilterOperator, Callable[[Field, Any], Filter]] = {
    FilterOperator.EQ: equals,
    FilterOperator.NE: lambda field, value: ~equals(field, value),
    FilterOperator.LT: operator.lt,
    FilterOperator.LTE: operator.le,
    FilterOperator.GT: operator.gt,
    FilterOperator.GTE: operator.ge,
    FilterOperator.IN: one_of,
    FilterOperator.NIN: lambda field, values: ~one_of(field, values),
    FilterOperator.ANY: Field.has_any,
    FilterOperator.ALL: Field.has_all,
    FilterOperator.TEXT_MATCH: Field.contains,
    FilterOperator.CONTAINS: lambda field, value: (
        field.has_any([value]) | field.contains(value)
        if isinstance(value, str)
        else field.has_any([value])
    ),
}


class AtollVectorStore(BasePydanticVectorStore):
    """Stores each node, with its text, as one entry in `namespace`."""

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

    def add(self, nodes: Sequence[BaseNode], **kwargs: Any) -> list[str]:
        """Creates or replaces nodes, and returns their IDs. Of equal IDs, the last wins."""
        unique = {node.node_id: node for node in nodes}
        self._collection.upsert(map(_entry, unique.values()), namespace=self.namespace)
        return [node.node_id for node in nodes]

    def get_nodes(
        self, node_ids: list[str] | None = None, filters: MetadataFilters | None = None
    ) -> list[BaseNode]:
        """Returns the nodes that match both arguments, with their embeddings."""
        entries = self._collection.list_entries(
            namespace=self.namespace,
            filter=_select(node_ids, filters),
            include=["value", "metadata", "vector"],
        )
        return [_node(entry) for entry in entries]

    def delete(self, ref_doc_id: str, **delete_kwargs: Any) -> None:
        """Deletes the nodes of a source document."""
        self._collection.delete_where(self.namespace, Field("metadata.ref_doc_id") == ref_doc_id)

    def delete_nodes(
        self,
        node_ids: list[str] | None = None,
        filters: MetadataFilters | None = None,
        **delete_kwargs: Any,
    ) -> None:
        """Deletes the nodes that match both arguments. Without arguments, deletes nothing."""
        if filters is not None and filters.filters:
            self._collection.delete_where(self.namespace, _select(node_ids, filters))
        else:
            self._collection.delete_many(self.namespace, node_ids or [])

    def clear(self) -> None:
        self._collection.delete_namespace(self.namespace)

    def query(self, query: VectorStoreQuery, **kwargs: Any) -> VectorStoreQueryResult:
        """Searches in the mode `default`, `mmr`, `hybrid`, `text_search` or `sparse`.

        The last 2 are keyword searches. `alpha` is the vector ranking's weight in a hybrid search.
        """
        # An index passes an empty `node_ids` if the nodes are stored here.
        matches = _select(query.node_ids or None, query.filters)
        if query.doc_ids:
            matches &= one_of(Field("metadata.ref_doc_id"), query.doc_ids)
        k, vector, text = query.similarity_top_k, query.query_embedding, query.query_str
        options: SearchOptions
        match query.mode:
            case VectorStoreQueryMode.DEFAULT:
                options = {"vector": vector, "k": k}
            case VectorStoreQueryMode.MMR:
                options = {"vector": vector, "k": max(k, min(k * MMR_OVERFETCH, MAX_HITS))}
                options["include"] = ["value", "metadata", "vector"]
            case VectorStoreQueryMode.TEXT_SEARCH | VectorStoreQueryMode.SPARSE:
                options = {"mode": "keyword", "text": text, "k": query.sparse_top_k or k}
            case VectorStoreQueryMode.HYBRID:
                k = query.hybrid_top_k or k
                options = {"mode": "hybrid", "text": text, "vector": vector, "k": k}
                if query.alpha is not None:
                    options["fusion"] = {"method": "rrf", "vector_weight": query.alpha}
            case _:
                raise ValueError(f"unsupported query mode {query.mode!r}")
        options["namespace"], options["filter"] = self.namespace, matches
        hits = self._collection.search(**options).hits
        scores = [hit.score for hit in hits]
        if query.mode == VectorStoreQueryMode.MMR and hits:
            scores, positions = get_top_k_mmr_embeddings(
                vector or [],
                [hit.vector or [] for hit in hits],
                similarity_top_k=k,
                mmr_threshold=kwargs.get("mmr_threshold", query.mmr_threshold),
            )
            hits = [hits[position] for position in positions]
        return VectorStoreQueryResult([_node(h) for h in hits], scores, [h.key for h in hits])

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


def _entry(node: BaseNode) -> NewEntry:
    metadata = node_to_metadata_dict(node, remove_text=True)
    if empty := [name for name, value in metadata.items() if value == []]:
        metadata[_EMPTY_LISTS] = empty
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


def _select(node_ids: list[str] | None, filters: MetadataFilters | None) -> Filter:
    matches = Filter.all_of([]) if filters is None else _translate(filters)
    return matches if node_ids is None else matches & one_of(Field("key"), node_ids)


def _translate(condition: MetadataFilters | MetadataFilter) -> Filter:
    if isinstance(condition, MetadataFilters):
        parts = [_translate(part) for part in condition.filters]
        if parts and condition.condition == FilterCondition.OR:
            return Filter.any_of(parts)
        if condition.condition == FilterCondition.NOT:
            return ~Filter.any_of(parts)
        return Filter.all_of(parts)
    field = Field.metadata(condition.key)
    if condition.operator == FilterOperator.IS_EMPTY:
        return one_of(field, [None, ""]) | Field.metadata(_EMPTY_LISTS).has_any([condition.key])
    if condition.operator not in _OPERATORS:
        raise ValueError(f"unsupported filter operator {condition.operator.value!r}")
    return _OPERATORS[condition.operator](field, condition.value)
