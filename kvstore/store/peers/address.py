"""Where a peer URL points to, and the errors of connecting there."""

from __future__ import annotations

import asyncio
import ipaddress
import ssl
from dataclasses import dataclass
from urllib.parse import urlsplit

from kvstore.security.settings import SecureCaller

__all__ = (
    "NOT_BEGUN",
    "NO_SUCH_PURPOSE",
    "REMOVED",
    "Address",
    "AddressError",
    "Calling",
    "RefusedError",
    "SnapshotRefusedError",
)

REMOVED = "was removed from the cluster"
"""A refusal that ends like this is final. Every version knows it by these words."""

NO_SUCH_PURPOSE = "no connection serves the purpose"
"""If a member is older than what it was asked for, its refusal begins like this."""

NOT_BEGUN = "this member has not begun yet"
"""The refusal of a member that waits for the others of a new cluster."""

_DEFAULT_PORT = 2380
_UNIX_SCHEMES = ("unix", "unixs")

Calling = ssl.SSLContext | SecureCaller
"""How https URLs are dialled: with one context for ever, or with the newest
certificates each time."""


class AddressError(OSError):
    """A peer URL that cannot be used as it is written."""


class RefusedError(ConnectionError):
    """The other side has answered, and refuses this member."""


class SnapshotRefusedError(ConnectionError):
    """The receiver has not taken the snapshot, and has said why."""


@dataclass(frozen=True, slots=True)
class Address:
    """The place to which a peer URL points: a host and its port, or a socket file."""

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
        """Reads `http(s)://host:port` or `unix(s)://path`; raises AddressError."""
        try:
            parts = urlsplit(url)
            port = 0 if parts.scheme in _UNIX_SCHEMES else parts.port
        except ValueError as error:
            raise AddressError(f"{url!r} is not a peer URL: {error}") from error
        if parts.scheme in _UNIX_SCHEMES and parts.netloc + parts.path:
            return cls("", 0, parts.scheme == "unixs", parts.netloc + parts.path)
        if parts.scheme not in ("http", "https") or not parts.hostname:
            wanted = "http(s)://host:port or unix://path is wanted"
            raise AddressError(f"{url!r} is not a peer URL: {wanted}")
        port = _DEFAULT_PORT if port is None else port
        return cls(parts.hostname, port, parts.scheme == "https")

    def check(self, tls: object) -> None:
        """Raises AddressError if the URL needs TLS and there is none."""
        if self.tls and tls is None:
            raise AddressError(f"{self} asks for TLS, but no peer certificate is configured")

    async def connect(self, connection: asyncio.Protocol, tls: Calling | None) -> None:
        """Connects to the member that listens there; raises OSError."""
        self.check(tls)
        if not self.tls:
            tls = None
        loop = asyncio.get_running_loop()
        if tls is not None and not isinstance(tls, ssl.SSLContext):
            await tls.connect(connection, self.host, self.port, self.path)
        elif self.path:
            await loop.create_unix_connection(lambda: connection, self.path)
        else:
            await loop.create_connection(lambda: connection, self.host, self.port, ssl=tls)
