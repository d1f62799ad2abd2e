"""Retrievers for vector, keyword and hybrid search."""

import asyncio
from typing import Any, Self

from haystack import Document, component, default_from_dict, default_to_dict
from haystack.document_stores.types import FilterPolicy, apply_filter_policy

from ._filters import translate
from .store import AtollDocumentStore, Filters, to_document

Output = dict[str, list[Document]]


class _Retriever:
    def __init__(
        self,
        document_store: AtollDocumentStore,
        *,
        filters: Filters | None = None,
        top_k: int = 10,
        filter_policy: FilterPolicy | str = FilterPolicy.REPLACE,
        search_options: dict[str, Any] | None = None,
    ) -> None:
        """`search_options` go to `Collection.search`, such as `fusion` or `min_score`."""
        self.document_store = document_store
        self.filters = filters
        self.top_k = top_k
        self.filter_policy = FilterPolicy(filter_policy)
        self.search_options = search_options or {}

    def to_dict(self) -> dict[str, Any]:
        return default_to_dict(
            self,
            document_store=self.document_store,
            filters=self.filters,
            top_k=self.top_k,
            filter_policy=self.filter_policy.value,
            search_options=self.search_options,
        )

    @classmethod
    def from_dict(cls, data: dict[str, Any]) -> Self:
        return default_from_dict(cls, data)

    def _search(self, filters: Filters | None, top_k: int | None, **query: Any) -> Output:
        hits = self.document_store.collection.search(
            namespace=self.document_store.namespace,
            filter=translate(apply_filter_policy(self.filter_policy, self.filters, filters)),
            k=self.top_k if top_k is None else top_k,
            **query,
            **self.search_options,
        )
        return {"documents": [to_document(hit) for hit in hits]}


@component
class AtollEmbeddingRetriever(_Retriever):
    """Retrieves the documents that are nearest to an embedding."""

    @component.output_types(documents=list[Document])
    def run(
        self, query_embedding: list[float], filters: Filters | None = None, top_k: int | None = None
    ) -> Output:
        return self._search(filters, top_k, vector=query_embedding)

    @component.output_types(documents=list[Document])
    async def run_async(
        self, query_embedding: list[float], filters: Filters | None = None, top_k: int | None = None
    ) -> Output:
        return await asyncio.to_thread(self.run, query_embedding, filters, top_k)


@component
class AtollBM25Retriever(_Retriever):
    """Retrieves documents by keywords. The collection needs a text index."""

    @component.output_types(documents=list[Document])
    def run(self, query: str, filters: Filters | None = None, top_k: int | None = None) -> Output:
        return self._search(filters, top_k, mode="keyword", text=query)

    @component.output_types(documents=list[Document])
    async def run_async(
        self, query: str, filters: Filters | None = None, top_k: int | None = None
    ) -> Output:
        return await asyncio.to_thread(self.run, query, filters, top_k)


@component
class AtollHybridRetriever(_Retriever):
    """Fuses a vector search and a keyword search. The collection needs a text index."""

    @component.output_types(documents=list[Document])
    def run(
        self,
        query: str,
        query_embedding: list[float],
        filters: Filters | None = None,
        top_k: int | None = None,
    ) -> Output:
        return self._search(filters, top_k, mode="hybrid", text=query, vector=query_embedding)

    @component.output_types(documents=list[Document])
    async def run_async(
        self,
        query: str,
        query_embedding: list[float],
        filters: Filters | None = None,
        top_k: int | None = None,
    ) -> Output:
        return await asyncio.to_thread(self.run, query, query_embedding, filters, top_k)
