"""Collections, aliases and the README's example."""

import os
import re
import subprocess
import sys
import time

import pytest

import atoll

from .conftest import REPOSITORY
from .embedding import DIMENSIONS
from .support import Connect


def test_existing_collection_keeps_its_settings(
    connect: Connect, atoll_url: str, collection_name: str
) -> None:
    client, name = connect(atoll_url), collection_name
    assert not client.collection_exists(name)
    client.create_collection(
        name,
        dimensions=2,
        metric="l2",
        text_index="simple",
        ttl_seconds=3600,
        index={"kind": "none"},
    )
    with pytest.raises(atoll.ConflictError, match="exist_ok"):
        client.create_collection(name, dimensions=2)
    with pytest.raises(atoll.ConflictError, match="dimensions=2, not 3"):
        client.create_collection(name, dimensions=3, exist_ok=True)
    assert client.create_collection(name, dimensions=2, exist_ok=True).info().ttl_seconds == 3600
    info = client.update_collection(name, ttl_seconds=None, index={"profile": "speed"})
    assert (info.metric, info.ttl_seconds) == ("l2", None)
    assert info.text_index == {"language": "simple", "fields": ["value"], "fold_accents": True}
    assert info.index == {"kind": "none", "profile": "speed"}
    assert name in [item.name for item in client.list_collections()]
    client.delete_collection(name)
    with pytest.raises(atoll.NotFoundError):
        client.collection(name).get("ada", "n1")


def test_text_index_keeps_its_omitted_members(
    connect: Connect, atoll_url: str, collection_name: str
) -> None:
    client = connect(atoll_url)
    text_index: atoll.TextIndex = {"fields": ("value", "metadata.title"), "fold_accents": False}
    notes = client.create_collection(collection_name, text_index=text_index)

    notes.put("ada", "n1", "tea", metadata={"title": "Café"})
    assert [hit.key for hit in notes.search("café", mode="keyword", namespace="ada")] == ["n1"]
    assert not notes.search("cafe", mode="keyword", namespace="ada").hits

    client.create_collection(collection_name, text_index=text_index, exist_ok=True)
    client.create_collection(collection_name, text_index="english", exist_ok=True)
    with pytest.raises(atoll.ConflictError, match="text_index"):
        client.create_collection(collection_name, text_index={"fold_accents": True}, exist_ok=True)

    info = client.update_collection(collection_name, text_index="german")
    fields = ["value", "metadata.title"]
    assert info.text_index == {"language": "german", "fields": fields, "fold_accents": False}
    client.delete_collection(collection_name)


def test_text_index_takes_a_boolean(connect: Connect, atoll_url: str, collection_name: str) -> None:
    client, name = connect(atoll_url), collection_name
    text_index = client.create_collection(name, text_index=True).info().text_index
    assert text_index and text_index["language"] == "english"

    client.create_collection(name, text_index=True, exist_ok=True)
    assert client.update_collection(name, text_index=False).text_index is None
    assert client.update_collection(name, text_index=True).text_index == text_index


def test_embedder_sets_the_model_and_a_change_needs_force(
    connect: Connect, atoll_url: str, collection_name: str
) -> None:
    client, name = connect(atoll_url), collection_name
    client.create_collection(name, embedder="topics")
    info = client.create_collection(name, embedder="topics", exist_ok=True).info()
    assert (info.dimensions, info.model) == (DIMENSIONS, "topics")

    with pytest.raises(atoll.ConflictError):
        client.update_collection(name, embedder=None, model="other")
    assert client.update_collection(name, embedder=None, model="other", force=True).model == "other"


def test_full_namespace_raises_its_own_error(
    connect: Connect, atoll_url: str, collection_name: str
) -> None:
    client = connect(atoll_url)
    notes = client.create_collection(collection_name, namespace_quota={"entries": 1})
    info = client.update_collection(collection_name, namespace_quota={"bytes": 1000})
    assert info.namespace_quota == {"entries": 1, "bytes": 1000}

    def fill() -> None:
        deadline = time.monotonic() + 60
        while time.monotonic() < deadline:
            notes.put("ada", str(time.monotonic_ns()), "tea")
            time.sleep(0.1)

    with pytest.raises(atoll.QuotaExceededError):
        fill()
    client.delete_collection(collection_name)


def test_alias_resolves_until_it_is_deleted(
    connect: Connect, atoll_url: str, shared_collection: str, namespace: str
) -> None:
    client, alias = connect(atoll_url), f"alias_{namespace}"
    client.set_alias(alias, shared_collection)
    assert client.list_aliases()[alias] == client.collection(alias).info().name == shared_collection
    client.delete_alias(alias)
    client.delete_alias(alias)
    assert alias not in client.list_aliases()


def test_readme_example_finds_the_entry_in_8_lines(
    atoll_url: str, atoll_client: atoll.Client
) -> None:
    code = re.findall(r"```python\n(.*?)```", (REPOSITORY / "README.md").read_text(), re.DOTALL)[0]
    assert len(code.splitlines()) <= 8
    assert not atoll_client.collection_exists("memos"), "the test would drop an existing collection"
    environment = {**os.environ, "ATOLL_URL": atoll_url}
    try:
        output = subprocess.check_output(
            [sys.executable, "-c", code],
            cwd=REPOSITORY / "clients/python",
            env=environment,
            text=True,
        )
    finally:
        atoll_client.delete_collection("memos")
    assert output == "n2 The train leaves at six\n"
