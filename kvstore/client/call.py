"""Describes a unary RPC as a value: method, request and response converter.

An operation (see `operations`) is a function that builds a `Unary` from its arguments. Each client
wraps the operations in blocking or asynchronous methods.
"""

from __future__ import annotations

from collections.abc import Callable
from enum import Enum
from functools import cache
from typing import Any, NamedTuple

from google.protobuf.message_factory import GetMessageClass

__all__ = ("Effect", "Method", "Unary", "as_is", "method_of")


class Effect(Enum):
    """The side effect of a request, which determines whether the client retries it."""

    READ = "read"
    """Has no side effect. Retried whenever another attempt may succeed."""

    REPEATABLE = "repeatable"
    """Changes state, but a duplicate is harmless (such as an extra lease). Retried like a read."""

    WRITE = "write"
    """Retried only if it is certain that the request was not applied."""


class Method(NamedTuple):
    """A gRPC method. It needs no request serializer, because requests serialize themselves."""

    path: str
    response: Any
    """The message class of the response."""


@cache
def method_of(request: Any) -> Method:
    """Returns the method that accepts the request type with the descriptor `request`.

    A unary and a streaming method can share a request type; the first in the .proto file is used.
    """
    return next(
        Method(f"/{service.full_name}/{each.name}", GetMessageClass(each.output_type))
        for service in request.file.services_by_name.values()
        for each in service.methods
        if each.input_type.full_name == request.full_name
    )


def as_is[T](response: T) -> T:
    """Returns the response unchanged; the converter for operations that return raw messages."""
    return response


class Unary[T](NamedTuple):
    """A unary RPC that is ready to be passed to `Client.call`."""

    method: Method
    request: Any
    effect: Effect
    convert: Callable[[Any], T]
    timeout_s: float | None = None
    """The timeout in seconds: None for the client's default, `math.inf` for no timeout."""
    endpoint: str = ""
    """If set, the request is sent once to this endpoint, without failover."""
    default_timeout_s: float = 0.0
    """A lower limit on the client's default timeout, for calls that are known to be slow."""
    waits_s: float = 0.0
    """How long the request instructs the server to wait. This time does not count as a stall."""

    @classmethod
    def of(
        cls,
        request: Any,
        effect: Effect,
        convert: Callable[[Any], T],
        timeout_s: float | None = None,
        endpoint: str = "",
        default_timeout_s: float = 0.0,
        waits_s: float = 0.0,
    ) -> Unary[T]:
        """Creates a call to the gRPC method that accepts `request`."""
        method = method_of(request.DESCRIPTOR)
        return cls(
            method, request, effect, convert, timeout_s, endpoint, default_timeout_s, waits_s
        )

    def repeatable(self) -> Unary[T]:
        """Returns a copy that is marked as safe to retry."""
        return self._replace(effect=Effect.REPEATABLE)
