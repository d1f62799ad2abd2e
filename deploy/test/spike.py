"""Generates a load spike: many simultaneous searches, each on a separate connection."""

import asyncio
import json
import random
import resource
import time
from collections import Counter

from client import COLLECTION, DIMENSIONS
from workload import NAMESPACES

# File descriptors to allow in addition to one per connection.
EXTRA_FILE_DESCRIPTORS = 200
RESPONSE_TIMEOUT_SECONDS = 30


def run_spike(port, search_count, timeout_ms=None):
    """Returns the number of responses by result (see `classify`), and the duration in seconds.

    If `timeout_ms` is None, the coordinator's default deadline applies.
    """
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (min(hard, max(soft, search_count + EXTRA_FILE_DESCRIPTORS)), hard))
    return asyncio.run(search_concurrently(port, search_count, timeout_ms))


async def search_concurrently(port, search_count, timeout_ms):
    start = asyncio.Event()
    connections = await asyncio.gather(*[asyncio.open_connection("127.0.0.1", port) for _ in range(search_count)])
    tasks = [asyncio.create_task(search(reader, writer, start, timeout_ms)) for reader, writer in connections]
    started_at = time.monotonic()
    start.set()
    results = Counter(await asyncio.gather(*tasks))
    return results, time.monotonic() - started_at


async def search(reader, writer, start, timeout_ms):
    vector = [random.gauss(0, 1) for _ in range(DIMENSIONS)]
    body = json.dumps({"vector": vector, "k": 10, "namespaces": [random.choice(NAMESPACES)], "cache": "bypass"})
    head = (
        f"POST /v1/collections/{COLLECTION}/search HTTP/1.1\r\n"
        "Host: atoll\r\nContent-Type: application/json\r\nConnection: close\r\n"
    )
    if timeout_ms is not None:
        head += f"X-Timeout-Ms: {timeout_ms}\r\n"
    await start.wait()
    try:
        writer.write(f"{head}Content-Length: {len(body)}\r\n\r\n{body}".encode())
        response = await asyncio.wait_for(reader.read(), RESPONSE_TIMEOUT_SECONDS)
    except (OSError, asyncio.TimeoutError):
        return "no response"
    finally:
        writer.close()
    return classify(response)


def classify(response):
    """Returns the status or `no response`. Marks a 429 or 503 that lacks a Retry-After header."""
    head = response.partition(b"\r\n\r\n")[0].decode("latin-1").lower()
    status = head[9:12]
    if not status.isdigit():
        return "no response"
    lacks_retry_after = status in ("429", "503") and "\r\nretry-after:" not in head
    return f"{status} without Retry-After" if lacks_retry_after else status
