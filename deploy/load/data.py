"""Reads a data set in the sample's format: entries in NDJSON (plain or gzip), vectors in f16bin."""

import base64
import gzip
import json
import random
import struct
from collections import Counter
from pathlib import Path

SAMPLE_DIR = Path(__file__).resolve().parents[2] / "coordinator/cli/src/dev/sample"
F16BIN_HEADER_BYTES = 8
LINES_PER_CHUNK = 500


class Dataset:
    def __init__(self, entries_file, vectors_file, limit):
        open_file = gzip.open if str(entries_file).endswith(".gz") else open
        with open_file(entries_file, "rt", encoding="utf-8") as lines:
            self.entries = [json.loads(line) for _, line in zip(range(limit), lines)]
        vectors = Path(vectors_file).read_bytes()
        rows, self.dimensions = struct.unpack_from("<II", vectors)
        if rows < len(self.entries):
            raise ValueError(f"{vectors_file} has {rows} vectors, fewer than the {len(self.entries)} entries")
        for index, entry in enumerate(self.entries):
            components = struct.unpack_from(
                f"<{self.dimensions}e", vectors, F16BIN_HEADER_BYTES + 2 * self.dimensions * index
            )
            entry["vector"] = {"b64": base64.b64encode(struct.pack(f"<{self.dimensions}f", *components)).decode()}
        self.namespace_sizes = Counter(entry["namespace"] for entry in self.entries)
        self.namespaces = sorted(self.namespace_sizes)

    def random_entry(self):
        """Picks an entry uniformly, so each namespace gets traffic in proportion to its size."""
        return random.choice(self.entries)

    def import_chunks(self):
        """Yields the NDJSON body of an import request in chunks."""
        for start in range(0, len(self.entries), LINES_PER_CHUNK):
            chunk = [
                {
                    "namespace": entry["namespace"],
                    "key": entry["key"],
                    "value": entry["text"],
                    "vector": entry["vector"],
                }
                for entry in self.entries[start : start + LINES_PER_CHUNK]
            ]
            yield "".join(json.dumps(entry) + "\n" for entry in chunk).encode()
