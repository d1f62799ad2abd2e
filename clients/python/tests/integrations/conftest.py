"""Collections that the adapters' tests share. Each test uses its own namespace."""

import os
import uuid
from collections.abc import Iterator

import pytest

import atoll
from tests.embedding import DIMENSIONS

os.environ["HAYSTACK_TELEMETRY_ENABLED"] = "False"


def _collection(client: atoll.Client, dimensions: int) -> Iterator[atoll.Collection]:
    name = f"test_{uuid.uuid4().hex}"
    yield client.create_collection(name, dimensions=dimensions, text_index="english")
    client.delete_collection(name)


@pytest.fixture(scope="session")
def collection(atoll_client: atoll.Client) -> Iterator[atoll.Collection]:
    yield from _collection(atoll_client, DIMENSIONS)


@pytest.fixture(scope="session")
def wide_collection(atoll_client: atoll.Client) -> Iterator[atoll.Collection]:
    """Has the dimensions of the documents in Haystack's suite."""
    yield from _collection(atoll_client, 768)
