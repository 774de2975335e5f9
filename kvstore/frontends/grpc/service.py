"""Base class of gRPC services whose methods work with decoded messages.

Each method is decorated with the name of its RPC. It receives the request message and returns a
response message or encoded bytes. The KV and Lease services bypass this layer and work with bytes,
for speed.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from functools import cache, partial
from inspect import isasyncgenfunction
from typing import Any, ClassVar, Final, NamedTuple

from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass

from kvstore.base.protobuf_wire import read_varint
from kvstore.errors import Code, EtcdError, UnparsedRequestError
from kvstore.frontends.grpc.call import Call, MethodTable
from kvstore.frontends.grpc.encoding import serialize
from kvstore.frontends.grpc.interceptors import Interceptors
from kvstore.frontends.grpc.limits import SMALL_REQUEST_BYTES
from kvstore.frontends.grpc.validation import parse, parse_streamed
from kvstore.model.names import ValidationError
from kvstore.pb import pool
from kvstore.store.member.member import Member

RpcHandler = Callable[[Any, Call], Coroutine[Any, Any, Message | bytes]]
"""Takes the request and the call, and returns the response."""

_VARINT: Final = 0
_BYTES: Final = 2
_FIELDS_PER_SLICE: Final = 2_000


def rpc[H: Callable[..., Any]](name: str, *, learner: bool = False) -> Callable[[H], H]:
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
    descriptor = pool.Default().FindMethodByName(path.strip("/").replace("/", "."))
    return GetMessageClass(descriptor.input_type), GetMessageClass(descriptor.output_type)


class LargeRequest(NamedTuple):
    """A unary RPC whose requests may be larger than those of the others."""

    name: str
    size_factor: int
    """The multiple of the usual limit."""
    fields_max: int
    """A request with more fields at its top level is rejected unparsed, because millions of empty
    ones would take thirty times their size."""


class RpcService:
    """The definition of a gRPC service: its path and its `@rpc` methods."""

    path: ClassVar[str]
    """The path prefix of the service's RPCs."""
    error_prefix: ClassVar[str] = "kvstore"
    """The prefix of validation error messages."""
    small_requests: ClassVar[tuple[str, ...]] = ()
    """The unary request types that are rejected unparsed above `SMALL_REQUEST_BYTES`."""
    large_requests: ClassVar[tuple[LargeRequest, ...]] = ()
    waiting: ClassVar[tuple[str, ...]] = ()
    """The unary RPCs that can wait by design, and so never count as slow."""


class GrpcService(RpcService):
    """A gRPC service of one member. The core's services are subclasses."""

    def __init__(
        self, member: Member, interceptors: Interceptors, definition: RpcService | None = None
    ) -> None:
        """`definition` is an extension's service, which has no access to the member."""
        self._member = member
        self._interceptors = interceptors
        self._definition = definition or self

    def register(self, table: MethodTable) -> None:
        """Registers the service's methods in `table`."""
        definition = self._definition
        table.waiting.update(definition.path + name for name in definition.waiting)
        for method in vars(type(definition)).values():
            name, learner = getattr(method, "rpc", ("", False))
            if name and isasyncgenfunction(method):
                path = definition.path + name
                start = partial(self._start_stream, message_types(path)[0], method)
                self._interceptors.stream(table, path, start, learner=learner)
            elif name:
                self._add(table, name, method.__get__(definition), learner=learner)

    def _add(
        self, table: MethodTable, name: str, handler: RpcHandler, *, learner: bool = False
    ) -> None:
        """Registers a unary method."""
        path = self._definition.path + name
        unary = partial(self._run_unary, message_types(path)[0], handler)
        large = next((each for each in self._definition.large_requests if each.name == name), None)
        if large is not None:
            unary = partial(self._run_large, large, unary)
        self._interceptors.unary(table, path, unary, learner=learner)
        if large is not None and (method := table.get(path)) is not None:
            method.size_factor = large.size_factor

    async def _run_large(
        self, large: LargeRequest, run: Callable[[Call], Awaitable[bytes]], call: Call
    ) -> bytes:
        if len(call.payload) > SMALL_REQUEST_BYTES and await _exceeds(
            call.payload, large.fields_max
        ):
            raise UnparsedRequestError(
                Code.INVALID_ARGUMENT,
                f"{self._definition.error_prefix}: request is too large: it has more than "
                f"{large.fields_max} fields; split it into several",
            )
        return await run(call)

    def _start_stream(
        self, kind: type[Message], method: Callable[..., AsyncIterator[bytes]], call: Call
    ) -> AsyncIterator[bytes]:
        request = parse_streamed(kind, call.payload)
        call.payload = b""  # The account covers one copy.
        return method(self._definition, request, call)

    async def _run_unary(self, kind: type[Message], handler: RpcHandler, call: Call) -> bytes:
        definition = self._definition
        if len(call.payload) > SMALL_REQUEST_BYTES and kind.__name__ in definition.small_requests:
            raise UnparsedRequestError(
                Code.INVALID_ARGUMENT,
                f"{definition.error_prefix}: request is too large: {len(call.payload)} bytes "
                f"(limit {SMALL_REQUEST_BYTES})",
            )
        request = parse(kind, call.payload)
        call.payload = b""  # it may be large or contain a password
        try:
            response = await self._member.users.retry_denied(partial(handler, request, call))
        except ValidationError as error:
            raise EtcdError(Code.INVALID_ARGUMENT, f"{definition.error_prefix}: {error}") from None
        return response if isinstance(response, bytes) else serialize(response, self._header())

    def _header(self) -> bytes:
        """Returns the encoded header to prepend to responses. Most services have none or set the
        field themselves."""
        return b""


async def _exceeds(payload: bytes, fields_max: int) -> bool:
    """Returns whether a message has more than `fields_max` fields. It must have only those of
    integers, bytes and messages."""
    offset, end = 0, len(payload)
    for count in range(1, fields_max + 1):
        tag, offset = read_varint(payload, offset, end)
        if tag & 7 not in (_VARINT, _BYTES):
            raise EtcdError(Code.INTERNAL, f"grpc: error unmarshalling request: unknown tag {tag}")
        value, offset = read_varint(payload, offset, end)
        offset += value if tag & 7 == _BYTES else 0
        if offset >= end:
            return False
        if count % _FIELDS_PER_SLICE == 0:
            await asyncio.sleep(0)
    return True
