"""Finds the sockets that listen on a port, and tells which of them are the application's."""

from __future__ import annotations

import ipaddress
import os
from collections.abc import Collection, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from kvstore.agent.guardian import descendants
from kvstore.extensions.mesh.agent.envoy.addresses import parse_proc_address

_TABLES: Final = ("tcp", "tcp6")
_LISTEN: Final = "0A"


class ListeningSocket(NamedTuple):
    """A TCP socket that accepts connections."""

    address: str
    """`0.0.0.0` and `::` mean all addresses."""
    port: int
    uid: int
    inode: int

    @property
    def is_loopback(self) -> bool:
        return ipaddress.ip_address(self.address).is_loopback


def listening_at(port: int, proc_entry: str = "self") -> list[ListeningSocket]:
    """Returns the sockets that listen on a port.

    `proc_entry` is the /proc entry that selects the network namespace, such as `thread-self`.
    """
    found: list[ListeningSocket] = []
    for table in _TABLES:
        try:
            with Path(f"/proc/{proc_entry}/net/{table}").open() as lines:
                found += (each for each in read_listening(lines) if each.port == port)
        except FileNotFoundError:
            continue  # not Linux, or IPv6 is disabled
    return found


def read_listening(lines: Iterator[str]) -> Iterator[ListeningSocket]:
    """Parses a table up to its first connection. The kernel lists listening sockets first."""
    next(lines, None)
    for line in lines:
        _, local, _, state, _, _, _, uid, _, inode, *_ = line.split()
        if state != _LISTEN:
            return
        yield ListeningSocket(*parse_proc_address(local), int(uid), int(inode))


def exposed_by_application(sockets: Collection[ListeningSocket]) -> list[ListeningSocket]:
    """Returns the application's sockets that are not on loopback, given all those on its ports.

    A socket on all addresses receives the sidecar's traffic, so it always counts. One on a single
    address may be an unrelated process's. Where the agent cannot see which process holds it, or
    did not start the one on loopback, the socket's user decides.
    """
    exposed = [each for each in sockets if not each.is_loopback]
    specific = [each for each in exposed if not ipaddress.ip_address(each.address).is_unspecified]
    if not specific:
        return exposed
    inodes, users = _held_by_descendants()
    users.update(each.uid for each in sockets if each.is_loopback and each.inode not in inodes)
    return [it for it in exposed if it not in specific or it.inode in inodes or it.uid in users]


def _held_by_descendants() -> tuple[set[int], set[int]]:
    """Returns the socket inodes of the agent's descendants, and the users of those that it may not
    inspect."""
    inodes: set[int] = set()
    users: set[int] = set()
    for pid in descendants():
        with suppress(FileNotFoundError, ProcessLookupError):  # it has exited
            try:
                inodes.update(_socket_inodes(pid))
            except PermissionError:
                users.add(os.stat(f"/proc/{pid}").st_uid)
    return inodes, users


def _socket_inodes(pid: int) -> Iterator[int]:
    for descriptor in Path(f"/proc/{pid}/fd").iterdir():
        with suppress(FileNotFoundError):  # it has been closed
            target = os.readlink(descriptor)
            if target.startswith("socket:["):
                yield int(target.removeprefix("socket:[").removesuffix("]"))
