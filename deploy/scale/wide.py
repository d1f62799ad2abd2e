"""Measures what single requests cost in a cluster with many shards, namespaces and collections."""

import json
import os
import random
import subprocess
import time
import urllib.error
from pathlib import Path

from cluster import dev_cluster

COLLECTION = "wide0"
PATH = f"/v1/collections/{COLLECTION}"
NAMESPACES_PER_TENANT = 4
ROWS_PER_NAMESPACE = 2
ROUNDS = 3
IDLE_SECONDS = 10
# The agents count and index the loaded rows first.
SETTLE_SECONDS = 30
PAGE = 1_000


def measure(args, report):
    tenants = args.namespaces // NAMESPACES_PER_TENANT
    generator = random.Random(1)

    with dev_cluster(args.atoll, args.port, args.workers, args.shards) as cluster:
        for number in range(args.collections):
            cluster.run("collection", "create", f"wide{number}", "--dimensions", args.dimensions, "--text-index")

        started = time.monotonic()
        load(cluster, tenants, args.dimensions, generator)
        report.record("load_seconds", time.monotonic() - started)

        cluster.vacuum()
        time.sleep(SETTLE_SECONDS)
        before = cpu_seconds(cluster)
        time.sleep(IDLE_SECONDS)
        report.record("idle_cpus", (cpu_seconds(cluster) - before) / IDLE_SECONDS)

        vector = random_vector(args.dimensions, generator)
        for kind, (action, body) in tenant_requests(vector).items():
            report.record(f"tenant_{kind}", compare_scopes(cluster, action, body, tenants, args.seconds, generator))

        statuses = []
        for name, request in large_requests(vector, tenants).items():
            result = measure_once(cluster, *request)
            statuses.append(result["status"])
            report.record(name, result)

        if set(statuses) != {200}:
            raise RuntimeError("the idle cluster failed a request; see the statuses above")


def namespaces_of(tenant):
    return [f"org{tenant}:agent{agent}" for agent in range(NAMESPACES_PER_TENANT)]


def random_vector(dimensions, generator):
    return [generator.randint(1, 99) for _ in range(dimensions)]


def load(cluster, tenants, dimensions, generator):
    vectors = [json.dumps(random_vector(dimensions, generator)) for _ in range(PAGE)]
    command = cluster.command("import", "-", "--collection", COLLECTION, "--wait-for-index")

    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL, text=True) as importer:
        for tenant in range(tenants):
            for namespace in namespaces_of(tenant):
                for row in range(ROWS_PER_NAMESPACE):
                    vector = generator.choice(vectors)
                    importer.stdin.write(f'{{"namespace":"{namespace}","key":"k{row}","value":"tea","vector":{vector}}}\n')

    if importer.returncode:
        raise RuntimeError("`atoll import` failed; see its output above")


def tenant_requests(vector):
    """Returns the path below the collection and the body of each request that takes a scope."""
    return {
        "search": ("search", {"vector": vector, "cache": "bypass"}),
        "list": ("entries/list", {}),
        "count": ("entries/count", {}),
    }


def compare_scopes(cluster, action, body, tenants, seconds, generator):
    """Returns the CPU milliseconds of a request for a random tenant, by prefix and by names."""
    scopes = {
        "prefix": lambda tenant: {"prefix": f"org{tenant}:"},
        "names": lambda tenant: {"namespaces": namespaces_of(tenant)},
    }
    cpu = dict.fromkeys(scopes, 0.0)
    requests = dict.fromkeys(scopes, 0)

    # The first round prepares the statements, and is not counted.
    for round_number in range(ROUNDS + 1):
        for name, scope in scopes.items():
            before, end, sent = cpu_seconds(cluster), time.monotonic() + seconds, 0
            while time.monotonic() < end:
                cluster.request("POST", f"{PATH}/{action}", {**body, **scope(generator.randrange(tenants))})
                sent += 1

            if round_number > 0:
                cpu[name] += cpu_seconds(cluster) - before
                requests[name] += sent

    cost = {name: cpu[name] / requests[name] * 1_000 for name in scopes}
    return {"prefix_cpu_ms": cost["prefix"], "names_cpu_ms": cost["names"], "ratio": cost["prefix"] / cost["names"]}


def large_requests(vector, tenants):
    """Returns the method, path and body of requests that reach most shards."""
    names = [namespaces_of(tenant)[0] for tenant in range(min(PAGE, tenants))]
    ids = [{"namespace": name, "key": "k0"} for name in names]
    search = {"vector": vector, "cache": "bypass"}

    return {
        "namespace_page": ("GET", f"{PATH}/namespaces?limit={PAGE}", None),
        "namespace_page_with_counts": ("GET", f"{PATH}/namespaces?limit={PAGE}&counts=true", None),
        "list_all_by_key": ("POST", f"{PATH}/entries/list", {"all": True, "limit": PAGE, "order": "key:asc"}),
        "list_all_by_time": ("POST", f"{PATH}/entries/list", {"all": True, "limit": PAGE, "order": "updated_at:desc"}),
        "count_all": ("POST", f"{PATH}/entries/count", {"all": True}),
        "search_all": ("POST", f"{PATH}/search", {**search, "all": True}),
        "search_large_prefix": ("POST", f"{PATH}/search", {**search, "prefix": "org1"}),
        "search_many_names": ("POST", f"{PATH}/search", {**search, "namespaces": names}),
        "keyword_search_all": ("POST", f"{PATH}/search", {"text": "tea", "mode": "keyword", "all": True}),
        "get_batch": ("POST", f"{PATH}/entries/get", {"ids": ids}),
        "write_batch": ("POST", f"{PATH}/entries", {"entries": [{**id, "vector": vector} for id in ids]}),
    }


def measure_once(cluster, method, path, body):
    """Sends one request with the default deadline. A batch with failed entries gets the status 207."""
    before, started = cpu_seconds(cluster), time.monotonic()
    try:
        response = cluster.request(method, path, body, timeout_ms=None)
        status = 207 if response.get("failed") else 200
    except urllib.error.HTTPError as error:
        status = error.code

    seconds = time.monotonic() - started
    return {"status": status, "ms": seconds * 1_000, "cpu_ms": (cpu_seconds(cluster) - before) * 1_000}


def cpu_seconds(cluster):
    """Returns the CPU time of the coordinator, the agents and PostgreSQL, including ended backends."""
    roots = {cluster.coordinator["pid"]}
    postmasters = {worker["postgres_pid"] for worker in cluster.workers}
    roots |= postmasters | {worker["agent_pid"] for worker in cluster.workers}

    ticks = 0
    for stat in Path("/proc").glob("[0-9]*/stat"):
        try:
            fields = stat.read_text().rpartition(") ")[2].split()
        except OSError:
            continue

        if int(stat.parent.name) in roots or int(fields[1]) in postmasters:
            ticks += sum(map(int, fields[11:15]))

    return ticks / os.sysconf("SC_CLK_TCK")
