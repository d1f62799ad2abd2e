"""Splits a large write into requests, and reports its progress."""

import sys
from collections.abc import Callable, Iterable, Iterator, Mapping, Sized
from contextlib import contextmanager
from importlib.util import find_spec
from typing import Any, NamedTuple

from ._values import naming_entry, to_name
from ._wire import encode_fields, encode_json
from .inputs import Name

Progress = bool | Callable[[int], object] | None


class EncodedEntry(NamedTuple):
    namespace: str
    key: str
    json: bytes


def encode_entries(
    entries: Iterable[Mapping[str, Any]], namespace: Name | None, vectors: Iterable[Any] | None
) -> Iterator[EncodedEntry]:
    if vectors is not None:
        if (
            isinstance(entries, Sized)
            and isinstance(vectors, Sized)
            and len(entries) != len(vectors)
        ):
            raise ValueError(f"got {len(entries)} entries but {len(vectors)} vectors")
        entries = ({**entry, "vector": row} for entry, row in zip(entries, vectors, strict=True))
    for position, entry in enumerate(entries):
        fields = {"namespace": namespace, **entry}
        if fields["namespace"] is None or "key" not in fields:
            raise ValueError(f"entry {position} needs a key and a namespace")

        with naming_entry(f"entry {position} with the key {fields['key']!r}"):
            body = encode_fields(fields)
        if namespace is not None and body["namespace"] != to_name(namespace, "the namespace"):
            raise ValueError(
                f"entry {position} has the namespace {body['namespace']!r}, and the call has "
                f"{namespace!r}: remove one of them"
            )
        yield EncodedEntry(body["namespace"], body["key"], encode_json(body))


def split(
    entries: Iterable[EncodedEntry], max_entries: int, max_bytes: int
) -> Iterator[list[EncodedEntry]]:
    """Groups entries into batches. An entry larger than `max_bytes` gets a batch of its own."""
    batch: list[EncodedEntry] = []
    size_bytes = 0
    for entry in entries:
        if batch and (len(batch) >= max_entries or size_bytes + len(entry.json) > max_bytes):
            yield batch
            batch, size_bytes = [], 0
        batch.append(entry)
        size_bytes += len(entry.json) + 1
    if batch:
        yield batch


@contextmanager
def progress_reporter(progress: Progress, entries: object) -> Iterator[Callable[[int], object]]:
    """Provides a function to call with the number of entries in each finished batch."""
    if callable(progress):
        yield progress
    elif progress is False or (progress is None and not _can_show_bar()):
        yield lambda _: None
    else:
        from tqdm import tqdm

        total = len(entries) if isinstance(entries, Sized) else None
        # By default, the bar appears only after 1 s.
        with tqdm(total=total, unit=" entries", delay=0 if progress else 1) as bar:
            yield bar.update


def _can_show_bar() -> bool:
    # Even a disabled bar takes tqdm's global lock, which a forked child can inherit while held.
    is_terminal = hasattr(sys.stderr, "isatty") and sys.stderr.isatty()
    return is_terminal and find_spec("tqdm") is not None
