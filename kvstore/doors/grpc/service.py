"""Base class of gRPC services whose methods work with decoded messages.

Each method is decorated with the name of its RPC. It receives the request message and returns a
response message or encoded bytes. The KV and Lease services bypass this layer and work with bytes,
for speed.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Coroutine
from functools import cache, partial
from inspect import isasyncgenfunction
from typing import Any, ClassVar, TypeVar

from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass

from kvstore.doors.grpc.call import Call, MethodTable
from kvstore.doors.grpc.encoding import encoded
from kvstore.doors.grpc.guard import Guard
from kvstore.doors.grpc.validation import parse, parse_streamed
from kvstore.errors import Code, EtcdError
from kvstore.model.names import Invalid
from kvstore.pb import pool
from kvstore.store.node.node import Node

__all__ = ("Answering", "Service", "answers", "message_types")

Answering = Callable[[Any, Call], Coroutine[Any, Any, Message | bytes]]
"""Takes the request and the call, and returns the response."""
H = TypeVar("H", bound=Callable[..., Any])


def answers(name: str, *, learner: bool = False) -> Callable[[H], H]:
    """Marks a method as the handler of the RPC `name`. If `learner` is true, learners also serve
    it.

    An asynchronous generator handles a server-streaming RPC and yields encoded messages.
    """

    def mark(method: H) -> H:
        vars(method)["rpc"] = name, learner
        return method

    return mark


@cache
def message_types(path: str) -> tuple[type[Message], type[Message]]:
    """Returns the request and response types of an RPC. Their module must already be imported."""
    found = pool.Default().FindMethodByName(path.strip("/").replace("/", "."))
    return GetMessageClass(found.input_type), GetMessageClass(found.output_type)


class Service:
    """A gRPC service of one member."""

    path: ClassVar[str]
    """The path prefix of the service's RPCs."""
    speaker: ClassVar[str] = "kvstore"
    """The prefix of validation error messages."""

    def __init__(self, node: Node, guard: Guard) -> None:
        self._node = node
        self._guard = guard

    def register(self, table: MethodTable) -> None:
        """Registers the service's methods in `table`."""
        for method in vars(type(self)).values():
            name, learner = getattr(method, "rpc", ("", False))
            if name and isasyncgenfunction(method):
                begin = partial(self._begin, message_types(self.path + name)[0], method)
                self._guard.stream(table, self.path + name, begin, learner=learner)
            elif name:
                self._add(table, name, method.__get__(self), learner=learner)

    def _add(
        self, table: MethodTable, name: str, answering: Answering, *, learner: bool = False
    ) -> None:
        """Registers a unary method."""
        answer = partial(self._answer, message_types(self.path + name)[0], answering)
        self._guard.unary(table, self.path + name, answer, learner=learner)

    def _begin(
        self, kind: type[Message], method: Callable[..., AsyncIterator[bytes]], call: Call
    ) -> AsyncIterator[bytes]:
        return method(self, parse_streamed(kind, call.payload), call)

    async def _answer(self, kind: type[Message], answering: Answering, call: Call) -> bytes:
        request = parse(kind, call.payload)
        call.payload = b""  # it may be large or contain a password
        try:
            answer = await answering(request, call)
        except Invalid as error:
            raise EtcdError(Code.INVALID_ARGUMENT, f"{self.speaker}: {error}") from None
        return answer if isinstance(answer, bytes) else encoded(answer, self._header())

    def _header(self) -> bytes:
        """Returns the encoded header to prepend to responses. Most services have none or set the
        field themselves."""
        return b""
