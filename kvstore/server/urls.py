"""Parsing and validation of listen and advertise URLs."""

from __future__ import annotations

import ipaddress
from collections.abc import Iterable
from dataclasses import dataclass, replace
from urllib.parse import SplitResult, urlsplit

from kvstore.base.network.origins import LOCAL_NAME, address_of
from kvstore.base.network.sockets import join_host_port, loopback_hosts

_TCP_SCHEMES = ("http", "https")
_UNIX_SCHEMES = ("unix", "unixs")
_TLS_SCHEMES = ("https", "unixs")
_WILDCARD_HOSTS = {"0.0.0.0", "::"}


class BadUrlError(ValueError):
    """A URL is invalid."""


@dataclass(frozen=True, slots=True)
class ListenUrl:
    """A URL to listen on. A Unix socket has a `path` instead of a host and port."""

    text: str
    host: str
    port: int
    path: str = ""
    tls: bool = False
    allows_plaintext: bool = False
    """Whether this TLS port also accepts plaintext connections."""

    @property
    def is_unix(self) -> bool:
        return bool(self.path)

    @property
    def target(self) -> str:
        """The address as gRPC writes it: host:port or unix:path."""
        return f"unix:{self.path}" if self.is_unix else join_host_port(self.host, self.port)

    def addresses(self) -> tuple[tuple[str, int], ...]:
        """Returns the numeric (host, port) pairs to bind.

        `localhost` expands to 127.0.0.1 and, if available, ::1, because clients may resolve it to
        either.
        """
        if self.is_unix:
            return ()
        if self.host != "localhost":
            return ((self.host, self.port),)
        return tuple((host, self.port) for host in loopback_hosts())

    def conflicts_with(self, other: ListenUrl) -> bool:
        """Returns whether both URLs would bind the same port on the same address."""
        if not self.port or self.port != other.port:
            return False
        mine, others = ({host for host, _ in url.addresses()} for url in (self, other))
        return bool(mine & others or (mine | others) & _WILDCARD_HOSTS)

    def on_loopback(self) -> ListenUrl | None:
        """Returns this URL restricted to loopback, or None if it does not listen there."""
        address = address_of(self.host)
        if address is not None and address.is_unspecified:
            return replace(self, host="127.0.0.1" if address.version == 4 else LOCAL_NAME)
        is_loopback = self.host == LOCAL_NAME if address is None else address.is_loopback
        return self if is_loopback else None

    def with_port(self, port: int) -> ListenUrl:
        text = f"{'https' if self.tls else 'http'}://{join_host_port(self.host, port)}"
        return replace(self, text=text, port=port)


def parse_listen(text: str) -> ListenUrl:
    """Parses a listen URL. As in etcd, the host must be an IP address or `localhost`."""
    parts = _split(text)
    tls = parts.scheme in _TLS_SCHEMES
    if parts.scheme in _UNIX_SCHEMES:
        return ListenUrl(text, "", 0, parts.netloc + parts.path, tls)
    host, port = _host_and_port(parts, text)
    if host != "localhost":
        try:
            ipaddress.ip_address(host)
        except ValueError:
            raise BadUrlError(
                f"{text!r}: a listen URL requires an IP address or localhost, because a host name "
                "may resolve to another host"
            ) from None
    return ListenUrl(text, host, port, tls=tls)


def merge_urls(urls: Iterable[ListenUrl]) -> tuple[ListenUrl, ...]:
    """Merges URLs that differ only in TLS into one that serves both TLS and plaintext."""
    merged: list[ListenUrl] = []
    for url in urls:
        for number, other in enumerate(merged):
            same = (url.host, url.port, url.path) == (other.host, other.port, other.path)
            # URLs with port 0 are never merged, because each gets a different port.
            if same and url.tls != other.tls and (url.port or url.path):
                text = f"{other.text},{url.text}"
                merged[number] = replace(other, text=text, tls=True, allows_plaintext=True)
                break
        else:
            merged.append(url)
    return tuple(merged)


def check_advertised(text: str) -> str:
    """Validates an advertise URL. Returns a warning if it is unlikely to be reachable, or ""."""
    parts = _split(text)
    if parts.scheme in _UNIX_SCHEMES:
        return ""
    host, port = _host_and_port(parts, text)
    if port == 0:
        return (
            f"the advertised URL {text} has port 0, which is unreachable; advertise the actual port"
        )
    if host in _WILDCARD_HOSTS:
        return (
            f"the advertised URL {text} has a wildcard address, which clients resolve to their "
            "own host; advertise an address that other hosts can reach"
        )
    return ""


def _split(text: str) -> SplitResult:
    try:
        parts = urlsplit(text)
    except ValueError as error:
        raise BadUrlError(f"{text!r} is not a URL ({error})") from None
    if parts.scheme not in _TCP_SCHEMES + _UNIX_SCHEMES:
        raise BadUrlError(f"{text!r} must start with http:// or https:// (or unix:// or unixs://)")
    if parts.query or parts.fragment:
        raise BadUrlError(f"{text!r} must contain only a scheme, host and port")
    if parts.scheme in _UNIX_SCHEMES:
        if not parts.netloc + parts.path:
            raise BadUrlError(f"{text!r} has no socket path")
    elif parts.path:
        raise BadUrlError(f"{text!r} must not have a path or a trailing '/'")
    return parts


def _host_and_port(parts: SplitResult, text: str) -> tuple[str, int]:
    try:
        port = parts.port
    except ValueError:
        raise BadUrlError(f"{text!r}: the port must be a number from 0 to 65535") from None
    if port is None:
        raise BadUrlError(f"{text!r} has no port")
    if not parts.hostname:
        raise BadUrlError(f"{text!r} has no host")
    if parts.username or parts.password:
        raise BadUrlError("URLs must not contain a user name or password")
    return parts.hostname, port
