"""Binds the addresses of a listen target, with clear errors when that fails."""

from __future__ import annotations

import errno
import socket

from kvstore.base.network.sockets import bind_name, bind_unix, join_host_port, loopback_hosts

_ADVICE = {
    errno.EADDRINUSE: "address already in use; stop the other process or choose another port",
    errno.EACCES: "ports below 1024 require privileges; choose another port",
    errno.EADDRNOTAVAIL: "this host has no such address; use a local address or 0.0.0.0",
}


class ListenError(Exception):
    """A listen address cannot be bound. The message gives the address, the cause and a remedy."""


def _split(target: str) -> tuple[str, int]:
    host, separator, port = target.rpartition(":")
    if not separator or not port.isdecimal() or len(port) > 5 or int(port) > 65535:
        raise ListenError(f"invalid listen address {target!r}: expected host:port")
    return host.removeprefix("[").removesuffix("]"), int(port)


async def bind(target: str) -> dict[str, socket.socket]:
    """Binds `unix:/path` or every address of `host:port`, and returns the sockets by address.

    An empty host means all interfaces. Raises ListenError.
    """
    try:
        if target.startswith("unix:"):
            return {target: bind_unix(target.removeprefix("unix:"))}
        host, port = _split(target)
        everywhere = "::" if "::1" in loopback_hosts() else "0.0.0.0"
        sockets = await bind_name(host or everywhere, port)
    except socket.gaierror as error:
        raise ListenError(
            f"cannot listen on {target}: cannot resolve {host!r} ({error.strerror})"
        ) from error
    except OSError as error:
        advice = _ADVICE.get(error.errno or 0, error.strerror or str(error))
        if target.startswith("unix:"):  # the advice is about ports
            advice = (
                "address already in use" if error.errno == errno.EADDRINUSE else str(error.strerror)
            )
        raise ListenError(f"cannot listen on {target}: {advice}") from error
    return {join_host_port(*each.getsockname()[:2]): each for each in sockets}


async def resolve(target: str) -> list[str]:
    """Returns the addresses that `bind` can use, without keeping them. Raises ListenError."""
    bound = await bind(target)
    for each in bound.values():
        each.close()
    return list(bound)
