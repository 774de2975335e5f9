"""Forwards requests for other datacenters (`?dc=dc2`) unchanged and relays the responses.

The remote datacenter authorizes the request by its token. As in Consul, paths under `agent/` refer
to the local agent and are never forwarded.
"""

from __future__ import annotations

from collections.abc import Mapping
from http import HTTPStatus
from typing import Final
from urllib.parse import unquote

from kvstore.api.context import ExtensionContext
from kvstore.base.audit_notes import note
from kvstore.extensions.consul import limits
from kvstore.extensions.consul.federation.connection import BadResponseError, Connection
from kvstore.extensions.consul.federation.datacenters import Datacenters
from kvstore.extensions.consul.federation.remote import DatacenterUnreachableError, RemoteDatacenter
from kvstore.extensions.consul.http.request import ConsulRequest
from kvstore.extensions.consul.http.response import ConsulResult
from kvstore.frontends.http.api_base import ApiError
from kvstore.frontends.http.request import Request
from kvstore.frontends.http.response import Response

FORWARDED_BY_HEADER: Final = "X-Kvstore-Passed-By"
"""Header listing the datacenters that have forwarded the request."""
REQUEST_HEADERS: Final = (
    "Accept",
    "Accept-Encoding",
    "Authorization",
    "Cache-Control",
    "Content-Type",
    "X-Consul-Token",
)
_RESPONSE_HEADERS: Final = frozenset((
    "accept-encoding", "age", "allow", "cache-control", "content-disposition", "content-encoding",
    "content-security-policy", "content-type", "location", "retry-after", "vary", "warning",
    "www-authenticate",
))  # fmt: skip
"""Response headers to relay, in addition to all that start with `X-`."""


class WrongDatacenterError(Exception):
    """Signals that the request body names another datacenter and must be forwarded."""

    def __init__(self, datacenter: str) -> None:
        super().__init__(datacenter)
        self.datacenter = datacenter


class DatacenterForwarder:
    """Forwards requests to other datacenters."""

    def __init__(self, context: ExtensionContext) -> None:
        self._own = context.member.datacenter
        self._datacenters = context.member.shared(Datacenters)
        self._remotes: Mapping[str, RemoteDatacenter] = (
            self._datacenters.remotes if self._datacenters is not None else {}
        )
        self.routes = {("GET", "catalog/datacenters"): self._list}

    def knows(self, datacenter: str) -> bool:
        """Returns whether `datacenter` is the local one or a configured remote."""
        return datacenter == self._own or datacenter in self._remotes

    def target_of(self, request: Request, path: str) -> RemoteDatacenter | None:
        """Returns the datacenter to forward `/v1/<path>` to, or None to serve it locally."""
        if not self._remotes or not path or unquote(path).startswith("agent/"):
            return None
        return self._remotes.get(request.query.get("dc", ""))

    async def forward_to_named(
        self, redirect: WrongDatacenterError, req: ConsulRequest
    ) -> Response:
        """Forwards a request to the datacenter named in its body."""
        remote = self._remotes.get(redirect.datacenter)
        if remote is None:
            raise ApiError(HTTPStatus.INTERNAL_SERVER_ERROR, "No path to datacenter")
        return await self.forward(remote, req)

    async def forward(self, remote: RemoteDatacenter, req: ConsulRequest) -> Response:
        """Forwards a request and streams back the response."""
        note(forwarded=True)
        request = req.request
        path = unquote(request.line.target.partition("?")[0])
        if {".", ".."} & set(path.split("/")):
            # A proxy in front of the remote datacenter could resolve this to a path outside the
            # API.
            raise ApiError(
                HTTPStatus.BAD_REQUEST, "Invalid URL path: . and .. segments are not allowed"
            )
        forwarded_by = request.headers.get(FORWARDED_BY_HEADER, "")
        if self._own in forwarded_by.split(","):
            raise ApiError(
                HTTPStatus.INTERNAL_SERVER_ERROR,
                f"No path to datacenter: forwarding to {remote.name} loops back to {self._own}; "
                "check --remote-datacenter",
            )
        headers = {name: text for name in REQUEST_HEADERS if (text := request.headers.get(name))}
        headers[FORWARDED_BY_HEADER] = f"{forwarded_by},{self._own}" if forwarded_by else self._own
        waits_s = req.wait_s * (1 + 1 / limits.WAIT_JITTER_DIVISOR) if req.index else 0.0
        body = await req.body()
        try:
            async with remote.request(
                request.method,
                request.line.target,
                headers,
                body,
                timeout_s=waits_s + limits.RESPONSE_TIMEOUT_S,
            ) as connection:
                if 300 <= (status := (await connection.head()).status) < 400:
                    raise ApiError(
                        HTTPStatus.INTERNAL_SERVER_ERROR,
                        f"remote datacenter returned a redirect ({status}), which is not followed; "
                        "point --remote-datacenter at its Consul API",
                    )
                return await relay_response(request, connection)
        except (DatacenterUnreachableError, BadResponseError, TimeoutError) as error:
            raise ApiError(
                HTTPStatus.INTERNAL_SERVER_ERROR, f"No path to datacenter {remote.name}: {error}"
            ) from None

    async def _list(self, _: ConsulRequest) -> ConsulResult:
        if self._datacenters is None:
            return ConsulResult([self._own])
        return ConsulResult(await self._datacenters.by_distance())


def relayed_headers(headers: Mapping[str, str]) -> dict[str, str]:
    """Returns the headers of a remote response that apply to the client."""
    return {
        name.title(): text
        for name, text in headers.items()
        if name in _RESPONSE_HEADERS or name.startswith("x-")
    }


async def relay_response(request: Request, connection: Connection) -> Response:
    """Streams the remote response to the client. Raises `BadResponseError` only before the headers
    are sent."""
    status, remote_headers = await connection.head()
    response = Response(status=status, headers=relayed_headers(remote_headers))
    length = remote_headers.get("content-length")
    chunk = await connection.read_chunk()
    write = request.start_stream(response, None if length is None else int(length))
    try:
        while chunk:
            await write(chunk)
            chunk = await connection.read_chunk()
    except OSError:
        # Abort, so that the client does not treat a truncated body as complete.
        request.channel.transport.abort()
    return response
