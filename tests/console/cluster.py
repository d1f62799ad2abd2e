"""Temporary clusters, and an embedder that needs no model."""

import json
import os
import shutil
import signal
import subprocess
import tempfile
import threading
import time
import urllib.error
import urllib.request
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

TIMEOUT_SECONDS = 240
FIRST_PORT = int(os.environ.get("PORT", "26000"))
EMBEDDER_WORDS = ["tea", "train", "cat"]


def until(description, condition):
    """Returns the first true result of `condition`."""
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while not (result := condition()):
        assert time.monotonic() < deadline, f"timed out waiting for {description}"
        time.sleep(0.2)
    return result


class Cluster:
    def __init__(self, port, directory):
        self.url = f"http://127.0.0.1:{port}"
        self.directory = directory
        self.key = None

    def call(self, method, path, body=None):
        """Returns the response's JSON, or None for status 404. Retries status 429 and 503."""
        headers = {"Content-Type": "application/json"}
        if self.key:
            headers["Authorization"] = f"Bearer {self.key}"
        data = None if body is None else json.dumps(body).encode()

        def attempt():
            try:
                request = urllib.request.Request(self.url + path, data, headers, method=method)
                with urllib.request.urlopen(request, timeout=TIMEOUT_SECONDS) as response:
                    return [json.load(response)]
            except urllib.error.HTTPError as error:
                assert error.code in (404, 429, 503), error.read()
                return [None] if error.code == 404 else None

        return until(f"{method} {path}", attempt)[0]

    def create_key(self, access, namespaces=()):
        body = {"name": "console test", "access": access, "namespaces": list(namespaces)}
        return self.call("POST", "/v1/admin/keys", body)

    def kill_worker(self, name):
        workers = json.loads((self.directory / "data/cluster.json").read_text())["workers"]
        worker = next(worker for worker in workers if worker["name"] == name)
        postgres_pid = int((Path(worker["data_dir"]) / "postmaster.pid").read_text().split()[0])
        os.kill(worker["agent_pid"], signal.SIGKILL)
        try:
            os.kill(postgres_pid, signal.SIGQUIT)
        except ProcessLookupError:
            pass

    @contextmanager
    def failpoint(self, name):
        path = self.directory / name
        path.touch()
        try:
            yield
        finally:
            path.unlink()


@contextmanager
def start_cluster(port, options, environment=None):
    directory = Path(tempfile.mkdtemp(prefix="atoll-console-"))
    # PostgreSQL may run as another user, which must be able to enter this directory.
    directory.chmod(0o755)
    output = directory / "output"
    command = [Path(os.environ["ATOLL_BIN_DIR"]) / "atoll", "dev", "--no-restart", *options.split()]
    command += ["--port", str(port), "--data-dir", directory / "data"]
    settings = {"ATOLL__LIMITS__DEADLINE_MS": "30000", "ATOLL_FAILPOINT_DIR": str(directory)}
    with output.open("w") as file:
        process = subprocess.Popen(command, stdout=file, stderr=file, env=os.environ | settings | (environment or {}))

    def is_ready():
        assert process.poll() is None, output.read_text()
        return "ready: " in output.read_text()

    try:
        until("the cluster to start", is_ready)
        yield Cluster(port, directory)
    finally:
        process.send_signal(signal.SIGINT)
        process.wait(TIMEOUT_SECONDS)
        shutil.rmtree(directory, ignore_errors=True)


class Embedder(BaseHTTPRequestHandler):
    """Embeds a text as the counts of `EMBEDDER_WORDS`, followed by 1."""

    def do_POST(self):
        texts = json.loads(self.rfile.read(int(self.headers["Content-Length"])))["input"]
        vectors = [[*map(text.count, EMBEDDER_WORDS), 1] for text in texts]
        body = json.dumps({"data": [{"index": i, "embedding": vector} for i, vector in enumerate(vectors)]}).encode()
        self.send_response(200)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_):
        pass


@contextmanager
def start_embedder():
    """Yields the coordinator's settings for an embedder named `words`."""
    with ThreadingHTTPServer(("127.0.0.1", 0), Embedder) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield {
            "ATOLL__EMBEDDERS__WORDS__URL": f"http://127.0.0.1:{server.server_port}/v1/embeddings",
            "ATOLL__EMBEDDERS__WORDS__MODEL": "words",
        }
        server.shutdown()
