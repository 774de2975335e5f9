"""WebSocket support for the JSON API, which lets browsers use streaming methods."""

from __future__ import annotations

from collections.abc import AsyncIterator, Collection

from aiohttp import WSMsgType, web

from kvstore.errors import CANCELED, Code, EtcdError
from kvstore.frontends.grpc.in_process import CallerInfo

__all__ = ("accept", "authorize", "text_messages")

_PROTOCOL = "Bearer"
_TOKEN_COOKIE = "token"
_ORIGIN_DENIED = EtcdError(
    Code.PERMISSION_DENIED,
    "kvstore: WebSocket connections from this origin are not allowed; see --cors",
)
_NO_TEXT = EtcdError(Code.INVALID_ARGUMENT, "json: WebSocket messages must be text")


def authorize(caller: CallerInfo, request: web.Request, origins: Collection[str]) -> CallerInfo:
    """Checks the origin and returns the caller with its token. Raises EtcdError for a disallowed
    origin.

    Browsers cannot set headers on a WebSocket, so the token is sent as the subprotocol `Bearer,
    <token>` or as a cookie. They also let any page connect, so the server must check the origin.
    """
    origin = request.headers.get("Origin")
    if origin is not None and origins and "*" not in origins and origin not in origins:
        raise _ORIGIN_DENIED
    scheme, _, token = request.headers.get("Sec-WebSocket-Protocol", "").partition(",")
    token = request.cookies.get(_TOKEN_COOKIE) or (token.strip() if scheme == _PROTOCOL else "")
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
            raise _NO_TEXT
        yield message.data.encode()
    raise CANCELED
