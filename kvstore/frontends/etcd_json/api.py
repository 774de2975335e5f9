"""Serves `/v3/…` by translating HTTP requests into gRPC calls and their results into JSON."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Collection, Iterator
from functools import partial
from http import HTTPStatus
from typing import cast

from aiohttp import web
from google.protobuf.message import Message

from kvstore.audit.request import note_api, note_error, note_kind
from kvstore.errors import PERMISSION_DENIED, Code, EtcdError, detach
from kvstore.frontends.etcd_json import limits
from kvstore.frontends.etcd_json.decoding import read
from kvstore.frontends.etcd_json.encoding import chunks, write
from kvstore.frontends.etcd_json.paths import READ_ONLY_PATHS, JsonRoute, find_routes
from kvstore.frontends.etcd_json.request import BodyReader, caller_of
from kvstore.frontends.etcd_json.response import (
    OK_HEADERS,
    error_response,
    error_text,
    stream_error_response,
)
from kvstore.frontends.etcd_json.websockets import accept, authorize, text_messages
from kvstore.frontends.grpc.call import BidiMethod, MethodTable, StreamMethod, UnaryMethod
from kvstore.frontends.grpc.http2.messages import too_large
from kvstore.frontends.grpc.in_process import CallerInfo, InProcessCalls, Send
from kvstore.frontends.grpc.limits import REQUEST_OVERHEAD_BYTES
from kvstore.frontends.http.api_base import HttpApi
from kvstore.frontends.http.bodies import BodyTooLargeError, parse_body
from kvstore.frontends.http.flow_control import FlowControl
from kvstore.frontends.http.half_close import rule_out_disconnect
from kvstore.security.settings import certificate_user

__all__ = ("EtcdJsonApi",)

_NOT_FOUND = EtcdError(Code.NOT_FOUND, "Not Found")
_NOT_POST = EtcdError(Code.UNIMPLEMENTED, "Method Not Allowed")
_ACQUIRING_PATHS = ("lock/lock", "election/campaign")
_COMMON_NAME_ERROR = "CommonName of client sending a request against gateway will be ignored and not used as expected\n"  # noqa: E501


class EtcdJsonApi(HttpApi):
    """Serves a method table as etcd's JSON API. `origins` lists the origins that may open a
    WebSocket.

    `auth_enabled` returns whether authentication is enabled. `origin_denial` returns the reason why
    a request's origin may not write, or "" if it may.
    """

    def __init__(
        self,
        table: MethodTable,
        max_request_bytes: int,
        origins: Collection[str] = ("*",),
        auth_enabled: Callable[[], bool] = lambda: False,
        origin_denial: Callable[[web.Request], str] = lambda _request: "",
    ) -> None:
        self._routes = find_routes(table)
        self._calls = InProcessCalls(table)
        self._max_message_bytes = max_request_bytes + REQUEST_OVERHEAD_BYTES
        self._bodies = BodyReader(self._max_message_bytes, table.authenticate)
        self._origins = origins
        self._auth_enabled = auth_enabled
        self._origin_denial = origin_denial
        self.stop = self._calls.stop
        """Cancels all calls and rejects new ones."""
        self.handlers = (("/v3", _redirect_to_slash), ("/v3{beta:(beta)?}/{path:.*}", self.handle))
        """(path, handler) pairs, for all HTTP methods."""

    def _error_response(self, _request: web.Request, error: Exception) -> web.Response | None:
        match error:
            case EtcdError():
                return error_response(error)
            case BodyTooLargeError():
                return error_response(too_large(error.size, error.max_bytes))
            case ConnectionError():  # the client disconnected, so the response is discarded
                return web.Response()
        return None

    async def _respond(self, request: web.Request) -> web.StreamResponse:
        note_api("etcd-json")
        note_kind(None)  # reads use POST too, and each RPC records itself
        transport = request.transport
        if transport is not None and certificate_user(transport) and self._auth_enabled():
            # Over gRPC the certificate would identify a user, but here it does not. Reject the
            # request rather than run it under an unexpected identity.
            note_error(PERMISSION_DENIED)
            return web.Response(status=HTTPStatus.BAD_REQUEST, text=_COMMON_NAME_ERROR)
        path = request.match_info["path"]
        route = self._routes.get(path)
        if route is None:
            raise _NOT_FOUND
        if path not in READ_ONLY_PATHS and (denial := self._origin_denial(request)):
            raise EtcdError(Code.PERMISSION_DENIED, f"kvstore: {denial}")
        upgrade = request.headers.get("Upgrade", "").lower()
        if request.method == "GET" and upgrade == "websocket":
            return await self._serve_websocket(request, route)
        if request.method != "POST":
            raise _NOT_POST
        return await self._call(request, route)

    async def _call(self, request: web.Request, route: JsonRoute) -> web.StreamResponse:
        method = route.method
        payload = b""
        caller = caller_of(request)
        if not isinstance(method, BidiMethod):
            payload = await self._payload(route, await self._bodies.read(request, caller))
        if not isinstance(method, UnaryMethod):
            return await self._stream(request, route, caller, payload)
        if request.path.endswith(_ACQUIRING_PATHS):
            await rule_out_disconnect(request)
        result = await self._calls.unary(method, payload, caller)
        if len(result) <= limits.CHUNK_BYTES:
            text = write(route.response.FromString(result))
            return web.Response(headers=OK_HEADERS, body=text.encode())
        response = web.StreamResponse(headers=OK_HEADERS)
        await response.prepare(request)
        if isinstance(request.transport, FlowControl):
            request.transport.source = result
        await _write(response, chunks(route.response, result))
        if isinstance(request.transport, FlowControl):
            request.transport.source = b""
        return response

    async def _stream(
        self, request: web.Request, route: JsonRoute, caller: CallerInfo, payload: bytes
    ) -> web.StreamResponse:
        """Serves a streaming method with one JSON object per line. `payload` is the request of a
        server-streaming method."""
        lines = _LineWriter(request, route.response)
        method = route.method
        try:
            if isinstance(method, BidiMethod):
                requests = self._payloads(route, self._bodies.objects(request, caller))
                await self._calls.session(method, requests, caller, lines.send)
            else:
                await self._calls.stream(cast("StreamMethod", method), payload, caller, lines.send)
        except EtcdError as error:
            detach(error)
            if lines.response is None:
                return stream_error_response(error)
            await lines.response.write(f'{{"error":{error_text(error)}}}\n'.encode())
        return lines.response or web.Response()

    async def _serve_websocket(self, request: web.Request, route: JsonRoute) -> web.StreamResponse:
        """Serves a method over a WebSocket, with one message per text frame in both directions."""
        caller = authorize(caller_of(request), request, self._origins)
        socket = await accept(request, self._bodies.max_bytes_for(caller))
        is_stream = not isinstance(route.method, UnaryMethod)

        async def send(message: bytes) -> None:
            text = await _to_json(route.response, message)
            await socket.send_str(f'{{"result":{text}}}' if is_stream else text)

        try:
            await self._run(route, caller, text_messages(socket), send)
        except EtcdError as error:
            detach(error)
            text = error_text(error)
            if not socket.closed:
                await socket.send_str(f'{{"error":{text}}}' if is_stream else text)
        await socket.close()
        return socket

    async def _run(
        self, route: JsonRoute, caller: CallerInfo, bodies: AsyncIterator[bytes], send: Send
    ) -> None:
        """Runs a method of any kind, reading its requests from `bodies`."""
        method = route.method
        if isinstance(method, BidiMethod):
            requests = self._payloads(route, bodies)
            await self._calls.session(method, requests, caller, send)
            return
        payload = await self._payload(route, await anext(bodies, b""))
        if isinstance(method, StreamMethod):
            await self._calls.stream(method, payload, caller, send)
        else:
            await send(await self._calls.unary(cast("UnaryMethod", method), payload, caller))

    async def _payloads(
        self, route: JsonRoute, bodies: AsyncIterator[bytes]
    ) -> AsyncIterator[bytes]:
        async for text in bodies:
            yield await self._payload(route, text)

    async def _payload(self, route: JsonRoute, text: bytes) -> bytes:
        """Converts a JSON request to an encoded protobuf message. Raises EtcdError."""
        payload = await parse_body(text, partial(_encoded, route.request), releases_gil=True)
        if len(payload) > self._max_message_bytes:
            raise too_large(len(payload), self._max_message_bytes)
        return payload


class _LineWriter:
    """Writes a stream's responses, one per line. The HTTP response starts with the first one.

    As in etcd, each line is one HTTP chunk, because some clients parse chunks individually.
    """

    def __init__(self, request: web.Request, kind: type[Message]) -> None:
        self._request = request
        self._kind = kind
        self.response: web.StreamResponse | None = None

    async def send(self, message: bytes) -> None:
        if self.response is None:
            self.response = web.StreamResponse(headers=OK_HEADERS)
            await self.response.prepare(self._request)
        if len(message) <= limits.CHUNK_BYTES:
            text = write(self._kind.FromString(message))
        else:
            text = await _to_json(self._kind, message)
        await self.response.write(f'{{"result":{text}}}\n'.encode())


def _encoded(kind: type[Message], text: bytes) -> bytes:
    return read(kind, text).SerializeToString()


async def _write(response: web.StreamResponse, parts: Iterator[str]) -> None:
    async for part in _yielding(parts):
        await response.write(part.encode())


async def _to_json(kind: type[Message], message: bytes) -> str:
    """Converts a large message to JSON, yielding to the event loop between chunks."""
    return "".join([part async for part in _yielding(chunks(kind, message))])


async def _yielding(parts: Iterator[str]) -> AsyncIterator[str]:
    """Iterates over `parts`, yielding to the event loop after each."""
    for part in parts:
        yield part
        await asyncio.sleep(0)


async def _redirect_to_slash(_request: web.Request) -> web.StreamResponse:
    return web.Response(status=HTTPStatus.TEMPORARY_REDIRECT, headers={"Location": "/v3/"})
