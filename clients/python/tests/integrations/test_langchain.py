"""LangChain's standard suites, and the features that they omit."""

import uuid
from datetime import date
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from langchain_core.documents import Document
from langchain_core.embeddings import Embeddings
from langchain_core.indexing import InMemoryRecordManager, index
from langchain_core.vectorstores.utils import maximal_marginal_relevance
from langchain_tests.integration_tests import (
    RetrieversIntegrationTests,
    VectorStoreIntegrationTests,
)

import atoll
from atoll.integrations.langchain import AtollVectorStore
from tests.embedding import DIMENSIONS, embed

DOCUMENTS = [
    Document("tea at four", id="a", metadata={"year": 2020, "lang": "en"}),
    Document("coffee at nine", id="b", metadata={"year": 2021, "lang": "de"}),
    Document("tea on the train", id="c", metadata={"year": 2022, "lang": None}),
    Document("bus ticket zx81", id="d", metadata={"a.b": 1}),
]


class TopicEmbeddings(Embeddings):
    def embed_documents(self, texts: list[str]) -> list[list[float]]:
        return [embed(text) for text in texts]

    def embed_query(self, text: str) -> list[float]:
        return embed(text)


@pytest.fixture
def store(collection: atoll.Collection, namespace: str) -> AtollVectorStore:
    return AtollVectorStore.from_documents(
        DOCUMENTS, TopicEmbeddings(), collection=collection, namespace=namespace
    )


def ids(documents: list[Document]) -> str:
    return "".join(document.id or "?" for document in documents)


class TestVectorStore(VectorStoreIntegrationTests):
    @pytest.fixture
    def vectorstore(self, collection: atoll.Collection, namespace: str) -> AtollVectorStore:
        return AtollVectorStore(collection, self.get_embeddings(), namespace=namespace)


class TestRetriever(RetrieversIntegrationTests):
    @pytest.fixture(autouse=True, params=["vector", "hybrid", "mmr"])
    def _configure(self, request: pytest.FixtureRequest, store: AtollVectorStore) -> None:
        self.store, self.kind = store, request.param

    @property
    def retriever_constructor(self) -> Any:
        if self.kind == "mmr":
            return lambda **k: self.store.as_retriever(search_type="mmr", search_kwargs=k)
        return lambda **k: self.store.as_retriever(search_kwargs={"mode": self.kind, **k})

    @property
    def retriever_query_example(self) -> str:
        return "tea"


@pytest.mark.parametrize(
    ("condition", "expected"),
    [
        ({}, "abcd"),
        ({"lang": "en"}, "a"),
        ({"lang": None}, "cd"),
        ({"lang": {"$ne": "en"}}, "bcd"),
        ({"lang": {"$in": ["de", None]}}, "bcd"),
        ({"lang": {"$in": []}}, ""),
        ({"lang": {"$nin": ["de"]}}, "acd"),
        ({"lang": {"$exists": False}}, "d"),
        ({"year": {"$gt": 2020, "$lte": 2021}}, "b"),
        ({"year": {"$between": [2021, 2022]}, "lang": "de"}, "b"),
        ({"$or": [{"year": {"$lt": 2021}}, {"a.b": 1}]}, "ad"),
        ({"$and": [{"year": {"$gte": 2021}}, {"$not": {"lang": "de"}}]}, "c"),
        (atoll.Field("metadata.lang").starts_with("e"), "a"),
    ],
)
def test_filter_selects_documents(store: AtollVectorStore, condition: Any, expected: str) -> None:
    assert sorted(ids(store.similarity_search("tea", filter=condition))) == list(expected)


@pytest.mark.parametrize(
    "condition",
    [
        {"a": {"$like": "x"}},
        {"$xor": []},
        {"a": [1]},
        {"a": {}},
        {"a": {"b": 1}},
        {"a.0": {"$ne": 1}},
        {"$and": []},
        {"$or": {"a": 1}},
        {"a": {"$exists": "false"}},
        {"a": {"$nin": {"b": 1}}},
        {"a": {"$between": [None, 1]}},
        lambda _: True,
    ],
)
def test_unsupported_filter_is_rejected(store: AtollVectorStore, condition: Any) -> None:
    with pytest.raises(ValueError):
        store.similarity_search("tea", filter=condition)


async def test_mmr_skips_a_near_duplicate(store: AtollVectorStore) -> None:
    assert sorted(ids(store.similarity_search("drink", k=2))) == ["a", "b"]
    diverse = await store.amax_marginal_relevance_search("drink", k=2, lambda_mult=0.2)
    assert ids(diverse) in ("ad", "bd")
    assert store.max_marginal_relevance_search("drink", filter={"year": 1}) == []


def test_hybrid_search_finds_meaning_and_keywords(store: AtollVectorStore) -> None:
    assert ids(store.similarity_search("drink zx81", mode="keyword")) == "d"
    assert "d" not in ids(store.similarity_search("drink zx81", k=2))
    assert ids(store.similarity_search("drink zx81", k=2, mode="hybrid")) in ("da", "db")
    assert "d" in ids(store.max_marginal_relevance_search("drink zx81", 2, 2, mode="hybrid"))


def test_score_threshold_drops_distant_documents(store: AtollVectorStore) -> None:
    retriever = store.as_retriever(
        search_type="similarity_score_threshold", search_kwargs={"score_threshold": 0.9, "k": 3}
    )
    assert sorted(ids(retriever.invoke("drink"))) == ["a", "b"]


def test_search_spans_namespaces_only_on_request(store: AtollVectorStore) -> None:
    other = AtollVectorStore(store.collection, store.embeddings, namespace=f"{store.namespace}/2")
    other.add_texts(["dog", "cat"], ids=["e", "e"])
    assert "e" not in ids(store.similarity_search("cat", k=9))
    assert other.similarity_search("cat", k=1) == [Document("cat", id="e")]

    expected = [Document("cat", id="e", metadata={"_namespace": other.namespace})]
    assert store.similarity_search("cat", k=1, prefix=store.namespace) == expected
    assert store.max_marginal_relevance_search("cat", k=1, prefix=store.namespace) == expected


def test_delete_needs_ids_or_a_filter(store: AtollVectorStore) -> None:
    with pytest.raises(ValueError):
        store.delete()
    store.delete([])
    store.delete(filter={"year": {"$gte": 2021}})
    assert ids(store.get_by_ids(list("abcd"))) == "ad"


def test_indexing_api_removes_outdated_documents(
    collection: atoll.Collection, namespace: str
) -> None:
    store = AtollVectorStore(collection, TopicEmbeddings(), namespace=namespace)
    records = InMemoryRecordManager(namespace)
    for documents in (DOCUMENTS, DOCUMENTS[:1]):
        index(documents, records, store, cleanup="full", key_encoder="sha256")
        assert collection.count(namespace=namespace) == len(documents)


def test_delete_with_a_dotted_name_keeps_the_nested_match(store: AtollVectorStore) -> None:
    origins = [{"origin": {"app": "wiki"}}, {"origin": {"app": "mail"}}]
    store.add_texts(["wiki", "mail"], origins, ids=["w", "m"])
    store.delete(filter={"origin.app": {"$ne": "wiki"}})
    assert ids(store.get_by_ids(["w", "m"])) == "w"


async def test_writes_and_deletes_honour_the_namespace(store: AtollVectorStore) -> None:
    other = f"{store.namespace}/bob"
    store.add_texts(["tea"], ids=["a"], namespace=other)
    await store.aadd_texts(["tea"], ids=["b"], namespace=other)
    store.add_documents(DOCUMENTS[2:3], namespace=other)
    await store.aadd_documents(DOCUMENTS[3:], namespace=other, batch_size=5000)
    assert store.collection.count(namespace=other) == 4

    store.delete(["a"], namespace=other)
    await store.adelete(["b"], namespace=other)
    await store.adelete(filter={"year": 2022}, namespace=other)
    assert ids(store.similarity_search("tea", namespace=other)) == "d"
    assert store.get_by_ids(list("abcd")) == DOCUMENTS


def test_retriever_adds_to_the_namespace_that_it_searches(store: AtollVectorStore) -> None:
    retriever = store.as_retriever(search_kwargs={"namespace": f"{store.namespace}/bob"})
    retriever.add_documents([Document("tea", id="bob")])

    assert ids(retriever.invoke("tea")) == "bob"
    assert store.get_by_ids(["bob"]) == []


async def test_unknown_arguments_are_rejected(store: AtollVectorStore) -> None:
    calls: dict[str, Any] = {"add_texts": ["tea"], "add_documents": DOCUMENTS, "delete": ["a"]}
    for name, argument in calls.items():
        with pytest.raises(TypeError, match="tenant"):
            getattr(store, name)(argument, tenant="bob")
        with pytest.raises(TypeError, match="tenant"):
            await getattr(store, f"a{name}")(argument, tenant="bob")

    for search_type in ("similarity", "similarity_score_threshold", "mmr"):
        with pytest.raises(TypeError, match="tenant"):
            await store.asearch("tea", search_type, tenant="bob")
    with pytest.raises(TypeError, match="search_kwargs"):
        store.as_retriever(filter={"lang": "en"})
    with pytest.raises(ValueError, match="not both"):
        store.similarity_search("tea", score_threshold=0.1, min_score=0.9)
    assert store.collection.count(namespace=store.namespace) == len(DOCUMENTS)


def test_documents_keep_their_ids_if_ids_is_none(store: AtollVectorStore) -> None:
    assert store.add_documents(DOCUMENTS, ids=None) == list("abcd")


def test_mmr_selects_from_only_fetch_k_documents(store: AtollVectorStore) -> None:
    assert len(store.max_marginal_relevance_search("tea", k=4, fetch_k=2)) == 2


@pytest.mark.parametrize("lambda_mult", [0, 0.3, 0.7, 1])
def test_mmr_selects_what_langchain_selects(store: AtollVectorStore, lambda_mult: float) -> None:
    vectors = [embed(document.page_content) for document in DOCUMENTS]
    expected = maximal_marginal_relevance(np.array(embed("drink")), vectors, lambda_mult, 3)

    found = store.max_marginal_relevance_search("drink", 3, lambda_mult=lambda_mult)
    assert found == [DOCUMENTS[position] for position in expected]


def test_collection_name_is_created_once_and_then_opened(
    atoll_client: atoll.Client,
    atoll_url: str,
    collection_name: str,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("ATOLL_URL", atoll_url)
    with pytest.raises(atoll.NotFoundError):
        AtollVectorStore(collection_name)

    AtollVectorStore.from_documents(DOCUMENTS, TopicEmbeddings(), collection=collection_name)
    store = AtollVectorStore(collection_name, TopicEmbeddings(), client=atoll_client)
    assert store.collection.info().dimensions == DIMENSIONS
    assert ids(store.similarity_search("zx81", mode="keyword")) == "d"

    with pytest.raises(ValueError, match="no embedder: pass `embedding`"):
        AtollVectorStore(collection_name)


def test_store_without_embedding_uses_the_collections_embedder(
    atoll_client: atoll.Client, collection_name: str
) -> None:
    collection = atoll_client.create_collection(
        collection_name, dimensions=DIMENSIONS, embedder="topics"
    )
    store = AtollVectorStore(collection)
    store.add_documents(DOCUMENTS)

    assert sorted(ids(store.similarity_search("drink", k=2))) == ["a", "b"]
    assert ids(store.max_marginal_relevance_search("drink", k=2, lambda_mult=0.2)) in ("ad", "bd")


def test_ids_and_metadata_take_ordinary_values(collection: atoll.Collection) -> None:
    store = AtollVectorStore(collection, TopicEmbeddings(), namespace=uuid.uuid4())
    metadata = {"source": Path("a.md"), "due": date(2031, 1, 2)}
    assert store.add_texts(["tea", "bus"], [metadata, {}], ids=[0, 1]) == ["0", "1"]

    [found] = store.similarity_search("bus", filter=metadata)
    assert (found.id, found.metadata) == ("0", {"source": "a.md", "due": "2031-01-02"})


def test_score_threshold_applies_to_fused_scores(store: AtollVectorStore) -> None:
    options = {"mode": "hybrid", "score_threshold": 0.6}
    retriever = store.as_retriever(search_type="similarity_score_threshold", search_kwargs=options)
    assert sorted(ids(retriever.invoke("tea"))) == ["a", "c"]


def test_store_without_embedding_uses_the_servers_mode(
    atoll_client: atoll.Client, collection_name: str
) -> None:
    collection = atoll_client.create_collection(collection_name, text_index=True)
    store = AtollVectorStore.from_texts(["tea", "train"], ids=["a", "b"], collection=collection)
    assert ids(store.similarity_search("trains")) == "b"
