"""Lets a handler accept a WebSocket, whose protocol aiohttp implements."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from contextvars import Context
from http import HTTPStatus

from aiohttp import web

from kvstore.frontends.http.http1 import HEAD_BYTES_MAX
from kvstore.frontends.http.request import Request
from kvstore.frontends.http.response import Response, text_response
from kvstore.frontends.http.websocket_limits import LimitedRequestHandler

_SILENT = logging.Logger(__name__, logging.CRITICAL)
"""For aiohttp, which only reports the client's errors here."""


async def serve_websocket(
    request: Request, socket: web.WebSocketResponse, converse: Callable[[], Awaitable[None]]
) -> Response:
    """Completes the handshake of `socket`, calls `converse`, and closes the socket.

    The handler must return the result. The request is the last on its connection.
    """
    loop = asyncio.get_running_loop()
    handshake: asyncio.Future[web.BaseRequest] = loop.create_future()

    async def lend_request(parsed: web.BaseRequest) -> web.StreamResponse:
        """Waits until the loss of the connection cancels it, so that aiohttp sends no response."""
        if not handshake.done():
            handshake.set_result(parsed)
        never: asyncio.Future[web.StreamResponse] = loop.create_future()
        return await never

    protocol = LimitedRequestHandler(
        web.Server(lend_request, handler_cancellation=True),
        loop=loop,
        access_log=_SILENT,
        logger=_SILENT,
        keepalive_timeout=0,
        max_line_size=HEAD_BYTES_MAX,
        max_field_size=HEAD_BYTES_MAX,
    )
    if not Context().run(request.writer.switch_protocol, protocol, _head_of(request)):
        return text_response("invalid WebSocket handshake", HTTPStatus.BAD_REQUEST)
    try:
        await socket.prepare(await handshake)
    except web.HTTPException as error:
        return text_response(error.text or "", error.status)
    request.is_responding = True
    await converse()
    await socket.close()
    return Response(status=HTTPStatus.SWITCHING_PROTOCOLS)


def _head_of(request: Request) -> bytes:
    line = request.line
    lines = [f"{line.method} {line.target} HTTP/1.{0 if line.is_http10 else 1}"]
    lines += [f"{name}: {value}" for name, value in request.headers.items()]
    return "\r\n".join([*lines, "", ""]).encode(errors="surrogateescape")
