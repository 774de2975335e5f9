"""Serves `/v3/…` by translating HTTP requests into gRPC calls and their results into JSON."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Collection, Iterator
from functools import partial
from http import HTTPStatus
from typing import cast

from aiohttp import web
from google.protobuf.message import Message

from kvstore.doors.grpc.call import BidiMethod, MethodTable, StreamMethod, UnaryMethod
from kvstore.doors.grpc.gateway_calls import Caller, Calls, Send
from kvstore.doors.grpc.http2.messages import too_large
from kvstore.doors.grpc.limits import REQUEST_OVERHEAD_BYTES
from kvstore.doors.http.bodies import TooLarge, parsed
from kvstore.doors.http.door import Door
from kvstore.doors.json import limits
from kvstore.doors.json.paths import READING, Route, find_routes
from kvstore.doors.json.reading import read
from kvstore.doors.json.request import Bodies, caller_of
from kvstore.doors.json.response import OK_HEADERS, error_text, refusal, stream_refusal
from kvstore.doors.json.websockets import accept, authorize, texts_of
from kvstore.doors.json.writing import pieces, write
from kvstore.errors import Code, EtcdError, detach
from kvstore.security.settings import certificate_user

__all__ = ("JsonDoor",)

_NOT_FOUND = EtcdError(Code.NOT_FOUND, "Not Found")
_NOT_POST = EtcdError(Code.UNIMPLEMENTED, "Method Not Allowed")
_NAMED = "CommonName of client sending a request against gateway will be ignored and not used as expected\n"  # noqa: E501


class JsonDoor(Door):
    """Serves a method table as etcd's JSON API. `origins` lists the origins that may open a
    WebSocket.

    `has_users` returns whether authentication is enabled. `refuse` returns the reason why a
    request's origin may not write, or "" if it may.
    """

    def __init__(
        self,
        table: MethodTable,
        max_request_bytes: int,
        origins: Collection[str] = ("*",),
        has_users: Callable[[], bool] = lambda: False,
        refuse: Callable[[web.Request], str] = lambda _request: "",
    ) -> None:
        self._routes = find_routes(table)
        self._calls = Calls(table)
        self._max_message_bytes = max_request_bytes + REQUEST_OVERHEAD_BYTES
        self._bodies = Bodies(self._max_message_bytes, table.know)
        self._origins = origins
        self._has_users = has_users
        self._problem_of_page = refuse
        self.stop = self._calls.stop
        """Cancels all calls and rejects new ones."""
        self.handlers = (("/v3", _to_folder), ("/v3{beta:(beta)?}/{path:.*}", self.handle))
        """(path, handler) pairs, for all HTTP methods."""

    def _refuse(self, _request: web.Request, error: Exception) -> web.Response | None:
        match error:
            case EtcdError():
                return refusal(error)
            case TooLarge():
                return refusal(too_large(error.size, error.most))
            case ConnectionError():  # the client disconnected, so the response is discarded
                return web.Response()
        return None

    async def _answer(self, request: web.Request) -> web.StreamResponse:
        transport = request.transport
        if transport is not None and certificate_user(transport) and self._has_users():
            # Over gRPC the certificate would identify a user, but here it does not. Reject the
            # request rather than run it under an unexpected identity.
            return web.Response(status=HTTPStatus.BAD_REQUEST, text=_NAMED)
        path = request.match_info["path"]
        route = self._routes.get(path)
        if route is None:
            raise _NOT_FOUND
        if path not in READING and (why := self._problem_of_page(request)):
            raise EtcdError(Code.PERMISSION_DENIED, f"kvstore: {why}")
        upgrade = request.headers.get("Upgrade", "").lower()
        if request.method == "GET" and upgrade == "websocket":
            return await self._converse(request, route)
        if request.method != "POST":
            raise _NOT_POST
        return await self._call(request, route)

    async def _call(self, request: web.Request, route: Route) -> web.StreamResponse:
        method = route.method
        payload = b""
        caller = caller_of(request)
        if not isinstance(method, BidiMethod):
            payload = await self._payload(route, await self._bodies.whole(request, caller))
        if not isinstance(method, UnaryMethod):
            return await self._stream(request, route, caller, payload)
        answer = await self._calls.unary(method, payload, caller)
        if len(answer) <= limits.PIECE_BYTES:
            text = write(route.answer.FromString(answer))
            return web.Response(headers=OK_HEADERS, body=text.encode())
        response = web.StreamResponse(headers=OK_HEADERS)
        await response.prepare(request)
        await _write(response, pieces(route.answer, answer))
        return response

    async def _stream(
        self, request: web.Request, route: Route, caller: Caller, payload: bytes
    ) -> web.StreamResponse:
        """Serves a streaming method with one JSON object per line. `payload` is the request of a
        server-streaming method."""
        lines = _Lines(request, route.answer)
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
                return stream_refusal(error)
            await lines.response.write(f'{{"error":{error_text(error)}}}\n'.encode())
        return lines.response or web.Response()

    async def _converse(self, request: web.Request, route: Route) -> web.StreamResponse:
        """Serves a method over a WebSocket, with one message per text frame in both directions."""
        caller = authorize(caller_of(request), request, self._origins)
        socket = await accept(request, self._bodies.most_from(caller))
        is_stream = not isinstance(route.method, UnaryMethod)

        async def send(message: bytes) -> None:
            text = await _whole(route.answer, message)
            await socket.send_str(f'{{"result":{text}}}' if is_stream else text)

        try:
            await self._run(route, caller, texts_of(socket), send)
        except EtcdError as error:
            detach(error)
            text = error_text(error)
            if not socket.closed:
                await socket.send_str(f'{{"error":{text}}}' if is_stream else text)
        await socket.close()
        return socket

    async def _run(
        self, route: Route, caller: Caller, texts: AsyncIterator[bytes], send: Send
    ) -> None:
        """Runs a method of any kind, reading its requests from `texts`."""
        method = route.method
        if isinstance(method, BidiMethod):
            requests = self._payloads(route, texts)
            await self._calls.session(method, requests, caller, send)
            return
        payload = await self._payload(route, await anext(texts, b""))
        if isinstance(method, StreamMethod):
            await self._calls.stream(method, payload, caller, send)
        else:
            await send(await self._calls.unary(cast("UnaryMethod", method), payload, caller))

    async def _payloads(self, route: Route, texts: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
        async for text in texts:
            yield await self._payload(route, text)

    async def _payload(self, route: Route, text: bytes) -> bytes:
        """Converts a JSON request to an encoded protobuf message. Raises EtcdError."""
        payload = await parsed(text, partial(_encoded, route.request), lets_others_run=True)
        if len(payload) > self._max_message_bytes:
            raise too_large(len(payload), self._max_message_bytes)
        return payload


class _Lines:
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
        if len(message) <= limits.PIECE_BYTES:
            text = write(self._kind.FromString(message))
        else:
            text = await _whole(self._kind, message)
        await self.response.write(f'{{"result":{text}}}\n'.encode())


def _encoded(kind: type[Message], text: bytes) -> bytes:
    return read(kind, text).SerializeToString()


async def _write(response: web.StreamResponse, parts: Iterator[str]) -> None:
    async for part in _paced(parts):
        await response.write(part.encode())


async def _whole(kind: type[Message], message: bytes) -> str:
    """Converts a large message to JSON, yielding to the event loop between chunks."""
    return "".join([part async for part in _paced(pieces(kind, message))])


async def _paced(parts: Iterator[str]) -> AsyncIterator[str]:
    """Iterates over `parts`, yielding to the event loop after each."""
    for part in parts:
        yield part
        await asyncio.sleep(0)


async def _to_folder(_request: web.Request) -> web.StreamResponse:
    return web.Response(status=HTTPStatus.TEMPORARY_REDIRECT, headers={"Location": "/v3/"})
