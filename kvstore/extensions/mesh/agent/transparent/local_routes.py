"""Reads this host's addresses from the kernel's local routing table (rtnetlink)."""

from __future__ import annotations

import contextlib
import ipaddress
import os
import socket
import struct
from collections.abc import Iterator
from typing import Final

__all__ = ("local_networks",)

_HEADER: Final = struct.Struct("=IHHII")  # struct nlmsghdr
_ROUTE: Final = struct.Struct("=8BI")  # struct rtmsg
_ATTRIBUTE: Final = struct.Struct("=HH")  # struct rtattr
_NLMSG_ERROR, _NLMSG_DONE, _RTM_GETROUTE = 2, 3, 26
_NLM_F_REQUEST_DUMP: Final = 0x301
_SOL_NETLINK, _NETLINK_GET_STRICT_CHK = 270, 12
_RT_TABLE_LOCAL, _RTN_LOCAL, _RTA_DST = 255, 2, 1
_READ_BYTES: Final = 65_536


def local_networks() -> frozenset[str]:
    """Returns networks such as `127.0.0.0/8` and `10.0.0.5/32`. Raises OSError."""
    networks = set()
    for route in _dump():
        family, length, _, _, table, _, _, kind, _ = _ROUTE.unpack_from(route)
        is_ip = family in (socket.AF_INET, socket.AF_INET6)
        if is_ip and (table, kind) == (_RT_TABLE_LOCAL, _RTN_LOCAL):
            default = bytes(4 if family == socket.AF_INET else 16)
            address = dict(_records(route[_ROUTE.size :], _ATTRIBUTE)).get(_RTA_DST, default)
            networks.add(f"{ipaddress.ip_address(address)}/{length}")
    return frozenset(networks)


def _dump() -> Iterator[bytes]:
    body = _ROUTE.pack(socket.AF_UNSPEC, 0, 0, 0, _RT_TABLE_LOCAL, 0, 0, _RTN_LOCAL, 0)
    header = _HEADER.pack(_HEADER.size + len(body), _RTM_GETROUTE, _NLM_F_REQUEST_DUMP, 1, 0)
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, socket.NETLINK_ROUTE) as kernel:
        with contextlib.suppress(OSError):  # before Linux 4.20, the kernel sends all tables
            kernel.setsockopt(_SOL_NETLINK, _NETLINK_GET_STRICT_CHK, 1)
        kernel.send(header + body)
        while True:
            for kind, payload in _records(kernel.recv(_READ_BYTES), _HEADER):
                if kind not in (_NLMSG_ERROR, _NLMSG_DONE):
                    yield payload
                elif number := -struct.unpack_from("=i", payload)[0]:
                    raise OSError(number, os.strerror(number))
                else:
                    return


def _records(data: bytes, header: struct.Struct) -> Iterator[tuple[int, bytes]]:
    """Splits messages or attributes, whose headers both begin with a length and a type."""
    offset = 0
    while offset + header.size <= len(data):
        length, kind, *_ = header.unpack_from(data, offset)
        yield kind, data[offset + header.size : offset + length]
        offset += (max(length, header.size) + 3) & ~3
