"""Helpers that bind server sockets and resolve `localhost`."""

from __future__ import annotations

import errno
import socket
from contextlib import ExitStack
from pathlib import Path
from typing import Final

from kvstore.base.network.name_lookups import resolve_async

_UNSUPPORTED_ADDRESS: Final = (errno.EAFNOSUPPORT, errno.EADDRNOTAVAIL)


async def bind_name(host: str, port: int) -> list[socket.socket]:
    """Binds a socket to every address of a host name. Raises OSError.

    Addresses that this host does not support are skipped, unless no other address remains. Port 0
    is replaced with one free port for all addresses.
    """
    hosts = loopback_hosts() if host == "localhost" else await resolve_async(host)
    bound: list[socket.socket] = []
    unsupported: OSError | None = None
    with ExitStack() as stack:
        # IPv4 is first, so that an assigned port is free in the family that most clients use.
        for each in sorted(hosts, key=lambda address: ":" in address):
            try:
                bound.append(stack.enter_context(bind_tcp(each, port)))
                port = bound[-1].getsockname()[1]
            except OSError as error:
                if error.errno not in _UNSUPPORTED_ADDRESS:
                    raise
                unsupported = error
        if unsupported is not None and not bound:
            raise unsupported
        stack.pop_all()
    return bound


def bind_tcp(host: str, port: int) -> socket.socket:
    """Binds a TCP socket exclusively to an address. Raises OSError."""
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    bound = socket.socket(family, socket.SOCK_STREAM)
    try:
        bound.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        if family == socket.AF_INET6:
            # "::" means all interfaces, including IPv4. Other IPv6 addresses are IPv6-only.
            bound.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, host != "::")
        bound.bind((host, port))
    except OSError:
        bound.close()
        raise
    return bound


def bind_unix(path: str | Path) -> socket.socket:
    """Binds a Unix socket, replacing a stale socket file. Raises OSError."""
    path = Path(path)
    bound = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    try:
        if path.is_socket():
            if has_listener(path):
                raise OSError(errno.EADDRINUSE, "in use")
            path.unlink()
        bound.bind(str(path))
    except OSError:
        bound.close()
        raise
    return bound


def has_listener(path: str | Path) -> bool:
    """Returns whether a process is listening on the Unix socket at `path`."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as probe:
        try:
            probe.connect(str(path))
        except OSError:
            return False
        return True


def loopback_hosts() -> tuple[str, ...]:
    """Returns the addresses of `localhost`, including ::1 if this host has it."""
    return ("127.0.0.1", "::1") if _has_ipv6_loopback() else ("127.0.0.1",)


def _has_ipv6_loopback() -> bool:
    try:
        with socket.socket(socket.AF_INET6, socket.SOCK_STREAM) as probe:
            probe.bind(("::1", 0))
    except OSError:
        return False
    return True


def join_host_port(host: str, port: int) -> str:
    """Formats an address as `10.0.0.5:8080` or `[::1]:8080`."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
