"""Clients in another process or event loop than the one that opened their connections."""

import asyncio
import copy
import gc
import json
import pickle
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

import httpcore
import pytest

import atoll

from .support import CHILD_TIMEOUT_SECONDS, run_in_children


@pytest.fixture
def echo_url() -> Iterator[str]:
    """A server that keeps connections open, and returns the connection's number as the count."""
    numbers = iter(range(1_000))

    class Handler(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"

        def setup(self) -> None:
            super().setup()
            self.number = next(numbers)

        def do_POST(self) -> None:
            self.rfile.read(int(self.headers["Content-Length"]))
            body = json.dumps({"count": self.number}).encode()
            self.send_response_only(200)
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}"
        server.shutdown()


@pytest.fixture(autouse=True)
def _never_expire_connections(monkeypatch: pytest.MonkeyPatch) -> None:
    # httpx closes a connection after 5 idle seconds, which a test on a busy machine can exceed.
    for kind in (httpcore.HTTP11Connection, httpcore.AsyncHTTP11Connection):
        monkeypatch.setattr(kind, "has_expired", lambda _: False)


def test_forked_children_receive_only_their_own_responses(
    atoll_url: str, shared_collection: str, namespace: str
) -> None:
    def read(tenant: str) -> None:
        for _ in range(20):
            entry = notes.get(tenant, "k")
            assert entry and entry.namespace == tenant

    tenants = [f"{namespace}/{name}" for name in "abcd"]
    with atoll.Client(atoll_url) as client:
        notes = client.collection(shared_collection)
        notes.upsert({"namespace": tenant, "key": "k", "vector": None} for tenant in tenants)
        run_in_children(*(partial(read, tenant) for tenant in tenants))
        read(tenants[0])


def test_child_opens_its_own_connection_and_leaves_the_parents_open(echo_url: str) -> None:
    def child(inherited: set[int], generations: int) -> None:
        own = notes.count()
        assert own not in inherited
        if generations > 1:
            run_in_children(partial(child, inherited | {own}, generations - 1))
        assert notes.count() == own
        client.close()

    with atoll.Client(echo_url, retries=0) as client:
        notes = client.collection("notes")
        parent = notes.count()
        run_in_children(partial(child, {parent}, 2), client.close)
        assert notes.count() == parent


async def count_in_time(notes: atoll.AsyncCollection) -> int:
    return await asyncio.wait_for(notes.count(), CHILD_TIMEOUT_SECONDS)


def test_async_child_opens_its_own_connection_and_leaves_the_parents_open(echo_url: str) -> None:
    async def child(parent: int) -> None:
        assert await count_in_time(notes) != parent
        await client.close()
        gc.collect()

    async def main() -> None:
        async with client:
            parent = await notes.count()
            tasks = [lambda: asyncio.run(child(parent)), lambda: asyncio.run(client.close())]
            run_in_children(*tasks)
            assert await count_in_time(notes) == parent

    client = atoll.AsyncClient(echo_url, retries=0)
    notes = client.collection("notes")
    asyncio.run(main())


def test_child_does_not_wait_for_the_inherited_pools_lock(echo_url: str) -> None:
    def child() -> None:
        client.collection("notes").count()
        client.close()

    with atoll.Client(echo_url) as client, ExitStack() as locks:
        client.collection("notes").count()
        for item in gc.get_objects():
            if type(item) is httpcore.ConnectionPool:
                locks.enter_context(item._optional_thread_lock)
        run_in_children(child)


def test_child_builds_filters_although_a_thread_was_building_one() -> None:
    started = threading.Event()
    finish = threading.Event()

    class SlowCondition(dict[str, Any]):
        def keys(self) -> Any:
            started.set()
            finish.wait()
            return super().keys()

    slow = atoll.Filter("condition", condition=SlowCondition(field="key", eq="a"))
    with ThreadPoolExecutor() as threads, ExitStack() as cleanup:
        cleanup.callback(finish.set)
        threads.submit(lambda: ~slow)
        assert started.wait(CHILD_TIMEOUT_SECONDS)
        run_in_children(lambda: (~(atoll.Field("key") == "b")).to_dict())


def test_async_client_works_in_successive_event_loops(echo_url: str) -> None:
    client = atoll.AsyncClient(echo_url, retries=0)
    notes = client.collection("notes")
    assert [asyncio.run(count_in_time(notes)) for _ in range(3)] == [0, 1, 2]
    asyncio.run(client.close())


def test_concurrent_event_loops_have_their_own_connections(echo_url: str) -> None:
    async def main() -> None:
        async with atoll.AsyncClient(echo_url, retries=0) as client:
            notes = client.collection("notes")
            own = await notes.count()
            assert await asyncio.to_thread(asyncio.run, count_in_time(notes)) != own
            assert await count_in_time(notes) == own

    asyncio.run(main())


@pytest.mark.parametrize("duplicate", [copy.deepcopy, lambda x: pickle.loads(pickle.dumps(x))])
def test_copy_has_the_settings_but_not_the_connections(
    echo_url: str, duplicate: Callable[[Any], Any]
) -> None:
    async def main() -> None:
        async with atoll.AsyncClient(echo_url) as client:
            own = await client.collection("notes").count()
            async with duplicate(client) as other:
                assert await other.collection("notes").count() != own
            assert await client.collection("notes").count() == own

    asyncio.run(main())

    with atoll.Client(echo_url) as client:
        client.session_token = "token"
        own = client.collection("notes").count()
        other, notes = duplicate((client, client.collection("notes")))
        with other:
            assert other.session_token == "token"
            assert notes.count() != own
        assert client.collection("notes").count() == own


def test_closed_client_rejects_requests(echo_url: str) -> None:
    client = atoll.Client(echo_url)
    client.close()
    with pytest.raises(RuntimeError, match="closed"):
        client.collection("notes").count()

    async_client = atoll.AsyncClient(echo_url)
    asyncio.run(async_client.close())
    with pytest.raises(RuntimeError, match="closed"):
        asyncio.run(async_client.collection("notes").count())
