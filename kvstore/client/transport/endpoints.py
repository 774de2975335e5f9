"""Endpoint parsing, failover order, and detection of the local address."""

from __future__ import annotations

import re
import socket
import threading
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from kvstore.client.limits import CONNECT_TIMEOUT_S, DEFAULT_PORT, DEFAULT_TIMEOUT_S
from kvstore.client.transport.forks import reset_in_child

__all__ = ("Endpoint", "Rotation", "outgoing_address", "parse_endpoints")

_UNIX_SOCKET = re.compile(r"unix(?P<tls>s?):(//)?(?P<path>.*)", re.DOTALL)


@dataclass(frozen=True, slots=True)
class Endpoint:
    """A server address. `text` is the original string, which identifies it in results."""

    text: str
    target: str
    """The gRPC target."""
    secure: bool

    @property
    def host(self) -> str:
        """The host name or IP address. It is empty for a Unix socket."""
        return _host(self.target)

    @classmethod
    def parse(cls, text: str, *, secure: bool = False) -> Endpoint:
        """Parses `host`, `host:port`, `:port`, `http(s)://host:port` or `unix(s):[//]path`.

        `secure` applies if there is no scheme. Raises ValueError if the string is invalid.
        """
        text = text.strip()
        if unix := _UNIX_SOCKET.fullmatch(text):
            if not unix["path"]:
                raise ValueError(f"invalid endpoint {text!r}: the path is missing")
            return cls(text, f"unix:{unix['path']}", bool(unix["tls"]))
        scheme, separator, rest = text.rpartition("://")
        if "@" in rest:  # The message omits the endpoint, which may contain a password.
            raise ValueError("invalid endpoint: it contains a login; pass the user separately")
        if separator and scheme.lower() not in ("http", "https"):
            raise ValueError(
                f"invalid endpoint {text!r}: scheme {scheme!r} is not http, https or unix"
            )
        rest = rest.rstrip("/")
        if not rest or "/" in rest or any(c.isspace() for c in rest):
            raise ValueError(f"invalid endpoint {text!r}: expected host:port")
        return cls(text, _target(rest, text), scheme.lower() == "https" if separator else secure)


def _host(target: str) -> str:
    return "" if target.startswith("unix:") else target.rpartition(":")[0].strip("[]")


def _target(address: str, text: str) -> str:
    """Returns an address as gRPC requires it: host and port, with brackets only for IPv6."""
    host, separator, port = address.rpartition(":")
    if not separator or address.endswith("]") or (host.count(":") and not host.endswith("]")):
        host, port = address, str(DEFAULT_PORT)
    if not port.isdigit() or not 0 < int(port) < 65536:
        raise ValueError(f"invalid endpoint {text!r}: {port!r} is not a port")
    host = host.removeprefix("[").removesuffix("]") or "localhost"
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def parse_endpoints(
    endpoints: str | Iterable[str], *, secure: bool = False
) -> tuple[Endpoint, ...]:
    """Parses a list or a comma-separated string of endpoints, dropping duplicates."""
    addresses = endpoints.split(",") if isinstance(endpoints, str) else list(endpoints)
    parsed = dict.fromkeys(
        Endpoint.parse(text, secure=secure) for text in addresses if text.strip()
    )
    if not parsed:
        raise ValueError("no endpoint given")
    return tuple(parsed)


class Rotation:
    """Tracks the current endpoint and advances round-robin on failure. Thread-safe.

    Staying on one endpoint reuses its connection and keeps a client's reads in order. All calls
    share the choice, so after one call fails over, the others avoid the failed endpoint too.
    """

    def __init__(self, endpoints: Sequence[Endpoint]) -> None:
        self._state: tuple[tuple[Endpoint, ...], int] = (tuple(endpoints), 0)
        self._lock = reset_in_child(threading.Lock())

    @property
    def all(self) -> tuple[Endpoint, ...]:
        return self._state[0]

    @property
    def current(self) -> Endpoint:
        endpoints, index = self._state
        return endpoints[index]

    def failed(self, endpoint: Endpoint) -> None:
        """Advances to the next endpoint if `endpoint` is still the current one."""
        with self._lock:
            endpoints, index = self._state
            if endpoints[index] == endpoint:
                self._state = (endpoints, (index + 1) % len(endpoints))

    def renew(self, endpoint: Endpoint) -> bool:
        """Returns whether a failure on `endpoint` calls for another connection to the same address.

        That is so if it is the only endpoint. It is then replaced by an equal object, so that
        requests that fail together change the connection only once.
        """
        with self._lock:
            renewed = len(self.all) == 1 and self.current is endpoint and bool(endpoint.host)
            if renewed:
                self._state = ((Endpoint(endpoint.text, endpoint.target, endpoint.secure),), 0)
            return renewed

    def was_renewed(self, endpoint: Endpoint) -> bool:
        """Returns whether the only endpoint has been replaced since it was `endpoint`."""
        return len(self.all) == 1 and self.current is not endpoint

    def replace(self, endpoints: Sequence[Endpoint]) -> None:
        """Replaces the endpoints, staying on the current one if it is in the new list."""
        updated = tuple(endpoints)
        with self._lock:
            current = self.current
            self._state = (updated, updated.index(current) if current in updated else 0)


def outgoing_address(target: str, *fallbacks: str) -> str:
    """Returns the local source address for packets to `target` (host:port), sending none.

    If the name of `target` is slow or unknown, or there is no route, the `fallbacks` are tried in
    order. Behind NAT, other hosts see a different address, which must be configured explicitly.
    Raises ValueError if the address cannot be determined.
    """
    from kvstore.base.network.name_lookups import resolve  # the CLI starts faster without asyncio

    targets = [each for each in (target, *fallbacks) if _host(each)]
    problem = "the endpoint is a Unix socket"
    for each in targets:
        host, port = _host(each), int(each.rpartition(":")[2])
        try:
            addresses = resolve(
                host, DEFAULT_TIMEOUT_S if each == targets[-1] else CONNECT_TIMEOUT_S
            )
        except OSError as error:
            addresses, problem = [], f"cannot resolve {host!r} ({error})"
        for address in addresses:
            try:
                # Unlike `connect`, this parses the interface of a link-local address.
                family, kind, _, _, peer = socket.getaddrinfo(
                    address, port, type=socket.SOCK_DGRAM
                )[0]
                with socket.socket(family, kind) as probe:
                    # Connecting a datagram socket only consults the routing table.
                    probe.connect(peer)
                    return str(probe.getsockname()[0])
            except OSError as error:
                problem = f"no route to {each} ({error})"
    raise ValueError(f"cannot detect the local address: {problem}; pass address=")
