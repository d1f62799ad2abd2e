"""Measures searches, disk and memory while a collection's rows are overwritten, expired and deleted."""

import itertools
import json
import random
import statistics
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import chart
from cluster import PORTS_PER_CLUSTER, dev_cluster

PATH = "/v1/collections/aged"
# The number of namespaces in each size class. Each class holds a third of the rows.
NAMESPACE_COUNTS = {"large": 1, "medium": 10, "small": 200}
SCOPES = [*NAMESPACE_COUNTS, "all"]
BATCH_ENTRIES = 100
WRITERS = 2
TOPICS = 100
SEGMENTS = 12
VARIANTS = 16
RECALL_QUERIES = 200
# The pause for autovacuum and the agents after each round. It also makes the run outlast the 15 minutes
# for which the keys of deleted entries are retained. Nothing is vacuumed manually.
SETTLE_SECONDS = 100
SAMPLE_SECONDS = 2
MIB = 1 << 20
INDEX_BYTES_SQL = "select sum(pg_relation_size(indexrelid)) from pg_index"


class Vectors:
    """Generates distinct vectors in clusters, as JSON. Each joins random variants of its topic's segments."""

    def __init__(self, dimensions):
        self.generator = random.Random(1)
        lengths = [len(range(segment, dimensions, SEGMENTS)) for segment in range(min(SEGMENTS, dimensions))]
        self.topics = [[self.variants(length) for length in lengths] for _ in range(TOPICS)]

    def variants(self, length):
        gauss = self.generator.gauss
        centre = [gauss(0, 1) for _ in range(length)]
        return [",".join(f"{component + gauss(0, 1):.2f}" for component in centre) for _ in range(VARIANTS)]

    def next(self):
        choose = self.generator.choice
        return f"[{','.join(map(choose, choose(self.topics)))}]"


class Workload:
    """Keeps each namespace at a constant number of live entries."""

    def __init__(self, cluster, rows, dimensions):
        self.cluster, self.vectors, self.generator = cluster, Vectors(dimensions), random.Random(2)
        self.keys = {
            f"{size}:{number}": [self.new_key() for _ in range(rows // len(NAMESPACE_COUNTS) // count)]
            for size, count in NAMESPACE_COUNTS.items()
            for number in range(count)
        }

    def new_key(self):
        return f"{self.generator.getrandbits(128):032x}"

    def run_on_all_entries(self, actions):
        """Applies the actions in turn to random batches, which together cover each entry once."""
        batches = []
        for namespace, keys in self.keys.items():
            self.generator.shuffle(keys)
            batches += [(namespace, slice(start, start + BATCH_ENTRIES)) for start in range(0, len(keys), BATCH_ENTRIES)]
        self.generator.shuffle(batches)

        with ThreadPoolExecutor(WRITERS) as executor:
            list(executor.map(lambda action, batch: action(*batch), itertools.cycle(actions), batches))

    def overwrite(self, namespace, part, ttl_seconds=None):
        entries = []
        for key in self.keys[namespace][part]:
            metadata = {"score": self.generator.randrange(1_000), "source": "chat"}
            entry = {"namespace": namespace, "key": key, "value": key, "metadata": metadata, "ttl_seconds": ttl_seconds}
            entries.append(f'{json.dumps(entry)[:-1]},"vector":{self.vectors.next()}}}')

        response = self.cluster.request("POST", f"{PATH}/entries", f'{{"entries":[{",".join(entries)}]}}')
        if response["failed"]:
            raise RuntimeError(f"a write failed: {response['results'][0]}")

    def expire(self, namespace, part):
        self.overwrite(namespace, part, ttl_seconds=1)
        self.replace(namespace, part)

    def delete(self, namespace, part):
        ids = [{"namespace": namespace, "key": key} for key in self.keys[namespace][part]]
        self.cluster.request("POST", f"{PATH}/entries/delete", {"ids": ids})
        self.replace(namespace, part)

    def replace(self, namespace, part):
        keys = self.keys[namespace]
        keys[part] = [self.new_key() for _ in keys[part]]
        self.overwrite(namespace, part)

    def query(self, scope):
        """Returns a search of all namespaces, or of a random one of a size class."""
        search = {"vector": json.loads(self.vectors.next()), "cache": "bypass"}
        if scope == "all":
            return {**search, "all": True}

        return {**search, "namespaces": [f"{scope}:{self.generator.randrange(NAMESPACE_COUNTS[scope])}"]}


def measure(args, report):
    with dev_cluster(args.atoll, args.port, args.workers, args.shards) as cluster:
        workload = load(cluster, args)
        samples = report["samples"] = []

        for number in range(args.rounds + 1):
            if number > 0:
                workload.run_on_all_entries([workload.overwrite, workload.expire, workload.delete])
            time.sleep(SETTLE_SECONDS)

            [searches] = measure_searches([workload], SAMPLE_SECONDS)
            samples.append({"searches": searches, "disk_mib": measure_disk(cluster), "memory_mib": measure_memory(cluster)})
            print(f"round {number}: {json.dumps(samples[-1])}", flush=True)

        (args.output / "scaling-aged.svg").write_text(plot(samples))

        rows, expected = cluster.request("POST", f"{PATH}/entries/count", {})["count"], sum(map(len, workload.keys.values()))
        if rows != expected:
            raise RuntimeError(f"the collection has {rows} entries instead of {expected}")

        report.record("recall", {scope: measure_recall(workload, scope) for scope in SCOPES})
        report.record("cpu_ms", compare_with_fresh_data(workload, args))


def load(cluster, args):
    cluster.run("collection", "create", "aged", "--dimensions", args.dimensions)
    workload = Workload(cluster, args.rows, args.dimensions)
    workload.run_on_all_entries([workload.overwrite])

    return workload


def compare_with_fresh_data(workload, args):
    """Returns the cost of a search on the aged cluster and on a new one. A machine's speed drifts too much
    to compare the first sample with the last."""
    with dev_cluster(args.atoll, args.port + PORTS_PER_CLUSTER, args.workers, args.shards) as cluster:
        fresh_workload = load(cluster, args)
        time.sleep(SETTLE_SECONDS)
        fresh, aged = measure_searches([fresh_workload, workload], args.seconds)

    costs = {scope: {"fresh": fresh[scope]["cpu_ms"], "aged": aged[scope]["cpu_ms"]} for scope in SCOPES}
    return {scope: {**cost, "ratio": cost["aged"] / cost["fresh"]} for scope, cost in costs.items()}


def measure_searches(workloads, seconds):
    """Returns each workload's cost of a search in each scope. They alternate, and their first turn is not counted."""
    cases = list(itertools.product(SCOPES, workloads))
    cpu_seconds, latencies = dict.fromkeys(cases, 0.0), {case: [] for case in cases}

    for turn, (scope, workload) in itertools.product(range(seconds + 1), cases):
        before, end, measured = workload.cluster.cpu_seconds(), time.monotonic() + 1, []
        while time.monotonic() < end:
            body, started = json.dumps(workload.query(scope)), time.monotonic()
            workload.cluster.request("POST", f"{PATH}/search", body)
            measured.append((time.monotonic() - started) * 1_000)

        if turn > 0:
            cpu_seconds[scope, workload] += workload.cluster.cpu_seconds() - before
            latencies[scope, workload] += measured

    def cost(case):
        return {"cpu_ms": cpu_seconds[case] * 1_000 / len(latencies[case]), "median_ms": statistics.median(latencies[case])}

    return [{scope: cost((scope, workload)) for scope in SCOPES} for workload in workloads]


def measure_recall(workload, scope):
    """Returns the mean recall@10 of the default profile, against exact searches."""

    def hits(search):
        response = workload.cluster.request("POST", f"{PATH}/search", search)
        return {(hit["namespace"], hit["key"]) for hit in response["hits"]}

    def recall(search):
        exact = hits({**search, "exact": True})
        return len(hits(search) & exact) / len(exact)

    return statistics.mean(recall(workload.query(scope)) for _ in range(RECALL_QUERIES))


def measure_disk(cluster):
    """Returns the sizes of the databases' tables and indexes, of their WAL, and of Atoll's own files."""
    sizes = {"tables": 0, "indexes": 0, "WAL": 0, "Atoll": 0}
    for path in cluster.directory.rglob("*"):
        kind = "WAL" if "pg_wal" in path.parts else "tables" if "postgres" in path.parts else "Atoll"
        with suppress(OSError):
            sizes[kind] += path.stat().st_blocks * 512 / MIB

    sizes["indexes"] = sum(map(int, cluster.sql(INDEX_BYTES_SQL))) / MIB
    sizes["tables"] -= sizes["indexes"]

    return sizes


def measure_memory(cluster):
    """Returns the private resident memory. It excludes mapped files and PostgreSQL's fixed shared buffers."""
    kinds = {cluster.coordinator["pid"]: "coordinator", **{worker["agent_pid"]: "agents" for worker in cluster.workers}}
    sizes = {"PostgreSQL": 0, "agents": 0, "coordinator": 0}

    for pid, _ in cluster.processes():
        with suppress(OSError, IndexError):
            kib = Path(f"/proc/{pid}/status").read_text().partition("RssAnon:")[2].split()[0]
            sizes[kinds.get(pid, "PostgreSQL")] += int(kib) / 1_024

    return sizes


def plot(samples):
    def series(field):
        return {name: [sample[field][name] for sample in samples] for name in samples[0][field]}

    labels = {"all": "all namespaces", "large": "large", "small": "small"}
    latencies = {label: [sample["searches"][scope]["median_ms"] for sample in samples] for scope, label in labels.items()}
    charts = {"Median search (ms)": latencies, "Disk (MiB)": series("disk_mib"), "Private memory (MiB)": series("memory_mib")}

    return chart.draw_series("Latency, disk and memory of an aging collection", "times that each row was replaced", charts)
