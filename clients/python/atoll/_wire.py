"""Converts arguments to the API's JSON, and responses to result types."""

import base64
import dataclasses
import json
import struct
from collections.abc import Iterable, Mapping
from datetime import datetime
from typing import Any, TypeVar
from urllib.parse import quote

from ._options import check_names, require_scope
from ._values import to_json, to_name
from .errors import EncodingError
from .filters import Filter
from .inputs import UNSET, SearchOptions
from .results import CollectionInfo, Entry, Highlight, Hit, ScoreParts, SearchResult

T = TypeVar("T")


def path(*segments: str) -> str:
    """Returns the percent-encoded path under `/v1`."""
    for segment in segments:
        # URL normalization would turn these into the path of another resource.
        if segment in ("", ".", ".."):
            raise ValueError(f"{segment!r} is not a valid name")
    return "/v1/" + "/".join(quote(segment, safe="") for segment in segments)


def encode_json(body: object) -> bytes:
    """Serializes a request. The caller's values in it must have been converted by `to_json`."""
    return json.dumps(body, allow_nan=False, ensure_ascii=False, separators=(",", ":")).encode()


def encode_vector(vector: Any) -> dict[str, str]:
    """Returns a vector as little-endian 32-bit floats in Base64."""
    try:
        if hasattr(vector, "__array__"):
            array = vector.__array__()
            if array.ndim != 1:
                raise ValueError(f"it must have 1 axis, but its shape is {array.shape}")
            data = array.astype("<f4").tobytes()
        else:
            data = struct.pack(f"<{len(vector)}f", *vector)
    except (struct.error, OverflowError, TypeError, ValueError) as error:
        raise EncodingError(f"vector is not a list of 32-bit floats: {error}") from None

    return {"b64": base64.b64encode(data).decode()}


def encode_fields(fields: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the fields of a request or an entry. `UNSET` is omitted, and `None` is null."""
    return {name: _encode_field(name, v) for name, v in fields.items() if v is not UNSET}


def _encode_field(name: str, value: Any) -> Any:
    if name in ("namespace", "key"):
        return to_name(value, name)
    if value is None:
        return None

    if name in ("namespaces", "exclude"):
        return encode_names(value, name)
    if name == "like":
        names = encode_names(value, name)
        if len(names) != 2:
            raise EncodingError(f"like is {value!r}: pass a namespace and a key")
        return {"namespace": names[0], "key": names[1]}

    if name == "vector":
        return encode_vector(value)
    if isinstance(value, Filter):
        return value.to_dict()

    # In a filter, null in place of NaN would select other entries than the caller meant.
    return to_json(value, name, allow_missing=name != "filter")


def encode_names(values: Iterable[object], where: str) -> list[str]:
    if isinstance(values, str) or not isinstance(values, Iterable):
        raise EncodingError(f"expected a list of {where}, got {values!r}")
    return [to_name(value, f"{where}[{index}]") for index, value in enumerate(values)]


def encode_options(options: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the fields of a read. `None` is omitted."""
    body = encode_fields({name: value for name, value in options.items() if value is not None})
    if body.pop("all_namespaces", False):
        body["all"] = True
    return body


def encode_search(method: str, query: object, options: Mapping[str, Any]) -> dict[str, Any]:
    check_names(method, options, SearchOptions)
    require_scope(method, options)

    fields = dict(options)
    if query is not None:
        name = "text" if isinstance(query, str) else "vector"
        if fields.get(name) is not None:
            raise ValueError(f"pass the {name} as the query or as `{name}`, not both")
        fields[name] = query
    body = encode_options(fields)
    if "namespace" in body:
        if "namespaces" in body:
            raise ValueError("pass `namespace` or `namespaces`, not both")
        body["namespaces"] = [body.pop("namespace")]
    return body


def decode(kind: type[T], body: Mapping[str, Any], **overrides: object) -> T:
    """Returns the dataclass `kind`, with its fields from `overrides` or else from `body`."""
    names = (field.name for field in dataclasses.fields(kind))  # type: ignore[arg-type]
    return kind(**{name: overrides.get(name, body.get(name)) for name in names})


def decode_collection(body: Mapping[str, Any]) -> CollectionInfo:
    return decode(CollectionInfo, body)


def decode_entry(body: Mapping[str, Any]) -> Entry:
    return decode(Entry, body, **_decode_times(body))


def _decode_times(body: Mapping[str, Any]) -> dict[str, datetime]:
    names = ("created_at", "updated_at", "expires_at")
    return {name: _decode_time(body[name]) for name in names if body.get(name)}


def _decode_time(text: str) -> datetime:
    # Python 3.10's `fromisoformat` accepts neither `Z` nor every number of fractional digits.
    seconds, _, fraction = text.removesuffix("Z").partition(".")
    return datetime.fromisoformat(f"{seconds}.{fraction[:6]:0<6}+00:00")


def decode_search(body: Mapping[str, Any]) -> SearchResult:
    return decode(SearchResult, body, hits=[_decode_hit(hit) for hit in body["hits"]])


def _decode_hit(body: Mapping[str, Any]) -> Hit:
    members: dict[str, object] = {**_decode_times(body)}
    if parts := body.get("score_parts"):
        members["score_parts"] = decode(ScoreParts, parts)
    if highlight := body.get("highlight"):
        matches = [(match["start"], match["end"]) for match in highlight["matches"]]
        members["highlight"] = decode(Highlight, highlight, matches=matches)

    return decode(Hit, body, **members)
