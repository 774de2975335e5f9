"""Protection against cross-site request forgery and DNS rebinding.

A web page can send requests to any member that the browser can reach, even one that listens only on
loopback. Browsers block it from reading the responses but not from sending. Writes are therefore
accepted only from the same origin or from an origin listed in `--cors`. A page can also rebind its
own host name to the member's address, so that `Host` and `Origin` match; that case is detected
because the name is not one of the member's.
"""

from __future__ import annotations

import ipaddress
import logging
import socket
from collections.abc import Collection
from http import HTTPStatus
from ipaddress import IPv4Address, IPv6Address
from typing import TYPE_CHECKING, Final
from urllib.parse import urlsplit

from aiohttp import web
from aiohttp.typedefs import Handler, Middleware

from kvstore.frontends.http.api_base import ApiError, plain_text

if TYPE_CHECKING:
    from kvstore.frontends.http.context import ServerContext


_LOG = logging.getLogger(__name__)

LOCAL_NAME: Final = "localhost"
READ_METHODS: Final = frozenset(("GET", "HEAD", "OPTIONS"))
"""Methods that are read-only in every API."""


class OriginPolicy:
    """Decides which origins may send writes to one member."""

    def __init__(self, context: ServerContext) -> None:
        self._authenticator = context.authenticator
        self._listed = context.writing_origins
        urls = context.node.config.advertise_client_urls
        candidates = (*context.hosts, context.host, *(urlsplit(url).hostname for url in urls))
        named = {each.lower() for each in candidates if each and each != "*"}
        self._names = named | {socket.gethostname().lower(), LOCAL_NAME}

    def denial(self, request: web.Request, *, listed: bool = True) -> tuple[str, str] | None:
        """Returns the reason and a remedy if this request may not write, otherwise None.

        `listed` is whether origins named in `--cors` may write.
        """
        headers = request.headers
        origin = headers.get("Origin")
        site = headers.get("Sec-Fetch-Site", "none")
        if origin is None and site == "none":
            return None  # browsers always send at least one of these headers
        if listed and ("*" in self._listed or (origin or "").lower() in self._listed):
            return None
        host = headers.get("Host", "").lower()
        origin_host = host if origin is None else origin.lower().partition("://")[2]
        if site not in ("none", "same-origin") or origin_host != host:
            return (
                "cross-origin write request denied",
                (
                    "Use the web UI served by this member. A reverse proxy must preserve the Host "
                    "header."
                ),
            )
        if self._requires_credentials():
            return None  # browsers send credentials only to the host name that issued them
        name = name_of(host)
        is_own = name in self._names or name.endswith(f".{LOCAL_NAME}")
        if not (request.secure or address_of(name) is not None or is_own):
            return (
                f"write request denied: {name!r:.80} is not a known host name of this member",
                "Open the web UI by IP address, or add the host name to --host-whitelist.",
            )
        return None

    def check(self, request: web.Request) -> None:
        """Raises `ApiError` if the request is a write from a disallowed origin."""
        if request.method not in READ_METHODS and (denial := self.denial(request)):
            raise ApiError(HTTPStatus.FORBIDDEN, f"{denial[0]}; see --cors")

    def _requires_credentials(self) -> bool:
        return self._authenticator.enabled


def host_check(allowed: Collection[str]) -> Middleware:
    """Returns a middleware that responds with 421 to unlisted Host names, which defeats DNS
    rebinding."""
    allow_all = not allowed or "*" in allowed

    @web.middleware
    async def check(request: web.Request, handler: Handler) -> web.StreamResponse:
        # A rebinding attacker has no certificate for its name, so TLS requests need no check.
        if allow_all or request.secure or name_of(request.headers.get("Host", "")) in allowed:
            return await handler(request)
        _LOG.warning("rejected an HTTP request for a host that is not in --host-whitelist")
        return plain_text(
            HTTPStatus.MISDIRECTED_REQUEST,
            "This host name is not allowed; see --host-whitelist.\n",
        )

    return check


def name_of(host: str) -> str:
    """Returns a Host header without its port, and an IPv6 address without its brackets."""
    return host[1:].partition("]")[0] if host.startswith("[") else host.partition(":")[0]


def address_of(name: str) -> IPv4Address | IPv6Address | None:
    """Returns the IP address if `name` is an address literal, otherwise None."""
    try:
        address = ipaddress.ip_address(name.partition("%")[0])
    except ValueError:
        return None
    return getattr(address, "ipv4_mapped", None) or address
