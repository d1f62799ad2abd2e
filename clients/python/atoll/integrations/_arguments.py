"""Rejects the arguments that a framework's signature accepts but an adapter cannot honour."""

from collections.abc import Collection


def reject_arguments(method: str, names: Collection[str]) -> None:
    """Raises `TypeError` unless `names` is empty."""
    if names:
        raise TypeError(f"Atoll's {method}() does not support {sorted(names)}: omit them")
