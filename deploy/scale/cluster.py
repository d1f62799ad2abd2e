"""Generates a data set, and runs a temporary `atoll dev` cluster for it."""

import json
import os
import random
import signal
import struct
import subprocess
import tempfile
import time
import urllib.request
from contextlib import contextmanager
from pathlib import Path

COLLECTION = "scale"
PORTS_PER_CLUSTER = 300
QUERIES = 4_000
TIMEOUT_MS = 60_000
IDLE_SAMPLE_SECONDS = 30
# An agent that trains its inverted lists uses more than this.
MAX_IDLE_CPUS = 0.5
IDLE_TIMEOUT_SECONDS = 3_600
# Maps a random byte to the high byte of a float16 with a random sign and a magnitude of 1/16 to 1.
HIGH_BYTES = bytes(byte & 0x80 | 0x2C + (byte & 0x0F) for byte in range(256))
VALUE = "a short text that stands in for the content of an entry"


class DataSet:
    """Files with entries in namespaces of equal size, and with queries for all parts of them."""

    def __init__(self, directory, rows, namespaces, dimensions):
        self.rows, self.namespaces, self.dimensions = rows, namespaces, dimensions
        self.directory = directory
        self.entries, self.vectors = directory / "base.jsonl", directory / "base.f16bin"
        self.queries, self.query_vectors = directory / "queries.jsonl", directory / "queries.f16bin"
        self.write(self.entries, self.vectors, rows, seed=1)
        self.write(self.queries, self.query_vectors, QUERIES, seed=2)

    def write(self, entries, vectors, rows, seed):
        with open(entries, "w", encoding="utf-8") as file:
            file.writelines(
                f'{{"namespace":"{namespace_name(row * self.namespaces // rows)}","key":"k{row:09}",'
                f'"value":"{VALUE}","metadata":{{"mod20":{row % 20}}}}}\n'
                for row in range(rows)
            )
        generator = random.Random(seed)
        with open(vectors, "wb") as file:
            file.write(struct.pack("<II", rows, self.dimensions))
            for start in range(0, rows, 10_000):
                block = bytearray(generator.randbytes(min(10_000, rows - start) * self.dimensions * 2))
                block[1::2] = block[1::2].translate(HIGH_BYTES)
                file.write(block)

    def measured_load(self):
        """Returns the load figures of the last `Cluster.bench_command` that ran."""
        report = json.loads((self.directory / f"results/{self.directory.name}.json").read_text())
        return {"clients": report["parameters"]["clients"], **report["results"][0]["load"]}

    def plan_arguments(self):
        """Returns the arguments that describe the data set to `atoll plan`."""
        return [
            "--entries", self.rows, "--dimensions", self.dimensions, "--namespace-bytes", len(namespace_name(0)),
            "--key-bytes", 10, "--value-bytes", len(VALUE), "--metadata-bytes", 12,
        ]


def namespace_name(number):
    """Permutes the numbers, because rows that arrive in key order pack B-trees unusually well."""
    return f"tenant-{number * 6_180_339 % 10_000_000:07}"


class Cluster:
    """A running cluster with one coordinator."""

    def __init__(self, binary, directory, url):
        self.binary, self.directory, self.url = binary, directory, url
        layout = json.loads((directory / "cluster.json").read_text())
        self.coordinator, self.workers = layout["coordinators"][0], layout["workers"]

    def command(self, *arguments):
        return [str(part) for part in (self.binary, *arguments, "--url", self.url)]

    def run(self, *arguments):
        """Runs a CLI command, and returns its standard output."""
        return subprocess.run(self.command(*arguments), check=True, stdout=subprocess.PIPE, text=True).stdout

    def request(self, method, path, body=None, timeout_ms=TIMEOUT_MS):
        """Returns the JSON response."""
        return json.loads(self.send(method, path, body, timeout_ms))

    def send(self, method, path, body, timeout_ms):
        """Returns the response's body. A string body is sent as it is. `timeout_ms=None` selects the default deadline."""
        headers = {"Content-Type": "application/json", "Accept": "application/json, text/event-stream, */*"}
        if timeout_ms is not None:
            headers["X-Timeout-Ms"] = str(timeout_ms)

        data = None if body is None else (body if isinstance(body, str) else json.dumps(body)).encode()
        request = urllib.request.Request(self.url + path, data, headers, method=method)
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=90) as response:
            return response.read()

    def cpu_seconds(self):
        """Returns the CPU time of the coordinator, the agents and PostgreSQL, including ended backends."""
        ticks = sum(sum(map(int, fields[11:15])) for _, fields in self.processes())
        return ticks / os.sysconf("SC_CLK_TCK")

    def processes(self):
        """Yields each process's ID, and the fields of its `/proc/PID/stat` that follow the name."""
        postmasters = {worker["postgres_pid"] for worker in self.workers}
        roots = {self.coordinator["pid"], *postmasters, *(worker["agent_pid"] for worker in self.workers)}

        for stat in Path("/proc").glob("[0-9]*/stat"):
            try:
                fields = stat.read_text().rpartition(") ")[2].split()
            except OSError:
                continue

            pid = int(stat.parent.name)
            if pid in roots or int(fields[1]) in postmasters:
                yield pid, fields

    def load(self, data):
        """Imports a data set, and returns the seconds until it was indexed."""
        self.run("collection", "create", COLLECTION, "--dimensions", data.dimensions)
        started = time.monotonic()
        self.run("import", data.entries, "--vectors", data.vectors, "--collection", COLLECTION, "--wait-for-index")
        return time.monotonic() - started

    def vacuum(self):
        """Does the maintenance after a load now, so that it does not run during a measurement."""
        self.sql("vacuum analyze", "checkpoint")

    def wait_until_idle(self):
        """Waits for the background work after an import, and returns the number of CPUs that remain busy."""
        for _ in range(IDLE_TIMEOUT_SECONDS // IDLE_SAMPLE_SECONDS):
            before = self.cpu_seconds()
            time.sleep(IDLE_SAMPLE_SECONDS)

            cpus = (self.cpu_seconds() - before) / IDLE_SAMPLE_SECONDS
            if cpus < MAX_IDLE_CPUS:
                return cpus

        raise RuntimeError("the cluster did not become idle")

    def sql(self, *statements):
        """Runs the statements on all workers at once, and returns each worker's output."""
        sessions = []
        for worker in self.workers:
            psql = Path(f"/proc/{worker['postgres_pid']}/exe").resolve().with_name("psql")
            port = worker["dsn"].rpartition(":")[2].partition("/")[0]
            dsn = f"host={worker['data_dir']}.sock port={port} user=atoll_owner dbname=atoll"
            command = [psql, "-XAtq", dsn, *(f"--command={statement}" for statement in statements)]
            sessions.append(subprocess.Popen(command, stdout=subprocess.PIPE, text=True))

        outputs = [session.communicate()[0] for session in sessions]
        if any(session.returncode for session in sessions):
            raise RuntimeError("a statement failed; see the output of psql above")

        return outputs

    def bench_command(self, data, scenario, clients, seconds, warm_up):
        """Returns an `atoll-bench` command for one measurement. `DataSet.measured_load` reads its result."""
        command = [
            self.binary.with_name("atoll-bench"), data.directory, scenario, "--work-dir", data.directory,
            "--atoll", self.url, "--collection", COLLECTION, "--no-pgvector", "--idle-timeout", 0,
            "--clients", clients, "--rounds", 1, "--seconds", seconds, "--warm-up", warm_up,
        ]
        return [str(part) for part in command]


@contextmanager
def temporary_directory():
    with tempfile.TemporaryDirectory(prefix="atoll-scale-") as name:
        # Under root, PostgreSQL runs as another user.
        Path(name).chmod(0o755)
        yield Path(name)


@contextmanager
def dev_cluster(binary, port, workers, shards):
    """Starts a cluster. Afterwards, stops it and deletes its data."""
    with temporary_directory() as parent, running_cluster(binary, parent / "cluster", port, workers, shards) as cluster:
        yield cluster


@contextmanager
def running_cluster(binary, directory, port, workers, shards):
    """Starts the cluster in a directory, which may be new. Afterwards, stops it and keeps its data."""
    options = ["--workers", workers, "--shards", shards, "--port", port, "--data-dir", directory, "--no-restart"]
    # In its own session, the cluster does not receive the terminal's Ctrl-C in addition to ours.
    process = subprocess.Popen(
        [binary, "dev", *map(str, options)], stdout=subprocess.PIPE, text=True, start_new_session=True
    )
    try:
        if not any(line.startswith("ready:") for line in process.stdout):
            raise RuntimeError("`atoll dev` failed to start; if its ports are in use, pass --port")
        yield Cluster(binary, directory, f"http://127.0.0.1:{port}")
    finally:
        process.send_signal(signal.SIGINT)
        process.communicate()
