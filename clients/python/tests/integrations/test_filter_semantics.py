"""Compares each adapter's filters with a reference, on seeded random documents and filters.

The reference is the framework's own evaluation, except for LangChain, which has none. If the
reference raises an error because a document's value has the wrong type, the comparison is false.
"""

import copy
import operator
import random
from collections.abc import Callable, Iterator
from contextlib import closing
from typing import Any

import pytest
from haystack import Document
from haystack.document_stores.in_memory import InMemoryDocumentStore
from haystack.document_stores.types import DuplicatePolicy
from haystack.errors import FilterError
from haystack.utils.filters import document_matches_filter
from langchain_core.embeddings import DeterministicFakeEmbedding
from langgraph.store.base import PutOp
from langgraph.store.memory import InMemoryStore
from llama_index.core.schema import TextNode
from llama_index.core.vector_stores import MetadataFilter, MetadataFilters, VectorStoreQuery
from llama_index.core.vector_stores.utils import build_metadata_filter_fn

import atoll
from atoll.integrations import langchain, llama_index
from atoll.integrations.haystack import AtollDocumentStore, AtollEmbeddingRetriever
from atoll.integrations.langgraph import AtollStore
from tests.embedding import DIMENSIONS, embed

DOCUMENTS_PER_SEED = 40
FILTERS_PER_SEED = 120
FILTERS_PER_DELETE = 10
NAMES = ["a", "b", "a.b"]
NUMBERS: list[Any] = [0, 1, 1.0, 2, 2.5]
WORDS = ["", "a", "b", "team-1", "team-12"]
# Several are one instant, or one time on the clock, in different spellings.
TIMES = ["2026-03-01", "2026-03-01T00:00:00", "2026-03-01 00:00", "2026-03-01T00:00:00Z"]
TIMES += ["2026-03-01T02:00:00+02:00", "2026-03-01T00:00:00.5Z", "2026-02-28T23:00:00-05:00"]
SCALARS: list[Any] = [None, True, False, *NUMBERS, *WORDS, *TIMES]

Metadata = dict[str, Any]


@pytest.fixture(params=range(3))
def rng(request: pytest.FixtureRequest) -> random.Random:
    return random.Random(request.param)


def random_value(rng: random.Random, scalars: list[Any], depth: int) -> Any:
    kind = rng.random()
    if depth == 0 or kind < 0.5:
        return rng.choice(scalars)
    if kind < 0.8:
        return [random_value(rng, scalars, depth - 1) for _ in range(rng.randint(0, 3))]
    return random_metadata(rng, scalars, depth - 1)


def random_metadata(rng: random.Random, scalars: list[Any] = SCALARS, depth: int = 2) -> Metadata:
    return {name: random_value(rng, scalars, depth) for name in NAMES if rng.random() < 0.7}


def random_documents(rng: random.Random, scalars: list[Any] = SCALARS) -> dict[str, Metadata]:
    return {f"k{n}": random_metadata(rng, scalars) for n in range(DOCUMENTS_PER_SEED)}


def random_list(rng: random.Random, values: list[Any]) -> list[Any]:
    return rng.choices(values, k=rng.randint(0, 3))


def compare_with_reference(
    documents: dict[str, Metadata],
    *,
    random_filter: Callable[[], Any],
    matches: Callable[[Any, str], bool],
    write: Callable[[], object],
    search: Callable[[Any], list[Any]],
    delete: Callable[[Any], object] | None = None,
) -> None:
    """`search` returns IDs, and receives `None` for no filter."""
    write()
    for position in range(FILTERS_PER_SEED):
        condition = random_filter()
        expected = {key for key in documents if matches(condition, key)}
        assert set(search(condition)) == expected, condition
        if delete is None or position % FILTERS_PER_DELETE:
            continue

        try:
            delete(condition)
        except atoll.InvalidRequestError as error:
            # Atoll rejects a delete whose filter is vacuous.
            assert "at least one condition" in str(error), condition
            expected = set()
        assert set(search(None)) == documents.keys() - expected, condition
        write()


def langchain_filter(rng: random.Random, depth: int) -> dict[str, Any]:
    if depth and rng.random() < 0.5:
        parts = [langchain_filter(rng, depth - 1) for _ in range(rng.randint(1, depth + 1))]
        return rng.choice([{"$and": parts}, {"$or": parts}, {"$not": parts}, {"$not": parts[0]}])

    bounds = rng.choice([NUMBERS, WORDS])
    conditions = [
        {},
        rng.choice(SCALARS),
        {rng.choice(["$eq", "$ne"]): rng.choice(SCALARS)},
        {rng.choice(["$in", "$nin"]): random_list(rng, SCALARS)},
        {rng.choice(["$lt", "$lte", "$gt", "$gte"]): rng.choice(bounds)},
        {"$between": sorted(rng.sample(bounds, 2))},
        {"$exists": rng.random() < 0.5},
    ]
    [condition] = rng.choices(conditions, weights=[1, 4, 4, 4, 4, 2, 2])
    return {} if condition == {} else {rng.choice([*NAMES, "b.a", "a.b.a"]): condition}


def values_at(value: Any, path: list[str]) -> Iterator[Any]:
    if not path:
        yield value
        return
    for item in value if isinstance(value, list) else [value]:
        if isinstance(item, dict) and path[0] in item:
            yield from values_at(item[path[0]], path[1:])


def holds(comparison: Callable[[Any, Any], bool], left: Any, right: Any) -> bool:
    """Compares JSON values, which have no order or equality across types."""
    kinds = {float if type(value) is int else type(value) for value in (left, right)}
    return len(kinds) == 1 and comparison(left, right)


def langchain_matches(condition: dict[str, Any], metadata: Metadata) -> bool:
    """Evaluates a filter by MongoDB's rules."""
    if not condition:
        return True
    [(name, operand)] = condition.items()
    if name.startswith("$"):
        parts = operand if isinstance(operand, list) else [operand]
        results = [langchain_matches(part, metadata) for part in parts]
        return {"$and": all(results), "$or": any(results), "$not": not any(results)}[name]

    found = [*values_at(metadata, [name]), *values_at(metadata, name.split("."))]
    items = [item for value in found for item in (value if isinstance(value, list) else [value])]
    [(symbol, value)] = operand.items() if isinstance(operand, dict) else [("$eq", operand)]
    if symbol == "$exists":
        return bool(found) == value
    if symbol == "$between":
        low, high = value
        return any(holds(operator.ge, i, low) and holds(operator.le, i, high) for i in items)
    if symbol in ("$lt", "$lte", "$gt", "$gte"):
        comparison = getattr(operator, symbol[1:].replace("te", "e"))
        return any(holds(comparison, item, value) for item in items)

    wanted = value if symbol in ("$in", "$nin") else [value]
    is_in = any(holds(operator.eq, i, w) for i in (items if found else [None]) for w in wanted)
    return is_in == (symbol in ("$eq", "$in"))


def test_langchain_filters_follow_mongodbs_rules(
    collection: atoll.Collection, namespace: str, rng: random.Random
) -> None:
    embedding = DeterministicFakeEmbedding(size=DIMENSIONS)
    store = langchain.AtollVectorStore(collection, embedding, namespace=namespace)
    documents = random_documents(rng)
    compare_with_reference(
        documents,
        random_filter=lambda: langchain_filter(rng, 2),
        matches=lambda condition, key: langchain_matches(condition, documents[key]),
        write=lambda: store.add_texts(documents, list(documents.values()), ids=list(documents)),
        search=lambda condition: [d.id for d in store.similarity_search("x", 99, filter=condition)],
        delete=lambda condition: store.delete(filter=condition),
    )


def llama_index_group(rng: random.Random, depth: int) -> MetadataFilters:
    sizes = [1, 1, 1, 2, 3] if depth else [0, 1, 2, 2]
    parts: list[Any] = [
        llama_index_group(rng, 0) if depth and rng.random() < 0.3 else llama_index_comparison(rng)
        for _ in range(rng.choice(sizes))
    ]
    return MetadataFilters(filters=parts, condition=rng.choice(["and", "or", "not"]))


def llama_index_comparison(rng: random.Random) -> MetadataFilter:
    values = rng.choice([[0, 1, 2], [1.0, 2.5], WORDS, WORDS, TIMES])
    symbol, value = rng.choice(
        [
            (rng.choice(["==", "!="]), rng.choice(values)),
            (rng.choice(["<", "<=", ">", ">="]), rng.choice(values)),
            (rng.choice(["in", "nin"]), random_list(rng, values)),
            (rng.choice(["any", "all"]), random_list(rng, values)),
            ("contains", rng.choice(values)),
            rng.choice([("text_match", rng.choice(WORDS)), ("is_empty", None)]),
        ]
    )
    return MetadataFilter(key=rng.choice(NAMES), operator=symbol, value=value)


def llama_index_matches(condition: MetadataFilters | MetadataFilter, metadata: Metadata) -> bool:
    if isinstance(condition, MetadataFilter):
        group = MetadataFilters(filters=[condition])
    else:
        # LlamaIndex does not evaluate nested groups, so it receives the result of each part.
        results = [llama_index_matches(part, metadata) for part in condition.filters]
        metadata = {str(position): result for position, result in enumerate(results)}
        parts: list[Any] = [MetadataFilter(key=key, value=1) for key in metadata]
        group = MetadataFilters(filters=parts, condition=condition.condition)

    try:
        return build_metadata_filter_fn(lambda _: metadata, group)("")
    except TypeError:
        return False


def test_llama_index_filters_match_the_simple_vector_store(
    collection: atoll.Collection, namespace: str, rng: random.Random
) -> None:
    def search(filters: MetadataFilters | None) -> list[str]:
        if rng.random() < 0.5:
            return [node.node_id for node in store.get_nodes(filters=filters)]
        return store.query(VectorStoreQuery(embed("x"), 99, filters=filters)).ids or []

    store = llama_index.AtollVectorStore(collection, namespace=namespace)
    documents = random_documents(rng)
    nodes = [TextNode(id_=key, embedding=embed(key), metadata=m) for key, m in documents.items()]
    compare_with_reference(
        documents,
        random_filter=lambda: llama_index_group(rng, 1),
        matches=lambda filters, key: llama_index_matches(filters, documents[key]),
        write=lambda: store.add(nodes),
        search=search,
        delete=lambda filters: store.delete_nodes(filters=filters),
    )


def haystack_filter(rng: random.Random, depth: int) -> dict[str, Any]:
    if depth and rng.random() < 0.5:
        parts = [haystack_filter(rng, depth - 1) for _ in range(rng.randint(0, depth + 1))]
        return {"operator": rng.choice(["AND", "OR", "NOT"]), "conditions": parts}

    field = rng.choice(["a", "meta.a", "meta.b", "meta.b", "meta.a.b", "meta.b.a.a", "id"])
    values = ["k1", "k2", None, 1] if field == "id" else SCALARS
    choices = [
        (rng.choice(["==", "!="]), rng.choice(values)),
        (rng.choice(["in", "not in"]), random_list(rng, values)),
    ]
    if field != "id":
        bound = rng.choice([None, True, *NUMBERS, *TIMES])
        choices.append((rng.choice(["<", "<=", ">", ">="]), bound))
    symbol, value = rng.choice(choices)
    return {"field": field, "operator": symbol, "value": value}


def haystack_matches(condition: dict[str, Any], document: Document) -> bool:
    if "conditions" in condition:
        # Haystack receives the result of each part, so that an error affects only that part.
        results = [haystack_matches(part, document) for part in condition["conditions"]]
        parts = [{"field": "meta.yes", "operator": "==", "value": result} for result in results]
        return document_matches_filter(
            {**condition, "conditions": parts}, Document(id="x", meta={"yes": True})
        )

    try:
        return document_matches_filter(condition, document)
    except (FilterError, TypeError):
        return False


@pytest.fixture
def document_store(
    atoll_url: str, collection: atoll.Collection, namespace: str
) -> Iterator[AtollDocumentStore]:
    with closing(AtollDocumentStore(collection.name, namespace=namespace, url=atoll_url)) as store:
        yield store


def test_haystack_filters_match_the_in_memory_store(
    document_store: AtollDocumentStore, rng: random.Random
) -> None:
    def search(filters: dict[str, Any] | None) -> list[str]:
        if rng.random() < 0.5:
            return [document.id for document in document_store.filter_documents(filters)]
        output = AtollEmbeddingRetriever(document_store).run(embed("x"), filters, top_k=99)
        return [document.id for document in output["documents"]]

    documents = random_documents(rng)
    by_id = {key: Document(id=key, embedding=embed(key), meta=m) for key, m in documents.items()}
    compare_with_reference(
        documents,
        random_filter=lambda: haystack_filter(rng, 2),
        matches=lambda filters, key: haystack_matches(filters, by_id[key]),
        write=lambda: document_store.write_documents([*by_id.values()], DuplicatePolicy.OVERWRITE),
        search=search,
        delete=document_store.delete_by_filter,
    )


def test_haystack_updates_match_the_in_memory_store(
    document_store: AtollDocumentStore, rng: random.Random
) -> None:
    documents = [Document(id=key, meta=meta) for key, meta in random_documents(rng).items()]
    reference = InMemoryDocumentStore()
    reference.write_documents(copy.deepcopy(documents))
    document_store.write_documents(documents)

    for _ in range(15):
        ids = [document.id for document in rng.sample(documents, 4)]
        filters = {"field": "id", "operator": "in", "value": ids}
        meta = random_metadata(rng, [None, 1, "a", *TIMES], depth=rng.randint(0, 1))
        assert document_store.update_by_filter(filters, meta) == len(ids)
        reference.update_by_filter(filters, meta)

        for field in ("meta.a", "meta.b", "meta.a.b"):
            others = {"field": field, "operator": "!=", "value": rng.choice(TIMES)}
            expected = sorted(reference.filter_documents(others), key=lambda d: d.id)
            assert document_store.filter_documents(others) == expected


# LangGraph's ranges convert strings to numbers.
LANGGRAPH_SCALARS: list[Any] = [None, True, False, *NUMBERS, "a", "2", "10", "inf", "nan"]


def langgraph_condition(rng: random.Random, depth: int) -> Any:
    kind = rng.random()
    if depth and kind < 0.2:
        return {name: langgraph_condition(rng, depth - 1) for name in random_list(rng, NAMES)}
    if kind < 0.45:
        return rng.choice([rng.choice(LANGGRAPH_SCALARS), random_list(rng, NUMBERS)[:1]])
    if kind < 0.7:
        return {rng.choice(["$eq", "$ne"]): random_value(rng, LANGGRAPH_SCALARS, 1)}
    return {rng.choice(["$lt", "$lte", "$gt", "$gte"]): rng.choice([*NUMBERS, "2", True])}


def langgraph_matches(condition: dict[str, Any], value: Metadata) -> bool:
    reference = InMemoryStore()
    reference.put(("a",), "k", value)
    try:
        return bool(reference.search(("a",), filter=condition))
    except (TypeError, ValueError):
        return False


def test_langgraph_filters_match_the_in_memory_store(
    collection: atoll.Collection, namespace: str, rng: random.Random
) -> None:
    def random_filter() -> dict[str, Any]:
        names = rng.sample([*NAMES, "$"], rng.choice([0, 1, 1, 1, 1, 2]))
        return {name: langgraph_condition(rng, 2) for name in names}

    store = AtollStore(collection, root=namespace)
    documents = random_documents(rng, LANGGRAPH_SCALARS)
    compare_with_reference(
        documents,
        random_filter=random_filter,
        matches=lambda condition, key: langgraph_matches(condition, documents[key]),
        write=lambda: store.batch(PutOp(("a",), key, value) for key, value in documents.items()),
        search=lambda condition: [
            item.key for item in store.search((), filter=condition, limit=99)
        ],
    )
