"""Measures one corpus of the benchmark: its searches, its memory, a restart and a rebalance."""

import json
import subprocess
import time
import urllib.error
from pathlib import Path

from cluster import running_cluster

# The limit on each wait for background work, such as training the inverted lists.
WAIT_TIMEOUT_SECONDS = 4 * 3_600
POLL_INTERVAL_SECONDS = 0.1


def measure(args, directory, report):
    def start():
        return running_cluster(args.atoll, directory / "cluster", args.port, args.workers, args.shards)

    with start() as cluster:
        # The first run imports the rows, and its searches calibrate the inverted lists.
        loaded = run_benchmark(args, cluster, directory, "--recall-queries", 0, "--rounds", 1)
        report.record("machine", loaded["machine"])
        report.record("import", loaded["systems"][0]["import"])
        collection = loaded["systems"][0]["details"]["collection"]
        cluster.vacuum()

        for clients in (1, 8):
            results = run_benchmark(args, cluster, directory, "--clients", clients)
            figures = {result["scenario"]: {**result["quality"], **result["load"]} for result in results["results"]}
            report.record(f"searches_with_{clients}_clients", figures)

        report.record("sizes", measure_sizes(cluster, collection))
        rows = count_entries(cluster, collection)

    started = time.monotonic()
    with start() as cluster:
        wait_for_indexed_search(cluster, collection)
        report.record("restart_seconds", time.monotonic() - started)

        report.record("rebalance", measure_drain(cluster, collection))
        if count_entries(cluster, collection) != rows:
            raise RuntimeError(f"the collection no longer has {rows} entries")


def run_benchmark(args, cluster, directory, *options):
    """Waits for an idle machine, and measures searches of one and of all namespaces. Returns the raw results."""
    output = directory / "results"
    command = [
        args.atoll.with_name("atoll-bench"), args.corpus, "one", "all", "--atoll", cluster.url, "--no-pgvector",
        "--no-sweep", "--seconds", args.seconds, "--idle-timeout", WAIT_TIMEOUT_SECONDS, "--output", output, *options,
    ]
    subprocess.run([str(part) for part in command], check=True, stdout=subprocess.DEVNULL)

    return json.loads((output / f"{Path(args.corpus).name}.json").read_text())


def measure_sizes(cluster, collection):
    info = cluster.request("GET", collection_path(collection))

    return {
        "postgres_bytes": info["bytes"],
        "index_file_bytes": info["index_status"]["bytes"],
        "coordinator_resident_bytes": resident_bytes(cluster.coordinator["pid"]),
        "agent_resident_bytes": [resident_bytes(worker["agent_pid"]) for worker in cluster.workers],
    }


def resident_bytes(pid):
    lines = Path(f"/proc/{pid}/status").read_text().splitlines()

    return next(int(line.split()[1]) * 1024 for line in lines if line.startswith("VmRSS:"))


def measure_drain(cluster, collection):
    """Moves all shards of the last group to the others."""
    group = cluster.workers[-1]["group"]
    shards = [shard for shard in cluster.request("GET", "/v1/admin/shards")["shards"] if shard["group"] == group]

    started = time.monotonic()
    cluster.run("group", "drain", group, "--max-parallel-moves", 2)
    moved_seconds = time.monotonic() - started
    wait_for_indexed_search(cluster, collection)

    moves = cluster.request("GET", "/v1/admin/moves")["moves"]
    return {
        "shards": len(shards),
        "rows": sum(move["rows_total"] for move in moves),
        "moved_seconds": moved_seconds,
        "indexed_seconds": time.monotonic() - started,
        "longest_write_pause_ms": max(move["write_pause_ms"] for move in moves),
    }


def wait_for_indexed_search(cluster, collection):
    """Waits until every shard serves a search of all namespaces from its index."""
    deadline = time.monotonic() + WAIT_TIMEOUT_SECONDS
    search = {"vector": [1] * collection["dimensions"], "all": True, "cache": "bypass", "explain": True}

    while time.monotonic() < deadline:
        try:
            # A search would scan a table that has no index, which would delay the index.
            if cluster.request("GET", collection_path(collection))["index_status"]["state"] == "ready":
                shards = cluster.request("POST", collection_path(collection, "/search"), search)["explain"]["shards"]
                if all(shard["strategy"] == "quantized" for shard in shards):
                    return
        except urllib.error.HTTPError as error:
            if error.code not in (503, 504):
                raise
        time.sleep(POLL_INTERVAL_SECONDS)

    raise RuntimeError("the indexes did not become ready; run `atoll doctor`")


def count_entries(cluster, collection):
    return cluster.request("POST", collection_path(collection, "/entries/count"), {"all": True})["count"]


def collection_path(collection, suffix=""):
    return f"/v1/collections/{collection['name']}{suffix}"
