"""A Haystack document store and its retrievers."""

from .retrievers import AtollBM25Retriever, AtollEmbeddingRetriever, AtollHybridRetriever
from .store import AtollDocumentStore

__all__ = [
    "AtollBM25Retriever",
    "AtollDocumentStore",
    "AtollEmbeddingRetriever",
    "AtollHybridRetriever",
]
