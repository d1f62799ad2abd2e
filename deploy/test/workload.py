"""The chaos workload: concurrent clients that share a write history and a request log."""

import threading
from contextlib import contextmanager

from checks import check
from client import COLLECTION, DIMENSIONS, ApiConnection, Client
from history import History

NAMESPACES = [f"chaos-{number}" for number in range(48)]
CLIENTS_PER_GROUP = 2
PAGE_SIZE = 1000


class Workload:
    def __init__(self, cluster):
        self.cluster = cluster
        self.history = History()
        self.lock = threading.Lock()
        self.requests = []
        self.wrong_responses = []
        self.retryable_writes = []
        self.namespace_groups = {}
        self.clients = []
        self.running = threading.Event()
        self.stopped = threading.Event()

    def start(self):
        """Creates the collection and starts the clients, which stay idle outside `traffic`."""
        self.cluster.recreate_collection(COLLECTION, DIMENSIONS)
        for namespace in NAMESPACES:
            self.namespace_groups[namespace] = self.cluster.get(f"/v1/collections/{COLLECTION}/namespaces/{namespace}")[
                "group"
            ]
        for group in self.groups:
            namespaces = [name for name in NAMESPACES if self.namespace_groups[name] == group]
            # The group's first client uses no idempotency keys, so it depends on no other group.
            self.clients += [
                Client(self, f"{group}-{number}", namespaces, use_idempotency_keys=number > 0)
                for number in range(CLIENTS_PER_GROUP)
            ]
        self.clients.append(Client(self, "all", NAMESPACES, use_idempotency_keys=True))
        for client in self.clients:
            client.start()

    @property
    def groups(self):
        return frozenset(self.namespace_groups.values())

    def stop(self):
        self.stopped.set()
        self.running.set()
        for client in self.clients:
            client.join()

    @contextmanager
    def traffic(self):
        """Runs the clients during the `with` block, then waits for their in-flight requests."""
        self.running.set()
        try:
            yield
        finally:
            self.running.clear()
            for client in self.clients:
                with client.request_lock:
                    pass

    def requests_since(self, since):
        with self.lock:
            return [request for request in self.requests if request.ended_at >= since]

    def verify(self):
        """Returns the anomalies in the stored data. The clients must be idle.

        Every second retryable write is retried first. The others stay in doubt.
        """
        with self.lock:
            writes, self.retryable_writes = self.retryable_writes, []
        for index, write in enumerate(writes):
            if index % 2 == 0:
                status, response = ApiConnection(self.cluster).send(
                    "POST", write.path, write.body, {"Idempotency-Key": write.idempotency_key}
                )
                check(status == 200, f"the idempotent retry of a write in doubt returned {status}: {response}")
                self.history.acknowledge(write.values)
        listed = [entry for namespace in NAMESPACES for entry in self.list_entries(namespace)]
        counted = sum(self.post("entries/count", {"namespace": namespace})["count"] for namespace in NAMESPACES)
        return self.history.check(listed, counted)

    def list_entries(self, namespace):
        cursor, entries = None, []
        for _ in range(100):
            page = self.post(
                "entries/list", {"namespace": namespace, "limit": PAGE_SIZE, "include": ["value"], "cursor": cursor}
            )
            entries += [((namespace, entry["key"]), entry["value"]) for entry in page["entries"]]
            cursor = page["next_cursor"]
            if cursor is None:
                return entries
        raise RuntimeError(f"the listing of {namespace} did not end after 100 pages")

    def post(self, path, body):
        status, response = self.cluster.request("POST", f"/v1/collections/{COLLECTION}/{path}", body)
        check(status == 200, f"{path}: {status} {response}")
        return response
