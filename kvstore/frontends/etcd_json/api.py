"""Serves `/v3/…` by translating HTTP requests into gRPC calls and their results into JSON."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator, Callable, Mapping
from functools import partial
from http import HTTPStatus
from io import BytesIO
from typing import Final, NamedTuple, cast

from aiohttp import WSMsgType, web
from google.protobuf.message import Message

import kvstore.pb.rpc_pb2
import kvstore.pb.v3election_pb2
import kvstore.pb.v3lock_pb2  # noqa: F401
from kvstore.base.audit_notes import note_api, note_error, note_kind
from kvstore.base.tasks import running
from kvstore.errors import CANCELED, PERMISSION_DENIED, Code, EtcdError, detach
from kvstore.frontends.etcd_json import limits
from kvstore.frontends.etcd_json.decoding import read
from kvstore.frontends.etcd_json.encoding import chunks, write
from kvstore.frontends.etcd_json.request import FLAT_OBJECT, BodyReader, caller_of
from kvstore.frontends.grpc.call import BidiMethod, Method, MethodTable, StreamMethod, UnaryMethod
from kvstore.frontends.grpc.http2.messages import too_large
from kvstore.frontends.grpc.in_process import CallerInfo, InProcessCalls, Send
from kvstore.frontends.grpc.limits import REQUEST_OVERHEAD_BYTES
from kvstore.frontends.grpc.service import message_types
from kvstore.frontends.http.api_base import HttpApi
from kvstore.frontends.http.bodies import BodyTooLargeError, body_chunks, parse_body, take_buffered
from kvstore.frontends.http.fast_path import exchange_of, offer_callback
from kvstore.frontends.http.flow_control import FlowControl
from kvstore.frontends.http.half_close import rule_out_disconnect
from kvstore.frontends.http.messages import exempt_from_slow_log, make_response, start_stream
from kvstore.frontends.http.replays import Render
from kvstore.frontends.http.time_slicing import time_sliced
from kvstore.security.settings import certificate_user
from kvstore.store.member.callbacks import Done, converted

_ACQUIRING_PATHS = ("lock/lock", "election/campaign")
_COMMON_NAME_ERROR = "CommonName of client sending a request against gateway will be ignored and not used as expected\n"  # noqa: E501


class EtcdJsonApi(HttpApi):
    """Serves a method table as etcd's JSON API.

    `auth_enabled` returns whether authentication is enabled.
    """

    def __init__(
        self,
        table: MethodTable,
        max_request_bytes: int,
        auth_enabled: Callable[[], bool] = lambda: False,
    ) -> None:
        self._routes = find_routes(table)
        self._calls = InProcessCalls(table, "etcd-json")
        self._max_message_bytes = max_request_bytes + REQUEST_OVERHEAD_BYTES
        self._bodies = BodyReader(self._max_message_bytes, table.authenticate)
        self._auth_enabled = auth_enabled
        self.stop = self._calls.stop
        """Cancels all calls and rejects new ones."""
        self.handlers = (("/v3", _redirect_to_slash), ("/v3{beta:(beta)?}/{path:.*}", self.handle))
        """(path, handler) pairs, for all HTTP methods."""

    def _error_response(self, request: web.Request, error: Exception) -> web.Response | None:
        match error:
            case EtcdError() if (exchange := exchange_of(request)) and error is exchange.failure:
                return stream_error_response(error)  # from a keep-alive's callback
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
        exempt_from_slow_log(request)  # only the RPC knows the user and the keys
        transport = request.transport
        if transport is not None and certificate_user(transport) and self._auth_enabled():
            # Over gRPC the certificate would identify a user, but here it does not. Reject the
            # request rather than run it under an unexpected identity.
            note_error(PERMISSION_DENIED)
            return web.Response(status=HTTPStatus.BAD_REQUEST, text=_COMMON_NAME_ERROR)
        route = self._routes.get(request.match_info["path"])
        if route is None:
            raise EtcdError(Code.NOT_FOUND, "Not Found")
        if request.method == "GET" and request.headers.get("Upgrade", "").lower() == "websocket":
            return await self._serve_websocket(request, route)
        if request.method != "POST":
            raise EtcdError(Code.UNIMPLEMENTED, "Method Not Allowed")
        return await self._call(request, route)

    async def _call(self, request: web.Request, route: JsonRoute) -> web.StreamResponse:
        method, caller = route.method, caller_of(request)
        text = take_buffered(request, limits.BUFFERED_BYTES)
        if isinstance(method, BidiMethod):
            return await self._stream(request, route, caller, text or b"")
        if text is not None:
            payload = _encoded(route.request, text)
        else:
            payload = await self._payload(route, await self._bodies.read(request, caller))
        if not isinstance(method, UnaryMethod):
            return await self._stream(request, route, caller, payload)
        if request.path.endswith(_ACQUIRING_PATHS):
            await rule_out_disconnect(request)
        result = await self._calls.unary(method, payload, caller)
        if len(result) <= limits.CHUNK_BYTES:
            return _ok(request, write(route.response.FromString(result)).encode())
        response = _ok(request, None)
        write_chunk = await start_stream(request, response)
        if isinstance(request.transport, FlowControl):
            request.transport.source_bytes = len(result)
        async for part in time_sliced(chunks(route.response, result)):
            await write_chunk(part.encode())
        if isinstance(request.transport, FlowControl):
            request.transport.source_bytes = 0
        return response

    async def _stream(
        self, request: web.Request, route: JsonRoute, caller: CallerInfo, data: bytes
    ) -> web.StreamResponse:
        """Serves a streaming method with one JSON object per line. `data` is the request of a
        server-streaming method, or else the body if it has been read."""
        lines = _LineWriter(request, route.response)
        method = route.method
        try:
            if not isinstance(method, BidiMethod):
                await self._calls.stream(cast("StreamMethod", method), data, caller, lines.send)
            elif FLAT_OBJECT.fullmatch(data):
                await self._calls.session(method, _encoded(route.request, data), caller, lines.send)
                if method.name == "LeaseKeepAlive" and caller.timeout_s is None:
                    self._offer_keep_alive(request, route, caller.metadata)
            else:
                requests = self._payloads(route, caller, body_chunks(request), data)
                await self._calls.session(method, requests, caller, lines.send)
        except EtcdError as error:
            detach(error)
            if lines.response is None:
                return stream_error_response(error)
            await lines.write(f'{{"error":{error_text(error)}}}\n'.encode())
        return lines.response or web.Response()

    def _offer_keep_alive(
        self, request: web.Request, route: JsonRoute, metadata: Mapping[str, str | bytes]
    ) -> None:
        """Lets the fast path serve later keep-alives with the same headers."""

        def keep_alive(text: bytes, peer: str, done: Done[Render]) -> Callable[[], None] | None:
            try:
                is_usable = FLAT_OBJECT.fullmatch(text) and not self._calls.stopped
                payload = _encoded(route.request, text) if is_usable else None
            except EtcdError as error:
                detach(error)
                payload = None
            if payload is None:
                done(None, None)
                return None
            reply: Done[bytes] = converted(lambda data: partial(_line, route.response, data), done)
            method, caller = cast("BidiMethod", route.method), CallerInfo(metadata, peer, None)
            return self._calls.single_request(method, payload, caller, reply)

        if (exchange := exchange_of(request)) is not None:
            exchange.is_authorized = lambda: True  # each call verifies its token
            user = exchange.key[2]  # `_respond` rejects a certificate that would identify one
            offer_callback(request, keep_alive, lambda: not (user and self._auth_enabled()))

    async def _serve_websocket(self, request: web.Request, route: JsonRoute) -> web.StreamResponse:
        """Serves a method over a WebSocket. Sends each response as one text message."""
        caller = authorize(caller_of(request), request)
        socket = await accept(request, self._bodies.max_bytes_for(caller))
        is_stream = not isinstance(route.method, UnaryMethod)

        async def send(message: bytes) -> None:
            start, end = (b'{"result":', b"}") if is_stream else (b"", b"")
            text = await _to_json(route.response, message, start, end)
            await socket.send_frame(text, WSMsgType.TEXT)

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
        self, route: JsonRoute, caller: CallerInfo, messages: AsyncIterator[bytes], send: Send
    ) -> None:
        """Runs a method of any kind until it finishes or the client closes the socket.

        `messages` is read for as long as the call runs, because aiohttp handles Ping and Close
        frames only during a read.
        """

        async def call(payload: bytes) -> None:
            if isinstance(route.method, UnaryMethod):
                await send(await self._calls.unary(route.method, payload, caller))
            else:
                await self._calls.stream(cast("StreamMethod", route.method), payload, caller, send)

        if isinstance(route.method, BidiMethod):
            requests = self._payloads(route, caller, messages)
            await self._calls.session(route.method, requests, caller, send)
        else:
            payload = await self._payload(route, await anext(messages))
            with running(call(payload), _discard(messages)) as tasks:
                await next(asyncio.as_completed(tasks))

    async def _payloads(
        self, route: JsonRoute, caller: CallerInfo, parts: AsyncIterator[bytes], start: bytes = b""
    ) -> AsyncIterator[bytes]:
        """Yields a bidirectional method's requests from a body or from WebSocket messages."""
        async for text in self._bodies.objects(parts, caller, start):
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
            self.response = _ok(self._request, None)
            self.write = await start_stream(self._request, self.response)
        if len(message) <= limits.CHUNK_BYTES:
            await self.write(_line(self._kind, message))
        else:
            await self.write(await _to_json(self._kind, message, b'{"result":', b"}\n"))


def _line(kind: type[Message], message: bytes) -> bytes:
    """Returns a stream's line for a small message."""
    return f'{{"result":{write(kind.FromString(message))}}}\n'.encode()


def _encoded(kind: type[Message], text: bytes) -> bytes:
    return read(kind, text).SerializeToString()


async def _to_json(kind: type[Message], message: bytes, start: bytes, end: bytes) -> bytes:
    """Converts a large message to JSON between `start` and `end`, yielding to the event loop
    between chunks."""
    text = BytesIO()  # unlike a list of parts, it needs no second copy
    text.write(start)
    async for part in time_sliced(chunks(kind, message)):
        text.write(part.encode())
    text.write(end)
    return text.getvalue()


async def _redirect_to_slash(_request: web.Request) -> web.StreamResponse:
    return web.Response(status=HTTPStatus.TEMPORARY_REDIRECT, headers={"Location": "/v3/"})


# ---- paths --------------------------------------------------------------------------------------
# Maps JSON API paths to gRPC methods.


_PATHS: Mapping[str, Mapping[str, str]] = {
    "etcdserverpb.KV": {
        "kv/range": "Range",
        "kv/put": "Put",
        "kv/deleterange": "DeleteRange",
        "kv/txn": "Txn",
        "kv/compaction": "Compact",
    },
    "etcdserverpb.Watch": {"watch": "Watch"},
    "etcdserverpb.Lease": {
        "lease/grant": "LeaseGrant",
        "lease/revoke": "LeaseRevoke",
        "lease/keepalive": "LeaseKeepAlive",
        "lease/timetolive": "LeaseTimeToLive",
        "lease/leases": "LeaseLeases",
        # Legacy paths from etcd 3.2.
        "kv/lease/revoke": "LeaseRevoke",
        "kv/lease/timetolive": "LeaseTimeToLive",
        "kv/lease/leases": "LeaseLeases",
    },
    "etcdserverpb.Cluster": {
        "cluster/member/add": "MemberAdd",
        "cluster/member/remove": "MemberRemove",
        "cluster/member/update": "MemberUpdate",
        "cluster/member/list": "MemberList",
        "cluster/member/promote": "MemberPromote",
    },
    "etcdserverpb.Maintenance": {
        "maintenance/alarm": "Alarm",
        "maintenance/status": "Status",
        "maintenance/defragment": "Defragment",
        "maintenance/hash": "Hash",
        "maintenance/hashkv": "HashKV",
        "maintenance/snapshot": "Snapshot",
        "maintenance/transfer-leadership": "MoveLeader",
        "maintenance/downgrade": "Downgrade",
    },
    "etcdserverpb.Auth": {
        "auth/enable": "AuthEnable",
        "auth/disable": "AuthDisable",
        "auth/status": "AuthStatus",
        "auth/authenticate": "Authenticate",
        "auth/user/add": "UserAdd",
        "auth/user/get": "UserGet",
        "auth/user/list": "UserList",
        "auth/user/delete": "UserDelete",
        "auth/user/changepw": "UserChangePassword",
        "auth/user/grant": "UserGrantRole",
        "auth/user/revoke": "UserRevokeRole",
        "auth/role/add": "RoleAdd",
        "auth/role/get": "RoleGet",
        "auth/role/list": "RoleList",
        "auth/role/delete": "RoleDelete",
        "auth/role/grant": "RoleGrantPermission",
        "auth/role/revoke": "RoleRevokePermission",
    },
    "v3lockpb.Lock": {"lock/lock": "Lock", "lock/unlock": "Unlock"},
    "v3electionpb.Election": {
        "election/campaign": "Campaign",
        "election/proclaim": "Proclaim",
        "election/leader": "Leader",
        "election/observe": "Observe",
        "election/resign": "Resign",
    },
}
"""Method names by service and by path below `/v3/`. As in etcd, RangeStream has no path."""


class JsonRoute(NamedTuple):
    """A method with its request and response types."""

    method: Method
    request: type[Message]
    response: type[Message]


def find_routes(table: MethodTable) -> dict[str, JsonRoute]:
    """Returns the routes of all methods in the table, keyed by the path below `/v3/`."""
    routes = {}
    for service, paths in _PATHS.items():
        for path, name in paths.items():
            grpc_path = f"/{service}/{name}"
            if (method := table.get(grpc_path)) is not None:
                routes[path] = JsonRoute(method, *message_types(grpc_path))
    return routes


# ---- response -----------------------------------------------------------------------------------
# Maps call results to HTTP statuses, headers and JSON errors.


TYPE_HEADERS: Mapping[str, str] = {"Content-Type": "application/json"}
OK_HEADERS: Mapping[str, str] = {
    **TYPE_HEADERS,
    "Grpc-Metadata-Content-Type": "application/grpc",
}
_OK_LINES: Final = "".join(f"\r\n{k}: {v}" for k, v in OK_HEADERS.items() if k not in TYPE_HEADERS)

_STATUS: Mapping[Code, int] = {
    Code.OK: HTTPStatus.OK,
    Code.CANCELLED: 499,  # Client Closed Request
    Code.UNKNOWN: HTTPStatus.INTERNAL_SERVER_ERROR,
    Code.INVALID_ARGUMENT: HTTPStatus.BAD_REQUEST,
    Code.DEADLINE_EXCEEDED: HTTPStatus.GATEWAY_TIMEOUT,
    Code.NOT_FOUND: HTTPStatus.NOT_FOUND,
    Code.ALREADY_EXISTS: HTTPStatus.CONFLICT,
    Code.PERMISSION_DENIED: HTTPStatus.FORBIDDEN,
    Code.RESOURCE_EXHAUSTED: HTTPStatus.TOO_MANY_REQUESTS,
    Code.FAILED_PRECONDITION: HTTPStatus.BAD_REQUEST,
    Code.ABORTED: HTTPStatus.CONFLICT,
    Code.OUT_OF_RANGE: HTTPStatus.BAD_REQUEST,
    Code.UNIMPLEMENTED: HTTPStatus.NOT_IMPLEMENTED,
    Code.INTERNAL: HTTPStatus.INTERNAL_SERVER_ERROR,
    Code.UNAVAILABLE: HTTPStatus.SERVICE_UNAVAILABLE,
    Code.DATA_LOSS: HTTPStatus.INTERNAL_SERVER_ERROR,
    Code.UNAUTHENTICATED: HTTPStatus.UNAUTHORIZED,
}


def _ok(request: web.Request, body: bytes | None) -> web.Response:
    """Returns a successful response. A `body` of None is streamed."""
    return make_response(request, 200, dict(TYPE_HEADERS), body, _OK_LINES)


def error_text(error: EtcdError) -> str:
    """Returns the error as a JSON object."""
    fields = {"code": int(error.code), "message": error.message}
    return json.dumps(fields, ensure_ascii=False, separators=(",", ":"))


def error_response(error: EtcdError) -> web.Response:
    """Returns the response for a failed unary call."""
    return _response(error, error_text(error))


def stream_error_response(error: EtcdError) -> web.Response:
    """Returns the response for a stream that failed before sending anything."""
    return _response(error, f'{{"error":{error_text(error)}}}\n')


def _response(error: EtcdError, text: str) -> web.Response:
    headers = dict(TYPE_HEADERS)
    if error.code is Code.UNAUTHENTICATED:
        headers["WWW-Authenticate"] = error.message
    return web.Response(status=_STATUS[error.code], headers=headers, body=text.encode())


# ---- websockets ---------------------------------------------------------------------------------
# WebSocket support for the JSON API, which lets browsers use streaming methods.


_PROTOCOL = "Bearer"


def authorize(caller: CallerInfo, request: web.Request) -> CallerInfo:
    """Returns the caller with its token.

    Browsers cannot set headers on a WebSocket, so the token is sent as the subprotocol `Bearer,
    <token>` or as a cookie.
    """
    scheme, _, token = request.headers.get("Sec-WebSocket-Protocol", "").partition(",")
    token = request.cookies.get("token") or (token.strip() if scheme == _PROTOCOL else "")
    if not token:
        return caller
    metadata = {**caller.metadata, "authorization": f"{_PROTOCOL} {token}"}
    return CallerInfo(metadata, caller.peer, caller.timeout_s)


async def accept(request: web.Request, max_bytes: int) -> web.WebSocketResponse:
    """Completes the WebSocket handshake."""
    socket = web.WebSocketResponse(protocols=(_PROTOCOL,), max_msg_size=max_bytes, compress=False)
    await socket.prepare(request)
    return socket


async def text_messages(socket: web.WebSocketResponse) -> AsyncIterator[bytes]:
    """Yields the client's messages. Raises EtcdError when the client closes the socket, because it
    stops reading too."""
    async for message in socket:
        if message.type is not WSMsgType.TEXT:
            raise EtcdError(Code.INVALID_ARGUMENT, "json: WebSocket messages must be text")
        yield message.data.encode()
        del message  # an idle socket must not retain it
    raise CANCELED


async def _discard(messages: AsyncIterator[bytes]) -> None:
    """Reads messages without retaining them, until that raises."""
    while True:
        await anext(messages)
