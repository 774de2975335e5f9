"""The policy for origins and host names, which keeps web pages away from every HTTP listener.

A page can send requests to any listener that the browser can reach, even one on loopback. It has
two ways to use one:

- From its own origin. The browser reveals that in `Origin` or `Sec-Fetch-Site`.
- By DNS rebinding: it points its own host name at the listener, and so has the same origin. That
  takes a browser, plaintext, a name that is not the listener's, and data that needs no login.
"""

from __future__ import annotations

import ipaddress
import socket
from collections.abc import Callable, Collection, Iterable, Mapping
from functools import lru_cache
from http import HTTPStatus
from ipaddress import IPv4Address, IPv6Address
from typing import Final, NamedTuple

LOCAL_NAME: Final = "localhost"
READ_METHODS: Final = frozenset(("GET", "HEAD", "OPTIONS"))
"""Methods that are read-only in every API."""
_OWN_SITE: Final = ("none", "same-origin")
_PRIVATE_DOMAINS: Final = (".consul", ".internal", ".local", ".svc")
"""Domains in which a website cannot register a name."""


class Denial(NamedTuple):
    """Why a request is rejected, and what its sender can do."""

    status: HTTPStatus
    reason: str
    remedy: str


class OriginPolicy:
    """Decides which requests an HTTP listener serves. Header lookups must ignore case."""

    def __init__(
        self,
        origins: Collection[str] = (),
        hosts: Collection[str] = (),
        own_names: Iterable[str] = (),
        flags: Collection[str] = ("--cors", "--host-whitelist"),
    ) -> None:
        """`origins` and `hosts` are the values of --cors and --host-whitelist, in which `*` allows
        all. `flags` are those of the two that the command has, and that a remedy may name."""
        self.origins = origins
        self._hosts = {each.lower() for each in hosts}
        self._own_names = {each.lower() for each in (*own_names, socket.gethostname(), LOCAL_NAME)}
        self._flags = flags

    def origin_denial(self, method: str, headers: Mapping[str, str]) -> Denial | None:
        """Rejects the requests of a page whose origin is neither the listener's nor listed."""
        if not is_cross_origin(headers):
            return None
        origin = headers.get("Origin", "")
        if "*" in self.origins or origin.lower() in self.origins:
            return None
        # Links must work. So must the scripts of the web UI behind a proxy that changes Host, where
        # only Origin looks foreign. Without CORS headers, a foreign page cannot read the response.
        is_link = headers.get("Sec-Fetch-Mode") == "navigate"
        is_read = method in READ_METHODS and "Upgrade" not in headers
        if is_read and (is_link or headers.get("Sec-Fetch-Site", "none") in _OWN_SITE):
            return None
        return Denial(
            HTTPStatus.FORBIDDEN,
            f"cross-origin request denied: the origin is {origin or 'unknown'!r:.100}",
            "List the origin in --cors. A reverse proxy must preserve the Host header."
            if "--cors" in self._flags
            else "Send the request from a client other than a web page.",
        )

    def host_denial(
        self,
        method: str,
        headers: Mapping[str, str],
        local_address: Callable[[], str],
        *,
        requires_login: bool,
    ) -> Denial | None:
        """Rejects a plaintext request that may come from DNS rebinding, or whose host is unlisted.

        `local_address()` is the address at which the request arrived, or "" for a Unix socket. With
        `requires_login`, a page gains nothing, because it has no credentials under its own name.
        """
        name = name_of(headers.get("Host", "").lower())
        if self._hosts:
            if "*" in self._hosts or name in self._hosts:
                return None
        elif (
            requires_login
            or self._is_own(name)
            or not (_is_from_browser(headers) or _is_suspect_read(method, name, local_address))
        ):
            return None
        remedy = "List all names and addresses that clients use in --host-whitelist."
        if "--host-whitelist" not in self._flags:
            remedy = "Use an IP address or localhost."
        return Denial(
            HTTPStatus.MISDIRECTED_REQUEST, f"the host name {name!r:.100} is not allowed", remedy
        )

    def _is_own(self, name: str) -> bool:
        return (
            name.removesuffix(".") in self._own_names
            or name.endswith(f".{LOCAL_NAME}")
            or address_of(name) is not None
        )


def is_cross_origin(headers: Mapping[str, str]) -> bool:
    """Returns whether a browser has sent the request for a page of another origin."""
    if headers.get("Sec-Fetch-Site", "none") not in _OWN_SITE:
        return True
    origin = headers.get("Origin")
    host = headers.get("Host", "")
    return origin is not None and origin.lower().partition("://")[2] != host.lower()


def _is_from_browser(headers: Mapping[str, str]) -> bool:
    """Returns whether a request has the headers of a browser.

    A plaintext GET to the page's own name has neither Origin nor Sec-Fetch headers. A script may
    replace its User-Agent, but cannot remove Accept-Language. Node's `fetch` sends that header too,
    but with Sec-Fetch-Mode alone, which no browser does and no script can set.
    """
    if "Origin" in headers or "Sec-Fetch-Site" in headers:
        return True
    if "Sec-Fetch-Mode" in headers:
        return False
    return "Accept-Language" in headers or headers.get("User-Agent", "").startswith("Mozilla/")


def _is_suspect_read(method: str, name: str, local_address: Callable[[], str]) -> bool:
    """Returns whether a read has reached loopback under a public name, as in DNS rebinding.

    Few clients do that, so it is rejected even without the headers of a browser. Other methods
    need no such caution, because browsers always send them with Origin.
    """
    name = name.removesuffix(".")
    if method not in READ_METHODS or "." not in name or name.endswith(_PRIVATE_DOMAINS):
        return False
    address = address_of(local_address())
    return address is not None and address.is_loopback


def name_of(host: str) -> str:
    """Returns a Host header without its port, and an IPv6 address without its brackets."""
    return host[1:].partition("]")[0] if host.startswith("[") else host.partition(":")[0]


@lru_cache(maxsize=16)
def address_of(name: str) -> IPv4Address | IPv6Address | None:
    """Returns the IP address if `name` is an address literal, otherwise None."""
    try:
        address = ipaddress.ip_address(name.partition("%")[0])
    except ValueError:
        return None
    return getattr(address, "ipv4_mapped", None) or address
