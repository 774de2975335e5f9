"""Peer addresses and connection errors."""

from __future__ import annotations

import asyncio
import ipaddress
import ssl
from dataclasses import dataclass
from urllib.parse import urlsplit

from kvstore.base.network.name_lookups import connect_async
from kvstore.security.settings import SecureDialer

REMOVED = "was removed from the cluster"
"""The suffix of a permanent rejection. All versions match on this exact text."""

NOT_BOOTSTRAPPED = "this member has not begun yet"
"""The rejection from a member that is waiting to bootstrap. Peers match on this exact text."""

_DEFAULT_PORT = 2380
_UNIX_SCHEMES = ("unix", "unixs")

DialTls = ssl.SSLContext | SecureDialer
"""The TLS settings for dialing: a fixed context, or a dialer that reloads certificates."""


class AddressError(OSError):
    """A peer URL is invalid or unusable."""


class PeerRejectedError(ConnectionError):
    """The peer rejected this member."""


class SnapshotRejectedError(ConnectionError):
    """The receiver rejected a snapshot."""


@dataclass(frozen=True, slots=True)
class Address:
    """The address of a peer URL: a host and port, or a socket path."""

    host: str
    port: int
    tls: bool
    path: str = ""

    def __str__(self) -> str:
        return self.path or f"{self.host}:{self.port}"

    @property
    def is_local(self) -> bool:
        """Whether only processes on this host can connect to it."""
        try:
            return bool(self.path) or ipaddress.ip_address(self.host).is_loopback
        except ValueError:
            return self.host == "localhost"

    @classmethod
    def of(cls, url: str) -> Address:
        """Parses `http(s)://host:port` or `unix(s)://path`. Raises AddressError."""
        try:
            parts = urlsplit(url)
            port = 0 if parts.scheme in _UNIX_SCHEMES else parts.port
        except ValueError as error:
            raise AddressError(f"{url!r} is not a peer URL: {error}") from error
        if parts.scheme in _UNIX_SCHEMES and parts.netloc + parts.path:
            return cls("", 0, parts.scheme == "unixs", parts.netloc + parts.path)
        if parts.scheme not in ("http", "https") or not parts.hostname:
            expected = "expected http(s)://host:port or unix://path"
            raise AddressError(f"{url!r} is not a peer URL: {expected}")
        port = _DEFAULT_PORT if port is None else port
        return cls(parts.hostname, port, parts.scheme == "https")

    def check(self, tls: object) -> None:
        """Raises AddressError if the address requires TLS and `tls` is None."""
        if self.tls and tls is None:
            raise AddressError(f"{self} requires TLS, but no peer certificate is configured")

    async def connect(self, connection: asyncio.Protocol, tls: DialTls | None) -> None:
        """Connects to this address. Raises OSError."""
        self.check(tls)
        if not self.tls:
            tls = None
        loop = asyncio.get_running_loop()
        if tls is not None and not isinstance(tls, ssl.SSLContext):
            await tls.connect(connection, self.host, self.port, self.path)
        elif self.path:
            await loop.create_unix_connection(lambda: connection, self.path)
        else:
            await connect_async(lambda: connection, self.host, self.port, tls)
