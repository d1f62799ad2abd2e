"""Compares the CPU cost of an idle cluster, and of a write, with and without many quiet tables."""

import time

from cluster import PORTS_PER_CLUSTER, dev_cluster

ROUNDS = 3
WRITE_INTERVAL_SECONDS = 0.1
# The agent first counts and indexes the new tables, and autovacuum analyzes the system catalogs.
SETTLE_SECONDS = 75


def measure(args, report):
    def start(port):
        return dev_cluster(args.atoll, port, 1, args.shards)

    with start(args.port) as small, start(args.port + PORTS_PER_CLUSTER) as large:
        clusters = {"without": small, "with": large}
        for cluster in clusters.values():
            cluster.run("collection", "create", "main", "--dimensions", 3)
        for number in range(args.tables // args.shards):
            large.run("collection", "create", f"quiet{number}", "--dimensions", 3)
        time.sleep(SETTLE_SECONDS)

        report.record("idle_cpus", compare(clusters, lambda _: idle(args.seconds)))
        report.record("write_cpu_seconds", compare(clusters, lambda cluster: write(cluster, args.seconds)))


def compare(clusters, action):
    """Runs `action` on the clusters in turn, and returns the CPU seconds per unit that it reports."""
    cpu_seconds, units = dict.fromkeys(clusters, 0.0), dict.fromkeys(clusters, 0)
    for _ in range(ROUNDS):
        for name, cluster in clusters.items():
            before = cluster.cpu_seconds()
            units[name] += action(cluster)
            cpu_seconds[name] += cluster.cpu_seconds() - before

    costs = {name: cpu_seconds[name] / units[name] for name in clusters}
    return {**costs, "ratio": costs["with"] / costs["without"]}


def idle(seconds):
    time.sleep(seconds)
    return seconds


def write(cluster, seconds):
    writes = round(seconds / WRITE_INTERVAL_SECONDS)
    for number in range(writes):
        cluster.request("PUT", "/v1/collections/main/namespaces/a/entries/k", {"vector": [1, 0, number]})
        time.sleep(WRITE_INTERVAL_SECONDS)

    return writes
