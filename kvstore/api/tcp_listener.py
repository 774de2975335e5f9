"""Accepts the connections of an extension's own protocol."""

from __future__ import annotations

import socket
from collections.abc import Callable, Sequence

from kvstore.base.network.listeners import ConnectionListener, MakeProtocol

type BoundSocket = tuple[socket.socket, Callable[[MakeProtocol], MakeProtocol] | None]
"""A socket, and the function that adds TLS to its protocol unless it is plaintext."""


class TcpListener:
    """Accepts connections on some sockets, which it owns, within the member's limit on files."""

    def __init__(self, name: str, sockets: Sequence[BoundSocket], connect: MakeProtocol) -> None:
        """`name` labels the port in logs and metrics. `connect` creates a connection's protocol."""
        self.ports: dict[bool, int] = {}
        """The first plaintext (False) and TLS (True) port."""
        self._listeners: list[ConnectionListener] = []
        for bound, add_tls in sockets:
            if bound.family != socket.AF_UNIX:
                self.ports.setdefault(add_tls is not None, bound.getsockname()[1])
            make = connect if add_tls is None else add_tls(connect)
            self._listeners.append(ConnectionListener(name, make, [bound]))

    def close(self) -> None:
        """Stops accepting connections, but leaves the established ones open."""
        for listener in self._listeners:
            listener.close()
