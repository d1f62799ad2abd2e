"""The default mode, scores, recency, highlights and counts by field."""

from datetime import date

import pytest

import atoll
from atoll import Collection, Field

from .embedding import UNAVAILABLE_TEXT


def test_server_chooses_the_mode(notes: Collection, namespace: str) -> None:
    assert notes.search("tea", namespace=namespace).mode == "keyword"
    assert notes.search([1, 0, 0], namespace=namespace).mode == "vector"
    assert notes.search("tea", vector=[1, 0, 0], namespace=namespace).mode == "hybrid"


def test_best_hybrid_hit_scores_1_and_has_its_times(notes: Collection, namespace: str) -> None:
    notes.put(namespace, "k", "coffee", vector=[1, 0, 0])
    notes.patch(namespace, "k", value="tea")
    entry = notes.get(namespace, "k")

    [hit] = notes.search("tea", vector=[1, 0, 0], namespace=namespace)
    assert hit.score == pytest.approx(1)
    assert hit.score_parts == atoll.ScoreParts(vector=0.5, keyword=0.5, recency=None)
    assert entry and (hit.created_at, hit.updated_at) == (entry.created_at, entry.updated_at)
    assert hit.highlight is None


def test_recency_prefers_the_newer_entry(notes: Collection, namespace: str) -> None:
    notes.put(namespace, "old", vector=[1, 0, 0], metadata={"day": date(2020, 1, 1)})
    notes.put(namespace, "new", vector=[1, 0.1, 0], metadata={"day": date(2021, 1, 1)})
    assert notes.search([1, 0, 0], namespace=namespace)[0].key == "old"

    new, old = notes.search([1, 0, 0], namespace=namespace, recency={"field": "metadata.day"})
    assert (new.key, old.key) == ("new", "old")
    assert old.score_parts and old.score_parts.recency == pytest.approx(-0.3)
    assert notes.search([1, 0, 0], namespace=namespace, recency={})[0].score_parts


def test_highlight_offsets_slice_the_matching_words(notes: Collection, namespace: str) -> None:
    notes.put(namespace, "k", "filler " * 100 + "🫖 Trains leave the café", vector=None)

    [hit] = notes.search("train cafe", namespace=namespace, include=["highlight"])
    highlight = hit.highlight
    assert highlight and highlight.truncated_start
    assert [highlight.text[start:end] for start, end in highlight.matches] == ["Trains", "café"]


def test_count_by_returns_the_most_common_values(notes: Collection, namespace: str) -> None:
    for key, language in enumerate(["de", "en", "en", None]):
        notes.put(namespace, key, vector=None, metadata={"lang": language})

    assert notes.count_by("metadata.lang", namespace=namespace) == [("en", 2), ("de", 1)]
    assert notes.count_by("metadata.lang", namespace=namespace, limit=1) == [("en", 2)]
    assert notes.count_by("namespace", prefix=namespace, filter=Field("key") != 0) == [
        (namespace, 3)
    ]


def test_filter_shorthand_is_rejected_with_the_right_filter(notes: Collection) -> None:
    with pytest.raises(atoll.InvalidRequestError, match=r'"field":"metadata\.source","eq":"a\.md"'):
        notes.search("tea", namespace="ada", filter={"source": "a.md"})


def test_partial_search_falls_back_to_keywords(
    atoll_client: atoll.Client, collection_name: str
) -> None:
    notes = atoll_client.create_collection(collection_name, embedder="topics", text_index=True)
    notes.put("ada", "k", "tea")
    assert notes.search("tea", namespace="ada").embedder_error is None

    result = notes.search(UNAVAILABLE_TEXT, namespace="ada", partial={"allow": True})
    assert result.embedder_error and not result.complete
    assert [hit.key for hit in result] == ["k"]
