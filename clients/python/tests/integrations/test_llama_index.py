"""Builds a LlamaIndex index and queries it. Filters are compared with LlamaIndex's evaluation."""

import pickle
from collections.abc import Sequence
from typing import Any

import pytest
from llama_index.core import Document, MockEmbedding, StorageContext, VectorStoreIndex
from llama_index.core.llms import MockLLM
from llama_index.core.node_parser import SentenceSplitter
from llama_index.core.schema import (
    BaseNode,
    NodeRelationship,
    NodeWithScore,
    RelatedNodeInfo,
    TextNode,
)
from llama_index.core.vector_stores import MetadataFilter, MetadataFilters, VectorStoreQuery
from llama_index.core.vector_stores.types import FilterCondition, FilterOperator
from llama_index.core.vector_stores.utils import build_metadata_filter_fn

import atoll
from atoll.integrations.llama_index import AtollVectorStore
from tests.embedding import DIMENSIONS, embed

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
    with pytest.raises(ValueError, match="clear"):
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


def where(key: str, operator: str, value: Any) -> MetadataFilters:
    return MetadataFilters(
        filters=[MetadataFilter(key=key, operator=FilterOperator(operator), value=value)]
    )


def node(key: str, **metadata: Any) -> TextNode:
    source = {NodeRelationship.SOURCE: RelatedNodeInfo(node_id=key)}
    return TextNode(id_=key, embedding=embed(key), metadata=metadata, relationships=source)


def ids(nodes: Sequence[BaseNode]) -> str:
    return "".join(item.node_id for item in nodes)


def test_contains_matches_only_entire_elements(store: AtollVectorStore) -> None:
    store.add([node("a", groups=["team-1"]), node("b", groups=["team-12"])])
    mine = where("groups", "contains", "team-1")
    assert ids(store.get_nodes(filters=mine)) == "a"
    assert store.query(VectorStoreQuery(embed("a"), 9, filters=mine)).ids == ["a"]
    store.delete_nodes(filters=mine)
    assert ids(store.get_nodes()) == "b"


def test_long_list_of_strings_needs_a_list_in_every_node(store: AtollVectorStore) -> None:
    store.add([node("a", groups=["g7"]), node("b", groups=["x"]), node("c", groups=[]), node("d")])
    mine = where("groups", "any", [f"g{n}" for n in range(10_500)])
    assert ids(store.get_nodes(filters=mine)) == "a"
    store.add([node("e", groups="g7")])
    with pytest.raises(ValueError, match="store it as a list"):
        store.get_nodes(filters=mine)


@pytest.mark.parametrize(
    ("operator", "value"),
    [
        ("!=", None),
        ("!=", ["x"]),
        ("nin", "x"),
        ("any", "x"),
        ("contains", ["x"]),
        (">", [1]),
        ("text_match", 1),
        ("text_match_insensitive", "x"),
    ],
)
def test_untranslatable_filter_is_rejected(
    store: AtollVectorStore, operator: str, value: Any
) -> None:
    with pytest.raises(ValueError):
        store.delete_nodes(filters=where("a", operator, value))


async def test_methods_honour_the_namespace(store: AtollVectorStore) -> None:
    other = f"{store.namespace}/bob"
    nodes = [node(key, name=key) for key in "abcde"]
    store.add(nodes[:4])
    store.add(nodes[:2], namespace=other)
    await store.async_add(nodes[2:], namespace=other)

    store.delete("a", namespace=other)
    await store.adelete("b", namespace=other)
    store.delete_nodes(["c"], namespace=other)
    await store.adelete_nodes(filters=where("name", "==", "d"), namespace=other)
    assert (await store.aquery(VectorStoreQuery(embed("a"), 9), namespace=other)).ids == ["e"]
    assert ids(store.get_nodes()) == "abcd"


async def test_unknown_arguments_are_rejected(store: AtollVectorStore) -> None:
    calls: list[tuple[Any, Any, Any]] = [
        (store.add, store.async_add, [node("a")]),
        (store.delete, store.adelete, "a"),
        (store.delete_nodes, store.adelete_nodes, ["a"]),
        (store.query, store.aquery, VectorStoreQuery(embed("a"))),
    ]
    for method, async_method, argument in calls:
        with pytest.raises(TypeError, match="tenant"):
            method(argument, tenant="bob")
        with pytest.raises(TypeError, match="tenant"):
            await async_method(argument, tenant="bob")


@pytest.mark.parametrize(
    "fields",
    [
        {"alpha": 0.5},
        {"hybrid_top_k": 3},
        {"mmr_threshold": 0.5},
        {"sparse_top_k": 3, "mode": "hybrid"},
        {"output_fields": ["a"]},
        {"embedding_field": "a"},
    ],
)
def test_query_field_without_effect_is_rejected(
    store: AtollVectorStore, fields: dict[str, Any]
) -> None:
    with pytest.raises(ValueError, match=next(iter(fields))):
        store.query(VectorStoreQuery(embed("a"), query_str="tea", **fields))


def test_empty_doc_ids_match_nothing(store: AtollVectorStore) -> None:
    store.add([node("a")])
    assert store.query(VectorStoreQuery(embed("a"), doc_ids=[])).ids == []


def test_pickled_store_reads_the_same_namespace(store: AtollVectorStore) -> None:
    store.add([node("a")])
    assert ids(pickle.loads(pickle.dumps(store)).get_nodes()) == "a"
