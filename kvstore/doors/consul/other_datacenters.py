"""Forwards requests for other datacenters (`?dc=dc2`) unchanged and relays the responses.

The remote datacenter authorizes the request by its token. As in Consul, paths under `agent/` refer
to the local agent and are never forwarded.
"""

from __future__ import annotations

from collections.abc import Mapping
from http import HTTPStatus
from typing import Final
from urllib.parse import unquote

from aiohttp import web

from kvstore.doors.consul import limits
from kvstore.doors.consul.request import Ask
from kvstore.doors.consul.response import Answer
from kvstore.doors.datacenters.connection import Connection
from kvstore.doors.datacenters.limits import PATIENCE_S
from kvstore.doors.datacenters.remote import Remote, Unreachable
from kvstore.doors.datacenters.reply import BadReply
from kvstore.doors.http.door import Refusal
from kvstore.doors.http.surroundings import Surroundings

__all__ = ("PASSED_BY", "Elsewhere", "MeantFor")

PASSED_BY: Final = "X-Kvstore-Passed-By"
"""Header listing the datacenters that have forwarded the request."""
_TO_THERE: Final = (
    "Accept",
    "Accept-Encoding",
    "Authorization",
    "Cache-Control",
    "Content-Type",
    "X-Consul-Token",
)
_FROM_THERE: Final = frozenset(("age", "allow", "content-encoding", "content-type", "vary"))
"""Response headers to relay, in addition to all that start with `X-`."""


class MeantFor(Exception):  # noqa: N818
    """Signals that the request body names another datacenter and must be forwarded."""

    def __init__(self, datacenter: str) -> None:
        super().__init__(datacenter)
        self.datacenter = datacenter


class Elsewhere:
    """Forwards requests to other datacenters."""

    def __init__(self, surroundings: Surroundings) -> None:
        self._own = surroundings.datacenter
        self._datacenters = surroundings.datacenters
        self._remotes: Mapping[str, Remote] = (
            self._datacenters.remotes if self._datacenters is not None else {}
        )
        self.routes = {("GET", "catalog/datacenters"): self._list}

    def knows(self, datacenter: str) -> bool:
        """Returns whether `datacenter` is the local one or a configured remote."""
        return datacenter == self._own or datacenter in self._remotes

    def of(self, request: web.Request, path: str) -> Remote | None:
        """Returns the datacenter to forward `/v1/<path>` to, or None to serve it locally."""
        if not self._remotes or not path or unquote(path).startswith("agent/"):
            return None
        return self._remotes.get(request.query.get("dc", ""))

    async def follow(self, there: MeantFor, ask: Ask) -> web.StreamResponse:
        """Forwards a request to the datacenter named in its body."""
        remote = self._remotes.get(there.datacenter)
        if remote is None:
            raise Refusal(HTTPStatus.INTERNAL_SERVER_ERROR, "No path to datacenter")
        return await self.pass_on(remote, ask)

    async def pass_on(self, remote: Remote, ask: Ask) -> web.StreamResponse:
        """Forwards a request and streams back the response."""
        request = ask.request
        path = unquote(request.raw_path.partition("?")[0])
        if {".", ".."} & set(path.split("/")):
            # A proxy in front of the remote datacenter could resolve this to a path outside the
            # API.
            raise Refusal(
                HTTPStatus.BAD_REQUEST, "Invalid URL path: . and .. segments are not allowed"
            )
        passed_by = request.headers.get(PASSED_BY, "")
        if self._own in passed_by.split(","):
            raise Refusal(
                HTTPStatus.INTERNAL_SERVER_ERROR,
                f"No path to datacenter: forwarding to {remote.name} loops back to {self._own}; "
                "check --remote-datacenter",
            )
        headers = {name: text for name in _TO_THERE if (text := request.headers.get(name))}
        headers[PASSED_BY] = f"{passed_by},{self._own}" if passed_by else self._own
        waits_s = ask.wait_s * (1 + 1 / limits.WAIT_SPREAD) if ask.index else 0.0
        body = await ask.body()
        try:
            async with remote.ask(
                request.method, request.raw_path, headers, body, patience_s=waits_s + PATIENCE_S
            ) as connection:
                return await _answer(request, connection)
        except (Unreachable, BadReply, TimeoutError) as error:
            raise Refusal(
                HTTPStatus.INTERNAL_SERVER_ERROR, f"No path to datacenter {remote.name}: {error}"
            ) from None

    async def _list(self, _: Ask) -> Answer:
        if self._datacenters is None:
            return Answer([self._own])
        return Answer(await self._datacenters.by_distance())


async def _answer(request: web.Request, connection: Connection) -> web.StreamResponse:
    """Streams the remote response to the client. Raises `BadReply` only before the headers are
    sent."""
    status, told = await connection.head()
    if 300 <= status < 400:
        raise Refusal(
            HTTPStatus.INTERNAL_SERVER_ERROR,
            f"remote datacenter returned a redirect ({status}), which is not followed; point "
            "--remote-datacenter at its Consul API",
        )
    headers = {
        name: text for name, text in told.items() if name in _FROM_THERE or name.startswith("x-")
    }
    response = web.StreamResponse(status=status, headers=headers)
    length = told.get("content-length")
    if length is not None:
        response.content_length = int(length)
    piece = await connection.piece()
    await response.prepare(request)
    try:
        while piece:
            await response.write(piece)
            piece = await connection.piece()
        await response.write_eof()
    except OSError:
        # Abort, so that the client does not treat a truncated body as complete.
        if request.transport is not None:
            request.transport.abort()
    return response
