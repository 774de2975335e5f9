"""Lets the code that serves an HTTP request add details to its audit event.

The HTTP server records the event when the request ends. If the audit log is disabled, or outside
an HTTP request, these functions do nothing.
"""

from __future__ import annotations

from contextvars import ContextVar
from typing import Any, Final

from kvstore.errors import EtcdError


class AuditedRequest:
    """What is known about an HTTP request in progress."""

    def __init__(self, api: str, peer: str, operation: str, kind: str | None) -> None:
        self.api = api
        self.peer = peer
        self.operation = operation
        self.kind = kind
        """The kind of event, or None to record the request only if it is denied."""
        self.fields: dict[str, Any] = {}
        self.body: object = None
        """The parsed body, from which the audit rules select fields."""
        self.changes: dict[tuple[tuple[str, Any], ...], None] = {}
        """The distinct keys and instances that the request tries to change."""
        self.error: EtcdError | None = None
        self.recorded = False
        """Whether an in-process RPC has already recorded the request's outcome."""
        self.finished = False
        """Whether the request has ended. Tasks that it started still inherit this object."""


CURRENT: Final[ContextVar[AuditedRequest | None]] = ContextVar("AUDITED_REQUEST", default=None)


def note(**fields: Any) -> None:
    """Adds fields to the event. Pass only names, never values or credentials."""
    if (request := CURRENT.get()) is not None:
        request.fields.update(fields)


def note_body[T](body: T) -> T:
    """Offers the parsed body to the audit rules, and returns it."""
    if (request := CURRENT.get()) is not None and not request.finished:
        request.body = body
    return body


def note_change(**fields: Any) -> None:
    """Adds one of possibly several targets to the event. Empty fields are omitted."""
    if (request := CURRENT.get()) is not None and not request.finished:
        change = tuple(each for each in fields.items() if each[1])
        request.changes.pop(change, None)  # the last change to a key must be listed last
        request.changes[change] = None


def note_kind(kind: str | None) -> None:
    """Overrides the kind that the HTTP method implies. None is for reads and heartbeats."""
    if (request := CURRENT.get()) is not None:
        request.kind = kind


def note_api(api: str) -> None:
    """Names the API, if it shares a port with others."""
    if (request := CURRENT.get()) is not None:
        request.api = api


def note_retry() -> None:
    """Discards the outcome of an attempt that was denied, because the request is handled again."""
    if (request := CURRENT.get()) is not None:
        request.error, request.recorded = None, False


def note_error(error: EtcdError) -> None:
    """Reports the error behind the response, which says more than the HTTP status."""
    if (request := CURRENT.get()) is not None:
        request.error = error
