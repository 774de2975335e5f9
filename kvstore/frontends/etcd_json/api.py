"""Serves `/v3/…` by translating HTTP requests into gRPC calls and their results into JSON."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator, Callable, Mapping
from functools import lru_cache, partial
from http import HTTPStatus
from io import BytesIO
from typing import Final, NamedTuple, cast

from aiohttp import WSMsgType, web
from google.protobuf.message import Message

import kvstore.pb.rpc_pb2
import kvstore.pb.v3election_pb2
import kvstore.pb.v3lock_pb2
from kvstore.base.audit_notes import note_api, note_error, note_kind
from kvstore.base.tasks import running
from kvstore.errors import CANCELED, DETAIL_METADATA, PERMISSION_DENIED, Code, EtcdError, detach
from kvstore.frontends.etcd_json import limits
from kvstore.frontends.etcd_json.decoding import read
from kvstore.frontends.etcd_json.encoding import chunks, write
from kvstore.frontends.etcd_json.request import FLAT_OBJECT, BodyReader, caller_of
from kvstore.frontends.grpc.call import BidiMethod, Method, MethodTable, StreamMethod, UnaryMethod
from kvstore.frontends.grpc.http2.messages import too_large
from kvstore.frontends.grpc.http2.responses import header_text
from kvstore.frontends.grpc.in_process import CallerInfo, InProcessCalls, Send
from kvstore.frontends.grpc.limits import REQUEST_OVERHEAD_BYTES
from kvstore.frontends.grpc.service import message_types
from kvstore.frontends.http.bodies import BodyTooLargeError, body_chunks, parse_body
from kvstore.frontends.http.half_close import rule_out_disconnect
from kvstore.frontends.http.http_api import HttpApi
from kvstore.frontends.http.request import Request
from kvstore.frontends.http.response import Response, header_lines, text_response
from kvstore.frontends.http.time_slicing import time_sliced
from kvstore.frontends.http.websocket import serve_websocket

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
        super().__init__()
        self._routes = find_routes(table)
        self._calls = InProcessCalls(table, "etcd-json")
        self._max_message_bytes = max_request_bytes + REQUEST_OVERHEAD_BYTES
        self._bodies = BodyReader(self._max_message_bytes, table.authenticate)
        self._auth_enabled = auth_enabled
        self.stop = self._calls.stop
        """Cancels all calls and rejects new ones."""
        self.handlers = (
            ("/v3", _redirect_to_slash),
            ("/v3/*", self.handle),
            ("/v3beta/*", self.handle),
        )
        """(path, handler) pairs for the `Router`."""

    def _error_response(self, request: Request, error: Exception) -> Response | None:
        match error:
            case EtcdError():
                return error_response(error)
            case BodyTooLargeError():
                return error_response(too_large(error.size, error.max_bytes))
            case ConnectionError():  # the client disconnected, so the response is discarded
                return Response()
        return None

    async def _respond(self, request: Request) -> Response:
        note_api("etcd-json")
        note_kind(None)  # reads use POST too, and each RPC records itself
        request.is_timed = False  # only the RPC knows the user and the keys
        if request.channel.user and self._auth_enabled():
            # Over gRPC the certificate would identify a user, but here it does not. Reject the
            # request rather than run it under an unexpected identity.
            note_error(PERMISSION_DENIED)
            return text_response(_COMMON_NAME_ERROR, HTTPStatus.BAD_REQUEST)
        route = self._routes.get(request.path.split("/", 2)[2])
        if route is None:
            raise EtcdError(Code.NOT_FOUND, "Not Found")
        if request.method != "POST":
            is_upgrade = request.headers.get("Upgrade", "").lower() == "websocket"
            if request.method == "GET" and is_upgrade:
                return await self._serve_websocket(request, route)
            raise EtcdError(Code.UNIMPLEMENTED, "Method Not Allowed")
        method, caller = route.method, caller_of(request)
        text = request.buffered_body(limits.BUFFERED_BYTES)
        if not isinstance(method, BidiMethod):
            return await self._call(request, route, caller, text)
        if method.name == "LeaseKeepAlive" and text is not None and FLAT_OBJECT.fullmatch(text):
            return await self._keep_alive_once(route, method, caller, text)
        return await self._stream(request, route, caller, text or b"")

    async def _call(
        self, request: Request, route: JsonRoute, caller: CallerInfo, text: bytes | None
    ) -> Response:
        """Serves a method that takes one request. `text` is the body if it has been read."""
        method = route.method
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
            return _ok(write(route.response.FromString(result)).encode())
        response = _ok()
        write_chunk = request.start_stream(response)
        request.channel.transport.source_bytes = len(result)
        async for part in time_sliced(chunks(route.response, result)):
            await write_chunk(part.encode())
        request.channel.transport.source_bytes = 0
        return response

    async def _keep_alive_once(
        self, route: JsonRoute, method: BidiMethod, caller: CallerInfo, text: bytes
    ) -> Response:
        """Serves a keep-alive stream whose body is one object, and so has one response."""
        try:
            is_short = len(text) <= limits.KEEP_ALIVE_BYTES
            payload = _encoded_keep_alive(text) if is_short else _encoded(route.request, text)
            result = await self._calls.single_request(method, payload, caller)
        except EtcdError as error:
            detach(error)
            return stream_error_response(error)
        response = _ok(_line(route.response, result))
        response.is_chunked = True  # see `_LineWriter`
        return response

    async def _stream(
        self, request: Request, route: JsonRoute, caller: CallerInfo, data: bytes
    ) -> Response:
        """Serves a streaming method with one JSON object per line. `data` is the request of a
        server-streaming method, or else the body if it has been read."""
        lines = _LineWriter(request, route.response)
        method = route.method
        try:
            if not isinstance(method, BidiMethod):
                await self._calls.stream(cast("StreamMethod", method), data, caller, lines.send)
            else:
                requests = self._payloads(route, caller, body_chunks(request), data)
                await self._calls.session(method, requests, caller, lines.send)
        except EtcdError as error:
            detach(error)
            if lines.response is None:
                return stream_error_response(error)
            await lines.write(f'{{"error":{error_text(error)}}}\n'.encode())
        return lines.response or Response()

    async def _serve_websocket(self, request: Request, route: JsonRoute) -> Response:
        """Serves a method over a WebSocket. Sends each response as one text message."""
        caller = authorize(caller_of(request), request)
        socket = web.WebSocketResponse(
            protocols=(_PROTOCOL,), max_msg_size=self._bodies.max_bytes_for(caller), compress=False
        )
        is_stream = not isinstance(route.method, UnaryMethod)

        async def send(message: bytes) -> None:
            start, end = (b'{"result":', b"}") if is_stream else (b"", b"")
            text = await _to_json(route.response, message, start, end)
            await socket.send_frame(text, WSMsgType.TEXT)

        async def converse() -> None:
            try:
                await self._run(route, caller, text_messages(socket), send)
            except EtcdError as error:
                detach(error)
                text = error_text(error)
                if not socket.closed:
                    await socket.send_str(f'{{"error":{text}}}' if is_stream else text)

        return await serve_websocket(request, socket, converse)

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

    def __init__(self, request: Request, kind: type[Message]) -> None:
        self._request = request
        self._kind = kind
        self.response: Response | None = None

    async def send(self, message: bytes) -> None:
        if self.response is None:
            self.response = _ok()
            self.write = self._request.start_stream(self.response)
        if len(message) <= limits.CHUNK_BYTES:
            await self.write(_line(self._kind, message))
        else:
            await self.write(await _to_json(self._kind, message, b'{"result":', b"}\n"))


def _line(kind: type[Message], message: bytes) -> bytes:
    """Returns a stream's line for a small message."""
    return f'{{"result":{write(kind.FromString(message))}}}\n'.encode()


def _encoded(kind: type[Message], text: bytes) -> bytes:
    return read(kind, text).SerializeToString()


@lru_cache(limits.KEEP_ALIVE_CACHE_ENTRIES)
def _encoded_keep_alive(text: bytes) -> bytes:
    """Clients repeat their keep-alives unchanged."""
    return _encoded(kvstore.pb.rpc_pb2.LeaseKeepAliveRequest, text)


async def _to_json(kind: type[Message], message: bytes, start: bytes, end: bytes) -> bytes:
    """Converts a large message to JSON between `start` and `end`, yielding to the event loop
    between chunks."""
    text = BytesIO()  # unlike a list of parts, it needs no second copy
    text.write(start)
    async for part in time_sliced(chunks(kind, message)):
        text.write(part.encode())
    text.write(end)
    return text.getvalue()


async def _redirect_to_slash(_request: Request) -> Response:
    return Response(status=HTTPStatus.TEMPORARY_REDIRECT, headers={"Location": "/v3/"})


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
_OK_LINES: Final = header_lines(OK_HEADERS)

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


def _ok(body: bytes = b"") -> Response:
    """Returns a successful response."""
    return Response(body, lines=_OK_LINES)


def error_text(error: EtcdError) -> str:
    """Returns the error as a JSON object."""
    fields = {"code": int(error.code), "message": error.message}
    return json.dumps(fields, ensure_ascii=False, separators=(",", ":"))


def error_response(error: EtcdError) -> Response:
    """Returns the response for a failed unary call."""
    return _response(error, error_text(error))


def stream_error_response(error: EtcdError) -> Response:
    """Returns the response for a stream that failed before sending anything."""
    return _response(error, f'{{"error":{error_text(error)}}}\n')


def _response(error: EtcdError, text: str) -> Response:
    headers = dict(TYPE_HEADERS)
    if error.code is Code.UNAUTHENTICATED:
        headers["WWW-Authenticate"] = error.message
    if error.detail:
        headers[DETAIL_METADATA] = header_text(error.detail).decode()
    return Response(status=_STATUS[error.code], headers=headers, body=text.encode())


# ---- websockets ---------------------------------------------------------------------------------
# WebSocket support for the JSON API, which lets browsers use streaming methods.


_PROTOCOL = "Bearer"


def authorize(caller: CallerInfo, request: Request) -> CallerInfo:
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
