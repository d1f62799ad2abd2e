"""Errors, organized by what the caller can do."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from .results import BatchResult, WriteResult


class AtollError(Exception):
    """A request failed. `problem` is the server's problem document, or empty without one."""

    def __init__(self, message: str, problem: Mapping[str, Any] | None = None) -> None:
        super().__init__(message)
        self.problem = dict(problem or {})
        self.code: str | None = self.problem.get("code")
        self.status: int | None = self.problem.get("status")
        self.request_id: str | None = self.problem.get("request_id")


class EncodingError(TypeError, ValueError):
    """A value cannot be sent. The message names its entry and its member.

    No request failed, so this is not an `AtollError`. It has the bases that `json.dumps` raises.
    """


class InvalidRequestError(AtollError):
    """Change the request. `problem["errors"]` lists the invalid fields."""


class AccessError(AtollError):
    """Use an API key that is valid and covers the request."""


class QuotaExceededError(AtollError):
    """The namespace is full. Delete entries, or raise the collection's `namespace_quota`."""


class NotFoundError(AtollError):
    """The collection, alias or entry does not exist. `code` says which."""


class ConflictError(AtollError):
    """The request contradicts the cluster's state, such as an existing collection or entry."""


class PreconditionError(ConflictError):
    """The entry does not satisfy `if_match` or `if_absent`. Read it again."""


class UnavailableError(AtollError):
    """A transient failure outlasted the retries. The request had no effect. Retry later."""


class ServerError(AtollError):
    """The coordinator or its embedder failed. Give the operator the `request_id`."""


class OutcomeUnknownError(AtollError):
    """The write may have been applied. Repeat the call with this error's `idempotency_key`."""

    idempotency_key: str | None = None


class BatchError(AtollError):
    """Some entries of a batch failed. The others in `result` were written.

    `result.results` is in input order. If it is shorter than the input, a request failed as a
    whole, and the remaining entries were not sent.
    """

    result: BatchResult

    @property
    def failed(self) -> list[WriteResult]:
        """The entries that failed, each with its `error`."""
        return [item for item in self.result.results if item.error]


_ERRORS_BY_STATUS: dict[int, type[AtollError]] = {
    401: AccessError,
    403: AccessError,
    404: NotFoundError,
    409: ConflictError,
    412: PreconditionError,
}


def error_from_problem(problem: Mapping[str, Any]) -> AtollError:
    """Returns the error for a problem document."""
    status = problem["status"]
    if problem.get("retryable"):
        kind: type[AtollError] = UnavailableError
    elif problem.get("code") == "quota-exceeded":
        kind = QuotaExceededError
    else:
        kind = _ERRORS_BY_STATUS.get(status, InvalidRequestError if status < 500 else ServerError)
    message = f"{problem.get('code') or status}: {problem.get('detail')}"
    for field in problem.get("errors") or []:
        if field["detail"] not in message:
            message += f"; {field['detail']}"
        if field["pointer"]:
            message += f" (at {field['pointer']})"
    return kind(message, problem)
