"""Routes a request to the right kind of stream based on its headers."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from kvstore.frontends.grpc.call import BidiMethod, Method, MethodTable, UnaryMethod
from kvstore.frontends.grpc.http2.connection import Connection
from kvstore.frontends.grpc.http2.deadlines import Deadlines
from kvstore.frontends.grpc.http2.http_stream import HttpStream
from kvstore.frontends.grpc.http2.output import Stream
from kvstore.frontends.grpc.http2.requests import Request, RequestReader
from kvstore.frontends.grpc.http2.sessions import BidiCall
from kvstore.frontends.grpc.http2.single_request import CallContext, StreamCall, UnaryCall


class Dispatcher:
    """Opens streams for all connections of a server, using one method table.

    `http` takes the `HttpStream` of a non-gRPC request, and returns the protocol that serves it. If
    it is None, such requests are rejected.
    """

    def __init__(
        self,
        table: MethodTable,
        max_message_bytes: int,
        deadlines: Deadlines,
        http: Callable[..., asyncio.Protocol] | None = None,
    ) -> None:
        self._http = http
        self._context = CallContext(table, max_message_bytes, deadlines)
        services = {method.service for method in table}
        self.read_request = RequestReader(table.get, services.__contains__, http is not None).read

    def open(
        self, connection: Connection, stream_id: int, request: Request, timeout_s: float | None
    ) -> Stream:
        """Creates the stream that serves `request`."""
        kind = type(request.method)
        if kind is UnaryMethod:
            return UnaryCall(self._context, connection, stream_id, request, timeout_s)
        if kind is BidiMethod:
            return BidiCall(self._context, connection, stream_id, request, timeout_s)
        if kind is Method and self._http is not None:
            stream = HttpStream(connection, stream_id, request, timeout_s)
            stream.serve_with(self._http(stream))
            return stream
        return StreamCall(self._context, connection, stream_id, request, timeout_s)
