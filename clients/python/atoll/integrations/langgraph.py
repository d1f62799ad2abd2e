"""A LangGraph store for long-term memory.

The namespace `("users", "ada")` becomes `<root>.users.ada.`, so a search by labels is a search by
prefix. An item has one entry per vector, with the keys `<key>#0000`, `<key>#0001` and so on. The
first entry always exists, and its value is the item's JSON. Each entry's metadata has a copy of the
item for equality filters, and its numbers for range filters.
"""

from __future__ import annotations

import asyncio
import hashlib
import json
import math
import operator
import sys
import warnings
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any

from langgraph.store.base import (
    BaseStore,
    GetOp,
    IndexConfig,
    Item,
    ListNamespacesOp,
    MatchCondition,
    Op,
    PutOp,
    Result,
    SearchItem,
    SearchOp,
    TTLConfig,
    validate_op_namespace,
)
from langgraph.store.base.embed import ensure_embeddings, get_text_at_path

from .. import AtollError, Collection, Entry, Field, Filter, NewEntry, NotFoundError
from .._reads import chunks
from .._values import naming_entry, to_json
from ._arguments import reject_arguments

MAX_CONDITIONS_PER_FILTER = 64
MAX_FILTER_STRING_LENGTH = 256
# The member of an object's filter copy that holds the digest of the entire object.
_DIGEST = "$"
_RANGES: dict[str, Callable[[Field, Any], Filter]] = {
    "$lt": operator.lt,
    "$lte": operator.le,
    "$gt": operator.gt,
    "$gte": operator.ge,
}

Vectors = Mapping[str, list[float]]


class AtollStore(BaseStore):
    """Stores items in the namespaces under `root`.

    `index` enables searches by `query`, and its `dims` must equal the collection's dimensions.
    The reads of a batch run before its writes, as in `InMemoryStore`.
    """

    supports_ttl = True

    def __init__(
        self,
        collection: Collection,
        *,
        root: str = "langgraph",
        index: IndexConfig | None = None,
        ttl: TTLConfig | None = None,
    ) -> None:
        if not root or "." in root:
            raise ValueError(f"`root` must be a non-empty name without periods, got {root!r}")
        reject_arguments("AtollStore", (index or {}).keys() - IndexConfig.__annotations__.keys())
        reject_arguments("AtollStore", (ttl or {}).keys() - TTLConfig.__annotations__.keys())

        self.collection = collection
        self.root = root
        self.ttl_config = ttl
        self.embeddings = ensure_embeddings(index.get("embed")) if index else None
        self._fields = (index and index.get("fields")) or ["$"]

    def batch(self, ops: Iterable[Op]) -> list[Result]:
        ops = [_with_json_values(op) for op in ops]
        texts, queries = self._prepare(ops)
        if self.embeddings is None:
            return self._execute(ops, {}, {})
        vectors = self.embeddings.embed_documents(texts) if texts else []
        query_vectors = {query: self.embeddings.embed_query(query) for query in queries}
        return self._execute(ops, dict(zip(texts, vectors, strict=True)), query_vectors)

    async def abatch(self, ops: Iterable[Op]) -> list[Result]:
        ops = [_with_json_values(op) for op in ops]
        texts, queries = self._prepare(ops)
        if self.embeddings is None:
            return await asyncio.to_thread(self._execute, ops, {}, {})
        vectors = await self.embeddings.aembed_documents(texts) if texts else []
        query_vectors = {query: await self.embeddings.aembed_query(query) for query in queries}
        by_text = dict(zip(texts, vectors, strict=True))
        return await asyncio.to_thread(self._execute, ops, by_text, query_vectors)

    def _prepare(self, ops: list[Op]) -> tuple[list[str], set[str]]:
        """Validates the operations, and returns the texts and the queries to embed."""
        for op in ops:
            validate_op_namespace(op)
        texts = (text for op in ops if isinstance(op, PutOp) for text in self._texts(op))
        queries = {op.query for op in ops if isinstance(op, SearchOp) and op.query}
        return list(dict.fromkeys(texts)), queries

    def _texts(self, op: PutOp) -> list[str]:
        if self.embeddings is None or op.value is None or op.index is False:
            return []
        paths = self._fields if op.index is None else op.index
        return [text for path in paths for text in get_text_at_path(dict(op.value), path)]

    def _execute(self, ops: list[Op], vectors: Vectors, queries: Vectors) -> list[Result]:
        results: list[Result] = []
        puts: dict[str, dict[str, PutOp]] = {}
        for op in ops:
            if isinstance(op, GetOp):
                results.append(self._get(op))
            elif isinstance(op, SearchOp):
                results.append(self._search(op, queries.get(op.query or "")))
            elif isinstance(op, ListNamespacesOp):
                results.append(self._list_namespaces(op))
            elif isinstance(op, PutOp):
                puts.setdefault(self._namespace(op.namespace), {})[op.key] = op
                results.append(None)
            else:
                raise ValueError(f"unknown operation {op!r}")
        for namespace, by_key in puts.items():
            self._write(namespace, by_key.values(), vectors)
        return results

    def _namespace(self, labels: Iterable[str]) -> str:
        return ".".join([self.root, *labels, ""])

    def _write(self, namespace: str, ops: Iterable[PutOp], vectors: Vectors) -> None:
        entries: list[NewEntry] = []
        obsolete = []
        for op in ops:
            parts = list(self._entries(namespace, op, vectors))
            entries += parts
            obsolete.append(Field("key").between(_key(op.key, len(parts)), _key(op.key, 9999)))
        self.collection.upsert(entries, namespace=namespace, progress=False)
        for ranges in chunks(obsolete, MAX_CONDITIONS_PER_FILTER):
            self.collection.delete_where(namespace, Filter.any_of(ranges))

    def _entries(self, namespace: str, op: PutOp, vectors: Vectors) -> Iterator[NewEntry]:
        if op.value is None:
            return
        texts = self._texts(op)
        value = json.dumps(dict(op.value), ensure_ascii=False)
        metadata = {
            # Groups span namespaces, so `group_by` needs an ID that includes the namespace.
            "item": _digest([namespace, op.key]),
            "key": op.key,
            "vectors": len(texts),
            "value": {name: _filter_copy(member) for name, member in op.value.items()},
            "numbers": _numbers(op.value),
        }
        for part in range(max(len(texts), 1)):
            yield {
                "key": _key(op.key, part),
                "value": None if part else value,
                "vector": vectors[texts[part]] if texts else None,
                "metadata": {**metadata, "part": part},
                "ttl_seconds": None if op.ttl is None else max(math.ceil(op.ttl * 60), 1),
            }

    def _get(self, op: GetOp) -> Item | None:
        for entry in self.collection.get_many(self._namespace(op.namespace), [_key(op.key, 0)]):
            return Item(**self._read(entry, op.refresh_ttl))
        return None

    def _search(self, op: SearchOp, vector: list[float] | None) -> list[SearchItem]:
        """Returns the ranked items, and then the others by descending time of their last change."""
        if op.limit <= 0:
            return []
        prefix, end = self._namespace(op.namespace_prefix), op.offset + op.limit
        matches = Filter.all_of(_translate([k], v) for k, v in (op.filter or {}).items())
        unranked = matches & (Field("metadata.part") == 0)
        found: list[tuple[Entry, float | None]] = []
        if vector is not None:
            found += self._rank(vector, prefix, matches, end)
            unranked &= Field("metadata.vectors") == 0
        rest = self.collection.list_entries(
            prefix=prefix, filter=unranked, order="updated_at:desc", limit=end - len(found)
        )
        found += ((entry, None) for entry in rest)
        return [
            SearchItem(**self._read(entry, op.refresh_ttl), score=score)
            for entry, score in found[op.offset :]
        ]

    def _rank(
        self, vector: list[float], prefix: str, matches: Filter, k: int
    ) -> list[tuple[Entry, float]]:
        """Returns the first entries of the best items, each with its best vector's score."""
        hits = self.collection.search(
            vector, prefix=prefix, filter=matches, k=k, group_by="metadata.item", include=[]
        )
        # A hit has no expiry time, and may be one of the item's other entries.
        scores = {(hit.namespace, hit.key.partition("#")[0] + "#0000"): hit.score for hit in hits}
        entries = {
            (namespace, entry.key): entry
            for namespace in {namespace for namespace, _ in scores}
            for entry in self.collection.get_many(
                namespace, [key for owner, key in scores if owner == namespace]
            )
        }
        return [(entries[item], score) for item, score in scores.items() if item in entries]

    def _read(self, entry: Entry, refresh_ttl: bool) -> dict[str, Any]:
        """Returns the fields of an item from its first entry, and restarts its TTL if requested."""
        metadata = entry.metadata or {}
        if refresh_ttl and entry.expires_at:
            for part in range(max(metadata["vectors"], 1)):
                self._restart_ttl(entry.namespace, _key(metadata["key"], part))
        return {
            "namespace": _labels(entry.namespace),
            "key": metadata["key"],
            "value": json.loads(entry.value or "{}"),
            "created_at": entry.created_at,
            "updated_at": entry.updated_at,
        }

    def _restart_ttl(self, namespace: str, key: str) -> None:
        try:
            self.collection.patch(namespace, key, metadata={})
        except NotFoundError:
            pass
        except AtollError as error:
            # A full disk rejects only writes, so it must not fail a read.
            if error.code != "disk-full":
                raise
            warnings.warn(f"an item's TTL was not restarted: {error}", stacklevel=2)

    def _list_namespaces(self, op: ListNamespacesOp) -> list[tuple[str, ...]]:
        conditions = op.match_conditions or ()
        if unknown := {c.match_type for c in conditions} - {"prefix", "suffix"}:
            raise ValueError(f"unsupported match types {unknown}: use prefix or suffix")

        path = next((list(c.path) for c in conditions if c.match_type == "prefix"), [])
        prefix = self._namespace(path[: path.index("*")] if "*" in path else path)
        namespaces = {
            labels[: op.max_depth]
            for labels in map(_labels, self.collection.list_namespaces(prefix=prefix))
            if all(_matches(labels, condition) for condition in conditions)
        }
        return sorted(namespaces)[op.offset : op.offset + op.limit]


def _with_json_values(op: Op) -> Op:
    if isinstance(op, PutOp):
        with naming_entry(f"the item {op.key!r}"):
            return op._replace(value=to_json(op.value, "value"))
    if isinstance(op, SearchOp):
        return op._replace(filter=to_json(op.filter, "filter", allow_missing=False))
    return op


def _key(key: str, part: int) -> str:
    return key.replace("%", "%25").replace("#", "%23") + f"#{part:04}"


def _labels(namespace: str) -> tuple[str, ...]:
    return tuple(namespace.split(".")[1:-1])


def _matches(labels: tuple[str, ...], condition: MatchCondition) -> bool:
    path = condition.path
    if len(labels) < len(path):
        return False
    start = 0 if condition.match_type == "prefix" else len(labels) - len(path)
    return all(wanted in ("*", label) for wanted, label in zip(path, labels[start:], strict=False))


def _digest(value: object) -> str:
    text = json.dumps(_canonical(value), sort_keys=True)
    return hashlib.sha256(text.encode()).hexdigest()[:32]


def _canonical(value: Any) -> Any:
    """Gives values that are equal in Python, such as `True`, `1` and `1.0`, the same JSON."""
    if isinstance(value, Mapping):
        return {name: _canonical(member) for name, member in value.items()}
    if isinstance(value, list | tuple):
        return [_canonical(element) for element in value]
    is_integer = isinstance(value, bool) or (isinstance(value, float) and value.is_integer())
    return int(value) if is_integer else value


def _filter_copy(value: Any) -> Any:
    """Replaces lists and long strings with digests, which are small and compare as scalars."""
    if isinstance(value, Mapping):
        return {**{k: _filter_copy(v) for k, v in value.items()}, _DIGEST: _digest(value)}
    if isinstance(value, str):
        return _digest(value) if len(value) > MAX_FILTER_STRING_LENGTH or "\0" in value else value
    if isinstance(value, bool):
        return int(value)
    return _digest(value) if isinstance(value, list | tuple) else value


def _numbers(value: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the members that `float` converts, because LangGraph's ranges compare its result."""
    numbers: dict[str, Any] = {}
    for name, member in value.items():
        if isinstance(member, dict):
            if nested := _numbers(member):
                numbers[name] = nested
            continue

        with suppress(TypeError, ValueError, OverflowError):
            number = float(member)
            if not math.isnan(number):
                # JSON has no infinity.
                numbers[name] = max(-sys.float_info.max, min(number, sys.float_info.max))
    return numbers


def _translate(path: Sequence[str], wanted: Any) -> Filter:
    if not isinstance(wanted, Mapping):
        # LangGraph reads a dictionary in a list as a filter on the element at that position.
        if _has_dictionary(wanted):
            raise ValueError(f"cannot filter on the elements of {wanted!r}: compare it with $eq")
        return _compare(path, "$eq", wanted)
    if any(name.startswith("$") for name in wanted):
        return Filter.all_of(_compare(path, symbol, value) for symbol, value in wanted.items())
    is_object = Field.metadata("value", *path, _DIGEST).exists()
    return is_object & Filter.all_of(_translate([*path, k], v) for k, v in wanted.items())


def _has_dictionary(value: Any) -> bool:
    if isinstance(value, list | tuple):
        return any(map(_has_dictionary, value))
    return isinstance(value, Mapping)


def _compare(path: Sequence[str], symbol: str, value: Any) -> Filter:
    if symbol in _RANGES:
        try:
            return _RANGES[symbol](Field.metadata("numbers", *path), float(value))
        except (TypeError, ValueError):
            raise ValueError(f"{symbol} needs a number, got {value!r}") from None
    if symbol not in ("$eq", "$ne"):
        raise ValueError(f"unsupported operator {symbol!r}: use $eq, $ne, {', '.join(_RANGES)}")

    field = Field.metadata("value", *path)
    if isinstance(value, Mapping):
        is_equal = Field.metadata("value", *path, _DIGEST) == _digest(value)
    else:
        is_equal = field == _filter_copy(value)
    if value is None:
        is_equal |= ~field.exists()
    return is_equal if symbol == "$eq" else ~is_equal
