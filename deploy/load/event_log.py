#!/usr/bin/env python3
"""Measures appends, time-range reads and expiry of an event log as it grows.

The script appends --rows events in 5 equal phases, and reads after the first and the last. It then
appends another fifth, whose events all expire in the same second, and times their deletion.

    atoll dev --workers 1 --shards 1 &
    deploy/load/event_log.py http://127.0.0.1:7700

Use one worker, because each agent starts its expiry at a different time. On a cluster with keys, set
ATOLL_KEY to an admin key. The script drops the collection that it creates. It needs only the standard
library, and about 3 GB of disk for 5 million rows.
"""

import argparse
import concurrent.futures
import contextlib
import datetime
import http.client
import json
import math
import os
import random
import sys
import time
import urllib.parse

COLLECTION = "/v1/collections/event_log_load"
BATCH_ROWS = 1000
PHASES = 5
RETENTION_SECONDS = 86400
READS = 200
PROBE_ROWS = 100
PROBE_INTERVAL_SECONDS = 0.25
EXPIRY_TIMEOUT_SECONDS = 1800


class Client:
    """A keep-alive connection."""

    def __init__(self, url):
        self.connection = http.client.HTTPConnection(url.hostname, url.port, timeout=90)
        self.headers = {"Content-Type": "application/json", "X-Timeout-Ms": "60000"}
        if key := os.environ.get("ATOLL_KEY"):
            self.headers["Authorization"] = f"Bearer {key}"

    def call(self, method, path="", body=None):
        """Returns the undecoded response, and exits if any part of the request failed."""
        body = json.dumps(body).encode() if isinstance(body, dict) else body
        self.connection.request(method, COLLECTION + path, body, self.headers)
        response = self.connection.getresponse()
        data = response.read()
        if response.status not in (200, 201):
            sys.exit(f"{method} {COLLECTION}{path}: status {response.status}: {data[:500].decode(errors='replace')}")
        return data

    def close(self):
        self.connection.close()


def event_id(batch, index, namespaces):
    return {"namespace": f"app-{index % namespaces}", "key": f"{batch:0>9}{index:03}"}


def encode_batch(namespaces):
    """Returns a request body with placeholders for the batch number and the TTL."""
    errors = set(random.sample(range(BATCH_ROWS), BATCH_ROWS // 100))
    entries = [
        {
            **event_id("<<batch>>", index, namespaces),
            "value": "x" * 100,
            "metadata": {"level": "error" if index in errors else "info", "user": f"u{random.randrange(50000)}"},
            "ttl_seconds": "<<ttl>>",
        }
        for index in range(BATCH_ROWS)
    ]
    return json.dumps({"mode": "insert_only", "entries": entries}, separators=(",", ":")).encode()


def append(args, bodies, batches, expire_at=None):
    """Appends the batches and returns the rows per second. `expire_at` is a monotonic time."""

    def send(share):
        with contextlib.closing(Client(args.url)) as client:
            for batch in share:
                ttl = b"%d" % max(1, math.ceil(expire_at - time.monotonic())) if expire_at else b"null"
                body = bodies[batch % len(bodies)].replace(b"<<batch>>", b"%09d" % batch)
                client.call("POST", "/entries", body.replace(b'"<<ttl>>"', ttl))

    started = time.monotonic()
    with concurrent.futures.ThreadPoolExecutor(args.writers) as pool:
        list(pool.map(send, [batches[writer :: args.writers] for writer in range(args.writers)]))
    return len(batches) * BATCH_ROWS / (time.monotonic() - started)


def measure_reads(client):
    """Returns the latency of a page of 100 events from a random half of the log, for each kind of read."""

    def end_of_log(direction):
        body = {"namespace": "app-0", "order": f"created_at:{direction}", "limit": 1}
        text = json.loads(client.call("POST", "/entries/list", body))["entries"][0]["created_at"]
        return datetime.datetime.fromisoformat(text.replace("Z", "+00:00"))

    first, last = end_of_log("asc"), end_of_log("desc")
    one, errors = {"namespace": "app-0"}, [{"field": "metadata.level", "eq": "error"}]
    results = {}
    for name, scope, direction, conditions in [
        ("oldest first", one, "asc", []),
        ("newest first", one, "desc", []),
        ("with a filter that matches 1 %", one, "desc", errors),
        ("across all namespaces", {"all": True}, "desc", []),
    ]:
        latencies = []
        for _ in range(READS):
            start = first + (last - first) * random.uniform(0, 0.5)
            bounds = {"gte": start.isoformat(), "lt": (start + (last - first) / 2).isoformat()}
            must = [{"field": "created_at", "range": bounds}, *conditions]
            body = {**scope, "order": f"created_at:{direction}", "limit": 100, "filter": {"must": must}}
            started = time.monotonic()
            client.call("POST", "/entries/list", body)
            latencies.append((time.monotonic() - started) * 1000)
        latencies.sort()
        results[f"Range read, {name}: p50, p99"] = f"{latencies[READS // 2]:.1f}, {latencies[READS * 99 // 100]:.1f} ms"
    return results


def measure_expiry(args, batches, expire_at):
    """Returns the rows deleted per second, from the last probe that finds none deleted to the first that finds all.

    Reads hide expired events, so a probe rewrites random ones. A rewritten event gets version 2 if its
    row still existed, and version 1 otherwise.
    """
    if time.monotonic() >= expire_at:
        sys.exit("the events expired before all were appended; run the script on an idle machine")
    time.sleep(max(0, expire_at + 2 - time.monotonic()))
    started, rows = expire_at, len(batches) * BATCH_ROWS
    unprobed = random.sample(range(batches.start * BATCH_ROWS, batches.stop * BATCH_ROWS), rows)
    with contextlib.closing(Client(args.url)) as client:
        while len(unprobed) >= PROBE_ROWS and (now := time.monotonic()) < expire_at + EXPIRY_TIMEOUT_SECONDS:
            entries = [event_id(*divmod(unprobed.pop(), BATCH_ROWS), args.namespaces) for _ in range(PROBE_ROWS)]
            results = json.loads(client.call("POST", "/entries", {"entries": entries}))["results"]
            deleted = sum(result["version"] == 1 for result in results)
            if deleted == 0:
                started = now
            elif deleted == PROBE_ROWS:
                return len(unprobed) / (time.monotonic() - started)
            time.sleep(PROBE_INTERVAL_SECONDS)
    sys.exit("the expired events were not deleted in time; check the agent's log")


def measure(args):
    bodies = [encode_batch(args.namespaces) for _ in range(50)]
    size = args.rows // PHASES // BATCH_ROWS
    phases = [range(phase * size, (phase + 1) * size) for phase in range(PHASES + 1)]
    columns = {}
    for batches in phases[:PHASES]:
        rate, rows = append(args, bodies, batches), batches.stop * BATCH_ROWS
        print(f"{rows:,} rows, {rate:,.0f} appends/s", file=sys.stderr)
        if batches in (phases[0], phases[PHASES - 1]):
            with contextlib.closing(Client(args.url)) as client:
                columns[f"At {rows:,} rows"] = {"Appends": f"{rate:,.0f} rows/s", **measure_reads(client)}
    expire_at = time.monotonic() + 1.5 * size * BATCH_ROWS / rate + 5
    append(args, bodies, phases[PHASES], expire_at)
    small, large = columns.values()
    large["Expiry"] = f"{measure_expiry(args, phases[PHASES], expire_at):,.0f} rows/s"
    print(f"| Operation | {' | '.join(columns)} |\n| --- | --- | --- |")
    for name, value in large.items():
        print(f"| {name} | {small.get(name, '')} | {value} |")


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("url", type=urllib.parse.urlsplit, help="a coordinator's URL, without TLS")
    parser.add_argument("--rows", type=int, default=5_000_000, help="at least 250,000")
    parser.add_argument("--namespaces", type=int, default=1, help="namespaces that share each batch, up to 1,000")
    parser.add_argument("--writers", type=int, default=2, help="concurrent batches")
    args = parser.parse_args()
    if args.rows < 250_000:
        parser.error("--rows must be at least 250000")
    random.seed(1)
    with contextlib.closing(Client(args.url)) as client:
        client.call("PUT", body={"ttl_seconds": RETENTION_SECONDS})
    try:
        measure(args)
    finally:
        with contextlib.closing(Client(args.url)) as client:
            client.call("DELETE")


if __name__ == "__main__":
    main()
