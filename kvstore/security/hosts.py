"""The local host's names and addresses, used as the default hosts in certificates."""

from __future__ import annotations

import contextlib
import fcntl
import ipaddress
import socket
import struct
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from kvstore.security.certificates import normalize_host

LOOPBACK: Final = ("localhost", "127.0.0.1", "::1")
_GET_ADDRESS: Final = 0x8915  # SIOCGIFADDR
_REQUEST: Final = struct.Struct("16s24x")
_IPV6: Final = Path("/proc/net/if_inet6")


def local_hosts() -> tuple[str, ...]:
    """Returns the local host's names and addresses, loopback first, without network requests."""
    found = dict.fromkeys(LOOPBACK)
    with contextlib.suppress(ValueError):
        found[normalize_host(socket.gethostname())] = None
    for address in (*_ipv4(), *_ipv6()):
        if not ipaddress.ip_address(address).is_link_local:
            found[address] = None
    return tuple(found)


def _ipv4() -> Iterator[str]:
    """Yields the first IPv4 address of each network interface."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        for _, name in socket.if_nameindex():
            with contextlib.suppress(OSError):  # the interface has no address
                result = fcntl.ioctl(sock, _GET_ADDRESS, _REQUEST.pack(name.encode()[:15]))
                yield socket.inet_ntoa(result[20:24])


def _ipv6() -> Iterator[str]:
    try:
        lines = _IPV6.read_text().splitlines()
    except OSError:
        return
    for line in lines:
        yield str(ipaddress.IPv6Address(bytes.fromhex(line.split()[0])))
