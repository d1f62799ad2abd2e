"""Compares the store with LangGraph's `InMemoryStore` on seeded random operations."""

import random
import time
from datetime import date
from typing import Any

import pytest
from langgraph.store.base import (
    GetOp,
    IndexConfig,
    InvalidNamespaceError,
    ListNamespacesOp,
    MatchCondition,
    Op,
    PutOp,
    SearchOp,
)
from langgraph.store.memory import InMemoryStore

import atoll
from atoll.integrations.langgraph import AtollStore
from tests.embedding import DIMENSIONS, embed

BATCHES_PER_SEED = 40
EXPIRY_TIMEOUT_SECONDS = 120
# Some names are prefixes of others, or contain characters that the adapter must escape.
LABELS = ["a", "ab", "é/%"]
KEYS = ["k", "k#0001", "k%230001", "..", ""]
VALUES: list[Any] = [None, "x", "y" * 300, 2, 2.5, True, [], ["x"], ["x", "y"], {}, {"b": "x"}]
VALUES += [{"b": "x", "c": [2]}, {"b": None}]
INDEX: IndexConfig = {
    "dims": DIMENSIONS,
    "embed": lambda texts: [embed(text) for text in texts],
    "fields": ["text", "notes[*]"],
}


def random_labels(rng: random.Random, least: int, labels: list[str] = LABELS) -> tuple[str, ...]:
    return tuple(rng.choices(labels, k=rng.randint(least, least + 1)))


def random_value(rng: random.Random) -> dict[str, Any]:
    # Texts are unique, so scores do not tie. `InMemoryStore` needs `n` for its range filters.
    value: dict[str, Any] = {"n": rng.randint(0, 4)}
    value |= {name: rng.choice(VALUES) for name in ("f", "g.h") if rng.random() < 0.8}
    if rng.random() < 0.8:
        value["text"] = f"text {rng.random()}"
        value["notes"] = [f"note {rng.random()}" for _ in range(rng.randint(0, 3))]
    return value


def random_filter(rng: random.Random) -> dict[str, Any]:
    name, value = rng.choice(["f", "g.h"]), rng.choice(VALUES)
    bound = {rng.choice(["$lt", "$lte", "$gt", "$gte"]): rng.randint(0, 4)}
    choices = [{name: value}, {name: {"$eq": value}}, {name: {"$ne": value}, "n": bound}]
    return rng.choice([{}, {"n": bound}, *choices])


def random_op(rng: random.Random) -> Op:
    namespace, key, kind = random_labels(rng, 1), rng.choice(KEYS), rng.random()
    limit, offset = rng.choice([1, 3, 100]), rng.choice([0, 0, 2])
    if kind < 0.4:
        # `InMemoryStore` embeds the path `$` only as a default, so no put names that path.
        index: Any = rng.choice([None, None, None, False, ["text"], ["notes[-1]"]])
        value = random_value(rng)
        return PutOp(namespace, key, {**value, "id": rng.random()}, index)
    if kind < 0.5:
        return PutOp(namespace, key, None)
    if kind < 0.6:
        return GetOp(namespace, key)
    if kind < 0.9:
        query = rng.choice([None, f"query {rng.random()}"])
        return SearchOp(random_labels(rng, 0), random_filter(rng), limit, offset, query)
    sides: Any = rng.sample(["prefix", "suffix"], rng.randint(0, 2))
    conditions = [MatchCondition(side, random_labels(rng, 1, [*LABELS, "*"])) for side in sides]
    return ListNamespacesOp(tuple(conditions), rng.choice([None, 1, 2]), limit, offset)


def contents(item: Any) -> Any:
    return item and (item.namespace, item.key, item.value)


def check_search(op: SearchOp, found: Any, reference: InMemoryStore) -> None:
    # `InMemoryStore` ignores `offset` for items without a score, so the page is cut here.
    matches: Any = reference.batch([op._replace(offset=0, limit=1000)])[0]
    page = matches[op.offset : op.offset + op.limit]
    assert [item.score for item in found] == pytest.approx([i.score for i in page], abs=1e-5)
    assert len({(item.namespace, item.key) for item in found}) == len(found)
    # The order of items without a score is unspecified.
    unranked = [contents(item) for item in matches if item.score is None]
    for item, expected in zip(found, page, strict=True):
        assert contents(item) in (unranked if item.score is None else [contents(expected)])


def check_read(op: Op, result: Any, reference: InMemoryStore) -> None:
    if isinstance(op, SearchOp):
        check_search(op, result, reference)
    elif isinstance(op, ListNamespacesOp):
        # `InMemoryStore` also lists namespaces that were emptied or only read. A copy has none.
        copy = InMemoryStore()
        copy.batch(PutOp(i.namespace, i.key, i.value) for i in reference.search((), limit=1000))
        assert result == copy.batch([op])[0]
    elif isinstance(op, GetOp):
        assert contents(result) == contents(reference.batch([op])[0])
    else:
        assert result is None


@pytest.mark.parametrize("seed", range(8))
async def test_random_operations_match_in_memory_store(
    collection: atoll.Collection, namespace: str, seed: int
) -> None:
    rng = random.Random(seed)
    entire_value: IndexConfig = {**INDEX, "fields": None}
    index = [None, entire_value, INDEX, INDEX][seed % 4]
    store, reference = (
        AtollStore(collection, root=namespace, index=index),
        InMemoryStore(index=index),
    )
    for _ in range(BATCHES_PER_SEED):
        ops = [random_op(rng) for _ in range(rng.randint(1, 5))]
        results = store.batch(ops) if rng.random() < 0.5 else await store.abatch(ops)
        for op, result in zip(ops, results, strict=True):
            check_read(op, result, reference)
        for op in ops:
            if isinstance(op, PutOp):
                # `InMemoryStore` keeps a replaced item's old vectors unless it is deleted first.
                reference.delete(op.namespace, op.key)
                reference.batch([op])
    everything = SearchOp((), limit=1000, query="query")
    check_search(everything, store.batch([everything])[0], reference)


def test_replaced_item_keeps_only_new_vectors(collection: atoll.Collection, namespace: str) -> None:
    store = AtollStore(collection, root=namespace, index=INDEX)
    store.put(("a",), "k", {"text": "tea", "notes": ["train", "cat"]})
    first = store.search(("a",), query="cat")[0]
    store.put(("a",), "k", {"text": "tea", "large": "x" * 200_000})
    second = store.search(("a",), query="cat")[0]
    assert first.score is not None and second.score is not None
    assert second.score < 0.5 < first.score
    assert second.created_at == first.created_at
    assert collection.count(prefix=namespace) == 1


def test_store_works_in_a_collection_without_vectors(
    atoll_client: atoll.Client, collection_name: str
) -> None:
    store = AtollStore(atoll_client.create_collection(collection_name))
    store.put(("a",), "k", {"n": 1})
    assert [item.value for item in store.search(())] == [{"n": 1}]
    with pytest.raises(InvalidNamespaceError):
        store.batch([PutOp(("a.b",), "k", {})])


def test_read_restarts_ttl_of_every_vector(collection: atoll.Collection, namespace: str) -> None:
    store = AtollStore(collection, root=namespace, index=INDEX, ttl={"default_ttl": 60})
    store.put(("a",), "k", {"text": "tea", "notes": ["cat"]})
    before = list(collection.list_entries(prefix=namespace))
    assert [entry.ttl_seconds for entry in before] == [3600, 3600]
    store.get(("a",), "k", refresh_ttl=False)
    assert list(collection.list_entries(prefix=namespace)) == before
    store.get(("a",), "k")
    for old, new in zip(before, collection.list_entries(prefix=namespace), strict=True):
        assert old.expires_at and new.expires_at and new.expires_at > old.expires_at
        assert new.updated_at == old.updated_at


def test_item_expires(collection: atoll.Collection, namespace: str) -> None:
    store = AtollStore(collection, root=namespace)
    store.put(("a",), "k", {}, ttl=1 / 60)
    deadline = time.monotonic() + EXPIRY_TIMEOUT_SECONDS
    while store.get(("a",), "k", refresh_ttl=False):
        assert time.monotonic() < deadline
        time.sleep(0.1)


@pytest.mark.parametrize(
    "condition", [{"a": [{"b": 1}]}, {"$or": [{"a": 1}]}, {"a": {"$gt": "x"}}, {"a": {"$in": [1]}}]
)
def test_untranslatable_filter_is_rejected(collection: atoll.Collection, condition: Any) -> None:
    with pytest.raises(ValueError):
        AtollStore(collection).search((), filter=condition)


def test_unknown_options_are_rejected(collection: atoll.Collection) -> None:
    options: Any = {"index": {**INDEX, "distance_type": "l2"}, "ttl": {"default": 1}}
    for name, option in options.items():
        with pytest.raises(TypeError, match="does not support"):
            AtollStore(collection, **{name: option})

    match_type: Any = "infix"
    with pytest.raises(ValueError, match="infix"):
        AtollStore(collection).batch([ListNamespacesOp((MatchCondition(match_type, ("a",)),))])


def test_items_take_ordinary_values(collection: atoll.Collection, namespace: str) -> None:
    store = AtollStore(collection, root=namespace, index={**INDEX, "fields": ["$"]})
    store.put(("ada",), "k", {"days": [date(2031, 1, 2)]})

    [item] = store.search(("ada",), filter={"days": [date(2031, 1, 2)]})
    assert item.value == {"days": ["2031-01-02"]}
    with pytest.raises(atoll.EncodingError, match=r"'bad': value\.raw"):
        store.put(("ada",), "bad", {"raw": b""})
