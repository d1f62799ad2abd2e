"""Locust workload for an Atoll cluster.

The default mix is 71% single-namespace searches, 21% multi-namespace searches, 7% reads by key and
1% inserts. Each user validates its responses, and waits for Retry-After when it receives a 429.

Start it with deploy/load/run, or directly:

    locust -f deploy/load/locustfile.py --host http://127.0.0.1:7700
"""

import json
import random
import re
import sys
import time
import uuid
from collections import Counter
from urllib.parse import quote

import gevent
import requests
from data import SAMPLE_DIR, Dataset
from locust import FastHttpUser, constant_throughput, events, task
from locust.stats import calculate_response_time_percentile as percentile
from thresholds import Results, Thresholds, evaluate

K = 10
NAMESPACES_PER_SEARCH = 5
# The HTTP method of each request kind. The kind is the request's name in Locust's statistics.
METHODS = {"single": "POST", "multi": "POST", "get": "GET", "insert": "PUT"}
# The name and method under which rejected requests are counted.
REJECTED_STATS_KEY = ("rejected", "429")
# Latencies are grouped into time buckets of this length to measure drift.
BUCKET_SECONDS = 5
MAX_RETRY_DELAY_SECONDS = 10
PROPAGATION_TIMEOUT_SECONDS = 15
INDEX_TIMEOUT_SECONDS = 900
JSON_HEADERS = {"Content-Type": "application/json"}


@events.init_command_line_parser.add_listener
def add_options(parser):
    group = parser.add_argument_group("Atoll", "workload and thresholds; set a threshold to 'none' to disable it")
    group.add_argument("--entries", default=str(SAMPLE_DIR / "wordnet.jsonl.gz"), help="NDJSON file of entries")
    group.add_argument(
        "--vectors", default=str(SAMPLE_DIR / "wordnet.f16bin"), help="f16bin file with one vector per entry"
    )
    group.add_argument("--limit", type=int, default=1_000_000, help="maximum number of entries to import")
    group.add_argument(
        "--collection", default="load", help="collection to create and drop afterwards; it must not exist"
    )
    group.add_argument("--think-ms", type=float, default=75, help="average pause between a user's requests")
    group.add_argument("--rate", type=float, help="requests per second of all users together; replaces --think-ms")
    group.add_argument("--mix", default="71,21,7,1", help=f"relative weights of the request kinds {','.join(METHODS)}")
    for name, default in vars(Thresholds()).items():
        group.add_argument(
            f"--{name.replace('_', '-')}", type=lambda text: None if text == "none" else float(text), default=default
        )


class LoadTest:
    """The state that all users share: the data set, the collection and the measurements."""

    def __init__(self, environment):
        options = environment.parsed_options
        self.environment = environment
        self.dataset = Dataset(options.entries, options.vectors, options.limit)
        self.collection = options.collection
        self.path = f"/v1/collections/{self.collection}"
        self.url = options.host.rstrip("/")
        self.owns_collection = False
        self.weights = [float(weight) for _, weight in zip(METHODS, options.mix.split(","), strict=True)]
        # Maps a time bucket's index to a histogram of its latencies in milliseconds.
        self.latency_buckets = {}
        # Tuples of (time, utilization of the busiest pool, open connections, resident bytes).
        self.pool_samples = []
        self.sampler = None
        self.started_at = None

    def set_up(self):
        """Creates the collection, imports the entries and waits for the index."""
        exists_message = (
            f"collection {self.collection} already exists: drop it, or choose another name with --collection"
        )
        existing = requests.get(self.url + self.path, timeout=10)
        if existing.status_code != 404:
            existing.raise_for_status()
            sys.exit(exists_message)
        # The request may create the collection even if its response is lost.
        self.owns_collection = True
        try:
            response = requests.put(
                self.url + self.path, json={"dimensions": self.dataset.dimensions, "metric": "cosine"}, timeout=60
            )
            # 200 and 409 mean that another client created the collection first.
            self.owns_collection = response.status_code not in (200, 409)
            response.raise_for_status()
            if not self.owns_collection:
                sys.exit(exists_message)
            self.import_entries()
        except BaseException:
            self.drop_collection()
            raise

    def import_entries(self):
        deadline = time.monotonic() + PROPAGATION_TIMEOUT_SECONDS
        # A new collection takes a moment to reach every coordinator. The load balancer rotates
        # between them, so require several successes in a row.
        while not all(requests.get(f"{self.url}{self.path}/namespaces/any", timeout=10).ok for _ in range(9)):
            if time.monotonic() > deadline:
                raise RuntimeError(
                    f"the collection did not reach every coordinator within {PROPAGATION_TIMEOUT_SECONDS} s"
                )
            time.sleep(0.2)
        headers = {"Content-Type": "application/x-ndjson"}
        response = requests.post(
            f"{self.url}{self.path}/import", data=self.dataset.import_chunks(), headers=headers, timeout=600
        )
        summary = json.loads(response.text.strip().splitlines()[-1])
        if not summary["done"] or summary["failed"] or summary["written"] != len(self.dataset.entries):
            raise RuntimeError(f"the import is incomplete: {summary}")
        imported_at = time.monotonic()
        while requests.get(self.url + self.path, timeout=10).json()["index_status"]["state"] != "ready":
            if time.monotonic() > imported_at + INDEX_TIMEOUT_SECONDS:
                print(
                    f"the index is not ready after {INDEX_TIMEOUT_SECONDS} s, so searches will be slower",
                    file=sys.stderr,
                )
                break
            time.sleep(1)

    def drop_collection(self):
        """Drops the collection, but only if this run created it."""
        if not self.owns_collection:
            return
        try:
            response = requests.delete(self.url + self.path, timeout=60)
            if response.status_code != 404:
                response.raise_for_status()
        except requests.RequestException as error:
            print(f"failed to drop collection {self.collection}: {error}", file=sys.stderr)

    def sample_pools(self):
        """Reads the pool and memory metrics every second, from whichever coordinator responds."""
        while True:
            gevent.sleep(1)
            try:
                text = requests.get(f"{self.url}/metrics", timeout=5).text
            except requests.RequestException:
                continue
            gauges = {
                name: dict(re.findall(rf'^db_connections_{name}{{worker="([^"]+)"}} (\S+)$', text, re.MULTILINE))
                for name in ("active", "idle", "max")
            }
            utilizations = [
                float(gauges["active"].get(worker, 0)) / float(size)
                for worker, size in gauges["max"].items()
                if float(size)
            ]
            if utilizations:
                connections = sum(float(value) for name in ("active", "idle") for value in gauges[name].values())
                memory = float(re.search(r"^process_resident_memory_bytes (\S+)$", text, re.MULTILINE)[1])
                self.pool_samples.append((time.monotonic(), max(utilizations), connections, memory))

    def record_latency(self, milliseconds):
        bucket = int((time.monotonic() - self.started_at) / BUCKET_SECONDS)
        self.latency_buckets.setdefault(bucket, Counter())[round(milliseconds)] += 1

    def results(self):
        stats = self.environment.stats
        latencies, succeeded = Counter(), 0
        for kind_stats in (stats.get(*key) for key in METHODS.items()):
            latencies.update(kind_stats.response_times)
            succeeded += kind_stats.num_requests - kind_stats.num_failures
        failed = stats.total.num_failures
        p95 = percentile(latencies, latencies.total(), 0.95)
        pool = (
            sum(utilization for _, utilization, *_ in self.pool_samples) / len(self.pool_samples)
            if self.pool_samples
            else None
        )
        seconds = max(stats.total.last_request_timestamp - stats.total.start_time, 1) if succeeded else 1
        return Results(
            succeeded,
            stats.get(*REJECTED_STATS_KEY).num_requests,
            failed,
            p95,
            succeeded / seconds,
            pool,
            *self.drift(),
        )

    def drift(self):
        """Returns the drift of the p95 latency, the connection count and the memory, or None if unknown.

        Drift is the ratio of the run's last 20% to its first 20%, excluding the ramp-up.
        """
        options = self.environment.parsed_options
        ramp_up_seconds = options.num_users / options.spawn_rate
        buckets = sorted(bucket for bucket in self.latency_buckets if bucket * BUCKET_SECONDS >= ramp_up_seconds)
        window_size = len(buckets) // 5
        if not window_size:
            return None, None, None
        histograms = [
            sum((self.latency_buckets[bucket] for bucket in window), Counter())
            for window in (buckets[:window_size], buckets[-window_size:])
        ]
        first, last = (percentile(histogram, histogram.total(), 0.95) for histogram in histograms)
        means = []
        for window in (buckets[:window_size], buckets[-window_size:]):
            start, end = (self.started_at + BUCKET_SECONDS * bucket for bucket in (window[0], window[-1] + 1))
            samples = [gauges for sampled_at, _, *gauges in self.pool_samples if start <= sampled_at < end]
            means.append([sum(values) / len(values) for values in zip(*samples)])
        gauge_drifts = [after / max(before, 1) for before, after in zip(*means)]
        return last / max(first, 1), *(gauge_drifts or (None, None))


load_test = None


@events.init.add_listener
def on_init(environment, **_):
    """Imports the data before the timed run starts.

    Errors become SystemExit, because Locust continues after any other exception in a listener.
    """
    global load_test
    try:
        load_test = LoadTest(environment)
        load_test.set_up()
    except (OSError, ValueError, LookupError, RuntimeError) as error:
        sys.exit(f"failed to import the entries: {error!r}")


@events.test_start.add_listener
def on_test_start(**_):
    load_test.started_at = time.monotonic()
    load_test.sampler = gevent.spawn(load_test.sample_pools)


@events.request.add_listener
def on_request(name, response_time, **_):
    if name in METHODS:
        load_test.record_latency(response_time)


@events.test_stop.add_listener
def on_test_stop(**_):
    load_test.sampler.kill()


@events.quitting.add_listener
def on_quitting(environment, **_):
    """Prints the report and sets the exit code first, because dropping the collection is slow."""
    # If a signal ended the run, the users are still sending requests.
    environment.runner.stop()
    try:
        environment.process_exit_code = 0 if print_report(environment) else 1
    finally:
        load_test.drop_collection()


def print_report(environment):
    """Prints the results, and returns whether they meet all thresholds."""
    stats, results = environment.stats, load_test.results()
    print(f"\n{'kind':10}{'requests':>10}{'failed':>8}{'success':>10}{'p50 ms':>8}{'p95 ms':>8}{'p99 ms':>8}")
    for kind, method in METHODS.items():
        kind_stats = stats.get(kind, method)
        success_rate = 1 - kind_stats.num_failures / kind_stats.num_requests if kind_stats.num_requests else 0
        latencies = [kind_stats.get_response_time_percentile(quantile) for quantile in (0.5, 0.95, 0.99)]
        print(
            f"{kind:10}{kind_stats.num_requests:>10}{kind_stats.num_failures:>8}{success_rate:>10.3%}"
            + "".join(f"{latency:>8.0f}" for latency in latencies)
        )
    print(f"{results.rate:.0f} successful requests/s; {results.rejected} rejected with 429 (not counted as failures)\n")
    options = environment.parsed_options
    rows = evaluate(results, Thresholds(**{name: getattr(options, name) for name in vars(Thresholds())}))
    for name, value, requirement, passed in rows:
        measured = "unknown" if value is None else format(value, ".4g")
        print(f"{'ok' if passed else 'FAILED':8}{name:28}{measured:>12}   required: {requirement}")
    sys.stdout.flush()
    return all(passed for *_, passed in rows)


class AtollUser(FastHttpUser):
    connection_timeout = 10
    network_timeout = 10

    def wait_time(self):
        options = self.environment.parsed_options
        if options.rate:
            return constant_throughput(options.rate / options.num_users)(self)
        return random.uniform(0.5, 1.5) * options.think_ms / 1000

    @task
    def send_random_request(self):
        kinds = [self.search_single_namespace, self.search_multiple_namespaces, self.get, self.insert]
        random.choices(kinds, load_test.weights)[0]()

    def search_single_namespace(self):
        entry = load_test.dataset.random_entry()
        self.search(
            "single", entry, {"namespaces": [entry["namespace"]]}, load_test.dataset.namespace_sizes[entry["namespace"]]
        )

    def search_multiple_namespaces(self):
        """Searches 5 namespaces (50%), a namespace prefix (25%) or all namespaces (25%)."""
        dataset = load_test.dataset
        namespaces = random.sample(dataset.namespaces, min(NAMESPACES_PER_SEARCH, len(dataset.namespaces)))
        prefix = random.choice(dataset.namespaces).split(".")[0]
        scope, rows = random.choice(
            [
                ({"namespaces": namespaces}, sum(dataset.namespace_sizes[name] for name in namespaces)),
                ({"namespaces": namespaces}, sum(dataset.namespace_sizes[name] for name in namespaces)),
                (
                    {"prefix": prefix},
                    sum(size for name, size in dataset.namespace_sizes.items() if name.startswith(prefix)),
                ),
                ({"all": True}, len(dataset.entries)),
            ]
        )
        self.search("multi", dataset.random_entry(), scope, rows)

    def search(self, kind, entry, scope, rows):
        """Searches `scope`, which contains `rows` imported entries, for the entry's vector."""

        def validate(result):
            # `rows` is only a lower bound, because users also insert entries.
            hits, min_hits = len(result["hits"]), min(K, rows)
            return (
                None
                if result["complete"] and min_hits <= hits <= K
                else f"{hits} hits from {rows} entries, complete: {result['complete']}"
            )

        self.send(
            kind,
            f"{load_test.path}/search",
            {"vector": entry["vector"], "k": K, "cache": "bypass", **scope},
            200,
            validate,
        )

    def get(self):
        entry = load_test.dataset.random_entry()
        path = f"{load_test.path}/namespaces/{entry['namespace']}/entries/{quote(entry['key'], safe='')}"
        self.send(
            "get",
            path,
            None,
            200,
            lambda stored: None if stored["value"] == entry["text"] else "the value differs from the imported one",
        )

    def insert(self):
        entry = load_test.dataset.random_entry()
        body = {"value": entry["text"], "vector": entry["vector"]}
        path = f"{load_test.path}/namespaces/{entry['namespace']}/entries/new-{uuid.uuid4().hex}"
        self.send("insert", path, body, 201, lambda result: None if result["written"] == 1 else "not written")

    def send(self, kind, path, body, expected_status, validate):
        """Sends a request. `validate` maps the response body to an error message, or to None."""
        retry_delay = 0
        payload = {"data": json.dumps(body), "headers": JSON_HEADERS} if body else {}
        with self.client.request(METHODS[kind], path, name=kind, catch_response=True, **payload) as response:
            retry_after = response.headers and response.headers.get("Retry-After")
            if response.status_code == 429 and retry_after:
                response.request_meta["name"], response.request_meta["request_type"] = REJECTED_STATS_KEY
                response.success()
                retry_delay = min(float(retry_after), MAX_RETRY_DELAY_SECONDS)
            elif response.status_code != expected_status:
                # Report only the problem code, because Locust groups failures by their message.
                code = re.search(r'"code":\s*"([a-z-]+)"', response.text or "")
                response.failure(
                    f"{response.status_code} {code[1] if code else getattr(response, 'error', 'no problem code')}"
                )
            else:
                error = validate(response.json())
                response.failure(error) if error else response.success()
        if retry_delay:
            gevent.sleep(retry_delay)
