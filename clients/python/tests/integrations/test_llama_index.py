"""Builds a LlamaIndex index and queries it. Filters are compared with LlamaIndex's evaluation."""

from typing import Any

import pytest
from llama_index.core import Document, MockEmbedding, StorageContext, VectorStoreIndex
from llama_index.core.llms import MockLLM
from llama_index.core.node_parser import SentenceSplitter
from llama_index.core.schema import NodeWithScore
from llama_index.core.vector_stores import MetadataFilter, MetadataFilters
from llama_index.core.vector_stores.types import FilterCondition, FilterOperator
from llama_index.core.vector_stores.utils import build_metadata_filter_fn

import atoll
from atoll.integrations.llama_index import AtollVectorStore

from .embedding import DIMENSIONS, embed

TEXTS = {"a": "tea at four", "b": "coffee at nine", "c": "tea on the train", "d": "bus ticket zx81"}
METADATA: dict[str, dict[str, Any]] = {
    "a": {"n": 1, "by": "ada", "labels": ["x", "y"]},
    "b": {"n": 2, "by": "adam", "labels": ["y"]},
    "c": {"n": 3, "by": "", "labels": []},
    "d": {"by": None},
}


class TopicEmbedding(MockEmbedding):
    def _get_text_embedding(self, text: str) -> list[float]:
        return embed(text)

    def _get_query_embedding(self, query: str) -> list[float]:
        return embed(query)

    async def _aget_text_embedding(self, text: str) -> list[float]:
        return embed(text)

    async def _aget_query_embedding(self, query: str) -> list[float]:
        return embed(query)


@pytest.fixture
def store(collection: atoll.Collection, namespace: str) -> AtollVectorStore:
    return AtollVectorStore(collection, namespace=namespace)


@pytest.fixture
def index(store: AtollVectorStore) -> VectorStoreIndex:
    """An index that is reopened from the vector store alone."""
    options: dict[str, Any] = {
        "embed_model": TopicEmbedding(DIMENSIONS),
        "transformations": [SentenceSplitter(tokenizer=str.split)],
    }
    documents = [Document(id_=key, text=TEXTS[key], metadata=METADATA[key]) for key in TEXTS]
    context = StorageContext.from_defaults(vector_store=store)
    VectorStoreIndex.from_documents(documents, context, **options)
    return VectorStoreIndex.from_vector_store(store, **options)


def sources(nodes: list[NodeWithScore]) -> str:
    return "".join(item.node.ref_doc_id or "?" for item in nodes)


def test_query_engine_answers_from_the_nearest_node(index: VectorStoreIndex) -> None:
    # `MockLLM` returns its prompt.
    response = index.as_query_engine(llm=MockLLM(), similarity_top_k=1).query("travel")
    assert TEXTS["d"] in str(response)
    [source] = response.source_nodes
    assert (source.text, source.metadata) == (TEXTS["d"], METADATA["d"])
    assert source.get_score() > 0.9


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({}, ("ab", "ba")),
        ({"doc_ids": ["c", "d"]}, ("cd",)),
        ({"vector_store_query_mode": "text_search"}, ("d",)),
        ({"vector_store_query_mode": "hybrid"}, ("da", "db")),
        ({"vector_store_query_mode": "hybrid", "alpha": 1}, ("ab", "ba")),
        (
            {"vector_store_query_mode": "mmr", "vector_store_kwargs": {"mmr_threshold": 0.2}},
            ("ad", "bd"),
        ),
    ],
)
async def test_mode_ranks_nodes(
    index: VectorStoreIndex, options: dict[str, Any], expected: tuple[str, ...]
) -> None:
    retriever = index.as_retriever(similarity_top_k=2, **options)
    assert sources(retriever.retrieve("drink zx81")) in expected
    assert sources(await retriever.aretrieve("drink zx81")) in expected


def test_filters_match_llama_index_evaluation(index: VectorStoreIndex) -> None:
    cases: list[tuple[str, str, Any]] = [("n", op, 2) for op in ("==", "!=", "<", "<=", ">", ">=")]
    cases += [("n", "in", [1, 3]), ("n", "nin", [1]), ("by", "text_match", "dam")]
    cases += [("labels", "any", ["x", "z"]), ("labels", "all", ["x", "y"])]
    cases += [("labels", "contains", "y"), ("by", "contains", "ada")]
    cases += [("labels", "is_empty", None), ("by", "is_empty", None)]
    conditions: list[Any] = [
        MetadataFilter(key=key, operator=FilterOperator(op), value=value)
        for key, op, value in cases
    ]
    groups = [MetadataFilters(filters=[condition]) for condition in conditions]
    for parts in ([], [conditions[0], conditions[3]]):
        groups += [MetadataFilters(filters=parts, condition=kind) for kind in FilterCondition]
    for filters in groups:
        found = index.as_retriever(similarity_top_k=9, filters=filters).retrieve("tea")
        matches = build_metadata_filter_fn(METADATA.__getitem__, filters)
        assert sorted(sources(found)) == list(filter(matches, TEXTS)), filters


async def test_changes_reach_the_index(index: VectorStoreIndex, store: AtollVectorStore) -> None:
    async def texts() -> set[str]:
        return {node.get_content() for node in await store.aget_nodes()}

    await index.adelete_ref_doc("a")
    await index.ainsert(Document(id_="e", text="cat"))
    index.update_ref_doc(Document(id_="b", text="cocoa"))
    assert await texts() == {"cat", "cocoa", TEXTS["c"], TEXTS["d"]}

    [cat] = index.as_retriever(similarity_top_k=1).retrieve("cat")
    assert store.get_nodes([cat.node_id])[0].embedding == pytest.approx(embed("cat"))
    assert store.get_nodes([]) == []
    third = MetadataFilters(filters=[MetadataFilter(key="n", value=3)])
    store.delete_nodes()
    store.delete_nodes([cat.node_id], third)
    assert len(await texts()) == 4
    await store.adelete_nodes([cat.node_id])
    await store.adelete_nodes(filters=third)
    assert await texts() == {"cocoa", TEXTS["d"]}
    await store.aclear()
    assert await texts() == set()


def test_entry_of_another_client_becomes_a_node(store: AtollVectorStore) -> None:
    store.client.put(store.namespace, "k", "tea", vector=embed("tea"), metadata={"n": 1})
    [node] = store.get_nodes()
    assert (node.node_id, node.get_content(), node.metadata) == ("k", "tea", {"n": 1})
