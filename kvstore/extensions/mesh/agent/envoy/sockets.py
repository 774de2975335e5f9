"""Resets individual connections of a child process.

Envoy has no API for closing one connection. Its parent can duplicate the socket with pidfd_getfd(2)
and reset it, which looks to Envoy like a reset by the peer.
"""

from __future__ import annotations

import ctypes
import errno
import os
import socket
from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import cache
from ipaddress import IPv6Address, ip_address
from pathlib import Path
from typing import Final, NamedTuple

__all__ = ("ConnectionAddresses", "reset_connections")

_GETFD: Final = 438
"""System call number of pidfd_getfd, the same on all architectures."""
_ESTABLISHED: Final = "01"
_UNSPECIFIED: Final = bytes(16)
"""An AF_UNSPEC address. Connecting a socket to it drops the socket's connection."""


class ConnectionAddresses(NamedTuple):
    """The local and remote address of a connection, each in the form `10.0.0.5:8080`."""

    near: str
    far: str


def reset_connections(pid: int, targets: Iterable[ConnectionAddresses]) -> set[ConnectionAddresses]:
    """Resets the given connections and returns those that existed.

    Raises ProcessLookupError or FileNotFoundError if the process has exited, and another OSError if
    the operation is not permitted.
    """
    established, reset = _inodes(pid), set[ConnectionAddresses]()
    inodes = {established[each]: each for each in targets if each in established}
    if not inodes:
        return reset
    process = os.pidfd_open(pid)
    try:
        for number, inode in _sockets(pid):
            # The process may have closed the descriptor and reused its number since the scan.
            if inode in inodes and (sock := _duplicate(process, number)):
                with sock:
                    if os.fstat(sock.fileno()).st_ino == inode:
                        _reset(sock)
                        reset.add(inodes[inode])
    finally:
        os.close(process)
    return reset


def _inodes(pid: int) -> dict[ConnectionAddresses, int]:
    """Returns the socket inodes of the established connections in the process's network
    namespace."""
    inodes = {}
    for name in ("tcp", "tcp6"):
        with suppress(FileNotFoundError):  # IPv6 is disabled
            for line in Path(f"/proc/{pid}/net/{name}").read_text().splitlines()[1:]:
                _, near, far, state, *more = line.split()
                if state == _ESTABLISHED:
                    inodes[ConnectionAddresses(_address(near), _address(far))] = int(more[5])
    return inodes


def _address(text: str) -> str:
    """Parses an address such as `0100007F:1F90`, whose 4-byte groups are in host byte order."""
    host, _, port = text.partition(":")
    words = [bytes.fromhex(host[at : at + 8])[::-1] for at in range(0, len(host), 8)]
    ip = ip_address(b"".join(words))
    if isinstance(ip, IPv6Address):
        ip = ip.ipv4_mapped or ip
    return f"[{ip}]:{int(port, 16)}" if ip.version == 6 else f"{ip}:{int(port, 16)}"


def _sockets(pid: int) -> Iterator[tuple[int, int]]:
    """Yields the descriptor number and inode of each of the process's sockets."""
    for each in Path(f"/proc/{pid}/fd").iterdir():
        with suppress(FileNotFoundError):  # closed since the listing
            kind, _, inode = str(each.readlink()).partition(":[")
            if kind.endswith("socket"):
                yield int(each.name), int(inode.rstrip("]"))


def _duplicate(process: int, number: int) -> socket.socket | None:
    """Duplicates another process's socket. Returns None if it has been closed."""
    descriptor = _libc().syscall(_GETFD, process, number, 0)
    if descriptor < 0 and ctypes.get_errno() == errno.EBADF:
        return None
    _check(descriptor)
    return socket.socket(fileno=descriptor)


def _reset(sock: socket.socket) -> None:
    _check(_libc().connect(sock.fileno(), _UNSPECIFIED, len(_UNSPECIFIED)))


@cache
def _libc() -> ctypes.CDLL:
    return ctypes.CDLL(None, use_errno=True)


def _check(result: int) -> None:
    if result < 0:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))
