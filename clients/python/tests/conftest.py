"""Fixtures that provide a real cluster.

`ATOLL_TEST_URL` selects a running cluster. Otherwise `atoll dev` is started from `ATOLL_BIN_DIR`
(default: the repository's `target/debug`), at `ATOLL_TEST_PORT` or at a free range of ports.
Tests of the embedder `topics` need such a cluster, and fail on another one.
The MCP tests always start a second cluster, which has API keys.
"""

import os
import random
import signal
import socket
import subprocess
import tempfile
import time
import uuid
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

import atoll

from .embedding import serve_embedder

pytest_plugins = ["tests.support"]

REPOSITORY = Path(__file__).resolve().parents[3]
START_TIMEOUT_SECONDS = 300
STOP_TIMEOUT_SECONDS = 60
# The coordinator, its internal listener, the agent and PostgreSQL.
PORT_OFFSETS = (0, 50, 100, 200)
# The data directory of each cluster that the tests have started, by URL.
_data_directories: dict[str, Path] = {}


def _free_base_port() -> int:
    # Outgoing connections use ports from 32768, so they cannot take one of these meanwhile.
    for base in random.SystemRandom().sample(range(10_000, 19_000), 100):
        with suppress(OSError):
            for offset in PORT_OFFSETS:
                socket.create_server(("127.0.0.1", base + offset)).close()
            return base
    raise RuntimeError("failed to find free ports")


def _wait_until_ready(process: subprocess.Popen[bytes], log: Path) -> str:
    deadline = time.monotonic() + START_TIMEOUT_SECONDS
    while process.poll() is None and time.monotonic() < deadline:
        for line in log.read_text(errors="replace").split("\n")[:-1]:
            if line.startswith("ready: "):
                return line.split()[1]
        time.sleep(0.1)
    raise RuntimeError(f"the cluster did not start:\n{log.read_text(errors='replace')}")


def _stop(process: subprocess.Popen[bytes]) -> None:
    # The second SIGINT makes `atoll dev` kill its children.
    for stop_signal in (signal.SIGINT, signal.SIGINT, signal.SIGKILL):
        process.send_signal(stop_signal)
        with suppress(subprocess.TimeoutExpired):
            process.wait(STOP_TIMEOUT_SECONDS)
            return


@contextmanager
def start_cluster(port: str | None = None, **environment: str) -> Iterator[str]:
    """Runs `atoll dev` with additional environment variables, and yields its URL."""
    binary = Path(os.environ.get("ATOLL_BIN_DIR") or REPOSITORY / "target/debug") / "atoll"
    port = port or str(_free_base_port())
    # SIGTERM would otherwise end pytest without stopping the cluster.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with tempfile.TemporaryDirectory(prefix="atoll-python-") as name:
        directory = Path(name)
        # Under root, PostgreSQL runs as another user, which must reach its data directory.
        directory.chmod(0o755)
        log = directory / "dev.log"
        options = ["--workers", "1", "--shards", "2", "--port", port]
        with log.open("wb") as output:
            process = subprocess.Popen(
                [str(binary), "dev", *options, "--data-dir", str(directory / "data")],
                env={**os.environ, "ATOLL__LIMITS__DEADLINE_MS": "30000", **environment},
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=subprocess.STDOUT,
            )
        try:
            url = _wait_until_ready(process, log)
            _data_directories[url] = directory / "data"
            yield url
        finally:
            _stop(process)


@pytest.fixture(scope="session")
def atoll_url() -> Iterator[str]:
    """The URL of a cluster that all tests share."""
    if url := os.environ.get("ATOLL_TEST_URL"):
        yield url
        return

    port = os.environ.get("ATOLL_TEST_PORT")
    with serve_embedder() as embedder, start_cluster(port, **embedder) as url:
        yield url


@pytest.fixture(scope="session")
def data_directory(atoll_url: str) -> Path:
    """The directory of the shared cluster, which contains `cluster.json`."""
    if atoll_url not in _data_directories:
        pytest.skip("the directory of the cluster at ATOLL_TEST_URL is unknown")
    return _data_directories[atoll_url]


@pytest.fixture(scope="session")
def atoll_client(atoll_url: str) -> Iterator[atoll.Client]:
    """A client for setup and cleanup."""
    with atoll.Client(atoll_url) as client:
        yield client


@pytest.fixture
def collection_name(atoll_client: atoll.Client) -> Iterator[str]:
    """An unused name. The collection with this name is dropped after the test."""
    name = f"test_{uuid.uuid4().hex}"
    yield name
    atoll_client.delete_collection(name)
