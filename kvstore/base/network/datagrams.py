"""Lets a UDP socket on a wildcard address respond from the address that received each request.

The kernel would otherwise choose the source address by the route, and clients discard a response
that comes from another address.
"""

from __future__ import annotations

import contextlib
import socket
from typing import Any, Final

type Ancillary = list[tuple[int, int, bytes]]

_ANCILLARY_BYTES: Final = 128
_WILDCARDS: Final = ("0.0.0.0", "::")
_ANY_INTERFACE: Final = bytes(4)
_IPV6_BYTES: Final = 16
_LINK_LOCAL_PREFIX: Final = b"\xfe\x80"


class DatagramSocket:
    """Receives requests and sends responses on a bound socket, which it makes non-blocking."""

    def __init__(self, bound: socket.socket) -> None:
        self._socket = bound
        self._is_wildcard = bound.getsockname()[0] in _WILDCARDS
        bound.setblocking(False)
        if self._is_wildcard:
            with contextlib.suppress(OSError):
                if bound.family == socket.AF_INET6:
                    bound.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_RECVPKTINFO, 1)
                else:
                    bound.setsockopt(socket.IPPROTO_IP, socket.IP_PKTINFO, 1)

    def receive(self, bytes_max: int) -> tuple[bytes, Ancillary, Any]:
        """Returns a request, and the two further arguments for `send`. Raises OSError."""
        if not self._is_wildcard:
            message, sender = self._socket.recvfrom(bytes_max)
            return message, [], sender
        message, received, _, sender = self._socket.recvmsg(bytes_max, _ANCILLARY_BYTES)
        ancillary = [(level, kind, _source_of(level, info)) for level, kind, info in received]
        return message, ancillary, sender

    def send(self, response: bytes, ancillary: Ancillary, sender: Any) -> None:
        """Sends the response to a request. Raises OSError."""
        if ancillary:
            self._socket.sendmsg([response], ancillary, 0, sender)
        else:
            self._socket.sendto(response, sender)


def _source_of(level: int, packet_info: bytes) -> bytes:
    """Returns a request's packet info without its interface, so that the response is routed.

    The route back to the client may use another interface. Only a link-local IPv6 address keeps
    its interface, without which it is ambiguous.
    """
    if level == socket.IPPROTO_IP:
        return _ANY_INTERFACE + packet_info[len(_ANY_INTERFACE) :]
    if packet_info.startswith(_LINK_LOCAL_PREFIX):
        return packet_info
    return packet_info[:_IPV6_BYTES] + _ANY_INTERFACE
