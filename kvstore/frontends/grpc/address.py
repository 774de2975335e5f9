"""Resolves a listen target to bindable addresses, with clear errors when binding fails.

A host name may resolve to several addresses, and the server listens on all of them. Each address is
test-bound without port sharing, so a port conflict is detected before the server starts on any of
them.
"""

from __future__ import annotations

import asyncio
import errno
import socket

_MISSING = (errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT)


class ListenError(Exception):
    """A listen address cannot be bound. The message gives the address, the cause and a remedy."""


def _split(target: str) -> tuple[str, int]:
    host, separator, port = target.rpartition(":")
    if not separator or not port.isdecimal() or len(port) > 5 or int(port) > 65535:
        raise ListenError(f"invalid listen address {target!r}: expected host:port")
    return host.removeprefix("[").removesuffix("]"), int(port)


def _join(host: str, port: int) -> str:
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def _test_bind(family: int, host: str, port: int) -> int:
    """Briefly binds and listens on the address. Returns the port, which the OS assigns if `port` is
    0."""
    with socket.socket(family, socket.SOCK_STREAM) as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        probe.bind((host, port))
        probe.listen(1)
        bound: int = probe.getsockname()[1]
        return bound


async def resolve(target: str) -> list[str]:
    """Returns the addresses that `host:port` resolves to, after checking that each can be bound.

    Port 0 is replaced with one free port shared by all addresses. An address family that the host
    does not support is skipped as long as another one works. Raises ListenError.
    """
    host, port = _split(target)
    loop = asyncio.get_running_loop()
    try:
        address_infos = await loop.getaddrinfo(
            host or None, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE
        )
    except socket.gaierror as error:
        raise ListenError(
            f"cannot listen on {target}: cannot resolve {host!r} ({error.strerror})"
        ) from error
    hosts = {str(address[0]): family for family, _, _, _, address in address_infos}
    if not host:
        # An empty host means all interfaces. Where IPv6 is available, one dual-stack socket also
        # accepts IPv4.
        hosts = {"::": socket.AF_INET6} if "::" in hosts else hosts
    # Bind IPv4 first, so that an OS-assigned port is free in the family that most clients use.
    ordered = sorted(hosts.items(), key=lambda item: item[1] != socket.AF_INET)
    bound: list[str] = []
    missing: OSError | None = None
    for address, family in ordered:
        try:
            port = _test_bind(family, address, port)
        except OSError as error:
            if error.errno in _MISSING and len(ordered) > 1:
                missing = error
                continue
            raise ListenError(_bind_error_message(_join(address, port), error)) from error
        bound.append(_join(address, port))
    if not bound:
        raise ListenError(f"cannot listen on {target}: {missing}")
    return bound


def _bind_error_message(address: str, error: OSError) -> str:
    advice = {
        errno.EADDRINUSE: "address already in use; stop the other process or choose another port",
        errno.EACCES: "ports below 1024 require privileges; choose another port",
        errno.EADDRNOTAVAIL: "this host has no such address; use a local address or 0.0.0.0",
    }.get(error.errno or 0, error.strerror or str(error))
    return f"cannot listen on {address}: {advice}"
