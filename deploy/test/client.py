"""One client of the chaos workload. It sends random requests and validates the responses."""

import http.client
import json
import random
import threading
import time
import uuid
from dataclasses import dataclass

from history import Outcome

COLLECTION = "chaos"
DIMENSIONS = 8
# Approximate number of IDs that each client writes to, across all its namespaces.
MAX_IDS = 120
MAX_BATCH_SIZE = 8
# Longer than the coordinator's default deadline of 5 s, so that only a fault causes a timeout.
REQUEST_TIMEOUT_SECONDS = 8
THINK_TIME_SECONDS = 0.01
# Fraction of writes that carry an idempotency key, for the clients that use keys.
IDEMPOTENCY_KEY_FRACTION = 0.3
# Codes after which a write may or may not have been applied. Any other code means it was not.
UNKNOWN_OUTCOME_CODES = {"write-outcome-unknown", "internal", "timeout", "connection-lost"}


@dataclass(frozen=True)
class RequestRecord:
    """One completed request. The times are from the monotonic clock."""

    started_at: float
    ended_at: float
    kind: str
    # The worker groups that the request may involve.
    groups: frozenset
    # The value of `describe_response`.
    result: str

    @property
    def ok(self):
        return self.result == "ok"


@dataclass(frozen=True)
class RetryableWrite:
    """A write with an unknown outcome, saved so that it can be retried with its idempotency key."""

    path: str
    body: dict
    idempotency_key: str
    values: dict


class ApiConnection:
    """A persistent HTTP connection that reconnects after a failure."""

    def __init__(self, cluster):
        self.port = cluster.port
        self.connection = None

    def send(self, method, path, body, headers):
        """Returns the status and the JSON body.

        If no response arrives, the status is None and the body is a synthetic problem with the code
        `timeout` or `connection-lost`.
        """
        try:
            if self.connection is None:
                self.connection = http.client.HTTPConnection("127.0.0.1", self.port, timeout=REQUEST_TIMEOUT_SECONDS)
            self.connection.request(method, path, json.dumps(body), {"Content-Type": "application/json", **headers})
            response = self.connection.getresponse()
            return response.status, json.loads(response.read())
        except (OSError, http.client.HTTPException, ValueError) as error:
            self.connection.close()
            self.connection = None
            return None, {"code": "timeout" if isinstance(error, TimeoutError) else "connection-lost"}


class Client(threading.Thread):
    """Sends one request at a time to `namespaces`. No other client writes this client's IDs.

    An ID is a (namespace, key) pair. The client named "all" sends requests that span all groups.
    """

    def __init__(self, workload, name, namespaces, use_idempotency_keys):
        super().__init__(name=name, daemon=True)
        self.workload = workload
        self.namespaces = namespaces
        self.idempotency_key_fraction = IDEMPOTENCY_KEY_FRACTION if use_idempotency_keys else 0
        self.connection = ApiConnection(workload.cluster)
        self.request_lock = threading.Lock()
        self.ids = {namespace: [] for namespace in namespaces}
        self.serial = 0

    def run(self):
        while True:
            self.workload.running.wait()
            if self.workload.stopped.is_set():
                return
            with self.request_lock:
                if self.workload.running.is_set():
                    random.choices([self.put, self.delete, self.read, self.search], [40, 10, 25, 25])[0]()
            time.sleep(THINK_TIME_SECONDS)

    def unique_string(self):
        self.serial += 1
        return f"{self.name}-{self.serial}"

    def put(self):
        """Writes an atomic batch to one namespace. The "all" client writes to several instead."""
        batch_size = random.randint(1, MAX_BATCH_SIZE)
        if self.name == "all":
            namespaces = random.sample(self.namespaces, batch_size)
        else:
            namespaces = [random.choice(self.namespaces)] * batch_size
        entries = {}
        for namespace in namespaces:
            id = self.id_to_write(namespace)
            value = self.unique_string()
            entries[id] = {"namespace": namespace, "key": id[1], "value": value, "vector": vector_for(value)}
        self.write(
            "entries", {"entries": list(entries.values())}, {id: entry["value"] for id, entry in entries.items()}
        )

    def id_to_write(self, namespace):
        """Returns a new ID until the namespace has enough, then a random one not in doubt."""
        history, ids = self.workload.history, self.ids[namespace]
        if len(ids) < MAX_IDS // len(self.namespaces) + 1:
            ids.append((namespace, self.unique_string()))
            return ids[-1]
        id = random.choice(ids)
        if history.is_in_doubt(id):
            ids.remove(id)
            return self.id_to_write(namespace)
        return id

    def pick_known_ids(self):
        """Returns a random namespace, and this client's IDs in it whose stored state is known."""
        namespace = random.choice(self.namespaces)
        history = self.workload.history
        return namespace, [id for id in self.ids[namespace] if id in history.entries and not history.is_in_doubt(id)]

    def delete(self):
        _, ids = self.pick_known_ids()
        if ids:
            chosen = random.sample(ids, min(len(ids), 2))
            self.write("entries/delete", {"ids": ids_as_json(chosen)}, dict.fromkeys(chosen))

    def write(self, path, body, values):
        # The cluster retains idempotency keys for a day, which is longer than any test run.
        key = str(uuid.uuid4()) if random.random() < self.idempotency_key_fraction else None
        path = f"/v1/collections/{COLLECTION}/{path}"
        status, response = self.send("write", path, body, values, key)
        with self.workload.lock:
            for part, outcome in write_outcomes(status, response, values):
                for atomic_part in split_by_namespace(part):
                    self.workload.history.record(atomic_part, outcome)
                if key and outcome is Outcome.UNKNOWN and part == values:
                    self.workload.retryable_writes.append(RetryableWrite(path, body, key, values))

    def read(self):
        """Checks that a read returns the last acknowledged values, and no deleted entry."""
        namespace, ids = self.pick_known_ids()
        if not ids:
            return
        body = {"ids": ids_as_json(ids), "include": ["value"]}
        status, response = self.send("read", f"/v1/collections/{COLLECTION}/entries/get", body, ids)
        if status == 200:
            expected = {id: self.workload.history.entries[id].expected for id in ids}
            found = {(entry["namespace"], entry["key"]): entry["value"] for entry in response["entries"]}
            self.expect(
                found == {id: value for id, value in expected.items() if value is not None},
                f"read of {namespace} returned {found}, expected {expected}",
            )

    def search(self):
        """Checks that an exact search for an entry's vector returns that entry."""
        namespace, ids = self.pick_known_ids()
        ids = [id for id in ids if self.workload.history.entries[id].expected is not None]
        if not ids:
            return
        id = random.choice(ids)
        scope = {"all": True} if self.name == "all" else {"namespaces": [namespace]}
        value = self.workload.history.entries[id].expected
        body = {"vector": vector_for(value), "k": 1, "exact": True, "cache": "bypass", **scope}
        involved_ids = [(name, None) for name in self.namespaces] if self.name == "all" else [id]
        status, response = self.send("search", f"/v1/collections/{COLLECTION}/search", body, involved_ids)
        if status == 200:
            hits = [((hit["namespace"], hit["key"]), hit["value"]) for hit in response["hits"]]
            self.expect(hits == [(id, value)], f"search for {id} returned {hits}")

    def send(self, kind, path, body, ids, key=None):
        started_at = time.monotonic()
        status, response = self.connection.send("POST", path, body, {"Idempotency-Key": key} if key else {})
        # An idempotency key is stored on the shard that it hashes to, which can be in any group.
        groups = (
            self.workload.groups
            if key
            else frozenset(self.workload.namespace_groups[namespace] for namespace, _ in ids)
        )
        request = RequestRecord(started_at, time.monotonic(), kind, groups, describe_response(status, response))
        with self.workload.lock:
            self.workload.requests.append(request)
        return status, response

    def expect(self, condition, message):
        if not condition:
            with self.workload.lock:
                self.workload.wrong_responses.append(message)


def vector_for(value):
    """Returns a pseudo-random vector that depends only on the value."""
    rng = random.Random(value)
    return [rng.gauss(0, 1) for _ in range(DIMENSIONS)]


def ids_as_json(ids):
    return [{"namespace": namespace, "key": key} for namespace, key in ids]


def describe_response(status, response):
    """Returns `ok`, the status with its problem codes, `timeout` or `connection-lost`."""
    if status == 200:
        return "ok"
    if status == 207:
        codes = {result["problem"]["code"] for result in response["results"] if result["problem"]}
        return f"207 {'+'.join(sorted(codes))}"
    return response["code"] if status is None else f"{status} {response.get('code')}"


def split_by_namespace(values):
    """Splits a write into parts that must be atomic, because these namespaces are not spread."""
    parts = {}
    for id, value in values.items():
        parts.setdefault(id[0], {})[id] = value
    return list(parts.values())


def write_outcomes(status, response, values):
    """Returns (values, outcome) pairs: one per entry for status 207, otherwise a single pair."""
    if status == 200:
        return [(values, Outcome.ACKNOWLEDGED)]
    if status == 207:
        return [
            (
                {(result["namespace"], result["key"]): values[(result["namespace"], result["key"])]},
                outcome_of(result["problem"]),
            )
            for result in response["results"]
        ]
    return [(values, outcome_of(response))]


def outcome_of(problem):
    if problem is None:
        return Outcome.ACKNOWLEDGED
    return Outcome.UNKNOWN if problem["code"] in UNKNOWN_OUTCOME_CODES else Outcome.REJECTED
