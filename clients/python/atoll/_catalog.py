"""Operations on collections and aliases, shared by both clients."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from ._options import check_names
from ._session import Operation, Session
from ._values import to_json
from ._wire import decode_collection, path
from .errors import AtollError, ConflictError
from .inputs import CollectionSettings
from .results import CollectionInfo

if TYPE_CHECKING:
    from typing_extensions import Unpack


class CatalogOperations:
    def __init__(self, session: Session) -> None:
        self.session = session

    def list_collections(self) -> Operation[list[CollectionInfo]]:
        """Returns all collections, with cached counts."""
        body = yield from self.session.request("GET", path("collections"))
        return [decode_collection(item) for item in body["collections"]]

    def collection_exists(self, name: str) -> Operation[bool]:
        """Returns whether a collection or an alias has this name."""
        return (yield from self._find(name)) is not None

    def create_collection(
        self, name: str, exist_ok: bool, settings: CollectionSettings
    ) -> Operation[None]:
        check_names("create_collection", settings, CollectionSettings)

        existing = yield from self._find(name)
        if existing is None:
            existing = yield from self._create(name, settings)
        if existing is None:
            return
        if not exist_ok:
            message = f"the collection {name} exists: pass exist_ok=True to use it"
            raise ConflictError(message, {"code": "already-exists"})
        current = _settings_of(existing)
        for setting, value in _apply(current, settings).items():
            if value != current[setting]:
                message = f"the collection {name} has {setting}={current[setting]!r}, not {value!r}"
                raise ConflictError(message, {"code": "collection-settings-conflict"})
        if existing.state == "creating":
            # An empty patch returns when the collection is usable.
            yield from self._change("PATCH", existing.name, {})

    def update_collection(
        self, name: str, *, force: bool = False, **changes: Unpack[CollectionSettings]
    ) -> Operation[CollectionInfo]:
        """Changes the given settings and keeps the others.

        `force` allows another embedding model. The stored vectors are not computed again.
        """
        check_names("update_collection", changes, CollectionSettings)
        return (yield from self._change("PATCH", name, changes, "?force=true" if force else ""))

    def delete_collection(self, name: str) -> Operation[None]:
        """Drops a collection with all its entries, if it exists."""
        yield from self._delete(path("collections", name), "collection-not-found")

    def list_aliases(self) -> Operation[dict[str, str]]:
        """Returns each alias with its collection."""
        body = yield from self.session.request("GET", path("aliases"))
        return {alias["name"]: alias["collection"] for alias in body["aliases"]}

    def set_alias(self, name: str, collection: str) -> Operation[None]:
        """Creates an alias, or atomically points it to another collection."""
        body = {"collection": collection}
        yield from self.session.request("PUT", path("aliases", name), body, is_change=True)

    def delete_alias(self, name: str) -> Operation[None]:
        """Deletes an alias, if it exists."""
        yield from self._delete(path("aliases", name), "alias-not-found")

    def _find(self, name: str) -> Operation[CollectionInfo | None]:
        body = yield from unless_missing(
            self.session.request("GET", path("collections", name)), "collection-not-found"
        )
        return None if body is None or body["state"] == "dropping" else decode_collection(body)

    def _create(self, name: str, settings: CollectionSettings) -> Operation[CollectionInfo | None]:
        """Creates a collection. If another client was first, returns that client's collection."""
        try:
            # A plain PUT would replace the other client's settings.
            yield from self._change(
                "PUT", name, {"dimensions": None, **settings}, "?create_only=true"
            )
        except ConflictError as error:
            existing = (yield from self._find(name)) if error.code == "already-exists" else None
            if existing is None:
                raise
            return existing
        return None

    def _change(
        self, method: str, name: str, settings: Mapping[str, Any], query: str = ""
    ) -> Operation[CollectionInfo]:
        body = _encode_settings(settings)
        target = path("collections", name) + query
        reply = yield from self.session.request(method, target, body, is_change=True)
        return decode_collection(reply)

    def _delete(self, target: str, missing_code: str) -> Operation[None]:
        yield from unless_missing(
            self.session.request("DELETE", target, is_change=True), missing_code
        )


def unless_missing(operation: Operation[Any], code: str) -> Operation[Any]:
    """Returns the operation's result, or `None` if it fails with the problem `code`."""
    try:
        return (yield from operation)
    except AtollError as error:
        if error.code != code:
            raise
        return None


def _settings_of(info: CollectionInfo) -> dict[str, Any]:
    return {name: getattr(info, name) for name in CollectionSettings.__annotations__}


def _encode_settings(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the settings in the API's format."""
    body: dict[str, Any] = to_json(settings, "settings")
    text_index = body.get("text_index")

    if isinstance(text_index, bool):
        body["text_index"] = {} if text_index else None
    elif isinstance(text_index, str):
        body["text_index"] = {"language": text_index}
    elif text_index is not None and isinstance(fields := text_index.get("fields"), str):
        raise TypeError(f"expected a list of fields, got the string {fields!r}")

    return body


def _apply(current: dict[str, Any], changes: CollectionSettings) -> dict[str, Any]:
    """Returns the settings after `changes`. `index` and `text_index` keep their omitted members."""
    changed = {**current, **_encode_settings(changes)}

    index = {**current["index"], **changed["index"]}
    changed["index"] = {k: v for k, v in index.items() if v is not None}
    if changed["text_index"] is not None and current["text_index"] is not None:
        changed["text_index"] = {**current["text_index"], **changed["text_index"]}

    return changed
