"""Retries, failover and the session token, without I/O.

An operation is a generator. It yields a `Request` to send or a number of seconds to sleep. The
driver (`_sync.py` or `_async.py`) resumes it with the response or with httpx's error.
"""

from __future__ import annotations

import os
import random
import ssl
import uuid
from collections.abc import Generator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Generic, TypeVar

import httpx

from ._wire import encode_json
from .errors import (
    AtollError,
    OutcomeUnknownError,
    ServerError,
    UnavailableError,
    error_from_problem,
)

T = TypeVar("T")

DEFAULT_URL = "http://127.0.0.1:7700"
CONNECT_TIMEOUT_SECONDS = 5.0
# The longest default deadline, plus the longest time spent embedding.
MAX_DEADLINE_SECONDS = 120.0
# Time for the server's own timeout response to arrive.
DEADLINE_MARGIN_SECONDS = 5.0
FIRST_RETRY_DELAY_SECONDS = 0.2
MAX_RETRY_DELAY_SECONDS = 5.0
MAX_RETRY_AFTER_SECONDS = 60.0

# The request made progress, so its caller sends it again at once and uses up no retry.
DELETE_INCOMPLETE = "delete-incomplete"
# Transient failures after which a write may have been applied, at least on some shards.
_AMBIGUOUS_CODES = ("write-outcome-unknown", "shard-unavailable")
# Rejections which prove that no earlier attempt was applied.
_CONCLUSIVE_CODES = ("version-mismatch", "entry-not-found", "already-exists", "validation-failed")
_UNSENT_ERRORS = (httpx.ConnectError, httpx.ConnectTimeout, httpx.PoolTimeout)


@dataclass(frozen=True)
class Request:
    method: str
    url: str
    headers: dict[str, str]
    content: bytes | None


@dataclass(frozen=True)
class Page(Generic[T]):
    """Items for the caller of a paged operation."""

    items: list[T]


Operation = Generator[Request | float, Any, T]
PagedOperation = Generator[Request | float | Page[T], Any, None]


class Session:
    """A client's configuration, current coordinator and session token."""

    def __init__(
        self,
        url: str | Sequence[str] | None,
        api_key: str | None,
        timeout: float | None,
        retries: int,
        ca_file: str | None,
        durability: str | None,
    ) -> None:
        if url is None:
            url = os.environ.get("ATOLL_URL") or DEFAULT_URL
        urls = url.split(",") if isinstance(url, str) else url
        self._urls = [item.strip().rstrip("/") for item in urls]
        if not self._urls or not all(u.startswith(("http://", "https://")) for u in self._urls):
            raise ValueError(f"expected URLs that start with http:// or https://, got {url!r}")
        if retries < 0:
            raise ValueError("`retries` must not be negative")
        self._current = 0
        self._retries = retries
        self.token: str | None = None

        headers = {}
        if api_key := (_default_api_key() if api_key is None else api_key).strip():
            # httpx would quote an invalid header, and so the key, in its error.
            if not (api_key.isascii() and api_key.isprintable()):
                raise ValueError("the API key contains invalid characters")
            headers["Authorization"] = f"Bearer {api_key}"
        if timeout is not None:
            headers["X-Timeout-Ms"] = str(round(timeout * 1000))
        if durability is not None:
            headers["X-Durability"] = durability
        self._headers = headers
        self._read_timeout_seconds = (timeout or MAX_DEADLINE_SECONDS) + DEADLINE_MARGIN_SECONDS

        ca_file = ca_file or os.environ.get("ATOLL_CA_FILE")
        self._ca_file = os.path.abspath(ca_file) if ca_file else None
        # Reports an unreadable CA file before the first request.
        self.http_options()

    def http_options(self) -> dict[str, Any]:
        """Returns the arguments for a new httpx client."""
        return {
            "headers": self._headers,
            "timeout": httpx.Timeout(self._read_timeout_seconds, connect=CONNECT_TIMEOUT_SECONDS),
            "verify": ssl.create_default_context(cafile=self._ca_file) if self._ca_file else True,
        }

    def request(
        self,
        method: str,
        path: str,
        body: object = None,
        *,
        headers: Mapping[str, str] | None = None,
        write_key: str | None = None,
        part: int | None = None,
        is_change: bool = False,
    ) -> Operation[Any]:
        """Sends a request until it succeeds or the retries run out, and returns its JSON.

        The request must be safe to repeat: a read, a write with an idempotency key (`write_key`),
        or an idempotent change of the catalog (`is_change`). `part` numbers the requests of a call
        that share a key. In a partly failed batch, each failed result gets an `error`.
        """
        content = body if body is None or isinstance(body, bytes) else encode_json(body)
        headers = dict(headers or {})
        if content is not None:
            headers["Content-Type"] = "application/json"
        if write_key is not None:
            headers["Idempotency-Key"] = write_key if part is None else f"{write_key}:{part}"
        is_write = is_change or write_key is not None
        may_be_applied = False
        batch: Any = None

        def final_error(error: AtollError) -> AtollError:
            if not (is_write and may_be_applied) or error.code in _CONCLUSIVE_CODES:
                return error
            unknown = OutcomeUnknownError(
                f"the write may have been applied: {error}", error.problem
            )
            unknown.idempotency_key, unknown.__cause__ = write_key, error
            return unknown

        # Every coordinator gets an attempt, even without retries.
        attempts = self._retries + len(self._urls)
        for attempt in range(attempts):
            index, token = self._current, self.token
            sent_headers = {**headers, "X-Session-Token": token} if token else headers
            reply = yield Request(method, self._urls[index] + path, sent_headers, content)
            retry_after = 0.0
            if isinstance(reply, httpx.RequestError):
                error: AtollError = UnavailableError(
                    f"no response from {self._urls[index]}: {reply!r}"
                )
                error.__cause__ = reply
                may_be_applied |= not isinstance(reply, _UNSENT_ERRORS)
            else:
                # Only a write's new token may replace that of a write that finished meanwhile.
                is_new = reply.headers.get("X-Session-Token", token) != token
                if is_new and (is_write or self.token == token):
                    self.token = reply.headers["X-Session-Token"]
                retry_after = _retry_after_seconds(reply)
                document = _parse_object(reply)
                if reply.is_success and document is not None:
                    if reply.status_code != 207:
                        return document
                    batch = _merge_batches(batch, document)
                    problems = [item["problem"] for item in batch["results"] if item["problem"]]
                    may_be_applied |= any(p["code"] in _AMBIGUOUS_CODES for p in problems)
                    transient = [problem for problem in problems if problem["retryable"]]
                    if not transient:
                        break
                    # Shards that have committed replay their outcome for the same key and body.
                    error = error_from_problem(transient[0])
                elif document is not None and {"code", "status", "retryable"} <= document.keys():
                    error = error_from_problem(document)
                    if error.code == DELETE_INCOMPLETE:
                        raise error
                    may_be_applied |= error.code in _AMBIGUOUS_CODES
                else:
                    error = _foreign_error(reply)
                    may_be_applied |= not reply.is_client_error
            if not isinstance(error, UnavailableError) or attempt + 1 == attempts:
                if batch is None:
                    raise final_error(error)
                break
            self._current = (index + 1) % len(self._urls)
            retry = attempt + 1 - len(self._urls)
            backoff = min(FIRST_RETRY_DELAY_SECONDS * 2 ** min(retry, 16), MAX_RETRY_DELAY_SECONDS)
            yield retry_after + (backoff * random.uniform(0.5, 1) if retry >= 0 else 0.0)

        for item in batch["results"]:
            if item["problem"]:
                item["error"] = final_error(error_from_problem(item["problem"]))
        return batch


def _default_api_key() -> str:
    """Returns the environment's API key, or an empty string. The file wins, as in the CLI."""
    file = os.environ.get("ATOLL_KEY_FILE")
    if not file:
        return os.environ.get("ATOLL_KEY", "")

    try:
        return Path(file).read_text(encoding="utf-8", errors="replace")
    except OSError as error:
        raise OSError(
            error.errno, f"failed to read ATOLL_KEY_FILE: {error.strerror}", file
        ) from None


def key_or_new(idempotency_key: str | None) -> str:
    return idempotency_key or uuid.uuid4().hex


def _parse_object(response: httpx.Response) -> dict[str, Any] | None:
    try:
        document = response.json()
    except ValueError:
        return None
    return document if isinstance(document, dict) else None


def _foreign_error(response: httpx.Response) -> AtollError:
    """Returns the error for a response that is not Atoll's, such as a proxy's error page."""
    status = response.status_code
    kind = UnavailableError if status in (429, 502, 503, 504) else ServerError
    return kind(
        f"unexpected response with status {status}: {response.text[:200]!r}", {"status": status}
    )


def _retry_after_seconds(response: httpx.Response) -> float:
    text = response.headers.get("Retry-After", "")
    return min(float(text), MAX_RETRY_AFTER_SECONDS) if text.isdecimal() else 0.0


def _merge_batches(earlier: Any, later: dict[str, Any]) -> dict[str, Any]:
    """Combines 2 responses to one batch. An entry that was written once stays written."""
    if earlier is None:
        return later
    pairs = zip(earlier["results"], later["results"], strict=True)
    return {"results": [new if old["problem"] else old for old, new in pairs]}
