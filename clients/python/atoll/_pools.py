"""Connection pools that are used only by the process and the event loop that created them.

A forked child shares its parent's sockets, so it could read the response to another process's
request. The child therefore creates its own pool, and never uses, closes or drops an inherited one:
another thread may have held the pool's lock at the fork, and closing an asyncio connection changes
the `epoll` instance that the parent still uses. This module takes no lock for the same reason.
"""

from __future__ import annotations

import asyncio
import os
from typing import NamedTuple

import httpx

from ._session import Session

_fork_depth = 0


def _count_fork() -> None:
    global _fork_depth
    _fork_depth += 1


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_count_fork)


class _Process(NamedTuple):
    """Identifies a process. IDs are reused, and a fork by C code can skip Python's hooks."""

    pid: int
    fork_depth: int


def _current_process() -> _Process:
    return _Process(os.getpid(), _fork_depth)


class _Pools:
    def __init__(self, session: Session) -> None:
        self._session = session
        self._is_closed = False

    def __reduce__(self) -> tuple[object, ...]:
        """Leaves the connections out of a pickled or deep copy."""
        return type(self), (self._session,)

    def _check_open(self) -> None:
        if self._is_closed:
            raise RuntimeError("the client is closed: create a new one")


class SyncPools(_Pools):
    """One pool per process."""

    def __init__(self, session: Session) -> None:
        super().__init__(session)
        self._pools: dict[_Process, httpx.Client] = {}

    def current(self) -> httpx.Client:
        self._check_open()
        process = _current_process()
        if process in self._pools:
            return self._pools[process]

        # If threads race here, the losers' pools have no connections yet.
        return self._pools.setdefault(process, httpx.Client(**self._session.http_options()))

    def close(self) -> None:
        """Closes this process's connections."""
        self._is_closed = True
        if pool := self._pools.get(_current_process()):
            pool.close()


class AsyncPools(_Pools):
    """One pool per process and event loop."""

    def __init__(self, session: Session) -> None:
        super().__init__(session)
        self._pools: dict[_Process, dict[asyncio.AbstractEventLoop, httpx.AsyncClient]] = {}

    def current(self) -> httpx.AsyncClient:
        self._check_open()
        pools = self._pools.setdefault(_current_process(), {})
        loop = asyncio.get_running_loop()
        if loop in pools:
            return pools[loop]

        # A closed loop cannot close its connections. The garbage collector closes their sockets.
        for other in pools.copy():
            if other.is_closed():
                pools.pop(other, None)

        pools[loop] = httpx.AsyncClient(**self._session.http_options())
        return pools[loop]

    async def close(self) -> None:
        """Closes this process's connections, without waiting for those of other event loops."""
        self._is_closed = True
        pools = self._pools.pop(_current_process(), {})
        own = pools.pop(asyncio.get_running_loop(), None)

        for loop, pool in pools.copy().items():
            if loop.is_running():
                asyncio.run_coroutine_threadsafe(pool.aclose(), loop)

        if own is not None:
            await own.aclose()
