"""Checks keyword arguments, so that an error has Python's names instead of the API's."""

from collections.abc import Iterable, Mapping
from difflib import get_close_matches
from typing import Any

_SCOPES = ("namespace", "namespaces", "prefix")
# The names that the HTTP API and other stores have for an argument.
_SYNONYMS = {
    "all": "all_namespaces",
    "limit": "k",
    "n_results": "k",
    "top_k": "k",
    "where": "filter",
    "filters": "filter",
    "score_threshold": "min_score",
    "embedding": "vector",
    "size": "dimensions",
    "distance": "metric",
}


def check_names(method: str, given: Iterable[str], options: type) -> None:
    """Raises `TypeError` for a name that the `TypedDict` class `options` lacks."""
    known = options.__annotations__
    for name in given:
        if name in known:
            continue

        candidates = [_SYNONYMS.get(name), *get_close_matches(name, known, n=1)]
        advice = next((f": use `{other}`" for other in candidates if other in known), "")
        raise TypeError(f"{method}() got an unexpected keyword argument {name!r}{advice}")


def has_scope(options: Mapping[str, Any]) -> bool:
    return bool(options.get("all_namespaces")) or any(options.get(n) is not None for n in _SCOPES)


def require_scope(method: str, options: Mapping[str, Any]) -> None:
    if not has_scope(options):
        raise TypeError(
            f"{method}() needs a scope: pass namespace=…, namespaces=[…], prefix=… or "
            "all_namespaces=True"
        )


def reject_unset_scope(method: str, options: Mapping[str, Any]) -> None:
    """Raises `TypeError` for `namespace=None`, so that an unset variable never means all."""
    if any(name in options for name in _SCOPES):
        require_scope(method, options)
