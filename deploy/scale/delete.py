"""Deletes a large tenant and compacts its shard, while the shard's other tenants search and write."""

import random
import time
from concurrent.futures import ThreadPoolExecutor
from threading import Event

from cluster import COLLECTION, DataSet, dev_cluster, namespace_name

PATH = f"/v1/collections/{COLLECTION}"
NEIGHBOURS = 100
ROWS_PER_NEIGHBOUR = 300
REQUEST_INTERVAL_SECONDS = 0.02
# The agent measures its tables every 10 s.
COUNT_SECONDS = 25
FINDING_TIMEOUT_SECONDS = 120


def measure(args, directory, report):
    data = DataSet(directory, args.rows, 1, args.dimensions)

    with dev_cluster(args.atoll, args.port, 1, args.shards) as cluster:
        cluster.run("collection", "create", COLLECTION, "--dimensions", args.dimensions)
        for neighbour in range(NEIGHBOURS):
            write(cluster, neighbour, range(ROWS_PER_NEIGHBOUR), args.dimensions)

        time.sleep(COUNT_SECONDS)
        shard = cluster.request("GET", f"{PATH}/namespaces/{namespace_name(0)}")["shard"]
        fresh_bytes = shard_info(cluster, shard)["bytes"]
        cluster.run("import", data.entries, "--vectors", data.vectors, "--collection", COLLECTION, "--wait-for-index")

        delete = ["namespace", "delete", namespace_name(0), "--collection", COLLECTION, "--yes"]
        report.record("delete", run_with_neighbours(cluster, delete, args.dimensions))
        report.record("finding", wait_for_bloat_finding(cluster))
        report.record("bloated_shard", shard_info(cluster, shard))
        report.record("compaction", run_with_neighbours(cluster, ["shard", "compact", shard], args.dimensions))

        time.sleep(COUNT_SECONDS)
        compacted_bytes = shard_info(cluster, shard)["bytes"]
        report.record("bytes", {"fresh": fresh_bytes, "compacted": compacted_bytes, "ratio": compacted_bytes / fresh_bytes})
        report.record("index_file_bytes", cluster.request("GET", PATH)["index_status"]["bytes"])

        rows = cluster.request("POST", f"{PATH}/entries/count", {})["count"]
        if rows != NEIGHBOURS * ROWS_PER_NEIGHBOUR:
            raise RuntimeError(f"{rows} entries remain instead of {NEIGHBOURS * ROWS_PER_NEIGHBOUR}")


def random_vector(dimensions):
    return [round(random.uniform(-1, 1), 3) for _ in range(dimensions)]


def write(cluster, neighbour, rows, dimensions):
    entries = [{"namespace": f"neighbour{neighbour}", "key": f"k{row}", "vector": random_vector(dimensions)} for row in rows]
    response = cluster.request("POST", f"{PATH}/entries", {"entries": entries}, timeout_ms=None)
    if response["failed"]:
        raise RuntimeError(f"a write failed: {response['results'][0]}")


def search(cluster, neighbour, dimensions):
    body = {"vector": random_vector(dimensions), "namespaces": [f"neighbour{neighbour}"], "cache": "bypass"}
    hits = cluster.request("POST", f"{PATH}/search", body, timeout_ms=None)["hits"]
    if len(hits) != 10:
        raise RuntimeError(f"a search returned {len(hits)} hits instead of 10")


def run_with_neighbours(cluster, command, dimensions):
    """Runs a CLI command. Fails if a neighbour's request fails within its default deadline meanwhile."""
    stop = Event()
    requests = {
        "searches": lambda neighbour: search(cluster, neighbour, dimensions),
        "writes": lambda neighbour: write(cluster, neighbour, [random.randrange(ROWS_PER_NEIGHBOUR)], dimensions),
    }

    def repeat(request):
        latencies = []
        while not stop.wait(REQUEST_INTERVAL_SECONDS):
            started = time.monotonic()
            request(random.randrange(NEIGHBOURS))
            latencies.append((time.monotonic() - started) * 1_000)

        latencies.sort()
        return {"count": len(latencies), "median_ms": latencies[len(latencies) // 2], "slowest_ms": latencies[-1]}

    with ThreadPoolExecutor(len(requests)) as executor:
        clients, started = {name: executor.submit(repeat, request) for name, request in requests.items()}, time.monotonic()
        try:
            cluster.run(*command)
        finally:
            stop.set()

        return {"seconds": time.monotonic() - started, **{name: client.result() for name, client in clients.items()}}


def shard_info(cluster, shard):
    shards = cluster.request("GET", "/v1/admin/shards")["shards"]
    info = next(info for info in shards if info["shard"] == shard)

    return {field: info[field] for field in ("bytes", "reclaimable_bytes")}


def wait_for_bloat_finding(cluster):
    deadline = time.monotonic() + FINDING_TIMEOUT_SECONDS
    while time.monotonic() < deadline:
        time.sleep(COUNT_SECONDS)
        for finding in cluster.request("GET", "/v1/admin/findings")["findings"]:
            if finding["code"] == "shard-bloated":
                return finding["detail"]

    raise RuntimeError("`atoll doctor` did not report the shard")
