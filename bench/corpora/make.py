#!/usr/bin/env python3
"""Makes one of the benchmark's corpora from public packages.

usage: make.py sample|wordnet|hundred-thousand|million|million-768|ten-million DIRECTORY

The texts come from Debian's or Ubuntu's packages, so all corpora but `sample` need apt-get and
dpkg-deb. The models and their runtime are downloaded into Atoll's cache. Nothing is installed.
"""

import gzip
import json
import os
import random
import re
import struct
import subprocess
import sys
import tempfile
import zipfile
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import chain
from pathlib import Path

DEV_DIRECTORY = Path(__file__).resolve().parents[2] / "coordinator/cli/src/dev"
sys.path.insert(0, str(DEV_DIRECTORY / "embedder"))
import server as embedder  # noqa: E402

HEADER = struct.Struct("<II")
QUERIES = 1_000
SAMPLE_QUERIES = 100
BATCH_ROWS = 10_000

# WordNet's lexicographer files by number, from lexnames(5).
WORDNET_NAMESPACES = [
    "adj.all", "adj.pert", "adv.all",
    *(f"noun.{name}" for name in """Tops act animal artifact attribute body cognition communication event
        feeling food group location motive object person phenomenon plant possession process quantity
        relation shape state substance time""".split()),
    *(f"verb.{name}" for name in """body change cognition communication competition consumption contact
        creation emotion motion perception possession social stative weather""".split()),
    "adj.ppl",
]

MILLION_ROWS = 1_000_000
DICTIONARIES = ["gcide", "foldoc", "wn", "jargon"]
TENANTS = 10_000
LINES_PER_DOCUMENT = 8
# A row of `million-768` has this many lines, which are about 400 bytes.
LINES_PER_LONG_ROW = 10
# Only the data files of this wheel are used: static token embeddings of 256 dimensions.
WORDLLAMA_URL = (
    "https://files.pythonhosted.org/packages/f4/01/b7f3d70ad44c1c7d35914f0db93893882ce0f5e2cb7341215dc89a153cfa/"
    "wordllama-0.4.0.post1-cp312-cp312-manylinux2014_x86_64.manylinux_2_17_x86_64.whl"
)
WORDLLAMA_SHA256 = "2dc004ed04438e4a9ce263ef69b1d7dcc5099da7277e08ddedfd35810428ba31"


def make_sample(output, _scratch):
    """Splits the sample that is built into `atoll` into rows and queries."""
    with gzip.open(DEV_DIRECTORY / "sample/wordnet.jsonl.gz", "rt", encoding="utf-8") as lines:
        entries = [json.loads(line) for line in lines]

    data = (DEV_DIRECTORY / "sample/wordnet.f16bin").read_bytes()
    _, dimensions = HEADER.unpack_from(data)
    split = HEADER.size + SAMPLE_QUERIES * dimensions * 2

    write_part(output, "queries", entries[:SAMPLE_QUERIES], dimensions, [data[HEADER.size:split]])
    write_part(output, "base", entries[SAMPLE_QUERIES:], dimensions, [data[split:]])


def make_wordnet(output, scratch):
    """Embeds every synset with all-MiniLM-L6-v2. Its lexicographer file is its namespace."""
    numpy, model_directory = load_runtime()
    model = embedder.Model(model_directory)

    unpack_debian_packages(["wordnet-base"], scratch)
    entries = list(read_synsets(scratch / "usr/share/wordnet"))
    random.Random(1).shuffle(entries)

    def embed(part):
        with ThreadPoolExecutor(os.cpu_count()) as threads:
            for batch in batches(part):
                vectors = threads.map(model.embed, [entry["text"] for entry in batch])
                yield numpy.array(list(vectors), "<f2").tobytes()

    dimensions = len(model.embed(""))
    write_part(output, "queries", entries[:QUERIES], dimensions, embed(entries[:QUERIES]))
    write_part(output, "base", entries[QUERIES:], dimensions, embed(entries[QUERIES:]))


def read_synsets(directory):
    """Parses the data files, as wndb(5) describes them."""
    for part_of_speech in ("noun", "verb", "adj", "adv"):
        for line in (directory / f"data.{part_of_speech}").read_text(encoding="latin-1").splitlines():
            # The licence at the top of the file is indented.
            if line.startswith(" "):
                continue

            head, _, gloss = line.partition(" | ")
            _, file_number, _, word_count, *fields = head.split()
            words = fields[:2 * int(word_count, 16):2]
            lemmas = [re.sub(r"\(\w+\)$", "", word).replace("_", " ") for word in words]
            yield {"namespace": WORDNET_NAMESPACES[int(file_number)], "text": f"{', '.join(lemmas)}: {gloss.strip()}"}


def make_lines(output, scratch, rows, dimensions=256, lines_per_row=1):
    """Embeds lines of dictionaries as the mean of their tokens. The namespaces have Zipf-distributed sizes.

    Fewer than a million rows are a random sample of the lines. Each row after the first million joins the
    first half of a random line to the second half of another. The queries are always other, whole lines.

    With more than 256 dimensions, the vectors are rotated into them, which keeps all distances.
    """
    numpy, _ = load_runtime()
    tokenizer, token_vectors = load_wordllama(numpy, scratch)

    unpack_debian_packages([f"dict-{name}" for name in DICTIONARIES], scratch)
    texts = list(dict.fromkeys(read_dictionary_lines(scratch / "usr/share/dictd")))[:MILLION_ROWS + QUERIES]

    generator = numpy.random.default_rng(1)
    weights = 1 / numpy.arange(1, TENANTS + 1)
    tenants = generator.choice(TENANTS, len(texts) // LINES_PER_DOCUMENT + 1, p=weights / weights.sum()).tolist()
    order = generator.permutation(len(texts)).tolist()
    queries, lines = order[:QUERIES], order[QUERIES:QUERIES + rows]

    if dimensions > token_vectors.shape[1]:
        rotation, _ = numpy.linalg.qr(generator.standard_normal((dimensions, token_vectors.shape[1])))
        token_vectors = token_vectors @ rotation.T.astype("f4")

    def sum_tokens(part):
        for batch in batches(part):
            encodings = tokenizer.encode_batch(batch, add_special_tokens=False)
            yield numpy.stack([token_vectors[encoding.ids].sum(axis=0) for encoding in encodings])

    def encode(sums):
        return (sums / numpy.linalg.norm(sums, axis=1, keepdims=True)).astype("<f2").tobytes()

    def embed(part):
        return map(encode, sum_tokens([texts[line] for line in part]))

    def entry(line, text):
        document = line // LINES_PER_DOCUMENT
        tenant = tenants[document]
        return {"namespace": f"org{tenant % 10}:u{tenant}", "text": text, "metadata": {"doc": document}}

    write_part(output, "queries", (entry(line, texts[line]) for line in queries), dimensions, embed(queries))

    entries = (entry(line, ". ".join(texts[line:line + lines_per_row])) for line in lines)
    vectors = embed(lines)
    if rows > MILLION_ROWS:
        heads, tails = zip(*(split_in_half(texts[line]) for line in lines))
        pairs = generator.integers(len(lines), size=(rows - len(lines), 2))
        joined_entries = (entry(lines[head], f"{heads[head]} {tails[tail]}") for head, tail in pairs)

        # No token spans a space, so the sum of a joined line is that of its halves.
        head_sums, tail_sums = (numpy.concatenate(list(sum_tokens(list(half)))) for half in (heads, tails))
        joined_vectors = (encode(head_sums[batch[:, 0]] + tail_sums[batch[:, 1]]) for batch in batches(pairs))

        entries = chain(entries, joined_entries)
        vectors = chain(vectors, joined_vectors)
    write_part(output, "base", entries, dimensions, vectors)


def split_in_half(line):
    words = line.split()
    middle = len(words) // 2
    return " ".join(words[:middle]), " ".join(words[middle:])


def read_dictionary_lines(directory):
    """Yields the lines that have at least 2 words, without pronunciations and etymologies."""
    for name in DICTIONARIES:
        with gzip.open(directory / f"{name}.dict.dz", "rt", encoding="utf-8", errors="ignore") as lines:
            for line in lines:
                words = re.findall(r"[A-Za-z][A-Za-z'-]+", re.sub(r"\\[^\\]*\\|\[[^\]]*\]", " ", line))
                if len(words) >= 2:
                    yield " ".join(words)


def load_runtime():
    """Returns NumPy and the model's directory. Both are those of `atoll dev --embedder`."""
    directory = embedder.cache_directory() / "embedder"
    sys.path.insert(0, str(embedder.install(directory)))
    import numpy

    return numpy, directory


def load_wordllama(numpy, scratch):
    """Returns the tokenizer and the vector of each token. Call `load_runtime` first."""
    from tokenizers import Tokenizer

    with zipfile.ZipFile(embedder.download(WORDLLAMA_URL, WORDLLAMA_SHA256, scratch)) as wheel:
        tokenizer = wheel.read("wordllama/tokenizers/l2_supercat_tokenizer_config.json").decode()
        weights = wheel.read("wordllama/weights/l2_supercat_256.safetensors")

    # The file has one tensor, which follows a header and its length.
    (header_bytes,) = struct.unpack_from("<Q", weights)
    token_vectors = numpy.frombuffer(weights, "<f2", offset=8 + header_bytes).reshape(-1, 256)
    return Tokenizer.from_str(tokenizer), token_vectors.astype("f4")


def unpack_debian_packages(names, directory):
    if subprocess.run(["apt-get", "download", "-qq", *names], cwd=directory).returncode:
        raise RuntimeError(f"failed to download {', '.join(names)}; run `apt-get update` first")

    for package in directory.glob("*.deb"):
        subprocess.run(["dpkg-deb", "--extract", package, directory], check=True)


def batches(items):
    for start in range(0, len(items), BATCH_ROWS):
        print(f"embedding row {start:,} of {len(items):,}", file=sys.stderr)
        yield items[start:start + BATCH_ROWS]


def write_part(directory, stem, entries, dimensions, vector_blocks):
    rows = 0
    with gzip.open(directory / f"{stem}.jsonl.gz", "wt", compresslevel=1, encoding="utf-8") as lines:
        for entry in entries:
            lines.write(json.dumps(entry) + "\n")
            rows += 1

    with open(directory / f"{stem}.f16bin", "wb") as file:
        file.write(HEADER.pack(rows, dimensions))
        file.writelines(vector_blocks)


CORPORA = {
    "sample": make_sample,
    "wordnet": make_wordnet,
    "hundred-thousand": partial(make_lines, rows=100_000),
    "million": partial(make_lines, rows=MILLION_ROWS),
    "million-768": partial(make_lines, rows=MILLION_ROWS, dimensions=768, lines_per_row=LINES_PER_LONG_ROW),
    "ten-million": partial(make_lines, rows=10 * MILLION_ROWS),
}


def main():
    if len(sys.argv) != 3 or sys.argv[1] not in CORPORA:
        sys.exit(__doc__.strip())

    target = Path(sys.argv[2]).absolute()
    target.parent.mkdir(parents=True, exist_ok=True)

    # The corpus is renamed into place when it is complete.
    with tempfile.TemporaryDirectory(dir=target.parent) as name:
        output = Path(name) / "corpus"
        output.mkdir()
        try:
            CORPORA[sys.argv[1]](output, Path(name))
        except (OSError, RuntimeError) as error:
            sys.exit(f"error: {error}")
        output.rename(target)


if __name__ == "__main__":
    main()
