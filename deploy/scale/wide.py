"""Measures what single requests cost in a cluster with many shards, namespaces and collections."""

import json
import random
import re
import subprocess
import time
import urllib.error

from cluster import dev_cluster

COLLECTION = "wide0"
PATH = f"/v1/collections/{COLLECTION}"
NAMESPACES_PER_TENANT = 4
ROWS_PER_NAMESPACE = 2
ROUNDS = 3
PAGE = 1_000
SEARCHES_PER_BATCH = 32
# Matches a problem within a batch or a stream, and a tool's error.
FAILED_PART = re.compile(rb'"retryable":|"isError":true')


def measure(args, report):
    tenants = args.namespaces // NAMESPACES_PER_TENANT
    generator = random.Random(1)

    with dev_cluster(args.atoll, args.port, args.workers, args.shards) as cluster:
        for number in range(args.collections):
            cluster.run("collection", "create", f"wide{number}", "--dimensions", args.dimensions, "--text-index")

        before, started = cluster.cpu_seconds(), time.monotonic()
        load(cluster, tenants, args.dimensions, generator)
        cpu_ms_per_row = (cluster.cpu_seconds() - before) * 1_000 / (args.namespaces * ROWS_PER_NAMESPACE)
        report.record("import", {"seconds": time.monotonic() - started, "cpu_ms_per_row": cpu_ms_per_row})

        cluster.vacuum()
        report.record("idle_cpus", cluster.wait_until_idle())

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
            before, end, sent = cluster.cpu_seconds(), time.monotonic() + seconds, 0
            while time.monotonic() < end:
                cluster.request("POST", f"{PATH}/{action}", {**body, **scope(generator.randrange(tenants))})
                sent += 1

            if round_number > 0:
                cpu[name] += cluster.cpu_seconds() - before
                requests[name] += sent

    cost = {name: cpu[name] / requests[name] * 1_000 for name in scopes}
    return {"prefix_cpu_ms": cost["prefix"], "names_cpu_ms": cost["names"], "ratio": cost["prefix"] / cost["names"]}


def large_requests(vector, tenants):
    """Returns the method, path and body of requests that reach most shards."""
    names = [namespaces_of(tenant)[0] for tenant in range(min(PAGE, tenants))]
    ids = [{"namespace": name, "key": "k0"} for name in names]
    search = {"vector": vector, "cache": "bypass"}
    has_key = {"must": [{"field": "key", "eq": "k1"}]}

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
        "hybrid_search_all": ("POST", f"{PATH}/search", {**search, "text": "tea", "mode": "hybrid", "all": True}),
        "filtered_search_all": ("POST", f"{PATH}/search", {**search, "all": True, "filter": has_key}),
        "exact_search_all": ("POST", f"{PATH}/search", {**search, "all": True, "exact": True}),
        "search_batch": search_batch({**search, "all": True}),
        "hybrid_search_batch": search_batch({**search, "text": "tea", "mode": "hybrid", "all": True}),
        "exact_search_batch": search_batch({**search, "all": True, "exact": True}),
        "explain_all": ("POST", f"{PATH}/search/explain", {**search, "all": True}),
        "recall": ("POST", f"{PATH}/recall", {}),
        "mcp_search": tool_call("search_memories", vector=vector),
        "mcp_list": tool_call("list_memories"),
        "mcp_namespaces": tool_call("list_namespaces"),
        "export_namespace": ("GET", f"{PATH}/export?namespace={names[0]}", None),
        "get_batch": ("POST", f"{PATH}/entries/get", {"ids": ids}),
        "write_batch": ("POST", f"{PATH}/entries", {"entries": [{**id, "vector": vector} for id in ids]}),
        "delete_batch": ("POST", f"{PATH}/entries/delete", {"ids": ids}),
        "describe_collection": ("GET", PATH, None),
        "list_collections": ("GET", "/v1/collections", None),
        **{name: ("GET", f"/v1/admin/{name}", None) for name in ("cluster", "shards", "groups", "builds", "findings")},
        "rebalance_plan": ("POST", "/v1/admin/rebalance/plan", {}),
        "create_collection": ("PUT", "/v1/collections/added", {"dimensions": len(vector)}),
        "drop_collection": ("DELETE", "/v1/collections/added", None),
    }


def search_batch(search):
    return "POST", f"{PATH}/search/batch", {"searches": [search] * SEARCHES_PER_BATCH}


def tool_call(name, **arguments):
    params = {"name": name, "arguments": {"collection": COLLECTION, **arguments}}
    return "POST", "/mcp", {"jsonrpc": "2.0", "id": 1, "method": "tools/call", "params": params}


def measure_once(cluster, method, path, body):
    """Sends one request with the default deadline. A response with a failed part gets the status 207."""
    before, started = cluster.cpu_seconds(), time.monotonic()
    try:
        response = cluster.send(method, path, body, timeout_ms=None)
        status = 207 if FAILED_PART.search(response) else 200
    except urllib.error.HTTPError as error:
        status = error.code

    seconds = time.monotonic() - started
    return {"status": status, "ms": seconds * 1_000, "cpu_ms": (cluster.cpu_seconds() - before) * 1_000}
