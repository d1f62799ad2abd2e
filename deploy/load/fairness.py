#!/usr/bin/env python3
"""Measures how much a flooding API key raises another key's search latency.

A probe key searches its namespace at a steady pace. In every second phase, another key floods its
own namespace over many connections. The script prints the probe's latency in both kinds of phases,
and exits with 1 if the flood multiplies its p99 by --max-ratio or more, or if a probe fails.

    atoll dev --workers 1 --shards 2 &
    deploy/load/fairness.py

Each worker's pool is sized for all CPUs of its machine, so run one worker per machine. On a cluster
with keys, set ATOLL_KEY to an admin key. The script removes the collection and the keys that it
creates. It needs only the standard library.
"""

import argparse
import collections
import contextlib
import http.client
import json
import multiprocessing
import os
import random
import selectors
import socket
import sys
import time
import urllib.parse

COLLECTION = "/v1/collections/fairness_load"
DIMENSIONS = 64
QUERY_COUNT = 50
# Samples are discarded for this long at the start of a phase, while the flood builds up or drains.
SETTLE_SECONDS = 1.0
RETRY_AFTER_SECONDS = 1.0


def call(url, key, method, path, body=None, media_type="application/json"):
    """Sends one request, and returns the last line of its response as JSON."""
    headers = {"Content-Type": media_type, "X-Timeout-Ms": "60000"}
    if key:
        headers["Authorization"] = f"Bearer {key}"
    with contextlib.closing(http.client.HTTPConnection(url.hostname, url.port)) as connection:
        connection.request(method, path, json.dumps(body) if isinstance(body, dict) else body, headers)
        response = connection.getresponse()
        text = response.read().decode()
    if response.status >= 300:
        sys.exit(f"{method} {path}: status {response.status}: {text}")
    return json.loads(text.splitlines()[-1]) if text else None


def random_vector():
    return [round(random.gauss(0, 1), 3) for _ in range(DIMENSIONS)]


def encode_searches(url, key, namespace):
    """Returns complete HTTP requests, so that the measuring loops only copy bytes."""
    requests = []
    for _ in range(QUERY_COUNT):
        body = json.dumps({"vector": random_vector(), "namespaces": [namespace], "cache": "bypass"})
        head = (
            f"POST {COLLECTION}/search HTTP/1.1\r\nHost: {url.netloc}\r\nAuthorization: Bearer {key}\r\n"
            f"Content-Type: application/json\r\nContent-Length: {len(body)}\r\n\r\n"
        )
        requests.append((head + body).encode())
    return requests


class Connection:
    """A keep-alive connection that has one request in flight."""

    def __init__(self, url):
        self.socket = socket.create_connection((url.hostname, url.port))
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.buffer = b""

    def receive(self):
        """Reads once. Returns the status if the response is complete, and None otherwise."""
        data = self.socket.recv(65536)
        if not data:
            raise ConnectionError("the coordinator closed a connection")
        self.buffer += data
        head, separator, body = self.buffer.partition(b"\r\n\r\n")
        if not separator or len(body) < int(head.lower().split(b"content-length:")[1].split()[0]):
            return None
        self.buffer = b""
        return int(head[9:12])


def flood(url, requests, connection_count, seconds, results):
    """Keeps a request in flight on each connection. A rejected one waits for Retry-After."""
    selector, statuses, paused = selectors.DefaultSelector(), collections.Counter(), collections.deque()
    for _ in range(connection_count):
        connection = Connection(url)
        selector.register(connection.socket, selectors.EVENT_READ, connection)
        connection.socket.sendall(random.choice(requests))
    end = time.monotonic() + seconds
    while (now := time.monotonic()) < end:
        while paused and paused[0][0] <= now:
            paused.popleft()[1].socket.sendall(random.choice(requests))
        for selected, _ in selector.select(0.05):
            status = selected.data.receive()
            if status is None:
                continue
            statuses[status] += 1
            if status == 429:
                paused.append((now + RETRY_AFTER_SECONDS, selected.data))
            else:
                selected.data.socket.sendall(random.choice(requests))
    results.put(statuses)
    # Closing a connection would cancel its statement, and the next phase would have to reconnect.
    in_flight = connection_count - len(paused)
    while in_flight and (ready := selector.select(5)):
        in_flight -= sum(selected.data.receive() is not None for selected, _ in ready)


def probe(connection, requests, seconds, pause_seconds):
    """Returns the status and the latency in milliseconds of each search after the settling time."""
    samples, phase_start = [], time.monotonic()
    while (started := time.monotonic()) < phase_start + seconds:
        connection.socket.sendall(random.choice(requests))
        while (status := connection.receive()) is None:
            pass
        if started >= phase_start + SETTLE_SECONDS:
            samples.append((status, (time.monotonic() - started) * 1000))
        time.sleep(pause_seconds)
    return samples


def percentile(samples, fraction):
    latencies = sorted(latency for _, latency in samples)
    return latencies[int(fraction * (len(latencies) - 1))]


def measure(url, keys, args):
    """Alternates quiet and flooded phases, so that a drifting machine affects both alike."""
    probes, floods = (encode_searches(url, keys[name], name) for name in ("probe", "flood"))
    connection, results = Connection(url), multiprocessing.Queue()
    samples, flood_statuses = {"quiet": [], "flooded": []}, collections.Counter()
    for _ in range(args.rounds):
        samples["quiet"] += probe(connection, probes, args.seconds, args.pause_ms / 1000)
        flooder = multiprocessing.Process(target=flood, args=(url, floods, args.connections, args.seconds, results))
        flooder.start()
        samples["flooded"] += probe(connection, probes, args.seconds, args.pause_ms / 1000)
        flood_statuses += results.get(timeout=60)
        flooder.join()
    failures = 0
    for phase, values in samples.items():
        failed = sum(status != 200 for status, _ in values)
        failures += failed
        p50, p99 = percentile(values, 0.5), percentile(values, 0.99)
        print(f"{phase:8} {len(values):6} searches, {failed} failed, p50 {p50:.2f} ms, p99 {p99:.2f} ms")
    rate = flood_statuses[200] / (args.rounds * args.seconds)
    print(f"flood    {rate:.0f} successful searches/s, statuses {dict(flood_statuses)}")
    ratio = percentile(samples["flooded"], 0.99) / percentile(samples["quiet"], 0.99)
    print(f"p99 ratio {ratio:.2f} (target: below {args.max_ratio})")
    return ratio < args.max_ratio and not failures


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--url", default=os.environ.get("ATOLL_URL", "http://127.0.0.1:7700"), help="without TLS")
    parser.add_argument("--entries", type=int, default=2000, help="entries in each of the 2 namespaces")
    parser.add_argument("--connections", type=int, default=128, help="connections of the flood")
    parser.add_argument("--rounds", type=int, default=5, help="pairs of a quiet and a flooded phase")
    parser.add_argument("--seconds", type=float, default=6, help="length of a phase")
    parser.add_argument("--pause-ms", type=float, default=10, help="pause between 2 probes")
    parser.add_argument("--max-ratio", type=float, default=2)
    args = parser.parse_args()
    url, admin = urllib.parse.urlsplit(args.url), os.environ.get("ATOLL_KEY")

    with contextlib.ExitStack() as cleanup:

        def create_key(body, query=""):
            created = call(url, admin, "POST", "/v1/admin/keys", body)
            path = f"/v1/admin/keys/{created['id']}{query}"
            cleanup.callback(call, url, admin or created["key"], "DELETE", path)
            return created["key"]

        admin = admin or create_key({"name": "fairness operator", "access": "admin"}, "?open=true")
        call(url, admin, "PUT", COLLECTION, {"dimensions": DIMENSIONS})
        cleanup.callback(call, url, admin, "DELETE", COLLECTION)
        keys = {}
        for name in ("probe", "flood"):
            entries = ({"namespace": name, "key": str(key), "vector": random_vector()} for key in range(args.entries))
            lines = "\n".join(map(json.dumps, entries))
            report = call(url, admin, "POST", f"{COLLECTION}/import", lines, "application/x-ndjson")
            if report["written"] != args.entries:
                sys.exit(f"failed to import the entries: {report}")
            keys[name] = create_key({"name": f"fairness {name}", "access": "read", "namespaces": [name]})
        return 0 if measure(url, keys, args) else 1


if __name__ == "__main__":
    sys.exit(main())
