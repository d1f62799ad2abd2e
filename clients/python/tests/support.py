"""Fixtures that run each test with both clients, and a proxy that injects faults."""

import asyncio
import inspect
import multiprocessing
import threading
import time
import uuid
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any, cast

import httpx
import pytest

import atoll

CHILD_TIMEOUT_SECONDS = 60

Connect = Callable[..., atoll.Client]
# Replaces the cluster's response. `None` closes the connection without a response.
Fault = Callable[[httpx.Response], httpx.Response | None]


class Blocking:
    """Gives an async client or collection the interface of the blocking one."""

    def __init__(self, target: object, loop: asyncio.AbstractEventLoop) -> None:
        self._target, self._loop = target, loop

    def __getattr__(self, name: str) -> Any:
        member = getattr(self._target, name)
        return (lambda *a, **k: self._resolve(member(*a, **k))) if callable(member) else member

    def _resolve(self, result: Any) -> Any:
        if inspect.isasyncgen(result):
            return iter(self._loop.run_until_complete(_collect(result)))
        if inspect.iscoroutine(result):
            result = self._loop.run_until_complete(result)
        return Blocking(result, self._loop) if isinstance(result, atoll.AsyncCollection) else result


async def _collect(items: Any) -> list[Any]:
    return [item async for item in items]


@pytest.fixture(params=["sync", "async"])
def connect(request: pytest.FixtureRequest) -> Iterator[Connect]:
    """Takes the arguments of `Client`, and returns a client of each kind in turn."""
    with ExitStack() as cleanup:
        loop = asyncio.new_event_loop()
        cleanup.callback(loop.close)

        def create(*args: Any, **kwargs: Any) -> atoll.Client:
            if request.param == "sync":
                client = atoll.Client(*args, **kwargs)
            else:
                client = cast(atoll.Client, Blocking(atoll.AsyncClient(*args, **kwargs), loop))
            cleanup.callback(client.close)
            return client

        yield create


@pytest.fixture(scope="session")
def shared_collection(atoll_client: atoll.Client) -> Iterator[str]:
    name = f"test_{uuid.uuid4().hex}"
    atoll_client.create_collection(name, dimensions=3, text_index="english")
    yield name
    atoll_client.delete_collection(name)


@pytest.fixture
def notes(connect: Connect, atoll_url: str, shared_collection: str) -> atoll.Collection:
    return connect(atoll_url).collection(shared_collection)


@pytest.fixture
def namespace() -> str:
    return uuid.uuid4().hex


@dataclass
class Proxy:
    """Forwards and records requests. Applies one of `faults` to each response, while any remain."""

    url: str
    faults: list[Fault]
    requests: list[httpx.Request]


@pytest.fixture
def proxy(atoll_url: str) -> Iterator[Proxy]:
    class Handler(BaseHTTPRequestHandler):
        def forward(self) -> None:
            body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
            headers = [(k, v) for k, v in self.headers.items() if k.lower() != "host"]
            request = upstream.build_request(
                self.command, atoll_url + self.path, headers=headers, content=body
            )
            state.requests.append(request)
            original = upstream.send(request)
            response = state.faults.pop(0)(original) if state.faults else original
            if response is not None:
                self.send_response_only(response.status_code)
                for name in ("Content-Type", "X-Session-Token", "Retry-After"):
                    if name in response.headers:
                        self.send_header(name, response.headers[name])
                self.end_headers()
                self.wfile.write(response.content)

        do_GET = do_PUT = do_POST = do_PATCH = do_DELETE = forward

    with (
        httpx.Client(timeout=120) as upstream,
        ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server,
    ):
        state = Proxy(f"http://127.0.0.1:{server.server_port}", [], [])
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield state
        server.shutdown()


def run_in_children(*tasks: Callable[[], object]) -> None:
    """Runs the tasks concurrently, each in a forked process. Fails if one raises or hangs."""
    children = [multiprocessing.get_context("fork").Process(target=task) for task in tasks]
    for child in children:
        child.start()

    deadline = time.monotonic() + CHILD_TIMEOUT_SECONDS
    for child in children:
        child.join(max(deadline - time.monotonic(), 0))
        child.kill()
        child.join()
    assert [child.exitcode for child in children] == [0] * len(children)
