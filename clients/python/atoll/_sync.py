"""The blocking client. It only performs the I/O that the shared operations request."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing
from functools import wraps
from typing import TYPE_CHECKING, Any, Concatenate, Literal, ParamSpec, TypeVar, cast

import httpx

from ._catalog import CatalogOperations
from ._pools import SyncPools
from ._session import Operation, Page, PagedOperation, Request, Session
from ._writes import CollectionOperations
from .inputs import CollectionSettings

if TYPE_CHECKING:
    from typing_extensions import Self, Unpack

P = ParamSpec("P")
T = TypeVar("T")


class _Driver:
    _pools: SyncPools
    _operations: object

    def _perform(self, step: Request | float) -> httpx.Response | httpx.RequestError | None:
        if not isinstance(step, Request):
            time.sleep(step)
            return None
        try:
            return self._pools.current().request(
                step.method, step.url, headers=step.headers, content=step.content
            )
        except httpx.RequestError as error:
            return error

    def _run(self, operation: Operation[T]) -> T:
        reply = None
        with closing(operation):
            while True:
                try:
                    step = operation.send(reply)
                except StopIteration as stop:
                    return cast(T, stop.value)
                reply = self._perform(step)

    def _iterate(self, operation: PagedOperation[T]) -> Iterator[T]:
        reply = None
        while True:
            try:
                step = operation.send(reply)
            except StopIteration:
                return
            if isinstance(step, Page):
                yield from step.items
            else:
                reply = self._perform(step)


def _method(
    operation: Callable[Concatenate[Any, P], Operation[T]],
) -> Callable[Concatenate[_Driver, P], T]:
    @wraps(operation)
    def method(self: _Driver, /, *args: P.args, **kwargs: P.kwargs) -> T:
        return self._run(operation(self._operations, *args, **kwargs))

    return method


def _iterator(
    operation: Callable[Concatenate[Any, P], PagedOperation[T]],
) -> Callable[Concatenate[_Driver, P], Iterator[T]]:
    @wraps(operation)
    def method(self: _Driver, /, *args: P.args, **kwargs: P.kwargs) -> Iterator[T]:
        return self._iterate(operation(self._operations, *args, **kwargs))

    return method


class Collection(_Driver):
    """The entries of a collection or alias. Get one from `Client.collection`."""

    def __init__(self, client: Client, name: str) -> None:
        self.name = name
        self._pools = client._pools
        self._operations = CollectionOperations(client._operations.session, name)

    def __repr__(self) -> str:
        return f"Collection({self.name!r})"

    info = _method(CollectionOperations.info)
    put = _method(CollectionOperations.put)
    patch = _method(CollectionOperations.patch)
    upsert = _method(CollectionOperations.upsert)
    append = _method(CollectionOperations.append)
    update_where = _method(CollectionOperations.update_where)
    delete = _method(CollectionOperations.delete)
    delete_many = _method(CollectionOperations.delete_many)
    delete_where = _method(CollectionOperations.delete_where)
    delete_namespace = _method(CollectionOperations.delete_namespace)
    get = _method(CollectionOperations.get)
    get_many = _method(CollectionOperations.get_many)
    count = _method(CollectionOperations.count)
    count_by = _method(CollectionOperations.count_by)
    list_entries = _iterator(CollectionOperations.list_entries)
    list_namespaces = _iterator(CollectionOperations.list_namespaces)
    namespace_counts = _iterator(CollectionOperations.namespace_counts)
    export = _iterator(CollectionOperations.export)
    search = _method(CollectionOperations.search)
    search_batch = _method(CollectionOperations.search_batch)
    explain = _method(CollectionOperations.explain)


class Client(_Driver):
    """A client for one cluster. Threads and forked processes can share it.

    `url` is one or more coordinators, as a list or separated by commas. `url` and `ca_file`
    default to `ATOLL_URL` and `ATOLL_CA_FILE`. `api_key` defaults to the content of
    `ATOLL_KEY_FILE`, or else to `ATOLL_KEY`. `timeout` is each attempt's deadline in seconds, at
    most 60, and defaults to the server's. `durability` overrides the collections' setting for this
    client's writes.
    """

    _operations: CatalogOperations

    def __init__(
        self,
        url: str | Sequence[str] | None = None,
        *,
        api_key: str | None = None,
        timeout: float | None = None,
        retries: int = 5,
        ca_file: str | None = None,
        durability: Literal["quorum", "local"] | None = None,
    ) -> None:
        session = Session(url, api_key, timeout, retries, ca_file, durability)
        self._operations = CatalogOperations(session)
        self._pools = SyncPools(session)

    @property
    def session_token(self) -> str | None:
        """The latest session token. Assign it to another client to read this client's writes."""
        return self._operations.session.token

    @session_token.setter
    def session_token(self, token: str | None) -> None:
        self._operations.session.token = token

    def collection(self, name: str) -> Collection:
        """Returns a collection or alias, without checking that it exists."""
        return Collection(self, name)

    def create_collection(
        self, name: str, *, exist_ok: bool = False, **settings: Unpack[CollectionSettings]
    ) -> Collection:
        """Creates a collection. Without `dimensions`, it has no vectors.

        An existing collection is not changed. It raises `ConflictError`, unless `exist_ok` is set
        and the collection has the given settings.
        """
        self._run(self._operations.create_collection(name, exist_ok, settings))
        return self.collection(name)

    list_collections = _method(CatalogOperations.list_collections)
    collection_exists = _method(CatalogOperations.collection_exists)
    update_collection = _method(CatalogOperations.update_collection)
    delete_collection = _method(CatalogOperations.delete_collection)
    list_aliases = _method(CatalogOperations.list_aliases)
    set_alias = _method(CatalogOperations.set_alias)
    delete_alias = _method(CatalogOperations.delete_alias)

    def close(self) -> None:
        """Closes the connections that this process opened."""
        self._pools.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()
