"""Retries, failover and headers, through a proxy that loses or replaces responses."""

import socket
import time
from collections.abc import Iterator
from pathlib import Path

import httpx
import pytest

import atoll

from .support import Connect, Fault, Proxy


def drop(_: httpx.Response) -> None:
    return None


def problem(status: int, code: str) -> dict[str, object]:
    return {"status": status, "code": code, "detail": "injected", "retryable": status in (429, 504)}


def reject(status: int, code: str, retry_after: str = "0") -> Fault:
    return lambda _: httpx.Response(
        status, json=problem(status, code), headers={"Retry-After": retry_after}
    )


def fail_entry(index: int) -> Fault:
    def fault(response: httpx.Response) -> httpx.Response:
        body = response.json()
        body["results"][index].update(
            status="failed", problem=problem(504, "write-outcome-unknown")
        )
        return httpx.Response(207, json=body)

    return fault


@pytest.fixture
def dead_url() -> Iterator[str]:
    # A bound port without a listener refuses connections, and no other process can take it.
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        yield f"http://127.0.0.1:{reserved.getsockname()[1]}"


def test_write_with_lost_response_is_applied_once(
    connect: Connect, proxy: Proxy, shared_collection: str, namespace: str
) -> None:
    notes = connect(proxy.url).collection(shared_collection)
    proxy.faults.append(drop)
    result = notes.put(namespace, "a", vector=None, if_absent=True)
    assert (result.status, result.version, len(proxy.requests)) == ("created", 1, 2)
    proxy.faults.append(drop)
    batch = notes.upsert([{"key": "b", "vector": None}], namespace=namespace, mode="insert_only")
    assert batch.results[0].status == "created"
    proxy.faults.append(drop)
    assert notes.delete(namespace, "a")
    proxy.faults.append(drop)
    assert notes.delete_where(namespace, atoll.Field("key") == "b") == 1


def test_incomplete_delete_continues_without_using_up_retries(
    connect: Connect, proxy: Proxy, shared_collection: str, namespace: str
) -> None:
    notes = connect(proxy.url, retries=0).collection(shared_collection)
    notes.put(namespace, "a", vector=None)
    incomplete = {**problem(504, "delete-incomplete"), "deleted": 1000}
    proxy.faults += [lambda _: httpx.Response(504, json=incomplete)] * 3
    reported: list[int] = []
    assert notes.delete_namespace(namespace, progress=reported.append) == 3001
    assert reported == [1000, 1000, 1000, 1]


def test_incomplete_delete_by_filter_resumes_after_the_reported_key(
    connect: Connect, proxy: Proxy, shared_collection: str, namespace: str
) -> None:
    notes = connect(proxy.url, retries=0).collection(shared_collection)
    incomplete = {**problem(504, "delete-incomplete"), "deleted": 0, "resume_after": "0.a &"}
    proxy.faults.append(lambda _: httpx.Response(504, json=incomplete))
    notes.delete_where(namespace, {"must": [{"field": "tags", "any": ["old"]}]})
    queries = [dict(request.url.params) for request in proxy.requests[-2:]]
    assert queries == [{}, {"resume_after": "0.a &"}]


def test_unknown_outcome_is_resolved_with_its_key(
    connect: Connect, proxy: Proxy, shared_collection: str, namespace: str
) -> None:
    notes = connect(proxy.url, retries=1).collection(shared_collection)
    proxy.faults += [drop, reject(429, "overloaded")]
    with pytest.raises(atoll.OutcomeUnknownError) as caught:
        notes.put(namespace, "a", vector=None)
    key = caught.value.idempotency_key
    assert notes.put(namespace, "a", vector=None, idempotency_key=key).status == "created"


def test_transient_entry_failures_are_retried(
    connect: Connect, proxy: Proxy, shared_collection: str, namespace: str
) -> None:
    notes = connect(proxy.url, retries=1).collection(shared_collection)
    entries = [{"namespace": namespace, "key": key, "vector": None} for key in "ab"]
    proxy.faults += [fail_entry(0), fail_entry(1)]
    assert [item.status for item in notes.upsert(entries).results] == ["created", "created"]
    proxy.faults += [fail_entry(0), drop]
    with pytest.raises(atoll.BatchError) as caught:
        notes.upsert(entries)
    assert [(f.key, type(f.error)) for f in caught.value.failed] == [
        ("a", atoll.OutcomeUnknownError)
    ]


def test_collection_that_appears_meanwhile_keeps_its_settings(
    connect: Connect, proxy: Proxy, collection_name: str
) -> None:
    client = connect(proxy.url)
    client.create_collection(collection_name, dimensions=2, ttl_seconds=3600)

    proxy.faults.append(reject(404, "collection-not-found"))
    collection = client.create_collection(collection_name, dimensions=2, exist_ok=True)

    assert collection.info().ttl_seconds == 3600


def test_client_fails_over_from_a_dead_url(
    connect: Connect, atoll_url: str, dead_url: str, shared_collection: str, namespace: str
) -> None:
    notes = connect([dead_url, atoll_url], retries=0).collection(shared_collection)
    assert notes.put(namespace, "a", vector=None).status == "created"
    with pytest.raises(atoll.UnavailableError, match=dead_url):
        connect(dead_url, retries=1).collection(shared_collection).delete(namespace, "a")


def test_client_stays_with_the_coordinator_that_responds(
    connect: Connect, atoll_url: str, proxy: Proxy
) -> None:
    client = connect([proxy.url, atoll_url])
    proxy.faults.append(lambda _: httpx.Response(502, text="<html>Bad Gateway</html>"))
    client.list_aliases()
    client.list_aliases()
    assert len(proxy.requests) == 1


def test_only_transient_failures_are_retried(proxy: Proxy, monkeypatch: pytest.MonkeyPatch) -> None:
    delays: list[float] = []
    monkeypatch.setattr(time, "sleep", delays.append)
    proxy.faults += [
        reject(429, "overloaded", "7"),
        reject(500, "internal"),
        reject(403, "forbidden"),
    ]
    with atoll.Client(proxy.url) as client:
        with pytest.raises(atoll.ServerError):
            client.list_aliases()
        with pytest.raises(atoll.AccessError):
            client.list_aliases()
    assert len(proxy.requests) == 3
    assert len(delays) == 1 and delays[0] >= 7


def test_requests_carry_the_token_key_and_deadline(
    connect: Connect,
    proxy: Proxy,
    shared_collection: str,
    namespace: str,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("ATOLL_URL", proxy.url)
    client = connect(timeout=45)
    notes = client.collection(shared_collection)
    notes.put(namespace, "a", vector=None)
    notes.get(namespace, "a")
    assert proxy.requests[-1].headers["X-Session-Token"] == client.session_token
    assert proxy.requests[-1].headers["X-Timeout-Ms"] == "45000"
    monkeypatch.setenv("ATOLL_KEY", "atoll_secret\n")
    proxy.faults.append(reject(401, "unauthenticated"))
    with pytest.raises(atoll.AccessError):
        connect().list_aliases()
    assert proxy.requests[-1].headers["Authorization"] == "Bearer atoll_secret"


def test_read_keeps_the_token_of_a_concurrent_write(
    connect: Connect, proxy: Proxy, shared_collection: str, namespace: str
) -> None:
    client = connect(proxy.url)
    notes = client.collection(shared_collection)
    notes.put(namespace, "n1", "tea", vector=[1, 0, 0])

    def finish_write_first(response: httpx.Response) -> httpx.Response:
        getattr(client, "_target", client).session_token = "of-the-write"
        response.headers["X-Session-Token"] = "of-the-read"
        return response

    proxy.faults.append(finish_write_first)
    notes.get(namespace, "n1")

    assert client.session_token == "of-the-write"


def test_key_file_takes_precedence_over_the_variable(
    connect: Connect, proxy: Proxy, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("ATOLL_KEY", "atoll_variable")
    monkeypatch.setenv("ATOLL_KEY_FILE", str(tmp_path / "key"))
    with pytest.raises(FileNotFoundError, match="ATOLL_KEY_FILE"):
        connect(proxy.url)

    (tmp_path / "key").write_text("atoll_file\n")
    for argument, expected in [(None, "atoll_file"), ("atoll_argument", "atoll_argument")]:
        proxy.faults.append(reject(401, "unauthenticated"))
        with pytest.raises(atoll.AccessError):
            connect(proxy.url, api_key=argument).list_aliases()
        assert proxy.requests[-1].headers["Authorization"] == f"Bearer {expected}"
