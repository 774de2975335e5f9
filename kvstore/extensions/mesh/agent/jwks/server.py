"""Answers Envoy's requests for key sets, over HTTP on a Unix socket."""

from __future__ import annotations

import asyncio
import contextlib
import socket
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Final

from kvstore.base.async_import import load
from kvstore.base.network.listeners import BACKLOG, ConnectionListener
from kvstore.extensions.mesh.issuers import KeyRequest

REQUEST_LINE_BYTES_MAX: Final = 64 * 1024
"""Maximum size of the request line, which contains the issuer's URL."""
REQUEST_READ_S: Final = 2.0
"""Timeout for reading a request from Envoy."""
_STOP_S: Final = 0.1
"""How long requests in flight may delay the shutdown."""

type FindKeys = Callable[[KeyRequest], Awaitable[tuple[bytes, str]]]
"""Returns an issuer's keys, or no keys and the reason."""


async def serve_keys(path: Path, find_keys: FindKeys) -> None:
    """Serves Envoy until canceled."""
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(str(path))
        listener.listen(BACKLOG)
        # Most proxies verify no tokens, so their agents save the memory that aiohttp needs.
        await _wait_for_connection(listener)
        await load("aiohttp.web")
        await _serve(listener, find_keys)


async def _wait_for_connection(listener: socket.socket) -> None:
    loop, pending = asyncio.get_running_loop(), asyncio.Event()
    loop.add_reader(listener, pending.set)
    try:
        await pending.wait()
    finally:
        loop.remove_reader(listener)


async def _serve(listener: socket.socket, find_keys: FindKeys) -> None:
    from aiohttp import web

    async def respond(request: web.BaseRequest) -> web.Response:
        try:
            keys, problem = await find_keys(KeyRequest.of_path(request.raw_path))
        except (ValueError, OverflowError) as error:
            response = web.Response(status=400, text=str(error))
        else:
            response = web.Response(body=keys) if keys else web.Response(status=503, text=problem)
        response.force_close()
        return response

    server = web.Server(
        respond,
        access_log=None,
        keepalive_timeout=REQUEST_READ_S,
        max_line_size=REQUEST_LINE_BYTES_MAX,
    )
    try:
        with contextlib.closing(ConnectionListener("JWKS", server, [listener])):
            await asyncio.Event().wait()
    finally:
        server.pre_shutdown()
        await server.shutdown(_STOP_S)
