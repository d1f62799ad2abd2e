"""A LangChain vector store. `as_retriever()` returns its retriever."""

from __future__ import annotations

import copy
import uuid
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, Self

import numpy as np
from langchain_core.documents import Document
from langchain_core.embeddings import Embeddings
from langchain_core.vectorstores import VectorStore, VectorStoreRetriever
from langchain_core.vectorstores.utils import maximal_marginal_relevance

from .. import Collection, Entry, Filter, Hit
from ._arguments import reject_arguments
from ._langchain_filters import translate

MAX_DOCUMENTS_PER_REQUEST = 256


class AtollVectorStore(VectorStore):
    """Stores each document as one entry in `namespace`, unless a call names another one.

    Searches take the options of `Collection.search`, such as `mode="hybrid"`, `fusion` or another
    scope. A `filter` is an `atoll.Filter`, or a dictionary such as `{"year": {"$gte": 2020}}`.
    """

    def __init__(
        self, collection: Collection, embedding: Embeddings, *, namespace: str = "default"
    ) -> None:
        self.collection = collection
        self.namespace = namespace
        self._embedding = embedding

    @property
    def embeddings(self) -> Embeddings:
        return self._embedding

    @classmethod
    def from_texts(
        cls,
        texts: list[str],
        embedding: Embeddings,
        metadatas: list[dict[str, Any]] | None = None,
        *,
        ids: list[str] | None = None,
        **kwargs: Any,
    ) -> Self:
        """Creates a store from the keywords `collection` and `namespace`, and adds the texts."""
        store = cls(embedding=embedding, **kwargs)
        store.add_texts(texts, metadatas, ids=ids)
        return store

    def add_documents(self, documents: list[Document], **kwargs: Any) -> list[str]:
        # The inherited method ignores the documents' IDs if it receives `ids=None`.
        kwargs["ids"] = kwargs.get("ids") or [document.id for document in documents]
        return super().add_documents(documents, **kwargs)

    def add_texts(
        self,
        texts: Iterable[str],
        metadatas: list[dict[str, Any]] | None = None,
        *,
        ids: Sequence[str | None] | None = None,
        namespace: str | None = None,
        batch_size: int = MAX_DOCUMENTS_PER_REQUEST,
        **kwargs: Any,
    ) -> list[str]:
        """Creates or replaces documents, and returns their IDs. Of equal IDs, the last wins.

        `batch_size` is the most documents per request.
        """
        reject_arguments("add_texts", kwargs)

        texts = list(texts)
        keys = [key or str(uuid.uuid4()) for key in ids or [None] * len(texts)]
        rows = zip(keys, texts, metadatas or [{}] * len(texts), strict=True)
        entries = {key: {"key": key, "value": text, "metadata": meta} for key, text, meta in rows}
        if not entries:
            return []

        self.collection.upsert(
            entries.values(),
            vectors=self._embedding.embed_documents([str(e["value"]) for e in entries.values()]),
            namespace=self._namespace(namespace),
            batch_size=min(batch_size, MAX_DOCUMENTS_PER_REQUEST),
        )
        return keys

    def get_by_ids(self, ids: Sequence[str], /) -> list[Document]:
        return [_document(entry) for entry in self.collection.get_many(self.namespace, ids)]

    def delete(
        self,
        ids: list[str] | None = None,
        *,
        filter: Filter | Mapping[str, Any] | None = None,
        namespace: str | None = None,
        **kwargs: Any,
    ) -> bool:
        """Deletes documents by `ids` or by `filter`."""
        reject_arguments("delete", kwargs)

        if ids is not None and filter is None:
            self.collection.delete_many(self._namespace(namespace), ids)
        elif ids is None and filter is not None:
            self.collection.delete_where(self._namespace(namespace), translate(filter))
        else:
            raise ValueError("pass either `ids` or `filter`")
        return True

    def as_retriever(self, **kwargs: Any) -> VectorStoreRetriever:
        # The inherited method ignores unknown arguments, such as a misplaced `filter`.
        if unknown := sorted(kwargs.keys() - VectorStoreRetriever.model_fields.keys()):
            raise TypeError(f"as_retriever() does not take {unknown}: put them in `search_kwargs`")

        # A retriever also adds documents, and passes no `search_kwargs` when it does.
        store = copy.copy(self)
        store.namespace = self._namespace(kwargs.get("search_kwargs", {}).get("namespace"))
        return VectorStore.as_retriever(store, **kwargs)

    def similarity_search(self, query: str, k: int = 4, **kwargs: Any) -> list[Document]:
        return [document for document, _ in self.similarity_search_with_score(query, k, **kwargs)]

    def similarity_search_with_score(
        self, query: str, k: int = 4, **kwargs: Any
    ) -> list[tuple[Document, float]]:
        """Returns documents with Atoll's scores. A higher score is better."""
        mode = kwargs.get("mode") or "vector"
        vector = None if mode == "keyword" else self._embedding.embed_query(query)
        hits = self._search(k, vector=vector, text=None if mode == "vector" else query, **kwargs)
        return [(_document(hit), hit.score) for hit in hits]

    def similarity_search_by_vector(
        self, embedding: list[float], k: int = 4, **kwargs: Any
    ) -> list[Document]:
        return [_document(hit) for hit in self._search(k, vector=embedding, **kwargs)]

    def max_marginal_relevance_search(
        self, query: str, k: int = 4, fetch_k: int = 20, lambda_mult: float = 0.5, **kwargs: Any
    ) -> list[Document]:
        """Selects `k` diverse documents from the best `fetch_k` of a vector or hybrid search."""
        if kwargs.get("mode") == "hybrid":
            kwargs.setdefault("text", query)
        return self.max_marginal_relevance_search_by_vector(
            self._embedding.embed_query(query), k, fetch_k, lambda_mult, **kwargs
        )

    def max_marginal_relevance_search_by_vector(
        self,
        embedding: list[float],
        k: int = 4,
        fetch_k: int = 20,
        lambda_mult: float = 0.5,
        **kwargs: Any,
    ) -> list[Document]:
        include = ["value", "metadata", "vector"]
        found = self._search(fetch_k, vector=embedding, include=include, **kwargs)
        hits = [hit for hit in found if hit.vector]
        vectors = [hit.vector for hit in found if hit.vector]
        selected = maximal_marginal_relevance(np.array(embedding), vectors, lambda_mult, k)
        return [_document(hits[position]) for position in selected]

    def _select_relevance_score_fn(self) -> Callable[[float], float]:
        # Atoll's scores are similarities already.
        return lambda score: score

    def _namespace(self, namespace: str | None) -> str:
        return self.namespace if namespace is None else namespace

    def _search(self, k: int, **options: Any) -> list[Hit]:
        if not any(options.get(n) is not None for n in ("namespace", "namespaces", "prefix")):
            options["namespace"] = None if options.get("all_namespaces") else self.namespace
        if options.get("filter") is not None:
            options["filter"] = translate(options["filter"])
        if (threshold := options.pop("score_threshold", None)) is not None:
            if options.get("min_score") is not None:
                raise ValueError("pass `score_threshold` or `min_score`, not both")
            options["min_score"] = threshold
        return self.collection.search(k=k, **options).hits


def _document(entry: Entry | Hit) -> Document:
    return Document(id=entry.key, page_content=entry.value or "", metadata=entry.metadata or {})
