"""Classifies the exceptions of calls to instances, for retries and outlier detection.

Exceptions from the standard library and gRPC are recognized, as are those of HTTP libraries that
chain the underlying OS error. For other libraries, pass a custom `judge=` to the resolver.
"""

from __future__ import annotations

import errno
import http.client
import re
import socket
import sys
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from enum import Enum
from typing import Any

import grpc

from kvstore.client.errors import ConnectError, UnavailableError, from_status
from kvstore.client.registry.errors import (
    BulkheadFullError,
    CircuitOpenError,
    NoInstanceError,
    RateLimitedError,
)
from kvstore.client.registry.values import Instance
from kvstore.errors import Code

__all__ = (
    "UNAVAILABLE_STATUSES",
    "ClassifiedError",
    "Failure",
    "ignore_handled_exception",
    "is_from_other_request",
    "judge",
    "may_follow_redirect",
    "status_of",
    "timed_out",
)


class Failure(Enum):
    """The cause of a failed call, which determines whether it can be retried."""

    NOT_SENT = "not sent"
    """No connection was made, so any request is safe to retry."""

    INSTANCE = "instance"
    """The instance failed and may have executed the request. Retry only idempotent requests."""

    CALLER = "caller"
    """The request was rejected or the caller has a bug. Another instance would fail the same
    way."""


class ClassifiedError(Exception):
    """A failed attempt whose cause is already known. `judge` returns its `failure`.

    `status` is the HTTP status of the response, if there was one.
    """

    def __init__(self, message: str, failure: Failure, status: int | None = None) -> None:
        super().__init__(message)
        self.failure = failure
        self.status = status


UNAVAILABLE_STATUSES = frozenset({502, 503, 504})
"""The HTTP statuses that say more about the instance than about the request."""


_UNREACHABLE = frozenset({errno.EHOSTUNREACH, errno.ENETUNREACH, errno.EHOSTDOWN, errno.ENETDOWN})
"""An established connection that times out reports these too, so the request may have been sent."""
_INSTANCE_CODES = frozenset(
    {Code.UNAVAILABLE, Code.DEADLINE_EXCEEDED, Code.INTERNAL, Code.UNKNOWN, Code.DATA_LOSS}
)
_REJECTED_LOCALLY = (NoInstanceError, CircuitOpenError, BulkheadFullError, RateLimitedError)
_NEVER_CALLED = (*_REJECTED_LOCALLY, ConnectError, socket.gaierror)
_REDIRECTING_PACKAGES = frozenset({"aiohttp", "httpx", "requests", "urllib", "urllib3"})
_INTERRUPTED = (
    ConnectionError,
    TimeoutError,
    http.client.HTTPException,
    EOFError,
    UnavailableError,
)
_GRPC_CONNECTION_LOST = re.compile(
    "failed to connect|socket closed|connection reset|broken pipe|recvmsg|sendmsg|stream removed"
    "|end of tcp stream|goaway|ping timeout",
    re.IGNORECASE,
)
"""gRPC uses UNAVAILABLE both for these errors of its own and for a server's response."""
_CHAIN_MAX = 8
_handled: ContextVar[BaseException | None] = ContextVar("kvstore_handled", default=None)
_nested_errors: ContextVar[deque[Exception]] = ContextVar("kvstore_nested_errors")
"""The latest errors of calls that the current call's callback has made."""


@contextmanager
def ignore_handled_exception() -> Iterator[None]:
    """Hides from `judge` the exception that is being handled when the block is entered.

    A call made in an `except` block has that exception as the context of its own. If that was a
    refused connection, a request that was sent would look safe to retry. So would one whose
    callback fails in a nested call, so the block's own exception is recorded for an enclosing call.
    """
    outer_errors = _nested_errors.get(deque())
    nested_token = _nested_errors.set(deque(maxlen=_CHAIN_MAX))
    token = _handled.set(sys.exception())
    try:
        yield
    except Exception as error:
        outer_errors.append(error)
        raise
    finally:
        _nested_errors.reset(nested_token)
        _handled.reset(token)


def judge(error: BaseException) -> Failure:
    """Classifies an exception raised by a call to an instance.

    Args:
        error: The exception.

    Returns:
        The cause of the failure. Unrecognized exceptions are `Failure.CALLER`.
    """
    if isinstance(error, ClassifiedError):
        return error.failure
    if isinstance(error, grpc.RpcError) and hasattr(error, "code"):
        return _of_grpc(error)
    status = _http_status(error)
    if status is not None:
        return Failure.INSTANCE if status >= 500 else Failure.CALLER
    failure = Failure.CALLER
    for each in _chain(error):
        if isinstance(each, _NEVER_CALLED):
            return Failure.NOT_SENT
        if isinstance(each, OSError) and each.errno == errno.ECONNREFUSED:
            return Failure.NOT_SENT
        if isinstance(each, OSError) and each.errno in _UNREACHABLE:
            return Failure.INSTANCE
        if isinstance(each, _INTERRUPTED):
            failure = Failure.INSTANCE
    return failure


def is_from_other_request(error: BaseException, instance: Instance) -> bool:
    """Returns whether a failure to send belongs to a nested call.

    The request to `instance` may then have been executed.
    """
    if isinstance(error, ClassifiedError):
        return False
    ports = {str(port) for port in (instance.port, *instance.ports.values())}
    for each in _chain(error):
        if isinstance(each, _REJECTED_LOCALLY) or each in _nested_errors.get(()):
            return True
        if isinstance(each, ConnectError) and each.endpoint:  # raised by a kvstore client
            return each.endpoint.rpartition(":")[2] not in ports
    return False


def may_follow_redirect(error: BaseException) -> bool:
    """Returns whether an HTTP library may have failed to connect after an instance's redirect.

    Their exceptions do not tell, and the address is no evidence, because a redirect can lead to the
    same instance. The transports in `kvstore.integrations` see each redirect as a new request.
    """
    if isinstance(error, ClassifiedError | ConnectError):
        return False
    packages = (type(each).__module__.partition(".")[0] for each in _chain(error))
    return not _REDIRECTING_PACKAGES.isdisjoint(packages)


def status_of(error: Any) -> int | None:
    """Returns the HTTP status, or its equivalent, of the response behind an instance's failure.

    Returns None if the instance did not respond.
    """
    if not (isinstance(error, grpc.RpcError) and hasattr(error, "code")):
        return _http_status(error)
    if error.code() is grpc.StatusCode.UNAVAILABLE:
        lost = _GRPC_CONNECTION_LOST.search(error.details() or "") and not _is_from_server(error)
        return None if lost else 503
    return None if timed_out(error) else 500


def timed_out(error: Any) -> bool:
    """Returns whether an instance's failure is a timeout."""
    if isinstance(error, grpc.RpcError) and hasattr(error, "code"):
        return error.code() is grpc.StatusCode.DEADLINE_EXCEEDED
    return any(isinstance(each, TimeoutError) for each in _chain(error))


def _of_grpc(error: Any) -> Failure:
    code = error.code()
    if code is None:
        return Failure.CALLER
    number = code.value[0]
    mapped = from_status(number, error.details() or "", write=True)
    if isinstance(mapped, ConnectError) and not _is_from_server(error):
        return Failure.NOT_SENT
    return Failure.INSTANCE if Code(number) in _INSTANCE_CODES else Failure.CALLER


def _is_from_server(error: Any) -> bool:
    """Returns whether a service channel found that a server passed on this connection error."""
    return bool(getattr(error, "_kvstore_from_server", False))


def _http_status(error: BaseException) -> int | None:
    """Returns the HTTP status code carried by a library's exception, if any."""
    for holder, name in (
        (error, "code"),  # urllib
        (error, "status"),  # aiohttp
        (getattr(error, "response", None), "status_code"),  # requests, httpx
    ):
        status = getattr(holder, name, None)
        if isinstance(status, int) and 100 <= status < 600:
            return status
    return None


def _chain(error: BaseException) -> Iterator[BaseException]:
    """Yields the exception and the exceptions that it wraps."""
    pending: list[Any] = [error]
    handled = _handled.get()
    for _ in range(_CHAIN_MAX):
        if not pending:
            return
        each = pending.pop()
        if isinstance(each, BaseException):
            yield each
            inner = each.__cause__ or (None if each.__suppress_context__ else each.__context__)
            pending += [inner, getattr(each, "reason", None), *each.args[:1]]
            pending = [
                one for one in pending if isinstance(one, BaseException) and one is not handled
            ]
