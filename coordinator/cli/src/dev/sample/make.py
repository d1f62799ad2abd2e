#!/usr/bin/env python3
"""Generates the sample from the first COUNT entries of the full WordNet data set.

usage: make.py DIRECTORY [COUNT]

DIRECTORY must contain base.jsonl.gz, base.f16bin and COPYRIGHT. COUNT defaults to 5000. The data set
is in random order, so its first entries are an unbiased sample. The output is reproducible and is
written next to this script. Only the Python standard library is required.
"""

import gzip
import itertools
import pathlib
import shutil
import struct
import sys

HEADER = struct.Struct("<II")
HALF_BYTES = 2


def main() -> int:
    if len(sys.argv) not in (2, 3):
        print(__doc__.strip(), file=sys.stderr)
        return 2
    source = pathlib.Path(sys.argv[1])
    count = int(sys.argv[2]) if len(sys.argv) == 3 else 5000
    target = pathlib.Path(__file__).resolve().parent

    with gzip.open(source / "base.jsonl.gz", "rb") as entries:
        lines = list(itertools.islice(entries, count))
    with open(source / "base.f16bin", "rb") as vectors:
        total, dimensions = HEADER.unpack(vectors.read(HEADER.size))
        if len(lines) != count or total < count:
            print(f"the data set has fewer than {count} entries", file=sys.stderr)
            return 1
        rows = vectors.read(count * dimensions * HALF_BYTES)

    # Omit the file name and timestamp from the gzip header, so that the output is reproducible.
    with open(target / "wordnet.jsonl.gz", "wb") as raw, gzip.GzipFile("", "wb", 9, raw, mtime=0) as compressed:
        compressed.writelines(lines)
    (target / "wordnet.f16bin").write_bytes(HEADER.pack(count, dimensions) + rows)
    shutil.copyfile(source / "COPYRIGHT", target / "COPYRIGHT")
    return 0


if __name__ == "__main__":
    sys.exit(main())
