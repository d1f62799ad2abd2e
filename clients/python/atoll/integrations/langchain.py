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
from numpy.typing import NDArray

from .. import Client, Collection, CollectionInfo, Entry, Filter, Hit, Name
from .._options import has_scope
from .._values import to_name
from ._arguments import reject_arguments
from ._langchain_filters import translate

MAX_DOCUMENTS_PER_REQUEST = 256
# The metadata member with the namespace of a document from a search of several namespaces.
NAMESPACE_MEMBER = "_namespace"


class AtollVectorStore(VectorStore):
    """Stores each document as one entry in `namespace`, unless a call names another one.

    `collection` may be a name, which `client` opens. A missing collection is then created with the
    dimensions of `embedding`. Without `embedding`, the collection's embedder computes the vectors.

    Searches take the options of `Collection.search`, such as `mode="hybrid"`, `fusion` or another
    scope. A `filter` is an `atoll.Filter`, or a dictionary such as `{"year": {"$gte": 2020}}`.
    """

    def __init__(
        self,
        collection: Collection | str,
        embedding: Embeddings | None = None,
        *,
        namespace: Name = "default",
        client: Client | None = None,
    ) -> None:
        if isinstance(collection, str):
            collection = _open(client or Client(), collection, embedding)
        elif client is not None:
            raise TypeError("pass `client` only with a collection's name")
        if embedding is None:
            _check_takes_text(collection.info())

        self.collection = collection
        self.namespace = namespace
        self._embedding = embedding

    @property
    def embeddings(self) -> Embeddings | None:
        return self._embedding

    @classmethod
    def from_texts(
        cls,
        texts: list[str],
        embedding: Embeddings | None = None,
        metadatas: list[dict[str, Any]] | None = None,
        *,
        ids: list[str] | None = None,
        **kwargs: Any,
    ) -> Self:
        """Passes keywords such as `collection` to the constructor, and adds the texts."""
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
        ids: Sequence[Name | None] | None = None,
        namespace: Name | None = None,
        batch_size: int = MAX_DOCUMENTS_PER_REQUEST,
        **kwargs: Any,
    ) -> list[str]:
        """Creates or replaces documents, and returns their IDs. Of equal IDs, the last wins.

        `batch_size` is the most documents per request.
        """
        reject_arguments("add_texts", kwargs)
        if isinstance(texts, str):
            raise TypeError("add_texts() takes a list of texts, not one string")

        texts = list(texts)
        given = ids or [None] * len(texts)
        keys = [str(uuid.uuid4()) if key in (None, "") else to_name(key, "an ID") for key in given]
        rows = zip(keys, texts, metadatas or [{}] * len(texts), strict=True)
        entries = {key: {"key": key, "value": text, "metadata": meta} for key, text, meta in rows}
        if not entries:
            return []

        vectors = None
        if self._embedding is not None:
            vectors = self._embedding.embed_documents([str(e["value"]) for e in entries.values()])

        self.collection.upsert(
            entries.values(),
            vectors=vectors,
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
        namespace: Name | None = None,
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
        options = self._query_options(query, kwargs.get("mode"))
        return [(document, hit.score) for document, hit in self._search(k, **options, **kwargs)]

    def similarity_search_by_vector(
        self, embedding: list[float], k: int = 4, **kwargs: Any
    ) -> list[Document]:
        return [document for document, _ in self._search(k, vector=embedding, **kwargs)]

    def max_marginal_relevance_search(
        self, query: str, k: int = 4, fetch_k: int = 20, lambda_mult: float = 0.5, **kwargs: Any
    ) -> list[Document]:
        """Selects `k` diverse documents from the best `fetch_k` of a search."""
        options = self._query_options(query, kwargs.get("mode"))
        return self._search_diverse(k, fetch_k, lambda_mult, **options, **kwargs)

    def max_marginal_relevance_search_by_vector(
        self,
        embedding: list[float],
        k: int = 4,
        fetch_k: int = 20,
        lambda_mult: float = 0.5,
        **kwargs: Any,
    ) -> list[Document]:
        return self._search_diverse(k, fetch_k, lambda_mult, vector=embedding, **kwargs)

    def _select_relevance_score_fn(self) -> Callable[[float], float]:
        # Atoll's scores are similarities already.
        return lambda score: score

    def _namespace(self, namespace: Name | None) -> Name:
        return self.namespace if namespace is None else namespace

    def _query_options(self, query: str, mode: str | None) -> dict[str, Any]:
        """With its own embedding model, the store sends the text only if `mode` needs it."""
        if self._embedding is None or mode == "keyword":
            return {"text": query}

        vector = self._embedding.embed_query(query)
        return {"vector": vector, "text": query if mode == "hybrid" else None}

    def _search(self, k: int, **options: Any) -> list[tuple[Document, Hit]]:
        if not has_scope(options):
            options["namespace"] = self.namespace
        if options.get("filter") is not None:
            options["filter"] = translate(options["filter"])
        if (threshold := options.pop("score_threshold", None)) is not None:
            if options.get("min_score") is not None:
                raise ValueError("pass `score_threshold` or `min_score`, not both")
            options["min_score"] = threshold

        found = [(_document(hit), hit) for hit in self.collection.search(k=k, **options)]
        if options.get("namespace") is None:
            for document, hit in found:
                document.metadata[NAMESPACE_MEMBER] = hit.namespace
        return found

    def _search_diverse(
        self, k: int, fetch_k: int, lambda_mult: float, **options: Any
    ) -> list[Document]:
        found = self._search(fetch_k, include=["value", "metadata", "vector"], **options)
        found = [(document, hit) for document, hit in found if hit.vector]
        if not found:
            return []

        vectors = _unit_vectors([hit.vector for _, hit in found])
        if options.get("vector") is None:
            # The collection's embedder does not return the query's vector.
            relevance = np.array([hit.score for _, hit in found])
        else:
            relevance = vectors @ _unit_vectors([options["vector"]])[0]

        return [found[i][0] for i in _select_diverse(relevance, vectors, k, lambda_mult)]


def _open(client: Client, name: str, embedding: Embeddings | None) -> Collection:
    """Returns a collection, and creates a missing one if `embedding` reveals its dimensions."""
    if embedding is None or client.collection_exists(name):
        return client.collection(name)

    dimensions = len(embedding.embed_query(name))
    return client.create_collection(name, dimensions=dimensions, text_index=True, exist_ok=True)


def _check_takes_text(info: CollectionInfo) -> None:
    is_keyword_only = info.dimensions is None and info.text_index is not None
    if info.embedder is None and not is_keyword_only:
        raise ValueError(f"the collection {info.name} has no embedder: pass `embedding`")


def _document(entry: Entry | Hit) -> Document:
    return Document(id=entry.key, page_content=entry.value or "", metadata=entry.metadata or {})


def _unit_vectors(vectors: list[Any]) -> NDArray[Any]:
    matrix = np.array(vectors, dtype=float)
    lengths = np.linalg.norm(matrix, axis=1, keepdims=True)
    matrix /= np.where(lengths > 0, lengths, 1)
    return matrix


def _select_diverse(
    relevance: NDArray[Any], vectors: NDArray[Any], k: int, lambda_mult: float
) -> list[int]:
    """Returns positions by maximal marginal relevance (Carbonell and Goldstein, 1998)."""
    similarity = vectors @ vectors.T
    selected = [int(relevance.argmax())]

    while len(selected) < min(k, len(vectors)):
        gains = lambda_mult * relevance - (1 - lambda_mult) * similarity[selected].max(axis=0)
        gains[selected] = -np.inf
        selected.append(int(gains.argmax()))

    return selected[:k]
