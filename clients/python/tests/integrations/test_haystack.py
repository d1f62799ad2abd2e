"""Haystack's suites for document stores, and tests of the retrievers."""

import pickle
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from datetime import date
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from haystack import Document, Pipeline
from haystack.dataclasses import ByteStream, SparseEmbedding
from haystack.document_stores.errors import DuplicateDocumentError
from haystack.document_stores.types import DuplicatePolicy
from haystack.errors import FilterError
from haystack.testing import document_store as suite
from haystack.testing import document_store_async as async_suite

import atoll
from atoll.integrations.haystack import (
    AtollBM25Retriever,
    AtollDocumentStore,
    AtollEmbeddingRetriever,
    AtollHybridRetriever,
)
from tests.embedding import DIMENSIONS, embed


class Fixtures:
    """The parts that Haystack's suites leave to each store.

    The suites skip their 2 `recreate_index` tests, because `delete_all_documents` has no such
    option: a store owns one namespace, and must not drop the collection that others share.
    """

    @pytest.fixture
    def document_store(
        self, atoll_url: str, wide_collection: atoll.Collection, namespace: str
    ) -> Iterator[Any]:
        store = AtollDocumentStore(wide_collection.name, namespace=namespace, url=atoll_url)
        with closing(store):
            yield store

    @staticmethod
    def assert_documents_are_equal(received: list[Document], expected: list[Document]) -> None:
        # Atoll lists documents by ID and stores 32-bit floats. All else must be equal.
        def rounded(document: Document) -> Document:
            vector = document.embedding
            return replace(document, embedding=vector and np.array(vector, np.float32).tolist())

        assert list(map(rounded, received)) == sorted(map(rounded, expected), key=lambda d: d.id)


class TestDocumentStore(
    Fixtures,
    suite.DocumentStoreBaseExtendedTests,
    suite.CountDocumentsByFilterTest,
    suite.CountUniqueMetadataByFilterTest,
    suite.GetMetadataFieldsInfoTest,
    suite.GetMetadataFieldMinMaxTest,
    suite.GetMetadataFieldUniqueValuesTest,
):
    # The suite's version is a placeholder, because each store chooses its default policy.
    def test_write_documents(self, document_store: Any) -> None:
        assert document_store.write_documents([Document(id="1")]) == 1
        with pytest.raises(DuplicateDocumentError):
            document_store.write_documents([Document(id="1")])


class TestAsyncDocumentStore(
    Fixtures,
    async_suite.CountDocumentsAsyncTest,
    async_suite.WriteDocumentsAsyncTest,
    async_suite.DeleteDocumentsAsyncTest,
    async_suite.FilterDocumentsAsyncTest,
    async_suite.DeleteAllAsyncTest,
    async_suite.DeleteByFilterAsyncTest,
    async_suite.UpdateByFilterAsyncTest,
    async_suite.CountDocumentsByFilterAsyncTest,
    async_suite.CountUniqueMetadataByFilterAsyncTest,
    async_suite.GetMetadataFieldsInfoAsyncTest,
    async_suite.GetMetadataFieldMinMaxAsyncTest,
    async_suite.GetMetadataFieldUniqueValuesAsyncTest,
):
    # The suite's version is a placeholder, because each store chooses its default policy.
    async def test_write_documents_async(self, document_store: Any) -> None:
        assert await document_store.write_documents_async([Document(id="1")]) == 1
        with pytest.raises(DuplicateDocumentError):
            await document_store.write_documents_async([Document(id="1")])


@pytest.fixture
def store(
    atoll_url: str, collection: atoll.Collection, namespace: str
) -> Iterator[AtollDocumentStore]:
    texts = {"a": "tea at four", "b": "tea on the train", "c": "bus ticket zx81"}
    with closing(AtollDocumentStore(collection.name, namespace=namespace, url=atoll_url)) as store:
        store.write_documents(
            [
                Document(id=key, content=text, embedding=embed(text), meta={"n": n})
                for n, (key, text) in enumerate(texts.items())
            ]
        )
        yield store


def ids(output: dict[str, list[Document]]) -> str:
    return "".join(document.id for document in output["documents"])


def where(field: str, operator: str, value: object) -> dict[str, Any]:
    return {"field": field, "operator": operator, "value": value}


def test_unusual_documents_are_returned_unchanged(store: AtollDocumentStore) -> None:
    documents = [
        Document(id="a", content="the embedding is removed"),
        Document(id="x", content="", embedding=[0.0] * DIMENSIONS, meta={"id": {"n": None}}),
        Document(id="y", blob=ByteStream(b"\x00\xff", mime_type="image/png")),
        Document(id="z", sparse_embedding=SparseEmbedding([3], [0.5])),
    ]
    store.write_documents(documents, DuplicatePolicy.OVERWRITE)
    assert store.filter_documents(where("id", "not in", ["b", "c"])) == documents
    assert ids(AtollEmbeddingRetriever(store).run(embed("drink"))) == "bc"


def test_repeated_id_follows_the_policy(store: AtollDocumentStore) -> None:
    documents = [Document(id="x", content="1"), Document(id="x", content="2"), Document(id="a")]
    assert store.write_documents(documents, DuplicatePolicy.SKIP) == 1
    assert store.filter_documents(where("id", "==", "x")) == documents[:1]
    store.write_documents(documents, DuplicatePolicy.OVERWRITE)
    assert store.filter_documents(where("id", "==", "x")) == documents[1:2]


@pytest.mark.parametrize(
    "filters",
    [
        where("content", "==", "tea at four"),
        where("meta", "!=", None),
        where("origin.app", "!=", "wiki"),
        where("id", ">", "2026-01-01"),
        where("n", "!=", [1]),
        where("n", "not in", [[1]]),
    ],
)
def test_untranslatable_filter_is_rejected(store: AtollDocumentStore, filters: Any) -> None:
    with pytest.raises(FilterError):
        store.filter_documents(filters)


async def test_retrievers_rank_documents(store: AtollDocumentStore) -> None:
    query = "drink zx81"
    assert ids(await AtollEmbeddingRetriever(store).run_async(embed(query), top_k=2)) == "ab"
    assert ids(await AtollBM25Retriever(store).run_async(query)) == "c"
    assert ids(await AtollHybridRetriever(store).run_async(query, embed(query))) == "cab"


@pytest.mark.parametrize(("policy", "expected"), [("replace", "ab"), ("merge", "b")])
def test_reloaded_pipeline_applies_filter_policy(
    store: AtollDocumentStore, policy: str, expected: str
) -> None:
    pipeline = Pipeline()
    retriever = AtollEmbeddingRetriever(store, filters=where("n", ">", 0), filter_policy=policy)
    pipeline.add_component("retriever", retriever)
    reloaded = Pipeline.loads(pipeline.dumps(), allowed_modules=["atoll.integrations.haystack"])
    inputs = {"query_embedding": embed("drink"), "filters": where("id", "!=", "c")}
    assert ids(reloaded.run({"retriever": inputs})["retriever"]) == expected


def test_dates_of_another_clients_entry_are_compared_as_text(store: AtollDocumentStore) -> None:
    for key, day in {"x": "2026-01-01", "y": "2026-03-01", "z": "unknown"}.items():
        store.collection.put(store.namespace, key, vector=None, metadata={"day": day})
    assert [d.id for d in store.filter_documents(where("day", ">", "2026-02-01"))] == ["y"]


def test_update_with_a_dictionary_keeps_the_other_fields(store: AtollDocumentStore) -> None:
    [before] = store.filter_documents(where("id", "==", "a"))
    assert store.update_by_filter(where("n", "==", 0), {"by": {"name": None}}) == 1
    after = replace(before, meta={"n": 0, "by": {"name": None}})
    assert store.filter_documents(where("id", "==", "a")) == [after]
    with pytest.raises(FilterError):
        store.update_by_filter({}, {"by": None})


def test_policy_is_validated(store: AtollDocumentStore) -> None:
    policy: Any = "overwrite"
    assert store.write_documents([Document(id="a")], policy) == 1
    with pytest.raises(ValueError):
        store.write_documents([Document(id="x")], policy.upper())


def test_field_with_numbers_and_strings_has_no_range(store: AtollDocumentStore) -> None:
    store.write_documents([Document(id="x", meta={"n": "many"})])
    assert store.get_metadata_field_min_max("n") == {"min": None, "max": None}


def test_pickled_store_reads_the_same_namespace(store: AtollDocumentStore) -> None:
    with closing(pickle.loads(pickle.dumps(store))) as other:
        assert other.count_documents() == 3


def test_meta_takes_ordinary_values(store: AtollDocumentStore) -> None:
    meta = {"source": Path("a.md"), "at": np.datetime64("2031-01-02T12", "ns")}
    store.write_documents([Document(id="x", meta=meta)])

    for condition in (where("source", "==", Path("a.md")), where("at", ">", date(2031, 1, 2))):
        assert [document.id for document in store.filter_documents(condition)] == ["x"]
    with pytest.raises(atoll.EncodingError, match=r"'y': meta\.raw"):
        store.write_documents([Document(id="y", meta={"raw": b""})])


def test_default_key_comes_from_the_key_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    saved = AtollDocumentStore("docs").to_dict()
    monkeypatch.setenv("ATOLL_KEY_FILE", str(tmp_path / "missing"))

    with pytest.raises(FileNotFoundError, match="ATOLL_KEY_FILE"):
        AtollDocumentStore.from_dict(saved)
