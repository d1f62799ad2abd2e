"""Writes, reads and searches."""

import asyncio
from datetime import timedelta
from typing import Any

import numpy as np
import pytest

import atoll
from atoll import Collection, Field


def read(notes: Collection, namespace: str, key: str) -> atoll.Entry:
    entry = notes.get(namespace, key)
    assert entry is not None
    return entry


def fill(notes: Collection, namespace: str) -> None:
    values = ["tea at four", "train at six", "green tea"]
    entries = [
        {"key": f"n{i}", "value": v, "metadata": {"i": i, "doc": i // 2}}
        for i, v in enumerate(values)
    ]
    notes.upsert(
        entries, namespace=namespace, vectors=np.array([[1, 0, 0], [0.8, 0.6, 0], [0, 0, 1]])
    )


def test_upsert_never_writes_outside_its_namespace(notes: Collection, namespace: str) -> None:
    fill(notes, namespace)

    with pytest.raises(ValueError, match="remove one of them"):
        notes.upsert(notes.export(namespace=namespace), namespace=f"{namespace}/copy")
    assert notes.upsert(notes.export(namespace=namespace), namespace=namespace).written == 3


def test_unset_namespace_does_not_count_all_tenants(notes: Collection) -> None:
    unset: Any = None

    with pytest.raises(TypeError, match="needs a scope"):
        notes.count(namespace=unset)
    with pytest.raises(TypeError, match="needs a scope"):
        notes.count_by("namespace", prefix=unset)


def test_omitted_fields_differ_from_null(notes: Collection, namespace: str) -> None:
    notes.put(namespace, "k", "a", vector=np.array([1, 2, 3], ">f8"), ttl_seconds=3600)
    entry = read(notes, namespace, "k")
    assert entry.expires_at and entry.expires_at - entry.created_at > timedelta(minutes=59)
    notes.put(namespace, "k", "b", metadata={"x": np.int64(1), "y": 2}, tags=["t"])
    notes.patch(namespace, "k", metadata={"y": None})
    entry = read(notes, namespace, "k")
    assert (entry.value, entry.vector, entry.metadata) == ("b", [1, 2, 3], {"x": 1})
    assert (entry.tags, entry.expires_at) == (["t"], None)
    notes.patch(namespace, "k", value=None, vector=None)
    entry = read(notes, namespace, "k")
    assert (entry.value, entry.vector) == (None, None)
    assert [notes.delete(namespace, "k"), notes.delete(namespace, "k")] == [True, False]
    assert notes.get(namespace, "k") is None


def test_stale_etag_fails_a_conditional_write(notes: Collection, namespace: str) -> None:
    first = notes.put(namespace, "k", "a", vector=None, if_absent=True)
    with pytest.raises(atoll.PreconditionError):
        notes.put(namespace, "k", "b", vector=None, if_absent=True)
    second = notes.patch(namespace, "k", value="c", if_match=first.etag)
    with pytest.raises(atoll.PreconditionError):
        notes.delete(namespace, "k", if_match=first.etag)
    assert notes.delete(namespace, "k", if_match=second.etag)


def test_names_with_url_syntax_round_trip(notes: Collection, namespace: str) -> None:
    name = f"{namespace}/../a b+%2F?x=1&#é"
    notes.put(name, name, vector=None)
    assert read(notes, name, name).key == name
    assert list(notes.list_namespaces(prefix=name)) == [name]
    with pytest.raises(ValueError, match="not a valid name"):
        notes.delete(name, "..")
    assert notes.delete_namespace(name) == 1


def test_iterators_follow_every_page(notes: Collection, namespace: str) -> None:
    names = [f"{namespace}:{i}" for i in range(3)]
    for name in names:
        fill(notes, name)
    assert list(notes.list_namespaces(prefix=namespace, page_size=2)) == names
    assert dict(notes.namespace_counts(prefix=namespace, page_size=2)) == dict.fromkeys(names, 3)
    assert len(list(notes.list_entries(prefix=namespace, page_size=2))) == 9
    assert notes.count(namespaces=names, filter=Field("metadata.i") > 0) == 6
    newest = notes.list_entries(namespace=names[0], order="metadata.i:desc", limit=2, page_size=1)
    assert [entry.key for entry in newest] == ["n2", "n1"]
    exported = list(notes.export(prefix=namespace, page_size=4))
    assert exported[0]["vector"] == [1, 0, 0]
    assert [item.status for item in notes.upsert(exported).results] == ["unchanged"] * 9
    assert list(notes.export(filter=Field("key") == namespace)) == []


def test_changes_by_filter_and_key_return_counts(notes: Collection, namespace: str) -> None:
    fill(notes, namespace)
    assert notes.update_where(namespace, Field("metadata.i") >= 1, tags=["late"]) == 2
    keys = ["n2", *map(str, range(1000)), "n0", "n2"]
    assert [(e.key, e.tags) for e in notes.get_many(namespace, keys)] == [
        ("n2", ["late"]),
        ("n0", []),
    ]
    assert notes.delete_many(namespace, keys) == 2
    assert notes.delete_where(namespace, Field("tags") == "late") == 1


def test_large_write_is_split_by_count_and_bytes(
    notes: Collection, namespace: str, capsys: pytest.CaptureFixture[str]
) -> None:
    sizes: list[int] = []
    entries = [
        {"namespace": namespace, "key": str(i), "value": "x" * 1000, "vector": None}
        for i in range(5)
    ]
    assert notes.upsert(iter(entries), batch_size=3, progress=sizes.append).written == 5
    notes.upsert(entries, batch_bytes=2500, progress=sizes.append)
    assert sizes == [3, 2, 2, 2, 1]
    notes.upsert(entries, progress=True)
    assert "5/5" in capsys.readouterr().err
    with pytest.raises(ValueError, match="5 entries but 4 vectors"):
        notes.upsert(entries, vectors=np.ones((4, 3)))


@pytest.mark.parametrize("batch_size", [1, 10])
def test_partly_failed_batch_raises_with_the_failed_entries(
    notes: Collection, namespace: str, batch_size: int
) -> None:
    notes.put(namespace, "b", vector=None)
    entries = [{"key": key, "vector": None} for key in "abc"]
    with pytest.raises(atoll.BatchError) as caught:
        notes.upsert(entries, namespace=namespace, mode="insert_only", batch_size=batch_size)
    assert [(f.key, type(f.error)) for f in caught.value.failed] == [("b", atoll.ConflictError)]
    assert (caught.value.result.written, notes.count(namespace=namespace)) == (2, 3)


def test_rejected_request_stops_the_batch(notes: Collection, namespace: str) -> None:
    entries = [{"key": key} for key in "abc"]
    vectors = [[1.0, 0, 0], [1.0], [1.0, 0, 0]]
    with pytest.raises(atoll.InvalidRequestError, match="vector"):
        notes.upsert(entries, namespace=namespace, vectors=vectors)
    with pytest.raises(atoll.BatchError, match="not sent") as caught:
        notes.upsert(entries, namespace=namespace, vectors=vectors, batch_size=1)
    assert [item.status for item in caught.value.result.results] == ["created", "failed"]


def test_keyword_search_can_require_words_and_phrases(notes: Collection, namespace: str) -> None:
    def keys(result: atoll.SearchResult) -> set[str]:
        return {hit.key for hit in result}

    fill(notes, namespace)
    assert keys(notes.search("green tea", mode="keyword", namespace=namespace)) == {"n0", "n2"}
    assert keys(notes.search("tea four", mode="keyword", match="all", prefix=namespace)) == {"n0"}
    assert keys(notes.search('"green tea"', mode="keyword", namespace=namespace)) == {"n2"}


def test_filters_apply_to_the_value(notes: Collection, namespace: str) -> None:
    fill(notes, namespace)
    value = Field("value")

    assert notes.count(namespace=namespace, filter=value == "green tea") == 1
    assert notes.count(namespace=namespace, filter=value.starts_with("t")) == 2
    assert notes.count(namespace=namespace, filter=~value.contains("tea")) == 1


def test_each_kind_of_search_returns_its_hits(notes: Collection, namespace: str) -> None:
    def keys(result: atoll.SearchResult) -> list[str]:
        return [hit.key for hit in result]

    fill(notes, namespace)
    query = np.array([1, 0, 0])
    assert keys(notes.search(query, namespace=namespace, k=2)) == ["n0", "n1"]
    assert keys(notes.search(like=(namespace, "n0"), prefix=namespace, k=1)) == ["n1"]
    assert keys(notes.search(query, namespace=namespace, group_by="metadata.doc")) == ["n0", "n2"]
    assert keys(notes.search("trains", mode="keyword", namespace=namespace)) == ["n1"]
    assert notes.search("green", vector=query, mode="hybrid", namespace=namespace)[0].key == "n2"
    near: atoll.SearchOptions = {"vector": query}
    batch = notes.search_batch([*[near] * 32, {"vector": [0, 0, 1]}], namespace=namespace)
    assert [result[0].key for result in batch] == ["n0"] * 32 + ["n2"]
    assert notes.explain(query, all_namespaces=True).answer is None
    explanation = notes.explain(query, namespace=namespace, analyze=True)
    assert explanation.shards and explanation.answer and explanation.answer[0].key == "n0"
    with pytest.raises(atoll.InvalidRequestError, match="embedder"):
        notes.search("tea", mode="vector", namespace=namespace)
    with pytest.raises(atoll.InvalidRequestError):
        notes.search_batch([{"vector": query}, {"vector": [1]}], namespace=namespace)


def test_async_client_serves_concurrent_tasks(
    atoll_url: str, shared_collection: str, namespace: str
) -> None:
    async def write_and_list() -> list[str]:
        async with atoll.AsyncClient(atoll_url) as client:
            notes = client.collection(shared_collection)
            await asyncio.gather(*(notes.put(namespace, key, vector=None) for key in "abcd"))
            return [entry.key async for entry in notes.list_entries(namespace=namespace)]

    assert asyncio.run(write_and_list()) == list("abcd")


def test_reads_take_a_consistency_level(notes: Collection, namespace: str) -> None:
    fill(notes, namespace)
    assert notes.get(namespace, "n0", consistency="eventual", max_staleness_ms=5000)
    assert len(notes.get_many(namespace, ["n0", "n1"], consistency="session")) == 2
    assert notes.count(namespace=namespace, consistency="session") == 3
    assert len(list(notes.list_entries(namespace=namespace, consistency="eventual"))) == 3
    with pytest.raises(atoll.AtollError, match="max_staleness_ms"):
        notes.get(namespace, "n0", max_staleness_ms=5000)


def test_append_returns_ascending_keys_once(notes: Collection, namespace: str) -> None:
    entries = [{"value": str(number), "vector": np.array([1, 0, number])} for number in range(3)]
    keys = notes.append(namespace, entries, idempotency_key=namespace)
    assert notes.append(namespace, entries, idempotency_key=namespace) == keys
    stored = [(entry.key, entry.value) for entry in notes.list_entries(namespace=namespace)]
    assert stored == list(zip(keys, "012", strict=True))


def test_wrong_arguments_are_reported_with_pythons_names(notes: Collection) -> None:
    collection: Any = notes
    for method in (collection.search, collection.explain):
        with pytest.raises(TypeError, match="all_namespaces=True"):
            method("tea")
        with pytest.raises(TypeError, match="'limit': use `k`"):
            method("tea", namespace="ada", limit=3)

    with pytest.raises(TypeError, match="all_namespaces=True"):
        collection.search_batch([{"text": "tea"}], namespace=None)
    with pytest.raises(TypeError, match="all_namespaces=True"):
        list(collection.list_entries())
    with pytest.raises(TypeError, match="'namspace': use `namespace`"):
        collection.count(namspace="ada")
