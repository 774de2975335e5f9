"""Routes a request to the right kind of stream based on its headers."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from kvstore.frontends.grpc.call import BidiMethod, Method, MethodTable, UnaryMethod
from kvstore.frontends.grpc.http2.connection import Connection
from kvstore.frontends.grpc.http2.deadlines import Deadlines
from kvstore.frontends.grpc.http2.http1_bridge import Http1BridgeStream
from kvstore.frontends.grpc.http2.output import Stream
from kvstore.frontends.grpc.http2.requests import Request, RequestReader
from kvstore.frontends.grpc.http2.sessions import BidiCall
from kvstore.frontends.grpc.http2.single_request import CallContext, StreamCall, UnaryCall


class Dispatcher:
    """Opens streams for all connections of a server, using one method table.

    `http1` is the protocol factory for non-gRPC requests. If it is None, they are rejected.
    """

    def __init__(
        self,
        table: MethodTable,
        max_message_bytes: int,
        deadlines: Deadlines,
        http1: Callable[[], Any] | None = None,
    ) -> None:
        self._http1 = http1
        self._context = CallContext(table, max_message_bytes, deadlines)
        services = {method.service for method in table}
        self.read_request = RequestReader(table.get, services.__contains__, http1 is not None).read

    def open(
        self, connection: Connection, stream_id: int, request: Request, timeout_s: float | None
    ) -> Stream:
        """Creates the stream that serves `request`."""
        kind = type(request.method)
        if kind is UnaryMethod:
            return UnaryCall(self._context, connection, stream_id, request, timeout_s)
        if kind is BidiMethod:
            return BidiCall(self._context, connection, stream_id, request, timeout_s)
        if kind is Method and self._http1 is not None:
            return Http1BridgeStream(connection, stream_id, request, timeout_s, self._http1)
        return StreamCall(self._context, connection, stream_id, request, timeout_s)
