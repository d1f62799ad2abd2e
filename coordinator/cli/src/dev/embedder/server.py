"""Serves all-MiniLM-L6-v2 as an OpenAI-compatible `/v1/embeddings` endpoint, for `atoll dev`.

usage: server.py PORT [ADDRESS]

ADDRESS defaults to the loopback interface, because requests are not authenticated. The Compose
cluster passes another one.

The first run downloads the model and its runtime into Atoll's cache directory. Each line on stdout
is a progress message, `ready`, or `error: REASON`. The server exits when stdin is closed.
Only the standard library of Python 3.9 or newer is required.
"""

import fcntl
import hashlib
import http.server
import json
import os
import platform
import shutil
import signal
import socketserver
import subprocess
import sys
import threading
import traceback
import urllib.request
from pathlib import Path

MODEL = "all-MiniLM-L6-v2"
MODEL_PATH = f"Xenova/{MODEL}/resolve/751bff37182d3f1213fa05d7196b954e230abad9"
# The SHA-256 of each file in the model's repository.
MODEL_FILES = {
    "tokenizer.json": "da0e79933b9ed51798a3ae27893d3c5fa4a201126cef75586296df9b4d2c62a0",
    "onnx/model.onnx": "759c3cd2b7fe7e93933ad23c4c9181b7396442a2ed746ec7c1d46192c469c46e",
}
# The model was trained on texts of at most this length. Longer texts are truncated.
MAX_TOKENS = 256
# No single version has wheels for every Python version. Inference needs none of these packages'
# other dependencies.
REQUIREMENTS = ["numpy>=1.26,<3", "onnxruntime>=1.19,<2", "tokenizers>=0.20,<1"]
# Debian and Ubuntu ship Python without pip.
PIP_URL = (
    "https://files.pythonhosted.org/packages/b7/3f/"
    "945ef7ab14dc4f9d7f40288d2df998d1837ee0888ec3659c813487572faa/pip-25.2-py3-none-any.whl"
)
PIP_SHA256 = "6d67a2b4e7f14d8b31b8b52648866fa717f45a1eb70e83002f4331d07e953717"
DOWNLOAD_TIMEOUT_SECONDS = 30
INSTALL_TIMEOUT_SECONDS = 1800
PROGRESS_INTERVAL_BYTES = 20_000_000


def main():
    threading.Thread(target=exit_when_stdin_closes, daemon=True).start()
    try:
        if sys.version_info < (3, 9):
            raise RuntimeError("Python 3.9 or newer is required")
        directory = cache_directory() / "embedder"
        sys.path.insert(0, str(install(directory)))
        address = sys.argv[2] if len(sys.argv) > 2 else "127.0.0.1"
        server = Server(address, int(sys.argv[1]), Model(directory))
    except Exception as error:
        traceback.print_exc()
        report(f"error: {error}")
        return 1
    report("ready")
    server.serve_forever()


def report(message):
    print(" ".join(message.split()), flush=True)


def exit_when_stdin_closes():
    while os.read(0, 1024):
        pass
    try:
        # `atoll dev` makes this process the leader of a group, which includes a running pip.
        os.killpg(os.getpid(), signal.SIGKILL)
    finally:
        os._exit(0)


def cache_directory():
    """Returns the directory in which `atoll-agent` also caches PostgreSQL."""
    if os.environ.get("ATOLL_CACHE_DIR"):
        return Path(os.environ["ATOLL_CACHE_DIR"]).absolute()
    if os.geteuid() == 0:
        return Path("/var/cache/atoll")
    return Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "atoll"


def install(directory):
    """Downloads everything that `directory` lacks, and returns the directory of the packages.

    Each part is renamed into place when it is complete, so an interruption leaves no partial one.
    """
    packages = directory / f"{sys.implementation.cache_tag}-{platform.machine()}"
    if packages.exists() and all((directory / Path(name).name).exists() for name in MODEL_FILES):
        return packages
    # PostgreSQL may run from the same cache as another user.
    os.umask(0o022)
    directory.mkdir(parents=True, exist_ok=True)
    with open(directory / ".lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        staging = directory / ".new"
        shutil.rmtree(staging, ignore_errors=True)
        staging.mkdir()
        endpoint = (os.environ.get("HF_ENDPOINT") or "https://huggingface.co").rstrip("/")
        for name, sha256 in MODEL_FILES.items():
            target = directory / Path(name).name
            if target.exists():
                continue
            if os.environ.get("HF_HUB_OFFLINE", "").lower() in ("1", "on", "true", "yes"):
                raise RuntimeError(f"{MODEL} is not downloaded yet, and HF_HUB_OFFLINE is set")
            report(f"downloading {target.name} of {MODEL} into {directory}")
            download(f"{endpoint}/{MODEL_PATH}/{name}", sha256, staging).rename(target)
        if not packages.exists():
            install_packages(staging).rename(packages)
        shutil.rmtree(staging)
    return packages


def download(url, sha256, staging):
    """Downloads a file into `staging`, verifies it, and returns its path."""
    path, digest = staging / url.rpartition("/")[2], hashlib.sha256()
    timeout = float(os.environ.get("HF_HUB_DOWNLOAD_TIMEOUT") or DOWNLOAD_TIMEOUT_SECONDS)
    try:
        with urllib.request.urlopen(url, timeout=timeout) as response, open(path, "wb") as file:
            total_mb = (response.length or 0) // 1_000_000 or "?"
            while chunk := response.read(PROGRESS_INTERVAL_BYTES):
                file.write(chunk)
                digest.update(chunk)
                if len(chunk) == PROGRESS_INTERVAL_BYTES:
                    report(f"downloading {MODEL}: {file.tell() // 1_000_000} of {total_mb} MB")
            file.flush()
            os.fsync(file.fileno())
    except OSError as error:
        raise RuntimeError(f"failed to download {url}: {getattr(error, 'reason', error)}") from error
    if digest.hexdigest() != sha256:
        raise RuntimeError(f"the download of {url} is incomplete or has the wrong SHA-256")
    return path


def install_packages(staging):
    """Installs the model's runtime into `staging`, and returns the directory of the packages."""
    report("installing ONNX Runtime with pip")
    options = {"stdin": subprocess.DEVNULL, "stdout": sys.stderr, "timeout": INSTALL_TIMEOUT_SECONDS}
    pip = [sys.executable, "-m", "pip"]
    if subprocess.run([*pip, "--version"], cwd=staging, **options).returncode:
        pip = [sys.executable, download(PIP_URL, PIP_SHA256, staging) / "pip"]
    target = staging / "packages"
    command = [*pip, "install", "--no-deps", "--only-binary=:all:", "--no-compile", "--no-user"]
    command += ["--retries=2", "--target", target, *REQUIREMENTS]
    environment = {**os.environ, "TMPDIR": str(staging), "PIP_REQUIRE_VIRTUALENV": "0"}
    if subprocess.run(command, cwd=staging, env=environment, **options).returncode:
        raise RuntimeError("pip failed to install ONNX Runtime")
    # A power loss must not leave empty files under the final name.
    os.sync()
    return target


class Model:
    """Computes embeddings as sentence-transformers does: mean pooling, then L2 normalization."""

    def __init__(self, directory):
        # These packages can be imported only after `install`.
        import numpy
        import onnxruntime
        import tokenizers

        self.numpy = numpy
        self.tokenizer = tokenizers.Tokenizer.from_file(str(directory / "tokenizer.json"))
        self.tokenizer.no_padding()
        self.tokenizer.enable_truncation(MAX_TOKENS)
        options = onnxruntime.SessionOptions()
        # Each request has its own thread. A pool would only take CPU time from the cluster.
        options.intra_op_num_threads = 1
        self.session = onnxruntime.InferenceSession(
            str(directory / "model.onnx"), options, providers=["CPUExecutionProvider"]
        )

    def embed(self, text):
        ids = self.numpy.array([self.tokenizer.encode(text).ids], dtype="int64")
        inputs = {
            "input_ids": ids,
            "attention_mask": self.numpy.ones_like(ids),
            "token_type_ids": self.numpy.zeros_like(ids),
        }
        mean = self.session.run(None, inputs)[0][0].mean(axis=0)
        return (mean / self.numpy.linalg.norm(mean)).tolist()


class Server(socketserver.ThreadingTCPServer):
    """Serves each connection in its own thread."""

    allow_reuse_address = True
    daemon_threads = True
    request_queue_size = 128

    def __init__(self, address, port, model):
        self.model = model
        try:
            super().__init__((address, port), Handler)
        except OSError as error:
            raise RuntimeError(f"failed to listen on port {port}: {error.strerror}") from error


class Handler(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def do_POST(self):
        if self.path != "/v1/embeddings":
            return self.send_error(404)
        try:
            texts = json.loads(self.rfile.read(int(self.headers["Content-Length"])))["input"]
            texts = [texts] if isinstance(texts, str) else texts
            vectors = [self.server.model.embed(text) for text in texts]
        except (KeyError, TypeError, ValueError):
            return self.send_error(400, "`input` must be a string or a list of strings")
        data = [{"object": "embedding", "index": i, "embedding": v} for i, v in enumerate(vectors)]
        body = json.dumps({"object": "list", "model": MODEL, "data": data}).encode()
        self.send_response(200)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_request(self, *_):
        """Omits successful requests from the log."""


if __name__ == "__main__":
    sys.exit(main())
