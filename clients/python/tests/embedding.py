"""A deterministic embedding without a model, and an embedder that serves it."""

import json
import random
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

# The size of the embeddings in `langchain-tests`.
DIMENSIONS = 6
# The embedder fails for this text.
UNAVAILABLE_TEXT = "tea during an outage"
_TOPICS = {"tea": 0, "coffee": 0, "drink": 0, "train": 1, "bus": 1, "travel": 1, "cat": 2}


def embed(text: str) -> list[float]:
    """Returns one axis per topic that the text mentions, plus noise that is seeded by the text."""
    rng = random.Random(text)
    vector = [rng.uniform(-0.1, 0.1) for _ in range(DIMENSIONS)]
    for word in text.lower().split():
        if word in _TOPICS:
            vector[_TOPICS[word]] += 1
    return vector


class _Handler(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        texts = json.loads(self.rfile.read(int(self.headers["Content-Length"])))["input"]
        if UNAVAILABLE_TEXT in texts:
            self.send_response_only(503)
            self.end_headers()
            return

        data = [{"index": index, "embedding": embed(text)} for index, text in enumerate(texts)]
        self.send_response_only(200)
        self.end_headers()
        self.wfile.write(json.dumps({"data": data}).encode())


@contextmanager
def serve_embedder() -> Iterator[dict[str, str]]:
    """Runs the embedder, and yields the variables that define it as `topics` for a cluster."""
    with ThreadingHTTPServer(("127.0.0.1", 0), _Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        url = f"http://127.0.0.1:{server.server_port}/v1/embeddings"
        try:
            yield {
                "ATOLL__EMBEDDERS__TOPICS__URL": url,
                "ATOLL__EMBEDDERS__TOPICS__MODEL": "topics",
            }
        finally:
            server.shutdown()
